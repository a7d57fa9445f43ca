//! Fuzzes the requests of etcd's API as an administrator: JSON, WebSocket frames and gRPC messages.
//!
//! An input is a path, a line feed, optional headers, an empty line and a body. No thread of the
//! server may panic, and the responses of the gateway must be valid JSON.

use std::io::ErrorKind;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, header};
use bytes::Buf;
use http_body_util::BodyExt;
use raftwright::{Node, block_on};
use raftwright_etcd_api::{Api, ApiOptions, Client, Etcd, Response, error_response};
use raftwright_store::Store;
use serde_json::{Deserializer, Value};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, duplex, join};
use tokio::runtime::{Builder, Runtime};
use tokio::time::timeout;

use crate::http::{free_address, parse_headers};
use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[json, websocket, grpc];

/// How long a call may run. Streams and locks never finish by themselves.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(5);

/// Inputs change the server's state, so it is replaced after this many.
const INPUTS_PER_SERVER: u32 = 5000;

pub(crate) struct Server {
    node: Node<Store>,
    pub(crate) etcd: Arc<Etcd>,
    runtime: Runtime,
    inputs: u32,
    _dir: TempDir,
}

impl Server {
    pub(crate) fn start(options: ApiOptions) -> Self {
        let (dir, address) = (tempfile::tempdir().expect("a directory"), free_address());
        let builder = raftwright::node(dir.path()).listen(address.clone()).cluster([address]);
        let node = builder.start_with(Store::default);
        let node = node.expect("the node starts");
        let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
        let etcd = runtime.block_on(async {
            let options = ApiOptions { bcrypt_cost: 4, ..options };
            let (etcd, _) = Etcd::start(&node, options, |_| Err(ErrorKind::Unsupported.into()))
                .expect("a thread");
            tokio::spawn(Arc::clone(&etcd).follow_health(dir.path().to_owned()));
            while !etcd.wait_for_users().await {}
            etcd
        });
        Self { node, etcd, runtime, inputs: 0, _dir: dir }
    }

    /// Stops the server, and deletes its directory.
    pub(crate) fn stop(self) {
        block_on(self.node.shutdown()).expect("no input has stopped the node");
    }

    /// Opens a connection. Call this inside the runtime.
    fn api(&self) -> Api {
        Api::new(&self.etcd.for_this_thread(), self.node.budget().account(), [127, 0, 0, 1].into())
    }

    /// Makes a call to the JSON gateway that must succeed.
    pub(crate) fn post(&self, path: &str, json: &'static str) {
        let (head, ()) = Request::post(path).body(()).expect("a path").into_parts();
        let response =
            self.runtime.block_on(async { answer(&self.api(), head, json.into()).await });
        assert!(response.status().is_success(), "{path} failed");
    }
}

static SERVER: Mutex<Option<Server>> = Mutex::new(None);

/// Stops the server. The next input starts a new one.
pub fn stop_server() {
    if let Some(server) = SERVER.lock().expect("no input has failed").take() {
        server.stop();
    }
}

/// Runs `call` on a new connection, until it finishes or its time is up.
fn connect(call: impl AsyncFnOnce(&Api)) {
    let mut running = SERVER.lock().expect("no input has failed");
    let server = running.get_or_insert_with(|| Server::start(ApiOptions::default()));
    server.runtime.block_on(async {
        drop(timeout(RESPONSE_TIMEOUT, call(&server.api())).await);
    });
    server.inputs += 1;
    if server.inputs == INPUTS_PER_SERVER {
        drop(running);
        stop_server();
    }
}

fn parse(input: &[u8]) -> Result<(Parts, &[u8]), String> {
    let end = input.windows(2).position(|it| it == b"\n\n").ok_or("no empty line")?;
    let head = &input[..end];
    let path = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let (mut parts, ()) = Request::post(path).body(()).map_err(text)?.into_parts();
    // These calls would make the server connect to addresses that the fuzzer has made up.
    let path = parts.uri.path();
    if ["/add", "/update"].iter().any(|verb| path.ends_with(&format!("member{verb}")))
        || ["MemberAdd", "MemberUpdate"].iter().any(|method| path.ends_with(method))
    {
        return Err("a change of the members".into());
    }
    parts.headers = parse_headers(head);
    Ok((parts, &input[end + 2..]))
}

async fn answer(api: &Api, head: Parts, body: Body) -> Response {
    match api.find_call(&head, &Client::Trusted).await {
        Ok(call) => api.answer(call, &head, body).await,
        Err(status) => error_response(&head, status),
    }
}

/// Makes a call, and returns as much of the response body as has arrived in time.
fn call(head: Parts, body: &[u8]) -> Vec<u8> {
    let mut received = Vec::new();
    connect(async |api| {
        let mut body = answer(api, head, body.to_vec().into()).await.into_body();
        while let Some(Ok(frame)) = body.frame().await {
            if let Ok(mut chunk) = frame.into_data() {
                received.extend(chunk.copy_to_bytes(chunk.remaining()));
            }
        }
    });
    received
}

fn json(input: &[u8]) -> Verdict {
    let (mut head, body) = parse(input)?;
    if !head.uri.path().starts_with("/v3/") {
        return Err("not a path of the gateway".into());
    }
    head.headers.remove(header::CONTENT_TYPE);
    let mut verdict = Err("no response".into());
    for value in Deserializer::from_slice(&call(head, body)).into_iter::<Value>() {
        match value {
            Ok(value) if value["error"].is_null() => verdict = Ok(()),
            Ok(value) => verdict = Err(value.to_string()),
            // The time was up, or the response is nested more deeply than this parser allows.
            Err(error) if error.is_eof() || error.to_string().contains("recursion") => break,
            Err(error) => panic!("the response is not JSON: {error}"),
        }
    }
    verdict
}

fn websocket(input: &[u8]) -> Verdict {
    let (head, frames) = parse(input)?;
    let mut sent = Vec::new();
    connect(async |api| {
        // The client stays connected after its last frame.
        let (silence, _open) = duplex(1);
        let stream = join(AsyncReadExt::chain(frames, silence), &mut sent);
        api.serve_websocket(stream, head, |head, body| answer(api, head, body)).await;
    });
    const TEXT_FRAME: u8 = 0x81;
    if sent.first() == Some(&TEXT_FRAME) { Ok(()) } else { Err("no response".into()) }
}

fn grpc(input: &[u8]) -> Verdict {
    let (mut head, body) = parse(input)?;
    head.headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    if call(head, body).is_empty() { Err("no response message".into()) } else { Ok(()) }
}
