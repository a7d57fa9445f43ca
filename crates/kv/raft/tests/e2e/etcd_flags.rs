//! Tests of etcd's command line.

use std::fs::{self, Permissions};
use std::io::Write;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use serde_json::{Value, json};

use raftwright_testkit::e2e::as_etcd::{READY, command, start};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::{
    Process, TIMEOUT, TestDir, free_ports, http, may_poll_again, raft, run,
};

/// Returns the URL flags for a server. The advertised peer URL is left at its default.
pub(crate) fn urls(peer: u16, client: u16) -> String {
    format!(
        "--listen-peer-urls=http://localhost:{peer} --listen-client-urls=http://127.0.0.1:{client} \
         --advertise-client-urls=http://127.0.0.1:{client}"
    )
}

fn put(port: u16) -> Value {
    ask(port, "kv/put", r#"{"key":"beer","value":"cold"}"#)["header"]["revision"].clone()
}

#[test]
fn tools_can_read_the_version_and_the_help() {
    let test_dir = TestDir::new();
    let version = run(&test_dir, command(&test_dir, "-version")).exits(0).out;
    assert!(version.starts_with("etcd Version: 3."), "{version}");
    assert_eq!(run(&test_dir, raft(["etcd", "--version"])).exits(0).out, version);
    for flag in ["-h", "--help"] {
        let help = run(&test_dir, command(&test_dir, flag)).exits(0).out;
        assert!(help.contains("\n  --unsafe-no-fsync "), "{help}");
    }
}

#[test]
fn the_flags_of_envtest_work_in_a_directory_that_was_made_for_etcd() {
    let (test_dir, [peer, client, metrics]) = (TestDir::new(), free_ports());
    let dir = test_dir.join("default.etcd");
    fs::create_dir_all(dir.join("lost+found")).expect("created");
    let flags = format!(
        "{} --unsafe-no-fsync=true -listen-metrics-urls http://localhost:{metrics}",
        urls(peer, client)
    );
    for (revision, loose) in
        [("2", &["."][..]), ("3", &[".", "member", "member/NODE", "member/wal"])]
    {
        for name in loose {
            fs::set_permissions(dir.join(name), Permissions::from_mode(0o775)).expect("allowed");
        }
        let server = start(&test_dir, &flags);
        assert_eq!(put(client), revision);
        for path in ["/health", "/livez", "/readyz", "/metrics"] {
            assert_eq!(http::get(metrics, path).status, 200, "{path}");
        }
        assert_eq!(http::get(metrics, "/v1/members").status, 404);
        let status = ask(client, "maintenance/status", "{}");
        assert_eq!(status["dbSizeQuota"], (2_u64 << 30).to_string());
        let member = fs::metadata(dir.join("member")).expect("it exists");
        assert_eq!(member.permissions().mode() & 0o777, 0o700);
        let log = server.kill().err;
        let log: Vec<Value> = log.iter().map(|line| line.parse().expect("JSON")).collect();
        let is_ignored = |line: &&Value| line["msg"].to_string().contains("is ignored");
        let ignored: Vec<_> = log.iter().filter(is_ignored).map(|line| &line["msg"]).collect();
        assert_eq!(ignored, ["--unsafe-no-fsync is ignored: the log is always fsynced"]);
    }
}

#[test]
fn members_configured_by_flags_environment_or_file_form_a_cluster_and_exit_when_removed() {
    let (test_dir, [a, b, c], clients) = (TestDir::new(), free_ports(), free_ports::<3>());
    let url = |port: u16| format!("http://localhost:{port}");
    let cluster = format!("a={},b={},c={}", url(a), url(b), url(c));
    let settings = |name: &str, peer, client| {
        [
            ("name", name.to_owned()),
            ("listen-peer-urls", url(peer)),
            ("initial-advertise-peer-urls", url(peer)),
            ("listen-client-urls", url(client)),
            ("advertise-client-urls", format!("{},http://{name}:1", url(client))),
            ("initial-cluster", cluster.clone()),
            ("initial-cluster-state", "new".into()),
        ]
    };
    let flags = settings("a", a, clients[0]).map(|(name, value)| format!("--{name} {value}"));
    let mut by_variables = command(&test_dir, "");
    let variable = |name: &str| format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
    by_variables.envs(settings("b", b, clients[1]).map(|(name, value)| (variable(name), value)));
    by_variables.env("ETCD_NAEM", "x").env("ETCD_VERSION", "3.5.0").env("ETCD_WAL_DIR", "");
    let lines = settings("c", c, clients[2]).map(|(name, value)| format!("{name}: '{value}'\n"));
    let more = "wal-dir:\nproxy: 'off'\nlog-outputs: [stderr]\nforce-new-cluster: false\n\
                watch-progress-notify-interval: 5000000000\nauto-compaction-retention: \"1\"\n\
                peer-transport-security:\n  cert-file:\n  client-cert-auth: false\n  allowed-cn: []\n";
    fs::write(test_dir.join("c.yml"), lines.concat() + more).expect("written");
    let by_file = command(&test_dir, "--config-file c.yml --name other");
    let servers = [command(&test_dir, &flags.join(" ")), by_variables, by_file]
        .map(|command| Process::spawn(command, "etcd", &test_dir.record("etcd")));
    servers.iter().for_each(|server| _ = server.wait_err(READY));
    servers[1].wait_err("ETCD_NAEM is ignored");
    servers[2].wait_err("--name is ignored");
    let mut ids = Vec::new();
    for (name, client) in ["a", "b", "c"].into_iter().zip(clients) {
        assert!(test_dir.join(format!("{name}.etcd/member/NODE")).exists());
        // A member lists itself even without a quorum.
        let list = ask(client, "cluster/member/list", "{}");
        let members = list["members"].as_array().expect("members");
        let own = members.iter().find(|member| member["name"] == name).expect("its name");
        assert_eq!(own["clientURLs"], json!([url(client), format!("http://{name}:1")]));
        assert_eq!(members.len(), 3);
        ids.push(own["ID"].clone());
    }

    // Retry, because a leader rejects membership changes at the beginning of its term.
    let (removal, until) = (json!({ "ID": ids[0] }).to_string(), Instant::now() + TIMEOUT);
    while ask(clients[1], "cluster/member/list", "{}")["members"].as_array().map(Vec::len)
        != Some(2)
    {
        let answer = ask(clients[1], "cluster/member/remove", &removal);
        assert!(may_poll_again(until), "{answer}");
    }
    let [removed, _others @ ..] = servers;
    removed.wait_err("the member has been permanently removed from the cluster");
    assert_eq!(removed.wait_end().code(), Some(0));
    run(&test_dir, command(&test_dir, &flags.join(" "))).exits(0).says(["permanently removed"]);
}

#[test]
fn the_settings_of_common_manifests_work() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let flags = format!("{} --wal-dir default.etcd/wal", urls(peer, client));
    let mut command = command(&test_dir, &flags);
    command.env("ETCD_ENABLE_V2", "true");
    let server = Process::spawn(command, "etcd", &test_dir.record("etcd"));
    for line in [READY, "--enable-v2 is ignored"] {
        server.wait_err(line);
    }
    assert_eq!(ask(client, "maintenance/status", "{}")["dbSize"], "1");
    assert_eq!(put(client), "2");
    let log = server.kill().err;
    let about_wal: Vec<_> = log.iter().filter(|line| line.contains("--wal-dir")).collect();
    assert!(about_wal.len() == 1 && about_wal[0].contains(r#""warn""#), "{about_wal:?}");
}

#[test]
fn the_log_names_settings_that_work_with_etcds_flags() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let mut failing = command(&test_dir, &urls(peer, client));
    failing.env("RAFT_ROOT_PASSWORD_FILE", "missing");
    let ended =
        run(&test_dir, failing).exits(2).says(["cannot use the root password file: missing"]);
    assert!(!ended.err.contains("--root-password-file"), "{ended:?}");

    let command = command(&test_dir, &urls(peer, client));
    let server = Process::spawn(command, "etcd", &test_dir.record("etcd"));
    server.wait_err(READY);
    let mut socket = TcpStream::connect(("127.0.0.1", client)).expect("the server listens");
    socket.write_all(&[0x16, 3, 1, 0, 0]).expect("the start of a TLS handshake is sent");
    server.wait_err("(--cert-file and --key-file)");
}

#[test]
fn settings_that_have_no_effect_in_etcd_do_not_prevent_startup() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let warned = "--cert-file=c --client-cert-auth --peer-cert-file=c --peer-client-cert-auth --peer-auto-tls \
                  --cors=* --tls-max-version=TLS1.2 --bcrypt-cost=99 --max-request-bytes=33554432";
    let flags =
        format!("{} {warned} --client-cert-file=c --corrupt-check-time=1h", urls(peer, client));
    let mut first = command(&test_dir, &flags);
    first.env("ETCD_PROXY", "on").env("ETCD_ENABLE_V2", "yes please").env("ETCD_cert_file", "c");
    first.env("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME", "2h").env("ETCD_DISCOVERY_USER", "a");
    let server = Process::spawn(first, "etcd", &test_dir.record("etcd"));
    for flag in warned.split_whitespace() {
        let line = server.wait_err(&format!("{} is ", flag.split('=').next().expect("a name")));
        assert!(line.contains(r#""warn""#), "{line}");
    }
    server.wait_err(READY);
    assert_eq!(put(client), "2");
    server.kill();

    let lines = urls(peer, client).replace(" --", "\n").replace("--", "").replace('=', ": ");
    let more = "\ndiscovery-srv: a\nclient-transport-security:\n  crl: x\n";
    fs::write(test_dir.join("c.yml"), lines + more).expect("written");
    let mut second = command(&test_dir, "--config-file=c.yml --client-cert-auth");
    second.env("ETCD_AUTO_TLS", "maybe");
    let server = Process::spawn(second, "etcd", &test_dir.record("etcd"));
    for what in ["--discovery-srv", "crl in the file", "--client-cert-auth", "ETCD_AUTO_TLS"] {
        server.wait_err(&format!("{what} is ignored"));
    }
    server.wait_err(READY);
    assert_eq!(put(client), "3");
}

#[test]
fn a_config_file_may_have_a_bom_crlf_line_ends_and_duplicate_keys() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let lines = urls(peer, client).replace(" --", "\r\n").replace("--", "").replace('=', ":\t");
    let text = format!(
        "\u{feff}data-dir: data\r\n{lines}\r\nname: b\r\nname: a ü\r\nlog-level: warning\r\n\
         initial-cluster: a ü=http://localhost:2380,\r\nquota-backend-bytes: 8.589934592e+09\r\n\
         auto-compaction-mode: revision\r\nauto-compaction-retention: 5m\r\n\
         corrupt-check-time: 172800000000000\r\nlog-level: info"
    );
    fs::write(test_dir.join("etcd.yml"), text).expect("written");
    let _server = start(&test_dir, "--config-file=etcd.yml");
    assert!(test_dir.join("data/member").exists());
    assert_eq!(ask(client, "maintenance/status", "{}")["dbSizeQuota"], "8589934592");
    assert_eq!(ask(client, "cluster/member/list", "{}")["members"][0]["name"], "a ü");
}

#[test]
fn the_log_goes_to_a_rotated_file_and_has_one_schema() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let path = test_dir.join("etcd.log");
    fs::write(&path, "old\n".repeat(1 << 18)).expect("written");
    let flags = format!(
        "{} --log-outputs=etcd.log,stderr --enable-log-rotation \
         --log-rotation-config-json={{\"maxsize\":1}}",
        urls(peer, client)
    );
    let server = start(&test_dir, &flags);
    assert_eq!(put(client), "2");
    assert!(server.kill().out.is_empty());
    let log = fs::read_to_string(path).expect("a log");
    assert!(log.contains(READY), "{log}");
    for line in log.lines() {
        let record: Value = line.parse().expect("JSON");
        assert!(["level", "ts", "msg"].iter().all(|name| record[name].is_string()), "{line}");
    }
    let files = fs::read_dir(test_dir.path()).expect("listed").map(|file| file.expect("a file"));
    let is_old_log = |file: &fs::DirEntry| file.file_name().to_string_lossy().starts_with("etcd-2");
    let sizes = files.filter(is_old_log).map(|file| file.metadata().expect("a size").len());
    assert!(sizes.sum::<u64>() >= 1 << 20);
}

