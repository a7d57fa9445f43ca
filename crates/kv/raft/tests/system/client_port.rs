//! Tests of the etcd client port that need `strace` or nginx.

use std::fs;

use raftwright_testkit::e2e::etcd::{ask, etcdctl, start_raft};
use raftwright_testkit::e2e::health::{Watched, get};
use raftwright_testkit::e2e::http2::{Http2, field};
use raftwright_testkit::e2e::leases::{start, wait_until};
use raftwright_testkit::e2e::{
    Cluster, Process, Signal, TestDir, Tracer, append, clean, free_ports, logins, require, run,
};

#[test]
fn calls_share_socket_writes_and_wake_ups() {
    const ROUNDS: usize = 8;
    require(&["strace"]);
    let test_dir = TestDir::new();
    let (server, port) = start_raft(&test_dir);
    let mut clients: Vec<Http2> = (0..8).map(|_| Http2::open(port, 1 << 20)).collect();
    let put = [field(1, "/registry/pods/web"), field(2, [b'x'; 1024])].concat();
    clients.iter_mut().for_each(|client| drop(client.ask("KV/Put", &put)));
    for (call, request) in [("KV/Put", put), ("KV/Range", field(1, "/registry/pods/web"))] {
        let (mut strace, record) = (clean("strace"), test_dir.record("calls"));
        strace.args(["-f", "-y", "-e", "trace=write,writev,sendto,sendmsg", "-o"]).arg(&record);
        strace.args(["-p", &server.process().pid().to_string()]);
        let strace = Process::spawn(strace, "strace", &test_dir.record("strace"));
        strace.wait_err(" attached");
        for _ in 0..ROUNDS {
            for client in &mut clients {
                (0..32).for_each(|_| _ = client.call(call, &request));
            }
            clients.iter_mut().for_each(Http2::flush);
            assert!(
                clients
                    .iter_mut()
                    .flat_map(|client| client.finish(32))
                    .all(|body| !body.is_empty())
            );
        }
        strace.signal(Signal::TERM);
        strace.wait_end();
        let calls = fs::read_to_string(record).expect("the calls");
        let count = |file| calls.lines().filter(|line| line.contains(file)).count();
        let (writes, wake_ups, all) = (count("<socket:"), count("[eventfd]"), ROUNDS * 8 * 32);
        eprintln!("{call}: {writes} socket writes and {wake_ups} wake-ups for {all} calls");
        assert!(writes >= 8 * ROUNDS && 4 * writes <= all && wake_ups > 0 && 10 * wake_ups <= all);
    }
}

