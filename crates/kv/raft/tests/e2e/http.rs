//! Tests of the HTTP interface: metrics, health, status, and cross-site requests.

use raftwright_testkit::e2e::{Cluster, http};

#[test]
fn metrics_health_and_status_are_available() {
    let mut cluster = Cluster::new(3);
    let pages = cluster.add_http_addresses();
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("1s"));
    cluster.start_with_console(0);
    let first = pages[0];
    // Bootstrap needs all initial members, so this server is live but not yet ready.
    assert_eq!(http::get(first, "/livez").status, 200);
    let early = http::get(first, "/readyz");
    assert_eq!(
        (early.status, early.body.contains("\n[-]linearizable_read failed: ")),
        (503, true),
        "{}",
        early.body
    );
    for path in ["/livez", "/readyz?exclude=linearizable_read", "/readyz/non_learner"] {
        assert_eq!(http::get(first, path).body, "ok\n", "{path}");
    }
    let long = http::get(first, "/livez?verbose").body;
    assert!(long.starts_with("[+]serializable_read ok\n") && long.ends_with("\nok\n"), "{long}");
    let single = ["/readyz/linearizable_read", "/livez/linearizable_read"];
    assert_eq!(single.map(|path| http::get(first, path).status), [503, 404]);
    assert!(http::get(first, "/metrics").body.contains("\netcd_server_has_leader 0\n"));
    assert_eq!(http::get(first, "/v1/status").json()["membership_state"], "new");

    (1..3).for_each(|place| cluster.start_with_console(place));
    cluster.wait_until_all_know_a_leader();
    let answer = http::append(first, "I like beer.");
    let answer = answer.json();
    let (index, term) = (answer["index"].as_u64(), answer["term"].as_u64());
    assert!(index > Some(0) && term > Some(0), "{answer}");
    for page in pages {
        // A server is ready only when it has applied all entries that are committed so far,
        // including this message.
        let ready = http::get(page, "/readyz");
        assert_eq!(ready.status, 200, "{}", ready.body);
        let status = http::get(page, "/v1/status").json();
        assert!(status["applied_index"].as_u64() >= index, "{status}");
        assert_eq!(status["v"], 1, "{status}");
        let figures = http::get(page, "/metrics").body;
        let applied = figures
            .lines()
            .find_map(|line| line.strip_prefix("etcd_server_proposals_applied_total "));
        assert!(applied.and_then(|value| value.parse().ok()) >= index, "{figures}");
    }
    let members = http::get(first, "/v1/members").json();
    assert_eq!(members["members"].as_array().map(Vec::len), Some(3), "{members}");
}

#[test]
fn requests_from_other_sites_cannot_write() {
    let mut cluster = Cluster::new(3);
    let pages = cluster.add_http_addresses();
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("1s"));
    cluster.start_with_console(0);
    let page = pages[0];
    let form = "POST /v1/log HTTP/1.1\r\nHost: localhost\r\nContent-Type: text/plain\r\n";
    assert_eq!(http::send(page, form, "x").status, 415);
    let ours =
        "POST /v1/log HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/octet-stream\r\n";
    let foreign = format!("{ours}Sec-Fetch-Site: cross-site\r\n");
    assert_eq!(http::send(page, &foreign, "x").status, 403);
    assert_eq!(http::send(page, ours, "").status, 400);
    let renamed = "GET / HTTP/1.1\r\nHost: attacker.example\r\n";
    assert_eq!(http::send(page, renamed, "").status, 403);
    let head = http::get(page, "/").head;
    assert!(head.contains("content-security-policy: default-src 'none'"), "{head}");
    // There is no leader, so the error says that nothing was sent.
    let rejected = http::append(page, "x");
    assert_eq!(rejected.json()["error"]["outcome"], "nothing_sent", "{}", rejected.body);
    assert_eq!(rejected.status, 503);
}