#[test]
fn hosts_and_the_gateway_can_be_restricted() {
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let status = |host: &str, request: &str| {
        http::send(client, &format!("{request} HTTP/1.1\r\nHost: {host}\r\n"), "").status
    };
    let requests = ["POST /v3/maintenance/status", "GET /v1/members", "GET /version", "GET /livez"];
    let server = start(&test_dir, &format!("{} --host-whitelist=a,127.0.0.1", urls(peer, client)));
    assert_eq!(requests.map(|request| status("127.0.0.1:1", request)), [200; 4]);
    assert_eq!(requests.map(|request| status("localhost", request)), [403; 4]);
    Http2::open(client, 1 << 20).ask("KV/Put", &field(1, "a"));
    server.kill();

    let _server = start(&test_dir, &format!("{} --enable-grpc-gateway=false", urls(peer, client)));
    assert_eq!(requests.map(|request| status("localhost", request)), [404, 404, 200, 200]);
    Http2::open(client, 1 << 20).ask("KV/Put", &field(1, "a"));
}

#[test]
fn the_compose_file_resists_dns_rebinding() {
    let compose = include_str!("../../../../../packaging/compose.yml");
    let hosts = compose.lines().find_map(|line| line.strip_prefix("  ETCD_HOST_WHITELIST: "));
    let (test_dir, [peer, client]) = (TestDir::new(), free_ports());
    let flags = format!("{} --host-whitelist={}", urls(peer, client), hosts.expect("a list"));
    let _server = start(&test_dir, &flags);
    for (host, status) in [("localhost", 200), ("a", 200), ("evil.example", 403)] {
        let head = format!("POST /v3/maintenance/status HTTP/1.1\r\nHost: {host}:2379\r\n");
        assert_eq!(http::send(client, &head, "").status, status, "{host}");
    }
}

