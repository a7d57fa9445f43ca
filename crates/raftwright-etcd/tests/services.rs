//! Tests of each service in process: a node, and the API of one connection without its socket.

use std::io::ErrorKind;
use std::net::TcpListener;
use std::sync::Arc;

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Buf;
use http_body_util::BodyExt;
use raftwright::frontend::Frontend;
use raftwright::{Address, Node};
use raftwright_etcd::{Api, Client, Etcd, ResponseBody, error_response};
use raftwright_store::{COMMANDS_VERSION, Store};
use serde_json::{Value, json};
use tempfile::TempDir;

struct Server {
    node: Node<Store>,
    etcd: Arc<Etcd>,
    api: Api,
    token: String,
    _dir: TempDir,
}

fn bytes(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Returns the next object of a response.
async fn next(body: &mut ResponseBody) -> Value {
    let frame = body.frame().await.expect("more").expect("no error");
    serde_json::from_reader(frame.into_data().expect("data").reader()).expect("JSON")
}

impl Server {
    async fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let port = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
        let address = Address::local(port.expect("a port").port());
        let builder = raftwright::node(dir.path()).listen(address.clone()).cluster([address]);
        let node =
            builder.commands_version(COMMANDS_VERSION).start(Store::default).expect("it starts");
        let collector = raftwright_etcd::top::Collector::start(&node).expect("a thread");
        let etcd = Etcd::start(node.clone(), collector, raftwright_etcd::PROGRESS_INTERVAL, |_| {
            Err(ErrorKind::Unsupported.into())
        });
        while !etcd.wait_for_users().await {}
        let api = Api::new(&etcd.for_this_thread(), node.budget().account(), [127, 0, 0, 1].into());
        Self { node, etcd, api, token: String::new(), _dir: dir }
    }

    async fn open(&self, path: &str, request: Value) -> ResponseBody {
        let head = Request::post(format!("/v3/{path}")).header("authorization", &self.token);
        let (head, body) = head.body(Body::from(request.to_string())).expect("valid").into_parts();
        match self.api.find_call(&head, &Client::Trusted).await {
            Ok(call) => self.api.answer(call, &head, body).await.into_body(),
            Err(status) => error_response(&head, status).into_body(),
        }
    }

    async fn call(&self, path: &str, request: Value) -> Value {
        next(&mut self.open(path, request).await).await
    }

    /// Puts the keys `k00000` and so on, a hundred at a revision. Their values fall.
    async fn fill(&self, hundreds: usize) {
        for first in (0..hundreds).map(|number| 100 * number) {
            let put = |number| {
                let (key, value) = (format!("k{number:05}"), format!("{}", 99_999 - number));
                json!({ "request_put": { "key": bytes(&key), "value": bytes(&value) } })
            };
            let success: Vec<Value> = (first..first + 100).map(put).collect();
            assert_eq!(self.call("kv/txn", json!({ "success": success })).await["succeeded"], true);
        }
    }
}

fn all_keys(mut options: Value) -> Value {
    (options["key"], options["range_end"]) = (bytes("k").into(), bytes("l").into());
    options
}

#[tokio::test]
async fn kv_reads_a_range_of_several_slices() {
    let server = Server::start().await;
    server.fill(25).await;
    server.call("kv/deleterange", json!({ "key": bytes("k00000") })).await;
    let first = async |options| {
        let found = server.call("kv/range", all_keys(options)).await;
        (found["count"].clone(), found["more"] == true, found["kvs"][0]["key"].clone())
    };
    let expected = |count: &str, more, key| (count.into(), more, bytes(key).into());
    assert_eq!(first(json!({ "keys_only": true })).await, expected("2499", false, "k00001"));
    assert_eq!(first(json!({ "limit": 1 })).await, expected("2499", true, "k00001"));
    assert_eq!(
        first(json!({ "limit": 1, "revision": 25 })).await,
        expected("2400", true, "k00000")
    );
    assert_eq!(
        first(json!({ "limit": 1, "sort_target": "VALUE" })).await,
        expected("2499", true, "k02499")
    );
    assert_eq!(
        first(json!({ "count_only": true, "revision": 26 })).await,
        ("2500".into(), false, Value::Null)
    );
    assert_eq!(server.node.budget().bytes(), 0);
}