#[test]
fn a_slow_follower_has_applied_the_writes_that_it_acknowledges() {
    require(&["strace", "etcdctl"]);
    let mut cluster = Cluster::new(3);
    let (ports, slow) = (start(&mut cluster), cluster.follower());
    let call = |path, request| ask(ports[slow], path, request);
    for args in ["user add root:pw", "role add root", "user grant-role root root"] {
        run(&cluster.test_dir, etcdctl(&ports, args)).exits(0);
    }
    let tracer =
        Tracer::attach(&cluster.test_dir, &cluster.servers[slow], "fdatasync:delay_enter=100ms");
    let read = || call("kv/range", r#"{"key":"k","serializable":true}"#);
    call("kv/put", r#"{"key":"k"}"#);
    assert_eq!(read()["count"], "1");
    call("auth/enable", "{}");
    assert_eq!(read()["error"], "etcdserver: user name is empty");
    tracer.detach();
}

#[test]
fn a_leader_that_cannot_commit_is_unhealthy_but_alive() {
    require(&["strace", "etcdctl"]);
    let mut cluster = Cluster::new(3);
    let (ports, leader) = (start(&mut cluster), cluster.leader());
    let (port, mut client) = (ports[leader], Http2::open(ports[leader], 1 << 20));
    client.ask("KV/Put", &field(1, "a"));
    let tracers = [1, 2].map(|offset| {
        let follower = &cluster.servers[(leader + offset) % 3];
        Tracer::attach(&cluster.test_dir, follower, "fdatasync:delay_enter=600s")
    });
    client.call("KV/Put", &field(1, "a"));
    client.flush();
    wait_until("the failed check", || get(port, "/health").1.contains("RAFT NO COMMITS"));
    let paths = ["/health", "/health?serializable=true", "/livez", "/readyz"];
    assert_eq!(paths.map(|path| get(port, path).0), [503, 200, 200, 503]);
    run(&cluster.test_dir, etcdctl(&[port], "alarm list")).exits(1).says(["request timed out"]);
    tracers.into_iter().for_each(Tracer::detach);
}

#[test]
fn all_health_checks_agree_on_a_member_whose_disk_hangs() {
    require(&["strace", "etcdctl", "curl"]);
    let watched = Watched::start(3, &[]);
    let (test_dir, port) = (&watched.cluster.test_dir, watched.http);
    let watch =
        Process::spawn(etcdctl(&[port], "watch k --rev 1"), "a watch", &test_dir.record("watch"));
    ask(port, "kv/put", r#"{"key":"k"}"#);
    watch.wait("the event", |seen| seen.out.first().map(drop));
    let tracer =
        Tracer::attach(test_dir, &watched.cluster.servers[0], "fdatasync:delay_enter=600s");
    append(test_dir, "beer", watched.cluster.port(1));
    // `etcdctl watch` requires a leader.
    watch.wait_err("no leader");
    watched.wait_for("disk hangs");
    assert_eq!(["/readyz", "/health"].map(|path| get(port, path).0), [503, 503]);
    fs::write(test_dir.join("request"), [0; 5]).expect("written");
    let mut curl = clean("curl");
    curl.args(
        "-s --http2-prior-knowledge -H content-type:application/grpc --data-binary @request"
            .split(' '),
    );
    curl.arg(format!("127.0.0.1:{port}/grpc.health.v1.Health/Check")).current_dir(test_dir.path());
    assert!(run(test_dir, curl).out.contains("\x08\x02"), "NOT_SERVING");
    tracer.detach();
}

#[test]
fn the_example_for_nginx_works() {
    require(&["nginx", "etcdctl"]);
    let mut cluster = Cluster::new(3);
    let (members, [json, grpc]) = (cluster.add_http_addresses(), free_ports());
    cluster.start_all();
    cluster.leader();
    let mut text = include_str!("../../../../../packaging/nginx.conf").to_owned();
    for (example, port) in
        [12379, 12380, 2379, 2381, 2383].into_iter().zip([json, grpc].iter().chain(&members))
    {
        // Mark replaced ports with `@`, because a new port may begin with the digits of a port that
        // is replaced later.
        text = text.replace(&format!(":{example}"), &format!(":@{port}"));
    }
    text = text.replace(":@", ":");
    let test_dir = &cluster.test_dir;
    fs::write(test_dir.join("nginx.conf"), text).expect("written");
    let mut nginx = clean("nginx");
    // Without a master process, nginx keeps running as the current user.
    let options = "daemon off; master_process off; pid pid; error_log stderr notice;";
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-g", options, "-p"]).arg(test_dir.path());
    let nginx = Process::spawn(nginx, "nginx", &test_dir.record("nginx"));
    nginx.wait_err("getrlimit");
    // The proxy's clients do not run as its local user.
    run(test_dir, etcdctl(&[grpc], "put k wine")).exits(1).says(["a proxy has forwarded"]);
    assert!(ask(json, "kv/put", r#"{"key":"k"}"#)["header"].is_null());
    let token = logins::require_logins(members[0], "app/");
    let as_root = |line| etcdctl(&[grpc], &format!("--user root:pw --dial-timeout 60s {line}"));
    let watch = Process::spawn(as_root("watch k --rev 1"), "a watch", &test_dir.record("watch"));
    run(test_dir, as_root("put k beer")).exits(0);
    watch.wait("the event", |seen| seen.out.iter().any(|line| line == b"beer").then_some(()));
    assert_eq!(logins::ask(json, &token, "kv/range", r#"{"key":"k"}"#)["count"], "1");
    assert_eq!(get(json, "/health?serializable=true").0, 200);
}
