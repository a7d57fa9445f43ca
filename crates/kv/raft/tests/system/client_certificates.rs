//! Tests of `--client-ca` on the HTTP address. They connect over loopback, where the option must be
//! enforced just as it is for remote clients.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};

use raftwright_testkit::e2e::health::wait_for_metric;
use raftwright_testkit::e2e::http2::{GOAWAY, Http2, PING};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Ca, Ended, Process, TIMEOUT, TestDir, clean, free_ports, raft, require, run,
};

/// Encoded requests: a put of the key `a`, and a read of it at revision 99.
const PUT: &[u8] = b"\x0a\x01a";
const FUTURE_READ: &[u8] = b"\x0a\x01a\x20\x63";

/// Makes a gRPC call, and returns the status code and message.
fn grpc(test_dir: &TestDir, options: &str, url: &str, request: &[u8]) -> (u8, String) {
    let (file, length) = (test_dir.record("request"), request.len() as u32);
    fs::write(&file, [&[0][..], &length.to_be_bytes(), request].concat()).expect("written");
    let mut curl = clean("curl");
    curl.args("-sS -D - -o /dev/null -H content-type:application/grpc".split(' '));
    curl.args(url.starts_with("http:").then_some("--http2-prior-knowledge"));
    curl.args(options.split_whitespace()).arg("--data-binary").arg(format!("@{}", file.display()));
    curl.arg(url).current_dir(test_dir.path());
    let headers = run(test_dir, curl).out;
    let header = |name: &str| headers.lines().find_map(|line| line.trim().strip_prefix(name));
    let code = header("grpc-status: ").and_then(|code| code.parse().ok());
    let code = code.unwrap_or_else(|| panic!("no gRPC status from {url}: {headers}"));
    (code, header("grpc-message: ").unwrap_or_default().to_owned())
}

/// A server that requires client certificates issued by the test CA.
struct Server<'a> {
    test_dir: &'a TestDir,
    process: Process,
    own: u16,
    http: u16,
}

/// Creates a CA, and issues certificates for the server, root and bob.
fn ca(test_dir: &TestDir) -> Ca<'_> {
    let ca = Ca::create(test_dir);
    for name in ["server", "root", "bob"] {
        ca.issue(name, "DNS:localhost", 9);
    }
    ca
}

fn login(name: &str) -> String {
    format!("--cacert ca.pem --cert {name}.pem --key {name}.key")
}

impl<'a> Server<'a> {
    fn start(test_dir: &'a TestDir, options: &str) -> Self {
        Self::start_at(test_dir, free_ports(), options)
    }

    /// Kills the server, and starts it again on the same ports.
    fn restart(self, options: &str) -> Self {
        self.process.kill();
        Self::start_at(self.test_dir, [self.own, self.http], options)
    }

    fn start_at(test_dir: &'a TestDir, [own, http]: [u16; 2], options: &str) -> Self {
        let files = "--data-dir data --cert server.pem --key server.key --client-ca ca.pem";
        let args = format!("server --listen :{own} --http :{http} {files} {options}");
        let mut server = raft(args.split_whitespace());
        server.current_dir(test_dir.path());
        let process = Process::spawn(server, "the server", &test_dir.record("server"));
        process.wait_err("this server is the leader");
        Self { test_dir, process, own, http }
    }

    fn raft(&self, args: &str) -> Ended {
        let args = format!("{args} --endpoints :{}", self.own);
        run(self.test_dir, raft(args.split(' '))).exits(0)
    }

    fn curl(&self, scheme: &str, options: &str, path: &str) -> Command {
        let mut curl = clean("curl");
        curl.arg("-sS").args(options.split_whitespace()).current_dir(self.test_dir.path());
        curl.arg(format!("{scheme}://localhost:{}{path}", self.http));
        curl
    }

    /// Sends a JSON request with the client certificate `name`.
    fn call(&self, name: &str, path: &str, body: &str) -> String {
        let options = format!("{} -d {body}", login(name));
        run(self.test_dir, self.curl("https", &options, &format!("/v3/{path}"))).out
    }

    fn grpc(&self, name: &str, call: &str, request: &[u8]) -> (u8, String) {
        let url = format!("https://localhost:{}/etcdserverpb.{call}", self.http);
        grpc(self.test_dir, &login(name), &url, request)
    }

