//! Tests of users with few rights, who log in with a ticket or a certificate.

use std::ffi::OsStr;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use serde_json::Value;

use crate::support::{
    Cluster, Ended, Machines, PATIENCE, Process, RAFT, Scene, are_installed, clean, free_ports,
    is_root, raft, run,
};

#[test]
fn a_user_may_do_what_the_roles_allow() {
    let mut cluster = Cluster::new(3);
    let secret = cluster.scene.join("secret");
    run(&cluster.scene, raft([OsStr::new("secret"), "--secret-file".as_ref(), secret.as_ref()]))
        .exits(0);
    for server in &mut cluster.servers {
        server.add_arguments(&["--secret-file", secret.to_str().expect("text")]);
    }
    cluster.start_all();
    let scene = &cluster.scene;
    // Her requests go to a follower, which forwards them.
    let endpoint = cluster.servers[cluster.follower()].address();
    let home = scene.join("alice");
    fs::create_dir(&home).expect("a folder");
    let ask = |mut command: Command| {
        command.env("RAFT_ENDPOINTS", &endpoint);
        run(scene, command)
    };
    let root = |args: &[&str]| ask(raft(args));
    let alice = |args: &[&str]| {
        let mut command = raft(args);
        command.env("HOME", &home);
        ask(command)
    };
    root(&["role", "set", "reader", "--read", "log", "--read", "app/*"]).exits(0);
    root(&["user", "set", "alice", "--role", "reader"]).exits(0);
    let ticket = root(&["ticket", "--user", "alice"]).exits(0).out;
    alice(&["login", ticket.trim()]).exits(0);

    root(&["put", "app/color", "blue"]).exits(0);
    root(&["put", "other", "x"]).exits(0);
    assert_eq!(alice(&["get", "app/color"]).exits(0).out, "blue\n");
    let denied = ["user alice has no permission for this", "raft login"];
    alice(&["get", "other"]).exits(6).shows_nothing().says(denied);
    alice(&["put", "app/color", "red"]).exits(6).says(["not applied"]);
    alice(&["append", "x"]).exits(6).says(["not applied"]);
    alice(&["user", "set", "alice", "--role", "root"]).exits(6).says(denied);
    alice(&["member", "remove", &cluster.servers[0].address()]).exits(6).says(["not applied"]);

    root(&["role", "set", "reader", "--write", "app/*"]).exits(0);
    alice(&["put", "app/color", "red"]).exits(0);
    alice(&["get", "app/color"]).exits(6);
    root(&["user", "remove", "alice"]).exits(0);
    alice(&["put", "app/color", "green"]).exits(6).says(["no such user"]);
    // Another user with the same name does not get the login of the first one.
    root(&["user", "set", "alice", "--role", "reader"]).exits(0);
    alice(&["put", "app/color", "green"]).exits(6).says(["no such user"]);

    let audit = root(&["audit", "-o", "json"]).exits(0).out;
    let audit: Value = serde_json::from_str(&audit).expect("a document");
    let changes: Vec<_> = audit["changes"].as_array().expect("a list").iter().collect();
    assert_eq!(changes.len(), 5, "{changes:?}");
    assert!(changes.iter().all(|change| change["user"] == "root"), "{changes:?}");
}

/// Certificates of a company, made with `openssl`.
struct Company<'a> {
    scene: &'a Scene,
}

impl<'a> Company<'a> {
    fn create(scene: &'a Scene) -> Self {
        let company = Self { scene };
        company.openssl("req -x509 -nodes -days 9 -subj /CN=Company -keyout ca.key -out ca.pem");
        company
    }

    fn openssl(&self, args: &str) {
        let new_key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256";
        let args = if args.starts_with("req") { format!("{args} {new_key}") } else { args.into() };
        let mut command = Command::new("openssl");
        let made = command.args(args.split(' ')).current_dir(self.scene.path()).output();
        let made = made.expect("openssl starts");
        assert!(made.status.success(), "{args}: {}", String::from_utf8_lossy(&made.stderr));
    }

    /// Creates `NAME.pem` and `NAME.key`, and returns the path of a file with both and the issuer.
    fn issue(&self, name: &str, alternative_name: &str, days: u32) -> PathBuf {
        let extensions = format!("subjectAltName={alternative_name}\n");
        fs::write(self.scene.join("extensions"), extensions).expect("written");
        self.openssl(&format!("req -nodes -subj /CN={name} -keyout {name}.key -out {name}.csr"));
        self.openssl(&format!(
            "x509 -req -in {name}.csr -CA ca.pem -CAkey ca.key -days {days} -extfile extensions \
             -out {name}.pem"
        ));
        let read = |file: String| fs::read(self.scene.join(file)).expect("it exists");
        let all = [read(format!("{name}.pem")), read("ca.pem".into()), read(format!("{name}.key"))];
        let login = self.scene.join(format!("{name}.login"));
        // The key was created readable for its owner only; this file is made like it.
        fs::copy(self.scene.join(format!("{name}.key")), &login).expect("copied");
        fs::write(&login, all.concat()).expect("written");
        login
    }
}