#[tokio::test]
async fn kv_gives_a_read_only_transaction_the_answer_of_the_log() {
    let server = Server::start().await;
    server.fill(2).await;
    let range = |options| json!({ "request_range": all_keys(options) });
    let inner = json!({ "compare": [{ "key": bytes("none"), "target": "VALUE" }], "failure": [range(json!({ "limit": 2 }))] });
    let success =
        [range(json!({ "revision": 2, "count_only": true })), json!({ "request_txn": inner })];
    let compare = [all_keys(json!({ "target": "MOD", "result": "GREATER", "mod_revision": 1 }))];
    let mut txn = json!({ "compare": compare, "success": success });
    let last_entry = async || server.node.status().await.expect("a status").last_log_id;
    let before = last_entry().await;
    let from_view = server.call("kv/txn", txn.clone()).await;
    assert_eq!(last_entry().await, before);
    txn["failure"] = json!([{ "request_put": { "key": bytes("a") } }]);
    assert_eq!(server.call("kv/txn", txn).await, from_view);
    assert!(from_view["succeeded"] == true && last_entry().await != before);
}

#[tokio::test]
async fn kv_refuses_a_compacted_revision_in_a_transaction_with_writes() {
    let server = Server::start().await;
    server.fill(4).await;
    let txn = |revision: u64| {
        let range = json!({ "request_range": { "key": bytes("a"), "revision": revision } });
        json!({ "success": [{ "request_put": { "key": bytes("b") } }, range] })
    };
    // The first compaction removes nothing.
    for (revision, next) in [(2, "6"), (5, "7")] {
        server.call("kv/compaction", json!({ "revision": revision })).await;
        let refusal = server.call("kv/txn", txn(revision - 1)).await.to_string();
        assert!(refusal.contains("required revision has been compacted"), "{refusal}");
        assert_eq!(server.call("kv/txn", txn(revision)).await["header"]["revision"], next);
    }
}

#[tokio::test]
async fn watch_catches_up_and_ends_with_the_server() {
    let server = Server::start().await;
    server.fill(2).await;
    let create = json!({ "key": bytes("k00150"), "start_revision": 1 });
    let mut watch = server.open("watch", json!({ "create_request": create })).await;
    assert_eq!(next(&mut watch).await["result"]["created"], true);
    assert_eq!(next(&mut watch).await["result"]["events"][0]["kv"]["mod_revision"], "3");
    server.etcd.close();
    assert_eq!(next(&mut watch).await["error"]["message"], "etcdserver: server stopped");
    assert!(watch.frame().await.is_none());
}

#[tokio::test]
async fn lease_holds_its_keys_until_it_is_revoked() {
    let server = Server::start().await;
    server.call("lease/grant", json!({ "ID": 7, "TTL": 600 })).await;
    server.call("kv/put", json!({ "key": bytes("k"), "lease": 7 })).await;
    assert_eq!(server.call("lease/keepalive", json!({ "ID": 7 })).await["result"]["TTL"], "600");
    assert_eq!(
        server.call("lease/timetolive", json!({ "ID": 7, "keys": true })).await["keys"],
        json!([bytes("k")])
    );
    assert_eq!(server.call("lease/leases", json!({})).await["leases"], json!([{ "ID": "7" }]));
    server.call("lease/revoke", json!({ "ID": 7 })).await;
    assert_eq!(server.call("kv/range", all_keys(json!({}))).await["count"], Value::Null);
}

#[tokio::test]
async fn lock_goes_to_the_next_in_line() {
    let server = Server::start().await;
    let lock =
        async || server.call("lock/lock", json!({ "name": bytes("l") })).await["key"].clone();
    let first = lock().await;
    let (second, _) = tokio::join!(lock(), server.call("lock/unlock", json!({ "key": first })));
    assert!(second.is_string() && second != first);
}

#[tokio::test]
async fn election_shows_the_value_of_its_leader() {
    let server = Server::start().await;
    let name = json!({ "name": bytes("e") });
    let won =
        server.call("election/campaign", json!({ "name": bytes("e"), "value": bytes("a") })).await;
    let mut observed = server.open("election/observe", name.clone()).await;
    assert_eq!(next(&mut observed).await["result"]["kv"]["value"], bytes("a"));
    server.call("election/proclaim", json!({ "leader": won["leader"], "value": bytes("b") })).await;
    assert_eq!(next(&mut observed).await["result"]["kv"]["value"], bytes("b"));
    server.call("election/resign", json!({ "leader": won["leader"] })).await;
    assert_eq!(server.call("election/leader", name).await["message"], "election: no leader");
}