    /// Sends the headers of a request as bob, runs `meanwhile`, and only then sends the body.
    /// Returns the response.
    fn hold_back(&self, path: &str, body: &str, meanwhile: impl FnOnce()) -> String {
        let headers = "-H expect:100-continue -H content-type:application/octet-stream";
        let options = format!("{} --http1.1 -v -X POST -T - {headers}", login("bob"));
        let mut curl = self.curl("https", &options, path);
        let curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut curl = curl.arg("--expect100-timeout").arg("60").spawn().expect("curl starts");
        let mut log = BufReader::new(curl.stderr.take().expect("a pipe")).lines();
        assert!(log.any(|line| line.expect("a line").contains("100 Continue")), "not admitted");
        meanwhile();
        curl.stdin.take().expect("a pipe").write_all(body.as_bytes()).expect("written");
        String::from_utf8(curl.wait_with_output().expect("curl ends").stdout).expect("text")
    }
}

#[test]
fn unfinished_handshakes_expire_on_all_ports_but_idle_connections_stay() {
    let test_dir = TestDir::new();
    ca(&test_dir);
    let [health] = free_ports();
    let server = Server::start(&test_dir, &format!("--health :{health}"));
    let mut idle = Http2::open(health, 1 << 20);
    idle.flush();
    let (own, http) = (server.own, server.http);
    let beginnings = [
        (http, ""),
        (http, "\x16"),
        (health, "PRI"),
        (health, "GET /"),
        (own, ""),
        (own, "\x16"),
        (own, "\0"),
    ];
    let sockets = beginnings.map(|(port, text)| {
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        socket
            .write_all(text.as_bytes())
            .and(socket.set_read_timeout(Some(TIMEOUT)))
            .expect("sent");
        socket
    });
    for (mut socket, beginning) in sockets.into_iter().zip(beginnings) {
        let end = socket.read_to_end(&mut Vec::new()).map_err(|error| error.kind());
        assert_ne!(end, Err(std::io::ErrorKind::WouldBlock), "{beginning:?}");
    }
    idle.frame(PING, 0, 0, &[0; 8]);
    idle.wait_for(PING);
}

#[test]
fn without_a_certificate_even_root_on_loopback_gets_nothing() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    ca(&test_dir);
    let [health] = free_ports();
    let server = Server::start(&test_dir, &format!("--insecure --health :{health}"));
    let why = "this address needs https and a client certificate (--client-ca)";
    for path in ["/", "/metrics", "/readyz", "/health", "/version", "/v1/status", "/v3/kv/range"] {
        assert!(run(&test_dir, server.curl("http", "", path)).out.contains(why), "{path}");
    }
    let url = format!("http://localhost:{}/etcdserverpb.KV/Put", server.http);
    assert_eq!(grpc(&test_dir, "", &url, PUT), (16, why.into()));
    run(&test_dir, server.curl("https", "--cacert ca.pem", "/metrics")).shows_nothing();
    server.process.wait_err("the client needs a valid certificate from an issuer in --client-ca");
    let mut probe = clean("curl");
    probe.args(["-sS", "--fail", &format!("localhost:{health}/livez")]);
    run(&test_dir, probe).exits(0);
}

#[test]
fn a_server_does_not_take_a_certificate_for_its_secret() {
    let test_dir = TestDir::new();
    ca(&test_dir);
    let [port] = free_ports();
    let mut server =
        raft(["server", "--listen", &format!(":{port}"), "--secret-file", "bob.login"]);
    server.args(["--data-dir", "data"]).current_dir(test_dir.path());
    run(&test_dir, server).exits(2).says(["a certificate, not the cluster secret"]);
}

#[test]
fn only_the_http_address_accepts_tls_1_2() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    ca(&test_dir);
    let server = Server::start(&test_dir, "--common-name-users");
    let url = format!("https://localhost:{}/etcdserverpb.KV/Put", server.http);
    for version in ["--tls-max 1.2", "--tls-max 1.2 --curves P-256", "--tlsv1.3"] {
        let options = format!("{} {version}", login("root"));
        assert_eq!(grpc(&test_dir, &options, &url, PUT).0, 0, "{version}");
    }
    run(&test_dir, server.curl("https", "--cacert ca.pem --tls-max 1.2", "/metrics"))
        .shows_nothing();
    server.process.wait_err("the client needs a valid certificate from an issuer in --client-ca");

    for protocol in ["raft-certificate", "raft"] {
        let args = format!("s_client -tls1_2 -alpn {protocol} -connect 127.0.0.1:{}", server.own);
        let mut openssl = clean("openssl");
        openssl.args(args.split(' '));
        run(&test_dir, openssl).says(["alert protocol version"]);
    }
}