#[test]
fn clients_log_in_with_certificates_of_their_company() {
    if !is_root() || !are_installed(&["openssl", "curl", "etcdctl"]) {
        return;
    }
    let scene = Scene::new();
    let company = Company::create(&scene);
    let machines = Machines::new(2);
    let (own, http) = ("10.99.0.1:9990", "10.99.0.1:9980");
    company.issue("server", "IP:10.99.0.1", 9);
    let mut server = machines.command(1, RAFT);
    server.current_dir(scene.path()).env("HOME", scene.path());
    server.args(["server", "--listen", own, "--data-dir", "data", "--http", http]);
    server.args(["--cert", "server.pem", "--key", "server.key", "--client-ca", "ca.pem"]);
    let server = Process::spawn(server, "the server", &scene.record("server"));
    server.wait_err("this server leads");

    let ask = |login: Option<&PathBuf>, args: &[&str]| -> Ended {
        let machine = if login.is_some() { 2 } else { 1 };
        let mut command = machines.command(machine, RAFT);
        command.args(args).env("RAFT_ENDPOINTS", own).env("RAFT_TIMEOUT", "40s");
        command.envs(login.map(|login| ("RAFT_SECRET_FILE", login)));
        run(&scene, command)
    };
    let bob = company.issue("bob", "DNS:bob.example", 9);
    ask(Some(&bob), &["append", "x"]).exits(6).says(["no such user"]);
    ask(None, &["role", "set", "writer", "--write", "log"]).exits(0);
    ask(None, &["user", "set", "cert:bob.example", "--role", "writer"]).exits(0);
    ask(Some(&bob), &["append", "x"]).exits(0);
    ask(Some(&bob), &["get", "x"]).exits(6).says(["user cert:bob.example has no permission"]);
    let nobody = company.issue("nobody", "email:bob.example", 9);
    ask(Some(&nobody), &["append", "x"]).exits(6).says(["the certificate names no user"]);

    let with_certificate = |program: &str, name: &str, args: &[&str]| {
        let mut command = machines.command(2, program);
        command.args(["--cacert", "ca.pem", "--cert", &format!("{name}.pem")]);
        command.args(["--key", &format!("{name}.key")]).args(args).current_dir(scene.path());
        run(&scene, command).exits(0).out
    };
    // The page shows all data, so it needs an administrator.
    let page = |name: &str, path: &str| {
        let url = format!("https://{http}{path}");
        let show = ["--silent", "--show-error", "--write-out", "\n%{http_code}", &url];
        with_certificate("curl", name, &show)
    };
    assert!(page("bob", "/v1/members").contains("403"), "{}", page("bob", "/v1/members"));
    ask(None, &["user", "set", "cert:bob.example", "--role", "root"]).exits(0);
    assert!(page("bob", "/v1/members").ends_with("\n200\n"), "{}", page("bob", "/v1/members"));
    let metrics = page("bob", "/metrics");
    assert!(metrics.contains("raft_certificate_valid_seconds 77"), "{metrics}");
    let etcd_call = ["--endpoints", &format!("https://{http}"), "defrag"];
    assert!(with_certificate("etcdctl", "bob", &etcd_call).starts_with("Finished"));
    ask(None, &["status"]).exits(3).says(["not well"]);
    let mut plain = machines.command(2, "curl");
    plain.args(["--silent", "--fail", &format!("http://{http}/v1/members")]);
    run(&scene, plain).exits(22);

    // A new issuer is accepted without a restart, and the old one no longer.
    let company = Company::create(&scene);
    company.issue("server", "IP:10.99.0.1", 90);
    let carol = company.issue("carol", "URI:spiffe://company/carol", 9);
    let until = Instant::now() + PATIENCE;
    while !server.seen().err.iter().any(|line| line.contains("were read again")) {
        assert!(Instant::now() < until, "the certificates were not read again");
        ask(None, &["status"]);
    }
    ask(None, &["user", "set", "cert:spiffe://company/carol", "--role", "writer"]).exits(0);
    ask(Some(&carol), &["append", "x"]).exits(0);
    ask(Some(&bob), &["append", "x"]).exits(6);
    ask(None, &["status"]).exits(0);
}

