//! In-process tests of each etcd service. They run a node, and call the API of one connection
//! directly, without a socket.

use std::io::{ErrorKind, Write};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Buf;
use flate2::Compression;
use flate2::write::GzEncoder;
use http_body_util::BodyExt;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use prost::Message;
use raftwright::{Address, Node};
use raftwright_etcd_api::messages::watch_request::RequestUnion;
use raftwright_etcd_api::messages::{WatchCreateRequest, WatchRequest, WatchResponse};
use raftwright_etcd_api::{
    Api, ApiOptions, Client, Database, Etcd, JwtKeys, RequestLimits, ResponseBody, error_response,
};
use raftwright_protocol::users::User;
use raftwright_store::Store;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;

struct Server {
    node: Node<Store>,
    etcd: Arc<Etcd>,
    api: Api,
    token: String,
    _dir: TempDir,
}

/// Stops the node before its directory is removed.
impl Drop for Server {
    fn drop(&mut self) {
        if let Err(failure) = raftwright::block_on(self.node.shutdown()) {
            assert!(std::thread::panicking(), "{failure}");
        }
    }
}

fn bytes(text: &str) -> String {
    BASE64_STANDARD.encode(text)
}

/// Returns the next JSON object from a response body.
async fn next(body: &mut ResponseBody) -> Value {
    let mut json = Vec::new();
    loop {
        let frame = body.frame().await.expect("more").expect("no error");
        std::io::copy(&mut frame.into_data().expect("data").reader(), &mut json).expect("copied");
        match serde_json::from_slice(&json) {
            Err(error) if error.is_eof() => {}
            parsed => return parsed.expect("JSON"),
        }
    }
}

impl Server {
    async fn start() -> Self {
        Self::start_with(ApiOptions::default()).await
    }

