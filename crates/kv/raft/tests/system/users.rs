//! Tests of users with limited permissions, who authenticate with a certificate or a password.

use std::path::PathBuf;
use std::time::Instant;

use serde_json::Value;

use raftwright_testkit::e2e::health::assert_healthy_but_for_load;
use raftwright_testkit::e2e::{
    Ca, Ended, Machines, Process, TIMEOUT, TestDir, binary, may_poll_again, require, require_root,
    run,
};

#[test]
fn clients_log_in_with_certificates_of_their_company() {
    require_root();
    require(&["openssl", "curl", "etcdctl"]);
    let test_dir = TestDir::new();
    let ca = Ca::create(&test_dir);
    let machines = Machines::new(2);
    let (own, http) = ("10.99.0.1:9990", "10.99.0.1:9980");
    ca.issue("server", "IP:10.99.0.1", 9);
    let mut server = machines.command(1, binary());
    server.current_dir(test_dir.path()).env("HOME", test_dir.path());
    server.args(["server", "--listen", own, "--data-dir", "data", "--http", http]);
    server.args(["--cert", "server.pem", "--key", "server.key", "--client-ca", "ca.pem"]);
    let server = Process::spawn(server, "the server", &test_dir.record("server"));

    let ask = |login: Option<&PathBuf>, args: &[&str]| -> Ended {
        let machine = if login.is_some() { 2 } else { 1 };
        let mut command = machines.command(machine, binary());
        command.args(args).env("RAFT_ENDPOINTS", own).env("RAFT_TIMEOUT", "40s");
        command.envs(login.map(|login| ("RAFT_SECRET_FILE", login)));
        run(&test_dir, command)
    };
    let with_certificate = |program: &str, name: &str, args: &[&str]| {
        let mut command = machines.command(2, program);
        command.args(["--cacert", "ca.pem", "--cert", &format!("{name}.pem")]);
        command.args(["--key", &format!("{name}.key")]).args(args).current_dir(test_dir.path());
        run(&test_dir, command).exits(0).out
    };
    server.wait_err("listening at ");
    ask(None, &["member", "init"]).exits(0);
    server.wait_err("this server is the leader");
    let bob = ca.issue("bob", "DNS:bob.example", 9);
    ask(Some(&bob), &["put", "x", "1"]).exits(6).says(["no such user"]);
    ca.issue("admin", "DNS:admin.example", 9);
    ask(None, &["auth", "set-admin", "cert:admin.example", "--no-password"]).exits(0);
    for line in [
        "role add writer",
        "role grant-permission writer write x",
        "user add cert:bob.example --no-password",
        "user grant-role cert:bob.example writer",
    ] {
        let line = format!("--endpoints https://{http} --command-timeout 60s {line}");
        with_certificate("etcdctl", "admin", &Vec::from_iter(line.split(' ')));
    }
    ask(Some(&bob), &["put", "x", "1"]).exits(0);
    ask(Some(&bob), &["get", "x"]).exits(6).says(["user cert:bob.example has no permission"]);
    ask(Some(&bob), &["history", "x"]).exits(6).shows_nothing();
    let line = format!(
        "--endpoints https://{http} --command-timeout 60s role grant-permission writer readwrite x"
    );
    with_certificate("etcdctl", "admin", &Vec::from_iter(line.split(' ')));
    let history = ask(Some(&bob), &["history", "x"]).exits(0).says(["only administrators"]).out;
    assert!(history.contains("create") && !history.contains("bob"), "{history}");
    let history = ask(None, &["history", "x"]).exits(0).out;
    assert!(history.contains("cert:bob.example at 10.99.0.2"), "{history}");
    let nobody = ca.issue("nobody", "email:bob.example", 9);
    ask(Some(&nobody), &["put", "x", "1"]).exits(6).says(["the certificate names no user"]);

    // These paths expose all data, so they require an administrator.
    let page = |name: &str, path: &str| {
        let url = format!("https://{http}{path}");
        let show = ["--silent", "--show-error", "--write-out", "\n%{http_code}", &url];
        with_certificate("curl", name, &show)
    };
    assert!(page("bob", "/v1/members").contains("403"), "{}", page("bob", "/v1/members"));
    let session = page("bob", "/v1/session");
    assert!(
        session.contains("cert:bob.example") && session.contains(r#""is_administrator":false"#)
    );
    assert!(page("bob", "/").ends_with("\n200\n"));
    ask(None, &["auth", "set-admin", "cert:bob.example", "--no-password"]).exits(0);
    assert!(page("bob", "/v1/members").ends_with("\n200\n"), "{}", page("bob", "/v1/members"));
    let metrics = page("bob", "/metrics");
    assert!(metrics.contains("raft_certificate_valid_seconds 77"), "{metrics}");
    let etcd_call = ["--endpoints", &format!("https://{http}"), "defrag"];
    assert!(with_certificate("etcdctl", "bob", &etcd_call).starts_with("Finished"));
    ask(None, &["status"]).exits(3).says(["unhealthy"]);
    let mut plain = machines.command(2, "curl");
    plain.args(["--silent", "--fail", &format!("http://{http}/metrics")]);
    run(&test_dir, plain).exits(22);

    // Replacing the CA takes effect without a restart. Certificates from the old CA are no longer
    // accepted.
    let ca = Ca::create(&test_dir);
    ca.issue("server", "IP:10.99.0.1", 90);
    let carol = ca.issue("carol", "URI:spiffe://ca/carol", 9);
    let until = Instant::now() + TIMEOUT;
    while !server.seen().err.iter().any(|line| line.contains("reloaded the certificates")) {
        assert!(may_poll_again(until), "the certificates were not read again");
        ask(None, &["status"]);
    }
    ask(None, &["auth", "set-admin", "cert:spiffe://ca/carol", "--no-password"]).exits(0);
    ask(Some(&carol), &["put", "x", "1"]).exits(0);
    ask(Some(&bob), &["put", "x", "1"]).exits(6);
    assert_healthy_but_for_load(&ask(None, &["status", "-o", "json"]));

    // Unusable files are reported, and the old certificates stay in use.
    std::fs::write(test_dir.join("server.pem"), "not a certificate").expect("written");
    let until = Instant::now() + TIMEOUT;
    while !ask(None, &["status"]).out.contains("certificate unusable") {
        assert!(may_poll_again(until), "the unusable file was not reported");
    }
    ask(Some(&carol), &["put", "x", "1"]).exits(0);
}

#[test]
fn other_machines_log_in_with_https_and_a_password() {
    require_root();
    require(&["openssl", "curl", "etcdctl"]);
    let test_dir = TestDir::new();
    Ca::create(&test_dir).issue("server", "IP:10.99.0.1", 9);
    let machines = Machines::new(2);
    let command = |machine, program: &str, args: &str| {
        let mut command = machines.command(machine, program);
        command.args(args.split(' ')).current_dir(test_dir.path()).env("HOME", test_dir.path());
        command
    };
    let serve = |http: &str| {
        let args =
            format!("server --data-dir data --cert server.pem --key server.key --http {http}");
        let server =
            Process::spawn(command(1, binary(), &args), "the server", &test_dir.record("server"));
        server.wait_err("this server is the leader");
        server
    };
    let server = serve(":2379");
    for args in ["user add root:pw", "user grant-role root root", "auth enable"] {
        run(&test_dir, command(1, "etcdctl", args)).exits(0);
    }
    drop(server);
    let _server = serve("10.99.0.1:2379");

    let as_root = |args: &str| {
        let options =
            "--endpoints https://10.99.0.1:2379 --cacert ca.pem --user root:pw --dial-timeout 60s";
        run(&test_dir, command(2, "etcdctl", &format!("{options} {args}")))
    };
    let post = |scheme: &str, path: &str, body: &str| {
        let args = format!("-sS --cacert ca.pem -d {body} {scheme}://10.99.0.1:2379{path}");
        run(&test_dir, command(2, "curl", &args)).exits(0).out
    };
    let (read, login) = (r#"{"key":"YQ=="}"#, r#"{"name":"root","password":"pw"}"#);
    let rejection = "other machines need https";
    as_root("put a b").exits(0);
    assert!(post("https", "/v3/kv/range", read).contains("user name is empty"));
    assert!(post("https", "/v3/auth/authenticate", login).contains("token"));
    assert!(post("http", "/v3/auth/authenticate", login).contains(rejection));
    assert!(post("https", "/v1/log", "x").contains("authentication is enabled; log in"));
    as_root("auth disable").exits(0);
    assert!(post("https", "/v3/kv/range", read).contains("authentication is not enabled yet"));
}

#[test]
fn plain_http_with_passwords_does_not_relax_any_other_access_check() {
    require_root();
    require(&["curl"]);
    let test_dir = TestDir::new();
    let machines = Machines::new(2);
    let command = |machine, program: &str, args: &str| {
        let mut command = machines.command(machine, program);
        command.args(args.split(' ')).current_dir(test_dir.path());
        command.envs((machine == 1).then_some(("RAFT_SECRET", "the secret of this cluster")));
        command
    };
    let serve = |own: u16, http: &str| {
        let list = "10.99.0.1:9990,10.99.0.1:9991";
        let args = format!("-c {list} -p 10.99.0.1:{own} --data-dir {own} --http {http}");
        Process::spawn(command(1, binary(), &args), "the server", &test_dir.record("server"))
    };
    let servers = [serve(9990, "0.0.0.0:2379 --http-allow-plaintext"), serve(9991, ":2381")];
    servers.iter().for_each(|server| drop(server.wait_err(" is the leader in term ")));
    let curl = |machine, args: String| run(&test_dir, command(machine, "curl", &args)).exits(0).out;
    let remote =
        |path: &str, args: &str| curl(2, format!("-sS {args} http://10.99.0.1:2379{path}"));
    let read = r#"-d {"key":"YQ=="}"#;
    assert!(remote("/v3/kv/range", read).contains("authentication is not enabled yet"));
    for (path, body) in [
        ("user/add", r#"{"name":"root","password":"pw"}"#),
        ("user/grant", r#"{"user":"root","role":"root"}"#),
        ("enable", "{}"),
    ] {
        curl(1, format!("-sS --fail -d {body} http://127.0.0.1:2381/v3/auth/{path}"));
    }
    // This read waits until the first server has applied the commands above.
    run(&test_dir, command(1, binary(), "get a --endpoints 10.99.0.1:9990")).exits(3);

    let login = remote("/v3/auth/authenticate", r#"-d {"name":"root","password":"pw"}"#);
    let login: Value = serde_json::from_str(&login).expect("JSON");
    let token = login["token"].as_str().expect("a token");
    assert!(
        remote("/v3/kv/range", &format!("{read} -H authorization:{token}")).contains("revision")
    );
    assert!(remote("/v3/kv/range", read).contains("user name is empty"));
    assert!(remote("/v3/cluster/member/list", "-d {}").contains(r#"["http://10.99.0.1:2379"]"#));
    assert!(remote("/v1/log", "-d x").contains("authentication is enabled; log in"));
    assert!(remote("/v1/status", &format!("-H authorization:{token}")).contains("applied_index"));
    let mut other_port = command(2, binary(), "auth audit --endpoints 10.99.0.1:9990");
    other_port.env("RAFT_INSECURE", "true");
    run(&test_dir, other_port).exits(6).says(["must encrypt their connections"]);
}