#[test]
fn other_machines_log_in_with_https_and_a_password() {
    if !is_root() || !are_installed(&["openssl", "curl", "etcdctl"]) {
        return;
    }
    let scene = Scene::new();
    Company::create(&scene).issue("server", "IP:10.99.0.1", 9);
    let machines = Machines::new(2);
    let command = |machine, program: &str, args: &str| {
        let mut command = machines.command(machine, program);
        command.args(args.split(' ')).current_dir(scene.path()).env("HOME", scene.path());
        command
    };
    let serve = |http: &str| {
        let args =
            format!("server --data-dir data --cert server.pem --key server.key --http {http}");
        let server = Process::spawn(command(1, RAFT, &args), "the server", &scene.record("server"));
        server.wait_err("this server leads");
        server
    };
    let server = serve(":2379");
    for args in ["user add root:pw", "user grant-role root root", "auth enable"] {
        run(&scene, command(1, "etcdctl", args)).exits(0);
    }
    drop(server);
    let _server = serve("10.99.0.1:2379");

    let as_root = |args: &str| {
        let options = "--endpoints https://10.99.0.1:2379 --cacert ca.pem --user root:pw";
        run(&scene, command(2, "etcdctl", &format!("{options} {args}")))
    };
    let post = |scheme: &str, path: &str, body: &str| {
        let args = format!("-sS --cacert ca.pem -d {body} {scheme}://10.99.0.1:2379{path}");
        run(&scene, command(2, "curl", &args)).exits(0).out
    };
    let (read, login) = (r#"{"key":"YQ=="}"#, r#"{"name":"root","password":"pw"}"#);
    let refusal = "other machines need https";
    as_root("put a b").exits(0);
    assert!(post("https", "/v3/kv/range", read).contains("user name is empty"));
    assert!(post("https", "/v3/auth/authenticate", login).contains("token"));
    assert!(post("http", "/v3/auth/authenticate", login).contains(refusal));
    assert!(post("https", "/v1/log", "x").contains(refusal));
    as_root("auth disable").exits(0);
    assert!(post("https", "/v3/kv/range", read).contains(refusal));
}

/// Starts a server for certificates of the company, and returns it with its HTTP port.
fn serve_company(scene: &Scene, options: &str) -> (Process, u16) {
    let [port, http] = free_ports();
    let files = "--data-dir data --cert server.pem --key server.key --client-ca ca.pem";
    let args = format!("server --listen :{port} --http :{http} {files} {options}");
    let mut server = raft(args.split(' '));
    server.current_dir(scene.path());
    let server = Process::spawn(server, "the server", &scene.record("server"));
    server.wait_err("this server leads");
    (server, http)
}

/// Makes a call of etcd's API with the certificate that has this name.
fn call_as(scene: &Scene, port: u16, name: &str, path: &str, body: &str) -> Ended {
    let files = format!("-sS --cacert ca.pem --cert {name}.pem --key {name}.key");
    let mut curl = clean("curl");
    curl.args(files.split(' ')).args(["-d", body, &format!("https://localhost:{port}/v3/{path}")]);
    curl.current_dir(scene.path());
    run(scene, curl)
}

#[test]
fn a_revoked_certificate_is_refused() {
    if !are_installed(&["openssl", "curl"]) {
        return;
    }
    let scene = Scene::new();
    let company = Company::create(&scene);
    for name in ["server", "alice", "bob"] {
        company.issue(name, "DNS:localhost", 9);
    }
    let settings =
        "[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\ndefault_md=sha256\n";
    for (file, text) in [("ca.conf", settings), ("index", ""), ("number", "01\n")] {
        fs::write(scene.join(file), text).expect("written");
    }
    let issuer = "ca -config ca.conf -cert ca.pem -keyfile ca.key";
    company.openssl(&format!("{issuer} -revoke bob.pem"));
    company.openssl(&format!("{issuer} -gencrl -crldays 9 -out revoked.pem"));
    let (_server, port) = serve_company(&scene, "--client-crl revoked.pem");
    let status = |name| call_as(&scene, port, name, "maintenance/status", "{}").out;
    assert!(status("alice").contains("version"));
    assert_eq!(status("bob"), "");
}

#[test]
fn a_common_name_is_a_user_only_if_that_is_asked_for() {
    if !are_installed(&["openssl", "curl"]) {
        return;
    }
    let scene = Scene::new();
    let company = Company::create(&scene);
    for name in ["server", "root", "bob"] {
        company.issue(name, "DNS:localhost", 9);
    }
    let (server, port) = serve_company(&scene, "--common-name-users");
    let call = |port, name, path, body| call_as(&scene, port, name, path, body).exits(0).out;
    call(port, "root", "auth/user/add", r#"{"name":"root"}"#);
    call(port, "root", "auth/user/grant", r#"{"user":"root","role":"root"}"#);
    call(port, "root", "auth/enable", "{}");
    assert!(call(port, "root", "auth/user/list", "{}").contains(r#""users":["root"]"#));
    assert!(call(port, "bob", "auth/user/list", "{}").contains("permission denied"));
    drop(server);
    let (_server, port) = serve_company(&scene, "--moved");
    assert!(call(port, "root", "auth/user/list", "{}").contains("permission denied"));
}

#[test]
fn certificates_that_cannot_be_used_are_named() {
    let scene = Scene::new();
    let serve = |args: &[&str]| {
        let server =
            raft(["server", "--listen", ":9990", "--data-dir"].iter().chain(&["data"]).chain(args));
        let process = Process::spawn(server, "the server", &scene.record("server"));
        Ended::new(String::new(), &process.ends_within(PATIENCE).expect("it ends"))
    };
    serve(&["--cert", "a.pem"]).exits(2).says(["--cert and --key belong together"]);
    let all = ["--cert", "a.pem", "--key", "a.key", "--client-ca", "ca.pem"];
    serve(&all).exits(2).says(["a.pem", "No such file"]);
}