    async fn start_with(options: ApiOptions) -> Self {
        raftwright::raise_open_files_limit();
        let dir = tempfile::tempdir().expect("a directory");
        let port = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
        let address = Address::local(port.expect("a port").port());
        let builder = raftwright::node(dir.path()).listen(address.clone()).cluster([address]);
        let node = builder.start_with(Store::default).expect("it starts");
        let (etcd, _) =
            Etcd::start(&node, options, |_| Err(ErrorKind::Unsupported.into())).expect("a thread");
        tokio::spawn(Arc::clone(&etcd).follow_health(dir.path().to_owned()));
        while !etcd.wait_for_users().await {
            assert!(!node.has_ended(), "{:?}", node.ended().await);
        }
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

    /// Makes calls to the Auth service, all of which must succeed.
    async fn administer(&self, calls: &[(&str, Value)]) {
        for (path, request) in calls {
            let answer = self.call(&format!("auth/{path}"), request.clone()).await;
            assert_eq!(answer["error"], Value::Null, "{path}");
        }
    }

    async fn log_in(&self, name: &str) -> String {
        let login = self.call("auth/authenticate", json!({ "name": name, "password": "pw" })).await;
        login["token"].as_str().expect("a token").into()
    }

    async fn accepts(&mut self, token: &str) -> bool {
        let own = std::mem::replace(&mut self.token, token.into());
        let answer = self.call("kv/put", json!({ "key": bytes("a") })).await;
        self.token = own;
        assert!(
            answer["error"].is_null() || answer["error"] == "etcdserver: invalid auth token",
            "{answer}"
        );
        answer["error"].is_null()
    }

    /// Authenticates a call now, and returns a future that sends its body later.
    async fn begin(&self, path: &str, token: &str, request: Value) -> impl Future<Output = Value> {
        let head = Request::post(format!("/v3/{path}")).header("authorization", token);
        let (head, body) = head.body(Body::from(request.to_string())).expect("valid").into_parts();
        let call = self.api.find_call(&head, &Client::Trusted).await.expect("a valid token");
        async move { next(&mut self.api.answer(call, &head, body).await.into_body()).await }
    }

    /// Opens a watch stream with a watcher of the key `a`. Returns a function that creates another.
    async fn watch(
        &self,
        client: &Client,
        is_go_client: bool,
    ) -> (impl Fn() + use<>, ResponseBody) {
        let (sender, mut requests) = mpsc::unbounded_channel::<std::io::Result<String>>();
        let request = json!({ "create_request": { "key": bytes("a") } });
        let create = move || sender.send(Ok(request.to_string())).expect("an open stream");
        create();
        let mut head = Request::post("/v3/watch");
        if !self.token.is_empty() {
            head = head.header("authorization", &self.token);
        }
        if is_go_client {
            head = head.header("client-api-version", "3.7");
        }
        let body = futures_util::stream::poll_fn(move |context| requests.poll_recv(context));
        let (head, body) = head.body(Body::from_stream(body)).expect("valid").into_parts();
        let call = self.api.find_call(&head, client).await.expect("valid credentials");
        let mut responses = self.api.answer(call, &head, body).await.into_body();
        assert_eq!(next(&mut responses).await["result"]["created"], true);
        (create, responses)
    }

    /// Puts the keys `k00000`, `k00001` and so on, 100 in each revision. The values decrease as the
    /// keys increase.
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

/// A stream stops reading its requests while it sends an event. If that happens in the middle of a
/// request that takes much CPU time, the other calls of the connection must not wait for that request.
#[tokio::test]
async fn a_watch_that_pauses_within_a_request_blocks_no_other_call() {
    let server = Server::start().await;
    server.call("kv/put", json!({ "key": bytes("a") })).await;
    let large = json!({ "key": bytes("b"), "value": bytes(&"v".repeat(100_000)) });

    let (mut as_json, mut as_gzip) = (Vec::new(), Vec::new());
    let long_key = "k".repeat(500_000);
    for key in ["a"].into_iter().chain([&long_key[..]; 10]) {
        let request = json!({ "create_request": { "key": bytes(key), "start_revision": 1 } });
        as_json.extend(request.to_string().into_bytes());

        let create = WatchCreateRequest {
            key: Vec::from(key).into(),
            start_revision: 1,
            ..Default::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
        encoder.write_all(&request.encode_to_vec()).expect("compressed");
        let message = encoder.finish().expect("compressed");
        as_gzip.push(1);
        as_gzip.extend((message.len() as u32).to_be_bytes());
        as_gzip.extend(message);
    }

    for (path, content_type, requests) in [
        ("/v3/watch", "application/json", as_json),
        ("/etcdserverpb.Watch/Watch", "application/grpc", as_gzip),
    ] {
        let head = Request::post(path).header("content-type", content_type);
        let (head, body) = head.body(Body::from(requests)).expect("valid").into_parts();
        let call = server.api.find_call(&head, &Client::Trusted).await.expect("a known method");
        let mut responses = server.api.answer(call, &head, body).await.into_body();
        for _ in 0..10 {
            assert!(responses.frame().await.expect("more").expect("no error").is_data());
            let put = timeout(Duration::from_secs(30), server.call("kv/put", large.clone())).await;
            assert_eq!(put.expect("the put does not hang")["error"], Value::Null, "{path}");
        }
    }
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
async fn kv_answers_a_read_only_transaction_without_the_log_and_with_the_same_result() {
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
async fn kv_rejects_a_compacted_revision_in_a_transaction_with_writes() {
    let server = Server::start().await;
    server.fill(4).await;
    let txn = |revision: u64| {
        let range = json!({ "request_range": { "key": bytes("a"), "revision": revision } });
        json!({ "success": [{ "request_put": { "key": bytes("b") } }, range] })
    };
    // The first compaction removes nothing.
    for (revision, next) in [(2, "6"), (5, "7")] {
        server.call("kv/compaction", json!({ "revision": revision })).await;
        let rejection = server.call("kv/txn", txn(revision - 1)).await.to_string();
        assert!(rejection.contains("required revision has been compacted"), "{rejection}");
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
async fn lease_keeps_its_keys_until_it_is_revoked() {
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
async fn lock_passes_to_the_next_waiter_on_unlock() {
    let server = Server::start().await;
    let lock =
        async || server.call("lock/lock", json!({ "name": bytes("l") })).await["key"].clone();
    let first = lock().await;
    let (second, _) = tokio::join!(lock(), server.call("lock/unlock", json!({ "key": first })));
    assert!(second.is_string() && second != first);
}

#[tokio::test]
async fn the_lock_key_of_a_negative_lease_has_a_sign() {
    let server = Server::start().await;
    server.call("lease/grant", json!({ "ID": -26, "TTL": 600 })).await;
    let lock = server.call("lock/lock", json!({ "name": bytes("a"), "lease": -26 })).await;
    assert_eq!(lock["key"], bytes("a/-1a"));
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
async fn auth_checks_permissions_for_every_kind_of_read() {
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
async fn an_empty_range_needs_a_permission_for_its_start() {
    let mut server = Server::start().await;
    let range = |key, end| json!({ "key": bytes(key), "range_end": bytes(end) });
    let perm = json!({ "permType": "READWRITE", "key": bytes("a"), "range_end": bytes("c") });
    let calls = [
        ("user/add", json!({ "name": "app", "password": "pw" })),
        ("role/add", json!({ "name": "app" })),
        ("role/grant", json!({ "name": "app", "perm": perm })),
        ("user/grant", json!({ "user": "app", "role": "app" })),
        ("enable", json!({})),
    ];
    server.administer(&add_administrator("root")).await;
    server.administer(&calls).await;
    server.token = server.log_in("app").await;
    for path in ["kv/range", "kv/deleterange"] {
        assert_eq!(server.call(path, range("b", "a")).await["error"], Value::Null);
        let denied = server.call(path, range("c", "a")).await;
        assert_eq!(denied["error"], "etcdserver: permission denied");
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
        (add(bytes("beer")), "not a bcrypt hash"),
        (add(bytes(&hash.replace("$04$", "$31$"))), "bcrypt cost 31"),
        (json!({ "name": "root", "password": "x".repeat(73) }), "at most 72 bytes"),
    ] {
        let rejection = server.call("auth/user/add", request).await.to_string();
        assert!(rejection.contains(why), "{rejection}");
    }
    server.call("auth/user/add", add(bytes(&hash))).await;
    server.call("auth/user/grant", json!({ "user": "root", "role": "root" })).await;
    server.call("auth/enable", json!({})).await;
    for (password, is_right) in [("beer", true), ("wine", false), (&hash, false)] {
        let login = json!({ "name": "root", "password": password });
        assert_eq!(server.call("auth/authenticate", login).await["token"].is_string(), is_right);
    }
}

const SECRET: &[u8] = b"secret";

/// Starts a server that uses JSON Web Tokens, creates the users root and alice, and authenticates
/// as root.
async fn start_with_jwt() -> Server {
    let keys = JwtKeys::new("HS256", Some(SECRET), None, Duration::from_secs(900)).expect("keys");
    let options = ApiOptions { jwt: Some(keys.into()), bcrypt_cost: 4, ..ApiOptions::default() };
    let mut server = Server::start_with(options).await;
    for name in ["root", "alice"] {
        server.administer(&add_administrator(name)).await;
    }
    server.administer(&[("enable", json!({}))]).await;
    server.token = server.log_in("root").await;
    server
}

fn add_administrator(name: &str) -> [(&'static str, Value); 2] {
    [
        ("user/add", json!({ "name": name, "password": "pw" })),
        ("user/grant", json!({ "user": name, "role": "root" })),
    ]
}

fn sign(algorithm: Algorithm, secret: &[u8], claims: &Value) -> String {
    let key = EncodingKey::from_secret(secret).expect("a key");
    jsonwebtoken::encode(&Header::new(algorithm), claims, &key).expect("a token")
}

#[tokio::test]
async fn a_jwt_ends_with_any_change_of_its_user() {
    let mut server = start_with_jwt().await;
    let role = json!({ "user": "alice", "role": "app" });
    let token = server.log_in("alice").await;
    server.administer(&[("role/add", json!({ "name": "app" }))]).await;
    server.administer(&add_administrator("bob")).await;
    assert!(server.accepts(&token).await, "others have changed");

    let [add, grant] = add_administrator("alice");
    let delete = ("user/delete", json!({ "name": "alice" }));
    for change in [
        vec![("user/changepw", json!({ "name": "alice", "password": "pw" }))],
        vec![("user/grant", role)],
        vec![delete.clone(), add, grant],
        vec![("disable", json!({})), ("enable", json!({}))],
        vec![delete],
    ] {
        server.token = server.log_in("root").await;
        let token = server.log_in("alice").await;
        assert!(server.accepts(&token).await);
        server.administer(&change).await;
        assert!(!server.accepts(&token).await, "{change:?}");
    }
}

#[tokio::test]
async fn a_jwt_of_another_issuer_needs_the_key_the_algorithm_and_the_claims() {
    let mut server = start_with_jwt().await;
    let now = raftwright_etcd_api::date_ms() / 1000;
    let own: Value = jsonwebtoken::dangerous::insecure_decode_claims(&server.token).expect("a JWT");
    let revision = &own["revision"];
    assert_eq!(server.call("auth/status", json!({})).await["authRevision"], revision.to_string());
    assert!((now + 800..=now + 900).contains(&own["exp"].as_u64().expect("an end")));

    let good = json!({ "username": "alice", "revision": revision });
    for (claim, value, is_valid) in [
        ("exp", json!(now + 900), true),
        ("aud", json!("others"), true),
        ("revision", json!(1e18), true),
        ("exp", json!(now - 2), false),
        ("exp", json!("never"), false),
        ("nbf", json!(now + 900), false),
        ("revision", json!(1), false),
        ("revision", json!(-1), false),
        ("revision", Value::Null, false),
        ("username", json!("nobody"), false),
    ] {
        let mut claims = good.clone();
        claims[claim] = value;
        assert_eq!(
            server.accepts(&sign(Algorithm::HS256, SECRET, &claims)).await,
            is_valid,
            "{claims}"
        );
    }
    let token = sign(Algorithm::HS256, SECRET, &good);
    assert!(server.accepts(&token).await);
    let none = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(r#"{"alg":"none"}"#);
    let unsigned = format!("{none}.{}.", token.split('.').nth(1).expect("claims"));
    for forged in
        [sign(Algorithm::HS384, SECRET, &good), sign(Algorithm::HS256, b"other", &good), unsigned]
    {
        assert!(!server.accepts(&forged).await, "{forged}");
    }
}

fn many(count: usize, kind: &str) -> Value {
    let op = |key| json!({ kind: { "key": bytes(&format!("k{key}")), "prev_kv": true } });
    json!({ "success": (0..count).map(op).collect::<Vec<_>>() })
}

#[tokio::test]
async fn kv_has_the_chosen_limits() {
    for (size, txn_ops) in [(1000, 2), (4 << 20, raftwright_testkit::sample(10_000) as usize)] {
        let limits = RequestLimits { bytes: size, txn_ops };
        let server = Server::start_with(ApiOptions { limits, ..ApiOptions::default() }).await;
        for kind in ["request_put", "request_range", "request_delete_range"] {
            let answer = server.call("kv/txn", many(txn_ops, kind)).await;
            assert_eq!(
                answer["responses"].as_array().map(Vec::len),
                Some(txn_ops),
                "{}",
                answer["error"]
            );
        }
        let rejected = server.call("kv/txn", many(txn_ops + 1, "request_put")).await;
        assert_eq!(rejected["error"], "etcdserver: too many operations in txn request");

        let put = |size| json!({ "key": bytes("a"), "value": bytes(&"v".repeat(size)) });
        assert_eq!(server.call("kv/put", put(size - 10)).await["error"], Value::Null);
        assert_eq!(
            server.call("kv/put", put(size)).await["error"],
            "etcdserver: request is too large"
        );
    }
}

#[tokio::test]
async fn each_watch_of_the_health_reports_a_change() {
    let server = Server::start().await;
    let mut streams = Vec::new();
    for _ in 0..2 {
        let head = Request::post("/grpc.health.v1.Health/Watch")
            .header("content-type", "application/grpc");
        let (head, body) = head.body(Body::from(vec![0; 5])).expect("valid").into_parts();
        let call = server.api.find_call(&head, &Client::Trusted).await.expect("a call");
        streams.push(server.api.answer(call, &head, body).await.into_body());
    }
    let status = async |body: &mut ResponseBody| {
        let mut data =
            body.frame().await.expect("more").expect("no error").into_data().expect("data");
        data.copy_to_bytes(data.remaining()).last().copied()
    };
    let (serving, not_serving) = (Some(1), Some(2));
    for stream in &mut streams {
        assert_eq!(status(stream).await, serving);
    }
    server.node.shutdown().await.expect("it stops");
    for stream in &mut streams {
        assert_eq!(status(stream).await, not_serving);
    }
}

#[tokio::test]
async fn a_request_that_arrives_after_its_jwt_has_expired_is_rejected() {
    let mut server = start_with_jwt().await;
    let expiry = jsonwebtoken::get_current_timestamp() + 2;
    let claims = json!({ "username": "alice", "revision": 1000, "exp": expiry });
    server.token = sign(Algorithm::HS256, SECRET, &claims);
    let (create, mut watch) = server.watch(&Client::Trusted, false).await;
    let request = json!({ "key": bytes("a"), "name": bytes("a"), "ID": 1 });
    let mut late_calls = Vec::new();
    for path in ["kv/put", "lease/keepalive", "election/observe", "maintenance/snapshot"] {
        late_calls.push(server.begin(path, &server.token, request.clone()).await);
    }
    let mut polls = tokio::time::interval(Duration::from_millis(50));
    while jsonwebtoken::get_current_timestamp() <= expiry {
        polls.tick().await;
    }

    for call in late_calls {
        let response = call.await;
        assert!(response["error"].to_string().contains("invalid auth token"), "{response}");
    }
    create();
    let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
    assert_eq!(next(&mut watch).await["result"]["cancel_reason"], reason);
    server.token = server.log_in("root").await;
    server.call("kv/put", request).await;
    assert!(next(&mut watch).await["result"]["events"].is_array(), "the old watcher continues");
}

#[tokio::test]
async fn a_stopping_server_issues_no_token() {
    let server = start_with_jwt().await;
    server.log_in("root").await;
    server.etcd.close();
    let login = server.call("auth/authenticate", json!({ "name": "root", "password": "pw" })).await;
    assert_eq!(login["error"], "etcdserver: server stopped");
}

#[tokio::test]
async fn a_grpc_watch_stream_without_a_valid_token_opens_and_reveals_nothing() {
    let server = start_with_jwt().await;
    let head = Request::post("/etcdserverpb.Watch/Watch")
        .header("content-type", "application/grpc")
        .header("token", "expired");
    let (sender, mut requests) = mpsc::unbounded_channel::<std::io::Result<Vec<u8>>>();
    let body = futures_util::stream::poll_fn(move |context| requests.poll_recv(context));
    let (head, body) = head.body(Body::from_stream(body)).expect("valid").into_parts();
    let call = server.api.find_call(&head, &Client::Trusted).await.expect("the stream opens");
    assert!(!call.is_authenticated);
    let mut responses = server.api.answer(call, &head, body).await.into_body();

    let mut create = async || {
        let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
        for request in
            [RequestUnion::ProgressRequest(Default::default()), RequestUnion::CreateRequest(create)]
        {
            let request = WatchRequest { request_union: Some(request) }.encode_to_vec();
            let length = (request.len() as u32).to_be_bytes();
            sender.send(Ok([&[0][..], &length, &request].concat())).expect("an open stream");
        }
        let frame = responses.frame().await.expect("more").expect("no error");
        let mut data = frame.into_data().expect("data");
        data.advance(5);
        WatchResponse::decode(data).expect("a response")
    };
    for _ in 0..2 {
        let response = create().await;
        let reason = "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token";
        assert!(response.created && response.canceled, "{response:?}");
        assert_eq!(response.cancel_reason, reason);
        assert_eq!(response.header.expect("a header").revision, 0);
    }
    server.administer(&[("disable", json!({}))]).await;
    let response = create().await;
    assert!(response.created && !response.canceled, "{response:?}");
}

#[tokio::test]
async fn the_token_of_an_open_stream_does_not_expire() {
    let token_ttl = Duration::from_secs(4);
    let options = ApiOptions { bcrypt_cost: 4, token_ttl, ..ApiOptions::default() };
    let mut server = Server::start_with(options).await;
    for name in ["root", "alice"] {
        server.administer(&add_administrator(name)).await;
    }
    server.administer(&[("enable", json!({}))]).await;
    let (idle, held) = (server.log_in("root").await, server.log_in("alice").await);
    server.token = held.clone();
    let _stream = server.watch(&Client::Trusted, false).await;

    let expiry = jsonwebtoken::get_current_timestamp() + token_ttl.as_secs();
    let mut polls = tokio::time::interval(Duration::from_millis(50));
    while jsonwebtoken::get_current_timestamp() <= expiry {
        polls.tick().await;
    }
    assert!(server.accepts(&held).await && !server.accepts(&idle).await);
}

#[tokio::test]
async fn open_watch_streams_follow_the_enabling_and_disabling_of_authentication() {
    let mut server =
        Server::start_with(ApiOptions { bcrypt_cost: 4, ..ApiOptions::default() }).await;
    for name in ["root", "alice"] {
        server.administer(&add_administrator(name)).await;
    }
    let (create, mut certified) = server.watch(&Client::TrustedAs("alice".into()), false).await;
    let (_, mut anonymous) = server.watch(&Client::Trusted, false).await;
    let (_, mut go) = server.watch(&Client::Trusted, true).await;
    server.administer(&[("enable", json!({}))]).await;
    server.token = server.log_in("root").await;
    server.call("kv/put", json!({ "key": bytes("a") })).await;
    assert!(next(&mut certified).await["result"]["events"].is_array());
    assert_eq!(next(&mut anonymous).await["result"]["canceled"], true);
    assert_eq!(next(&mut go).await["error"]["code"], 14, "Unavailable");

    server.administer(&[("user/delete", json!({ "name": "alice" }))]).await;
    create();
    assert_eq!(next(&mut certified).await["result"]["canceled"], true);
    let (create_remote, mut remote) = server.watch(&Client::Untrusted(String::new()), false).await;
    server.administer(&[("disable", json!({}))]).await;
    create();
    assert_eq!(next(&mut certified).await["result"]["watch_id"], "1");
    create_remote();
    assert_eq!(next(&mut remote).await["result"]["canceled"], true);
}

#[tokio::test]
async fn the_go_client_is_told_to_resume_after_the_compaction_and_before_its_unread_events() {
    let server = start_with_jwt().await;
    let (create, mut go) = server.watch(&Client::Trusted, true).await;
    let (_, mut other) = server.watch(&Client::Trusted, false).await;
    let put = |key| server.call("kv/put", json!({ "key": bytes(key) }));
    put("a").await;
    next(&mut go).await;
    next(&mut other).await;
    for key in ["b", "b", "a"] {
        put(key).await;
    }
    next(&mut other).await;
    server.call("kv/compaction", json!({ "revision": 4 })).await;
    server.administer(&[("user/changepw", json!({ "name": "root", "password": "pw" }))]).await;
    create();
    assert_eq!(next(&mut go).await["result"]["header"]["revision"], "4");
    assert_eq!(next(&mut go).await["error"]["code"], 14, "Unavailable");
}

#[tokio::test]
async fn the_no_password_option_survives_a_password_change_and_a_snapshot() {
    let server = start_with_jwt().await;
    let app = json!({ "name": "app", "password": "pw", "options": { "no_password": true } });
    server.administer(&["user/add", "user/changepw"].map(|path| (path, app.clone()))).await;
    assert_eq!(server.call("auth/authenticate", app).await["code"], 3, "InvalidArgument");

    let lines = server.open("maintenance/snapshot", json!({})).await.collect().await.unwrap();
    let mut file = Vec::new();
    for line in serde_json::Deserializer::from_slice(&lines.to_bytes()).into_iter::<Value>() {
        let line = line.unwrap();
        let blob = line["result"]["blob"].as_str().unwrap_or_default();
        BASE64_STANDARD.decode_vec(blob, &mut file).unwrap();
    }
    let progress = &mut |_, _| ();
    let database = Database::open(std::io::Cursor::new(file), progress).unwrap();
    let users = database.import(true, u64::MAX).unwrap().users;
    assert_eq!(users.whole_view().users["app"].password_hash, User::NO_PASSWORD);
}

/// A call that was authenticated before the change is in the same position as a call on a member that
/// has not applied the change yet.
#[tokio::test]
async fn a_changed_password_stops_calls_that_were_already_authenticated() {
    let mut server =
        Server::start_with(ApiOptions { bcrypt_cost: 4, ..ApiOptions::default() }).await;
    let root = json!({ "name": "root", "password": "pw", "user": "root", "role": "root" });
    server.administer(&["user/add", "user/grant", "enable"].map(|path| (path, root.clone()))).await;
    server.token = server.log_in("root").await;

    let key = json!({ "key": bytes("a"), "name": "other" });
    let mut late_calls = Vec::new();
    for path in ["kv/put", "kv/range", "auth/role/add"] {
        late_calls.push(server.begin(path, &server.token, key.clone()).await);
    }
    server.administer(&[("user/changepw", root)]).await;
    for call in late_calls {
        assert_eq!(call.await["error"], "etcdserver: invalid auth token");
    }
    server.token = server.log_in("root").await;
    assert_eq!(server.call("kv/range", key).await["count"], Value::Null);
}

#[tokio::test]
async fn a_changed_password_ends_an_open_election_observer() {
    let mut server =
        Server::start_with(ApiOptions { bcrypt_cost: 4, ..ApiOptions::default() }).await;
    server.administer(&add_administrator("root")).await;
    server.administer(&[("enable", json!({}))]).await;
    server.token = server.log_in("root").await;
    let won =
        server.call("election/campaign", json!({ "name": bytes("e"), "value": bytes("a") })).await;
    let mut observed = server.open("election/observe", json!({ "name": bytes("e") })).await;
    assert_eq!(next(&mut observed).await["result"]["kv"]["value"], bytes("a"));

    server.administer(&[("user/changepw", json!({ "name": "root", "password": "pw" }))]).await;
    server.token = server.log_in("root").await;
    let proclaim = json!({ "leader": won["leader"], "value": bytes("b") });
    assert_eq!(server.call("election/proclaim", proclaim).await["error"], Value::Null);
    let last = next(&mut observed).await;
    assert_eq!(last["error"]["message"], "etcdserver: invalid auth token", "{last}");
}

#[tokio::test]
async fn a_forbidden_renewal_does_not_fail_concurrent_ones() {
    let mut server =
        Server::start_with(ApiOptions { bcrypt_cost: 4, ..ApiOptions::default() }).await;
    for id in [1, 2] {
        server.call("lease/grant", json!({ "ID": id, "TTL": 600 })).await;
    }
    server.call("kv/put", json!({ "key": bytes("secret"), "lease": 2 })).await;
    let user = |name| json!({ "name": name, "password": "pw", "user": name, "role": name });
    let perm = json!({ "permType": "READWRITE", "key": bytes("a") });
    let calls = [
        ("user/add", user("root")),
        ("user/grant", user("root")),
        ("user/add", user("alice")),
        ("role/add", user("alice")),
        ("role/grant", json!({ "name": "alice", "perm": perm })),
        ("user/grant", user("alice")),
        ("enable", json!({})),
    ];
    server.administer(&calls).await;
    server.token = server.log_in("alice").await;

    let renew = |id| server.call("lease/keepalive", json!({ "ID": id }));
    let answers = futures_util::future::join_all([1, 2].repeat(20).into_iter().map(renew)).await;
    for [allowed, forbidden] in answers.as_chunks().0 {
        assert_eq!(allowed["result"]["TTL"], "600", "{allowed}");
        assert_eq!(forbidden["error"]["message"], "etcdserver: permission denied", "{forbidden}");
    }
}

#[tokio::test]
async fn the_tunnel_rejects_other_users_than_administrators_before_it_reads_their_request() {
    let server = start_with_jwt().await;
    server.administer(&[("user/add", json!({ "name": "guest", "password": "pw" }))]).await;
    for (name, is_allowed) in [("alice", true), ("guest", false)] {
        let token = server.log_in(name).await;
        for method in ["Connect", "Send", "MemberStatus"] {
            let head = Request::post(format!("/etcdserverpb.Admin/{method}"))
                .header("content-type", "application/grpc")
                .header("token", &token);
            let (head, ()) = head.body(()).expect("valid").into_parts();
            let call = server.api.find_call(&head, &Client::Trusted).await;
            assert_eq!(call.is_ok(), is_allowed, "{method} by {name}");
        }
    }
}