#[test]
fn members_with_lower_request_limits_apply_writes_that_another_member_accepted() {
    let (test_dir, peers, clients) = (TestDir::new(), free_ports::<2>(), free_ports::<2>());
    let [a, b] = peers.map(|port| format!("http://localhost:{port}"));
    let limits = [
        "--max-txn-ops=1000 --max-request-bytes=3000000",
        "--max-txn-ops=1 --max-request-bytes=100",
    ];
    let servers = [0, 1].map(|at| {
        let flags = format!(
            "--name=m{at} --initial-cluster=m0={a},m1={b} {} {}",
            urls(peers[at], clients[at]),
            limits[at]
        );
        Process::spawn(command(&test_dir, &flags), "etcd", &test_dir.record("etcd"))
    });
    servers.iter().for_each(|server| _ = server.wait_err(READY));
    let put =
        |key| json!({ "request_put": { "key": format!("k{key}"), "value": "v".repeat(2500) } });
    let txn = json!({ "success": (0..1000).map(put).collect::<Vec<_>>() }).to_string();
    assert_eq!(ask(clients[0], "kv/txn", &txn)["succeeded"], true);
    for client in clients {
        let found = ask(client, "kv/range", r#"{"key":"k","range_end":"l","count_only":true}"#);
        assert_eq!(found["count"], "1000");
    }
    let rejected = ask(clients[1], "kv/txn", &json!({ "success": [put(0), put(1)] }).to_string());
    assert_eq!(rejected["error"], "etcdserver: too many operations in txn request");
}

#[test]
fn a_flag_that_cannot_take_effect_is_an_error() {
    let test_dir = TestDir::new();
    fs::write(test_dir.join("text"), "no key").expect("written");
    let merged = "initial-advertise-peer-urls: https://localhost:1\ncommon: &tls {client-cert-auth: true}\n\
                  peer-transport-security: {<<: *tls, cert-file: c, key-file: k}\n";
    fs::write(test_dir.join("merged.yml"), merged).expect("written");
    let https = "--listen-client-urls=https://localhost:1 --cert-file=c --key-file=k";
    let peers = "--initial-advertise-peer-urls=https://localhost:1";
    let peer_files = format!("{peers} --peer-cert-file=c --peer-key-file=k");
    for (flags, text) in [
        ("--auth-token=jwt,priv-key=k", "cannot read k"),
        ("--auth-token=jwt,priv-key=text,sign-method=none", "sign-method must be"),
        (
            "--auth-token=jwt,priv-key=text,sign-method=RS256",
            "priv-key is not a valid key for RS256",
        ),
        ("--auth-token=jwt,pub-key=text,sign-method=HS256", "needs a priv-key"),
        ("--auth-token=other", "must be 'simple'"),
        ("--discovery-srv=a --discovery-password=secret", "discovery is not supported"),
        ("--proxy=on", "set it to off"),
        ("grpc-proxy start", "etcd's own binary"),
        ("gateway start", "etcd's own binary"),
        ("--listen", "unknown flag"),
        ("--client-ca=ca.pem", "set --trusted-ca-file instead"),
        ("--client-memory=1GiB", "set RAFT_CLIENT_MEMORY instead"),
        ("--name", "requires a value"),
        ("--pre-vote false", "'false' is not a flag"),
        ("--client-cert-auth=maybe", "true or false"),
        (peers, "--peer-cert-file"),
        (&format!("{peer_files} --peer-cert-allowed-cn=a"), "--peer-trusted-ca-file"),
        (&format!("{peer_files} --peer-client-cert-auth"), "--peer-trusted-ca-file"),
        ("--config-file=merged.yml", "--peer-client-cert-auth: requires --peer-trusted-ca-file"),
        ("--listen-client-urls=https://localhost:1", "--key-file"),
        (&format!("{https} --client-cert-auth"), "--trusted-ca-file"),
        ("--listen-client-urls=localhost:1", "expected a URL"),
        ("--initial-cluster=a=http://localhost:2380", "default=URL"),
        ("--auto-compaction-retention=soon", "--auto-compaction-retention"),
        ("--log-level=info", "ETCD_LOG_LEVEL is also set"),
    ] {
        let mut command = command(&test_dir, flags);
        command.env("ETCD_LOG_LEVEL", "info");
        let ended = run(&test_dir, command).exits(2).says([text]);
        assert!(!ended.err.contains("secret"), "{ended:?}");
    }
    assert!(!test_dir.join("default.etcd").exists());
}

#[test]
fn a_corrupt_data_directory_of_etcd_is_left_as_it_is() {
    let (test_dir, [port]) = (TestDir::new(), free_ports());
    let dir = test_dir.join("old");
    fs::create_dir_all(dir.join("member/snap")).expect("created");
    fs::write(dir.join("member/snap/db"), "data").expect("written");
    fs::set_permissions(&dir, Permissions::from_mode(0o755)).expect("allowed");
    let mut plain = raft(["server", "--data-dir", "old", "--listen", &format!(":{port}")]);
    plain.current_dir(test_dir.path());
    for command in [command(&test_dir, &format!("--data-dir old {}", urls(0, port))), plain] {
        run(&test_dir, command).exits(10).says(["contains unrecognized files"]);
        assert_eq!(fs::read_dir(&dir).expect("it exists").count(), 1);
        assert_eq!(fs::metadata(&dir).expect("it exists").permissions().mode() & 0o777, 0o755);
    }
}