#[test]
fn a_certificate_without_a_user_gets_a_hint_and_works_once_the_user_exists() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    ca(&test_dir).issue("apiserver", "email:nobody", 9);
    let server = Server::start(&test_dir, "");
    let is_rejected = |server: &Server<'_>, remedy: &str| {
        let (code, text) = server.grpc("apiserver", "KV/Put", PUT);
        assert!(code == 7 && text.contains(remedy), "{code}: {text}");
        server.process.wait_err(remedy);
    };
    is_rejected(&server, "start the server with --common-name-users");
    let server = server.restart("--common-name-users");
    is_rejected(&server, "raft auth set-admin 'apiserver' --no-password");
    server.raft("auth set-admin apiserver --no-password");
    assert_eq!(server.grpc("apiserver", "KV/Put", PUT).0, 0);
    let future = "etcdserver: mvcc: required revision is a future revision";
    assert_eq!(server.grpc("apiserver", "KV/Range", FUTURE_READ), (11, future.into()));
}

#[test]
fn a_call_fails_if_its_user_is_deleted_before_it_is_applied() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    ca(&test_dir);
    let server = Server::start(&test_dir, "--common-name-users");
    for (path, body) in [
        ("/v3/auth/user/add", r#"{"name":"bob"}"#),
        ("/v3/kv/put", r#"{"key":"YQ=="}"#),
        ("/v3/kv/range", r#"{"key":"YQ=="}"#),
        ("/v3/maintenance/hash", "{}"),
        ("/v1/log", "I like beer."),
    ] {
        server.raft("auth set-admin bob --no-password");
        let delete = || drop(server.call("root", "auth/user/delete", r#"{"name":"bob"}"#));
        let answer = server.hold_back(path, body, delete);
        let why = if path == "/v1/log" { "denied" } else { "user bob, which does not exist" };
        assert!(answer.contains(why), "{path}: {answer}");
    }
    server.raft("auth set-admin bob --no-password");
    server.call("bob", "auth/role/add", r#"{"name":"guest"}"#);
    let audit = server.raft("auth audit").out;
    let last = audit.lines().last().expect("a change");
    assert!(last.contains(" bob ") && last.contains("set role guest"), "{audit}");
}

#[test]
fn a_revoked_certificate_is_rejected_regardless_of_the_order_of_the_crls() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    let ca = ca(&test_dir);
    let settings =
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n";
    for (file, text) in [("ca.conf", settings), ("index", ""), ("number", "7F\n")] {
        fs::write(test_dir.join(file), text).expect("written");
    }
    let issuer = "ca -config ca.conf -cert ca.pem -keyfile ca.key";
    ca.openssl(&format!("{issuer} -gencrl -crldays 9 -out old.pem"));
    ca.openssl(&format!("{issuer} -revoke bob.pem"));
    ca.openssl(&format!("{issuer} -gencrl -crldays 9 -out new.pem"));
    let lists = ["old.pem", "new.pem", "old.pem"]
        .map(|file| fs::read(test_dir.join(file)).expect("a list"));
    fs::write(test_dir.join("revoked.pem"), lists.concat()).expect("written");
    let server = Server::start(&test_dir, "--client-crl revoked.pem --common-name-users");
    assert!(server.call("root", "maintenance/status", "{}").contains("version"));
    assert_eq!(server.call("bob", "maintenance/status", "{}"), "");
}

#[test]
fn a_revoked_intermediate_ca_is_rejected_although_it_is_listed_as_trusted() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    let ca = ca(&test_dir);
    let settings =
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n";
    let is_ca = "basicConstraints=CA:TRUE\n";
    for (file, text) in [("ca.conf", settings), ("index", ""), ("number", "01\n"), ("is-ca", is_ca)]
    {
        fs::write(test_dir.join(file), text).expect("written");
    }
    ca.openssl("req -nodes -subj /CN=Branch -keyout sub.key -out sub.csr");
    ca.openssl("x509 -req -in sub.csr -CA ca.pem -CAkey ca.key -extfile is-ca -out sub.pem");
    ca.openssl("x509 -req -in bob.csr -CA sub.pem -CAkey sub.key -extfile extensions -out bob.pem");
    let issuer = "ca -config ca.conf -cert ca.pem -keyfile ca.key";
    ca.openssl(&format!("{issuer} -revoke sub.pem"));
    ca.openssl(&format!("{issuer} -gencrl -crldays 9 -out revoked.pem"));
    let both = ["ca.pem", "sub.pem"].map(|file| fs::read(test_dir.join(file)).expect("issued"));
    fs::write(test_dir.join("ca.pem"), both.concat()).expect("written");

    let server = Server::start(&test_dir, "--common-name-users");
    server.raft("auth set-admin bob --no-password");
    assert!(server.call("bob", "maintenance/status", "{}").contains("version"));
    let server = server.restart("--client-crl revoked.pem --common-name-users");
    assert!(server.call("root", "maintenance/status", "{}").contains("version"));
    assert_eq!(server.call("bob", "maintenance/status", "{}"), "");
}

#[test]
fn a_common_name_is_a_user_only_with_common_name_users() {
    require(&["openssl", "curl"]);
    let test_dir = TestDir::new();
    ca(&test_dir);
    let server = Server::start(&test_dir, "--common-name-users");
    server.call("root", "auth/user/add", r#"{"name":"root"}"#);
    server.call("root", "auth/user/grant", r#"{"user":"root","role":"root"}"#);
    server.call("root", "auth/enable", "{}");
    assert!(server.call("root", "auth/user/list", "{}").contains(r#""users":["root"]"#));
    assert!(server.call("bob", "auth/user/list", "{}").contains("permission denied"));
    let server = server.restart("");
    assert!(server.call("root", "auth/user/list", "{}").contains("permission denied"));
}

#[test]
fn a_connection_without_a_certificate_gets_a_goaway_and_is_closed() {
    let test_dir = TestDir::new();
    ca(&test_dir);
    let server = Server::start(&test_dir, "");
    let mut anonymous = Http2::open(server.http, 1 << 20);
    anonymous.call("KV/Put", PUT);
    anonymous.wait_for(GOAWAY);
    // Pings must not keep the connection open.
    while anonymous.read().is_some() {
        anonymous.frame(PING, 0, 0, &[0; 8]);
    }
}

#[test]
fn an_unfinished_handshake_counts_as_client_memory() {
    let (test_dir, [health]) = (TestDir::new(), free_ports());
    ca(&test_dir);
    let server = Server::start(&test_dir, &format!("--health :{health}"));
    let begin_handshake = |_| {
        let mut socket = TcpStream::connect(("127.0.0.1", server.http)).expect("an open port");
        // A ClientHello announces 60,000 bytes, and stops in its second record.
        let record = [0x16, 3, 1, 0x40, 0];
        let hello = [&record[..], &[1, 0, 0xea, 0x60], &[0; 16_380], &record, &[0; 8000]].concat();
        socket.write_all(&hello).expect("sent");
        socket
    };
    let _sockets: Vec<_> = (0..20).map(begin_handshake).collect();
    wait_for_metric(health, "raft_client_memory_bytes", |bytes| bytes > 20 * 64 * 1024);
}

#[test]
fn an_expired_certificate_of_a_client_is_a_finding_unless_its_issuer_is_unknown() {
    let test_dir = TestDir::new();
    let ca = ca(&test_dir);
    ca.openssl("req -x509 -nodes -subj /CN=untrusted -keyout untrusted.key -out untrusted.pem");
    ca.openssl("x509 -in untrusted.pem -key untrusted.key -days -1 -out untrusted.pem");
    // This certificate is valid only in the second in which it is issued.
    ca.issue("billing", "DNS:billing", 0);
    let server = Server::start(&test_dir, "");
    let why = || run(&test_dir, raft(["why", "--endpoints", &format!(":{}", server.own)])).out;

    assert_eq!(server.call("untrusted", "kv/range", "{}"), "");
    assert!(!why().contains("expired certificate"));
    wait_until("the certificate has expired", || {
        server.call("billing", "kv/range", "{}").is_empty()
    });
    server.process.wait_err(r#"the certificate of "billing" expired at"#);
    wait_until("it is a finding", || {
        why().contains(r#"expired certificate rejected: the certificate of "billing""#)
    });
}
