//! An S3 server in memory, with one bucket, whose responses a test can replace with faults.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

/// A request to the bucket.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// `GET`, `HEAD`, `PUT`, `LIST` or `DELETE`.
    pub(crate) verb: String,
    /// The name of the object. Empty for a listing or a deletion.
    pub(crate) key: String,
    /// The headers, in lowercase.
    pub(crate) headers: String,
}

/// What the server does instead of serving a request.
#[derive(Clone, Copy)]
pub(crate) enum Fault {
    /// Responds with this status and error code.
    Error(u16, &'static str),
    /// Announces a body of this many bytes, but never sends it.
    Stall(u64),
}

type Faults = Box<dyn FnMut(&Request) -> Option<Fault> + Send>;

#[derive(Default)]
pub(crate) struct Bucket {
    pub(crate) objects: BTreeMap<String, Vec<u8>>,
    pub(crate) requests: Vec<Request>,
    faults: Option<Faults>,
}

pub(crate) struct FakeS3 {
    port: u16,
    bucket: Arc<Mutex<Bucket>>,
}

impl FakeS3 {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let bucket = Arc::<Mutex<Bucket>>::default();
        let shared = Arc::clone(&bucket);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let bucket = Arc::clone(&shared);
                thread::spawn(move || serve(&stream, &bucket));
            }
        });
        Self { port, bucket }
    }

    pub(crate) fn bucket(&self) -> MutexGuard<'_, Bucket> {
        self.bucket.lock().expect("no panic")
    }

    /// Replaces the faults, and forgets the requests so far.
    pub(crate) fn set_faults(
        &self,
        faults: impl FnMut(&Request) -> Option<Fault> + Send + 'static,
    ) {
        let mut bucket = self.bucket();
        bucket.faults = Some(Box::new(faults));
        bucket.requests.clear();
    }

    /// Returns the names in the requests with this verb that contain `part`.
    pub(crate) fn requested(&self, verb: &str, part: &str) -> Vec<String> {
        let bucket = self.bucket();
        let requests = bucket.requests.iter().filter(|it| it.verb == verb && it.key.contains(part));
        requests.map(|request| request.key.clone()).collect()
    }

    /// Adds the endpoint and credentials to a command's environment.
    pub(crate) fn connect(&self, mut command: Command) -> Command {
        command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.port));
        command.env("AWS_ACCESS_KEY_ID", "raft").env("AWS_SECRET_ACCESS_KEY", "beer");
        command
    }
}

/// Serves a connection until the client closes it.
fn serve(mut stream: &TcpStream, bucket: &Mutex<Bucket>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if reader.read_line(&mut head)? == 0 {
                return Ok(());
            }
        }
        let (line, headers) = head.split_once("\r\n").expect("a line");
        let headers = headers.to_lowercase();
        let length = headers.lines().find_map(|it| it.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().expect("a number"))];
        reader.read_exact(&mut body)?;

        let line = line.replace("%2F", "/");
        let [verb, url, _] = Vec::from_iter(line.split(' '))[..] else { panic!("{line}") };
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let verb = match verb {
            "POST" => "DELETE",
            _ if query.contains("list-type") => "LIST",
            verb => verb,
        };
        let key = path.splitn(3, '/').nth(2).unwrap_or_default().into();
        let request = Request { verb: verb.into(), key, headers };
        let (status, length, body) = bucket.lock().expect("no panic").handle(request, query, body);
        let head = format!(
            "HTTP/1.1 {status} S3\r\ncontent-length: {length}\r\netag: \"1\"\r\n\
             last-modified: Fri, 01 Jan 2027 00:00:00 GMT\r\n\r\n"
        );
        stream.write_all(&[head.as_bytes(), if verb == "HEAD" { &[] } else { &body }].concat())?;
    }
}

impl Bucket {
    /// Returns the status, the announced length and the body of the response.
    fn handle(&mut self, request: Request, query: &str, body: Vec<u8>) -> (u16, u64, Vec<u8>) {
        let fault = self.faults.as_mut().and_then(|faults| faults(&request));
        let result = match fault {
            Some(fault) => Err(fault),
            None => self.execute(&request, query, body),
        };
        self.requests.push(request);
        let (status, body) = match result {
            Ok(body) => (200, body),
            Err(Fault::Error(status, code)) => {
                (status, format!("<Error><Code>{code}</Code></Error>").into())
            }
            Err(Fault::Stall(length)) => return (200, length, Vec::new()),
        };
        (status, body.len() as u64, body)
    }

    fn execute(&mut self, request: &Request, query: &str, body: Vec<u8>) -> Result<Vec<u8>, Fault> {
        match &*request.verb {
            // A bucket with Object Lock demands a checksum.
            "PUT" if !request.headers.contains("x-amz-checksum-sha256: ") => {
                Err(Fault::Error(400, "InvalidRequest"))
            }
            "PUT" if self.objects.contains_key(&request.key) => {
                Err(Fault::Error(412, "PreconditionFailed"))
            }
            "PUT" => {
                self.objects.insert(request.key.clone(), body);
                Ok(Vec::new())
            }
            "DELETE" => {
                let (body, mut xml) = (String::from_utf8(body).expect("XML"), String::new());
                for (key, _) in body.split("<Key>").filter_map(|it| it.split_once("</Key>")) {
                    self.objects.remove(key);
                    xml += &format!("<Deleted><Key>{key}</Key></Deleted>");
                }
                Ok(format!("<DeleteResult>{xml}</DeleteResult>").into())
            }
            "LIST" => {
                Ok(format!("<ListBucketResult>{}</ListBucketResult>", self.list(query)).into())
            }
            _ => self.objects.get(&request.key).cloned().ok_or(Fault::Error(404, "NoSuchKey")),
        }
    }

    fn list(&self, query: &str) -> String {
        let value = |name| query.split('&').find_map(|it| it.strip_prefix(name)).unwrap_or("");
        let (prefix, after) = (value("prefix="), value("start-after="));
        let after = after.max(value("continuation-token="));
        let mut names = BTreeSet::new();
        for key in self.objects.keys().filter(|key| key.starts_with(prefix)) {
            let end = key[prefix.len()..].find('/').filter(|_| query.contains("delimiter"));
            names.insert(end.map_or(&key[..], |end| &key[..=prefix.len() + end]));
        }
        names.retain(|name| *name > after);

        let describe = |name: &&str| match name.ends_with('/') {
            true => format!("<CommonPrefixes><Prefix>{name}</Prefix></CommonPrefixes>"),
            false => format!(
                "<Contents><Key>{name}</Key><Size>1</Size>\
                 <LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
            ),
        };
        let count = value("max-keys=").parse().unwrap_or(1000);
        let last = names.iter().nth(count - 1).filter(|_| names.len() > count);
        let token = last.map(|it| format!("<NextContinuationToken>{it}</NextContinuationToken>"));
        names.iter().take(count).map(describe).chain(token).collect()
    }
}