#[tokio::test]
async fn auth_limits_every_kind_of_read() {
    let mut server = Server::start().await;
    server.fill(1).await;
    for (path, request) in [
        ("user/add", json!({ "name": "root", "password": "pw" })),
        ("user/grant", json!({ "user": "root", "role": "root" })),
        ("role/add", json!({ "name": "app" })),
        ("role/grant", json!({ "name": "app", "perm": { "key": bytes("a") } })),
        ("user/add", json!({ "name": "alice", "password": "pw" })),
        ("user/grant", json!({ "user": "alice", "role": "app" })),
        ("enable", json!({})),
    ] {
        assert_eq!(server.call(&format!("auth/{path}"), request).await["error"], Value::Null);
    }
    let login =
        server.call("auth/authenticate", json!({ "name": "alice", "password": "pw" })).await;
    server.token = login["token"].as_str().expect("a token").into();
    assert_eq!(server.call("kv/range", json!({ "key": bytes("a") })).await["error"], Value::Null);
    for (path, request) in [
        ("kv/range", json!({ "key": bytes("k00001") })),
        ("kv/range", all_keys(json!({ "count_only": true, "serializable": true }))),
        ("kv/txn", json!({ "compare": [{ "key": bytes("k00001") }] })),
        ("kv/txn", json!({ "failure": [{ "request_range": all_keys(json!({})) }] })),
        ("election/leader", json!({ "name": bytes("k") })),
        ("maintenance/hashkv", json!({})),
    ] {
        assert_eq!(
            server.call(path, request).await["error"],
            "etcdserver: permission denied",
            "{path}"
        );
    }
}

#[tokio::test]
async fn cluster_lists_an_invited_member() {
    let server = Server::start().await;
    let added =
        server.call("cluster/member/add", json!({ "peerURLs": ["http://127.0.0.1:1"] })).await;
    assert_eq!(server.call("cluster/member/list", json!({})).await["members"][1], added["member"]);
    let removed =
        server.call("cluster/member/remove", json!({ "ID": added["member"]["ID"] })).await;
    assert_eq!(removed["members"].as_array().map(Vec::len), Some(1));
}

#[tokio::test]
async fn maintenance_hashes_old_revisions_and_an_alarm_is_unhealthy() {
    let server = Server::start().await;
    let hash = async |revision: u64| {
        server.call("maintenance/hashkv", json!({ "revision": revision })).await["hash"].clone()
    };
    server.fill(1).await;
    let old = hash(0).await;
    server.fill(2).await;
    assert!(hash(2).await == old && hash(0).await != old);
    server
        .call(
            "maintenance/alarm",
            json!({ "action": "ACTIVATE", "memberID": 1, "alarm": "NOSPACE" }),
        )
        .await;
    assert_eq!(server.etcd.health("").await, Err("ALARM NOSPACE".into()));
    let mut snapshot = server.open("maintenance/snapshot", json!({})).await;
    assert!(next(&mut snapshot).await["result"]["blob"].is_string());
}

#[tokio::test]
async fn a_password_may_be_sent_as_its_hash() {
    let server = Server::start().await;
    let hash = bcrypt::hash_with_salt("beer", 4, [7; 16]).expect("a valid cost").to_string();
    let add = |field: String| json!({ "name": "root", "hashedPassword": field });
    for (request, why) in [
        (add(hash.clone()), "not base64"),
        (add(bytes("beer")), "not one of bcrypt"),
        (add(bytes(&hash.replace("$04$", "$31$"))), "the cost 31"),
        (json!({ "name": "root", "password": "x".repeat(73) }), "at most 72 bytes"),
    ] {
        let refusal = server.call("auth/user/add", request).await.to_string();
        assert!(refusal.contains(why), "{refusal}");
    }
    server.call("auth/user/add", add(bytes(&hash))).await;
    server.call("auth/user/grant", json!({ "user": "root", "role": "root" })).await;
    server.call("auth/enable", json!({})).await;
    for (password, is_right) in [("beer", true), ("wine", false), (&hash, false)] {
        let login = json!({ "name": "root", "password": password });
        assert_eq!(server.call("auth/authenticate", login).await["token"].is_string(), is_right);
    }
}
