//! In-process tests of reads that are far larger than the cache and the memory for clients.

use std::io::ErrorKind;
use std::net::TcpListener;

use axum::body::Body;
use axum::http::Request as HttpRequest;
use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::{Buf, Bytes};
use futures_util::future::join_all;
use http_body_util::BodyExt;
use prost::Message;
use raftwright::internal::budget::Budget;
use raftwright::{Address, Node};
use raftwright_etcd_api::messages::range_request::{SortOrder, SortTarget};
use raftwright_etcd_api::messages::request_op::Request;
use raftwright_etcd_api::messages::response_op::Response;
use raftwright_etcd_api::messages::{
    DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest,
    RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use raftwright_etcd_api::{Api, ApiOptions, Client, Etcd};
use raftwright_store::{Storage, StorageOptions, Store};
use serde_json::{Value, json};
use tempfile::TempDir;

const BUDGET: usize = 2 << 20;
const KEYS: usize = 2500;

struct Server {
    node: Node<Store>,
    api: Api,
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

fn key(number: usize) -> Bytes {
    format!("k{number:05}").into()
}

fn put(key: Bytes, value: impl Into<Bytes>) -> Request {
    Request::RequestPut(PutRequest { key, value: value.into(), ..Default::default() })
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

impl Server {
    /// Starts a server with 1.3 MB of keys. They are written out of order, some of them twice. Some
    /// values are equal, and some differ only near their end.
    async fn start() -> Self {
        raftwright::raise_open_files_limit();
        let dir = tempfile::tempdir().expect("a directory");
        let port = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
        let address = Address::local(port.expect("a port").port());
        let storage = Storage::new(StorageOptions::for_cache(1 << 20));
        let builder = raftwright::node(dir.path()).listen(address.clone()).cluster([address]);
        let builder = builder.budget(Budget::new(BUDGET, 1024));
        let node =
            builder.start_with(move || Store::default().with_storage(&storage)).expect("a node");
        let connect = |_| Err(ErrorKind::Unsupported.into());
        let (etcd, _) = Etcd::start(&node, ApiOptions::default(), connect).expect("a thread");
        tokio::spawn(etcd.clone().follow_health(dir.path().to_owned()));
        while !etcd.wait_for_users().await {
            assert!(!node.has_ended(), "{:?}", node.ended().await);
        }
        let api = Api::new(&etcd.for_this_thread(), node.budget().account(), [127, 0, 0, 1].into());

        let server = Self { node, api, _dir: dir };
        for first in (0..KEYS + 500).step_by(100) {
            let value = |at: usize| match at % 50 {
                0 => format!("{:500}", at % 7),
                _ => format!("{:<1$}", at * 37 % 1000, 450 + at % 100),
            };
            server.txn((first..first + 100).map(|at| put(key(at * 7 % KEYS), value(at)))).await;
        }
        server
    }

    async fn post(&self, path: &str, kind: &str, body: Vec<u8>) -> Bytes {
        let head = HttpRequest::post(path).header("content-type", kind);
        let (head, body) = head.body(Body::from(body)).expect("valid").into_parts();
        let call = self.api.find_call(&head, &Client::Trusted).await.expect("a known call");
        let response = self.api.answer(call, &head, body).await;
        assert_eq!(response.headers().get("grpc-message"), None);
        let (mut body, mut bytes) = (response.into_body(), Vec::new());
        while let Some(frame) = body.frame().await {
            assert!(self.node.budget().bytes() <= BUDGET);
            if let Ok(mut chunk) = frame.expect("no error").into_data() {
                bytes.extend(chunk.copy_to_bytes(chunk.remaining()));
            }
        }
        bytes.into()
    }

    async fn call<R: Message + Default>(&self, method: &str, request: &impl Message) -> R {
        let length = (request.encoded_len() as u32).to_be_bytes();
        let body = [&[0][..], &length, &request.encode_to_vec()].concat();
        let path = format!("/etcdserverpb.KV/{method}");
        R::decode(self.post(&path, "application/grpc", body).await.slice(5..)).expect("a response")
    }

    async fn range(&self, request: &RangeRequest) -> RangeResponse {
        self.call("Range", request).await
    }

    async fn txn(&self, requests: impl IntoIterator<Item = Request>) -> Vec<Response> {
        let success = requests.into_iter().map(|it| RequestOp { request: Some(it) }).collect();
        let txn: TxnResponse =
            self.call("Txn", &TxnRequest { success, ..Default::default() }).await;
        txn.responses.into_iter().filter_map(|it| it.response).collect()
    }
}

/// Returns the records and the `more` flag that etcd selects from `all`.
fn expected(all: &[KeyValue], request: &RangeRequest) -> (Vec<KeyValue>, bool) {
    let mut kvs = all.to_vec();
    kvs.retain(|kv| kv.mod_revision >= request.min_mod_revision);
    kvs.sort_by(|left, right| {
        let order = match request.sort_target() {
            SortTarget::Key => left.key.cmp(&right.key),
            SortTarget::Version => left.version.cmp(&right.version),
            SortTarget::Create => left.create_revision.cmp(&right.create_revision),
            SortTarget::Mod => left.mod_revision.cmp(&right.mod_revision),
            SortTarget::Value => left.value.cmp(&right.value),
        };
        if request.sort_order() == SortOrder::Descend { order.reverse() } else { order }
    });
    let more = request.limit > 0 && kvs.len() > request.limit as usize;
    if more {
        kvs.truncate(request.limit as usize);
    }
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    (kvs, more)
}

#[tokio::test]
async fn a_range_of_any_size_is_sorted_filtered_and_limited() {
    use SortTarget::{Create, Key, Mod, Version};

    let server = Server::start().await;
    let all = server.range(&all_keys()).await.kvs;
    assert!(all.iter().map(|kv| kv.key.clone()).eq((0..KEYS).map(key)));
    let options =
        [(0, 0, false), (3, 0, false), (2000, 0, true), (0, 20, false), (1200, 20, false)];
    for (at, target) in [Key, Version, Create, Mod, SortTarget::Value].into_iter().enumerate() {
        // The sample starts at another option for each target.
        let options = options.into_iter().chain([(5, 20, false)]).cycle().skip(at).take(6);
        for (order, options) in raftwright_testkit::every(3, (0..).zip(options)) {
            let (limit, min_mod_revision, keys_only) = options;
            let order = [SortOrder::Descend, SortOrder::Ascend][order % 2];
            let request = RangeRequest {
                sort_target: target.into(),
                sort_order: order.into(),
                limit,
                min_mod_revision,
                keys_only,
                ..all_keys()
            };
            let RangeResponse { kvs, more, count, .. } = server.range(&request).await;
            assert!((kvs, more) == expected(&all, &request), "{request:?}");
            assert_eq!(count, KEYS as i64);
        }
    }
    for limit in [1, 1000, 2499, 2500, 2501] {
        let request = RangeRequest { limit, ..all_keys() };
        let RangeResponse { kvs, more, count, .. } = server.range(&request).await;
        assert!((kvs, more) == expected(&all, &request) && count == KEYS as i64, "{limit}");
    }
    assert_eq!(server.node.budget().bytes(), 0);
}

#[tokio::test]
async fn concurrent_lists_wait_for_memory() {
    let server = Server::start().await;
    let request = RangeRequest { limit: 800, ..all_keys() };
    let lists = join_all((0..12).map(|_| server.range(&request))).await;
    assert!(lists.iter().all(|list| list.kvs.len() == 800 && list.kvs == lists[0].kvs));
}

#[tokio::test]
async fn a_transaction_returns_large_ranges_as_it_saw_them() {
    let server = Server::start().await;
    let old = server.range(&all_keys()).await.kvs;
    let delete =
        |from, to| DeleteRangeRequest { key: key(from), range_end: key(to), prev_kv: true };
    let newest = RangeRequest {
        sort_target: SortTarget::Mod.into(),
        sort_order: SortOrder::Descend.into(),
        limit: 2,
        ..all_keys()
    };
    let responses = server
        .txn([
            put(key(5), "new"),
            Request::RequestDeleteRange(delete(100, 200)),
            Request::RequestRange(all_keys()),
            Request::RequestRange(newest.clone()),
            Request::RequestDeleteRange(delete(150, 300)),
            put(key(6), "later"),
        ])
        .await;
    let [_, Response::ResponseDeleteRange(first), Response::ResponseRange(all), rest @ ..] =
        &responses[..]
    else {
        panic!("unexpected responses");
    };
    let [Response::ResponseRange(sorted), Response::ResponseDeleteRange(second), _] = rest else {
        panic!("unexpected responses");
    };
    let new = server.range(&all_keys()).await.kvs;
    let seen = [&old[..5], &new[5..6], &old[6..100], &old[200..]].concat();
    assert!(all.kvs == seen && all.count == seen.len() as i64 && !all.more);
    assert_eq!((sorted.kvs.clone(), sorted.more), expected(&seen, &newest));
    assert!(first.prev_kvs == old[100..200] && second.prev_kvs == old[200..300]);

    let deleted: DeleteRangeResponse = server.call("DeleteRange", &delete(0, KEYS)).await;
    assert!(deleted.prev_kvs == new);
}

#[tokio::test]
async fn a_large_json_response_is_streamed() {
    let server = Server::start().await;
    let request = br#"{"key":"aw==","range_end":"bA==","prev_kv":true}"#;
    for (path, list, count) in [("range", "kvs", "count"), ("deleterange", "prev_kvs", "deleted")] {
        let json = server.post(&format!("/v3/kv/{path}"), "text/plain", request.to_vec()).await;
        let json: Value = serde_json::from_slice(&json).expect("JSON");
        assert_eq!(json[list].as_array().map(Vec::len), Some(KEYS), "{}", json["error"]);
        assert_eq!(json[count], KEYS.to_string());
    }
}

#[tokio::test]
async fn concurrent_writes_wait_for_the_memory_to_return_large_values() {
    let server = &Server::start().await;
    // The smaller values fit into the result of a command.
    for bytes in [60_000, 200_000] {
        let value = |number: usize| Bytes::from(vec![number as u8; bytes]);
        for number in 0..40 {
            server.txn([put(key(number), value(number))]).await;
        }
        let swap = async |number: usize| {
            let request = PutRequest { key: key(number), prev_kv: true, ..Default::default() };
            let response: PutResponse = server.call("Put", &request).await;
            assert!(response.prev_kv.is_some_and(|kv| kv.value == value(number)));
        };
        let swap_as_json = async |number: usize| {
            let request = json!({ "key": BASE64_STANDARD.encode(key(number)), "prev_kv": true });
            let json = server.post("/v3/kv/put", "text/plain", request.to_string().into()).await;
            let json: Value = serde_json::from_slice(&json).expect("JSON");
            let old = BASE64_STANDARD.encode(value(number));
            assert!(json["prev_kv"]["value"] == old, "{}", json["error"]);
        };
        join_all((0..30).map(swap)).await;
        join_all((30..40).map(swap_as_json)).await;
    }
}

#[tokio::test]
async fn a_transaction_returns_large_values_as_it_saw_them() {
    let server = Server::start().await;
    let value = |byte: u8| Bytes::from(vec![byte; 70_000]);
    for number in 0..30 {
        server.txn([put(key(number), value(0))]).await;
    }
    let get =
        |number| Request::RequestRange(RangeRequest { key: key(number), ..Default::default() });
    let delete = DeleteRangeRequest { key: key(2), range_end: key(4), prev_kv: false };
    let changes = [get(1), put(key(1), value(1)), Request::RequestDeleteRange(delete)];
    let responses = server.txn(changes.into_iter().chain((0..30).map(get))).await;

    let seen = responses.into_iter().filter_map(|response| match response {
        Response::ResponseRange(range) => {
            assert!(!range.more, "the read of a single key is complete");
            Some(range.kvs.first().map(|kv| kv.value.clone()))
        }
        _ => None,
    });
    let first = [Some(0), Some(0), Some(1), None, None];
    assert!(seen.eq(first.into_iter().chain([Some(0); 26]).map(|byte| byte.map(value))));
}
