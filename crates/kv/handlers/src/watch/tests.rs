//! Tests of the Watch service against a real node, with varied transactions and clients that read
//! at different speeds.

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::BoxStream;
use prost::Message as _;
use raftwright::internal::{StoreHooks, Users};
use raftwright::{Address, Node};
use raftwright_protocol::Consistency;
use raftwright_protocol::client_core::ClientError;
use raftwright_store::watcher::WatchFilter;
use raftwright_store::{Command, Keys, Storage, StorageOptions, Store, Txn};
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::feed::EVENT_BYTES;
use super::*;
use crate::messages::event::EventType;
use crate::messages::request_op::Request;
use crate::messages::watch_create_request::FilterType;
use crate::messages::watch_request::RequestUnion;
use crate::messages::{
    CompactionRequest, DeleteRangeRequest, Event, PutRequest, RequestOp, ResponseHeader,
    TxnRequest, TxnResponse, WatchCancelRequest, WatchCreateRequest, WatchProgressRequest,
};
use crate::{Caller, Code, Shared, kv, write};

/// Timeout for every wait in these tests. It is reached only if something is broken.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A member without users.
struct Etcd {
    own: Node<Store>,
    caller: Caller,
    shared: Shared,
    /// How often the feed has waited for a change.
    waits: AtomicU64,
}

impl Backend for Etcd {
    fn caller(&self) -> &Caller {
        &self.caller
    }

    fn shared(&self) -> &Shared {
        &self.shared
    }

    fn user(&self) -> UserId {
        UserId::ROOT
    }

    fn users(&self) -> Arc<Users> {
        self.own.users()
    }

    async fn authenticate_watch(self: &Arc<Self>) -> Result<Arc<Self>, Status> {
        Ok(Arc::clone(self))
    }

    async fn header(&self, revision: u64) -> Result<Option<ResponseHeader>, Status> {
        Ok(Some(ResponseHeader { revision: revision.cast_signed(), ..Default::default() }))
    }

    async fn write(&self, command: Bytes) -> Result<Bytes, ClientError> {
        self.own.write(command).await
    }

    async fn write_without_session(&self, command: Bytes) -> Result<Bytes, ClientError> {
        self.own.write_without_session(command).await
    }

    async fn read<T>(
        &self,
        consistency: Consistency,
        read: impl FnOnce(&Store) -> T,
    ) -> Result<T, ClientError> {
        self.own.read_inline_for_any_user(consistency, read).await
    }

    async fn read_own<T>(&self, read: impl FnOnce(&Store) -> T) -> Result<T, ClientError> {
        self.read(Consistency::Local, read).await
    }

    async fn changed(&self, version: u64) -> Result<u64, ClientError> {
        self.waits.fetch_add(1, Ordering::Relaxed);
        self.own.changed(version).await
    }

    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ClientError> {
        self.own.run_blocking(work).await
    }

    fn record(&self, _: Observation<'_>) {}
}

fn options() -> StreamOptions {
    let progress_interval = Duration::from_secs(600);
    StreamOptions { client: Arc::default(), copies: 1, progress_interval, logs_in_again: false }
}

/// The client side of a watch stream.
struct Client {
    requests: mpsc::UnboundedSender<Result<WatchRequest, Status>>,
    responses: BoxStream<'static, Result<Vec<LazyMessage>, Status>>,
    ready: std::vec::IntoIter<LazyMessage>,
    /// The most bytes that the server has prepared at once.
    prepared_max: usize,
}

impl Client {
    fn new(etcd: &Arc<Etcd>) -> Self {
        let (requests, receiver) = mpsc::unbounded_channel();
        let receiver =
            stream::unfold(receiver, async |mut receiver| Some((receiver.recv().await?, receiver)));
        let responses = watch(etcd, receiver, options()).boxed();
        Self { requests, responses, ready: Vec::new().into_iter(), prepared_max: 0 }
    }

    fn send(&self, request: RequestUnion) {
        self.requests
            .send(Ok(WatchRequest { request_union: Some(request) }))
            .expect("the stream is open");
    }

    fn ask_for_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    async fn next_message(&mut self) -> LazyMessage {
        loop {
            if let Some(message) = self.ready.next() {
                return message;
            }
            let next = timeout(TIMEOUT, self.responses.next()).await.expect("a response in time");
            let ready = next.expect("the stream is open").expect("no error");
            self.prepared_max = self.prepared_max.max(ready.iter().map(LazyMessage::len).sum());
            self.ready = ready.into_iter();
        }
    }

    /// Reads one gRPC frame, which may come in several pieces.
    async fn next(&mut self) -> WatchResponse {
        let mut frame = self.next_message().await.into_frame().into_bytes().to_vec();
        let len = 5 + u32::from_be_bytes([frame[1], frame[2], frame[3], frame[4]]) as usize;
        while frame.len() < len {
            frame.extend(self.next_message().await.into_frame().into_bytes());
        }
        assert_eq!(frame.len(), len);
        WatchResponse::decode(&frame[5..]).expect("a response")
    }

    /// Creates a watcher. Returns its ID and the store's current revision.
    async fn create(&mut self, request: WatchCreateRequest) -> (i64, i64) {
        self.send(RequestUnion::CreateRequest(request));
        let response = self.next().await;
        assert!(response.created && !response.canceled && response.events.is_empty());
        (response.watch_id, revision(&response))
    }

    /// Reads events until a progress notification confirms that the client has all changes up to
    /// the revision `end`. Checks the ordering guarantees of each response along the way.
    async fn read(&mut self, end: i64) -> Vec<Event> {
        let (mut events, mut last): (Vec<Event>, _) = (Vec::new(), 0);
        let mut is_fragment = false;
        self.ask_for_progress();
        loop {
            let response = self.next().await;
            if response.events.is_empty() {
                assert_eq!(response.watch_id, NO_WATCHER);
                // A progress notification never reports a lower revision than an earlier response.
                // If it ran ahead of the events, the assertion on `first` below would fail.
                assert!(revision(&response) >= last);
                last = revision(&response);
                if last >= end {
                    return events;
                }
                self.ask_for_progress();
                continue;
            }
            let first = changed_at(response.events.first().expect("an event"));
            assert!(first > last || is_fragment, "a revision was split or repeated");
            last = response.events.iter().map(changed_at).max().expect("an event");
            assert!(revision(&response) >= last);
            is_fragment = response.fragment;
            events.extend(response.events);
        }
    }
}

fn revision(response: &WatchResponse) -> i64 {
    response.header.as_ref().expect("a header").revision
}

fn changed_at(event: &Event) -> i64 {
    event.kv.as_ref().expect("a key").mod_revision
}

fn key(event: &Event) -> &[u8] {
    &event.kv.as_ref().expect("a key").key
}

/// Starts a single-node cluster. The caller has to keep the returned data directory alive.
async fn start() -> (TempDir, Arc<Etcd>) {
    start_with(StorageOptions::default()).await
}

/// Starts a node that has no cache, and flushes every few changes.
async fn start_on_files() -> (TempDir, Arc<Etcd>) {
    start_with(StorageOptions {
        memtable_bytes: 16 << 10,
        page_bytes: 1024,
        ..StorageOptions::for_cache(0)
    })
    .await
}

async fn start_with(options: StorageOptions) -> (TempDir, Arc<Etcd>) {
    raftwright::raise_open_files_limit();
    let storage = Storage::new(options);
    let dir = tempfile::tempdir().expect("a directory");
    let port = TcpListener::bind(("127.0.0.1", 0)).and_then(|socket| socket.local_addr());
    let address = Address::local(port.expect("a port").port());
    let node = raftwright::node(dir.path())
        .listen(address.clone())
        .cluster([address])
        .start_with(move || Store::default().with_storage(&storage))
        .expect("the node starts");
    let etcd = Arc::new(Etcd {
        caller: Caller::new(node.budget().account(), [127, 0, 0, 1].into()),
        shared: Shared::new(node.budget(), 1 << 20),
        waits: AtomicU64::new(0),
        own: node.with_timeout(TIMEOUT).applying_locally(),
    });
    let theirs = Arc::clone(&etcd);
    tokio::spawn(async move {
        let release = async {
            let mut seconds = interval(Duration::from_secs(1));
            loop {
                seconds.tick().await;
                release_history(&*theirs).await;
            }
        };
        tokio::join!(run_feed(&*theirs), release)
    });
    (dir, etcd)
}

/// Changes one to three of the keys `a` to `h` in one transaction, and returns the resulting
/// revision. `number` determines the operations.
async fn change(etcd: &Etcd, number: u64) -> i64 {
    let mut operations = Vec::new();
    // The keys within a transaction are distinct, and are not sorted.
    for step in 0..=number % 3 {
        let key = Bytes::from(vec![b'a' + ((number * 5 + step * 3) % 8) as u8]);
        let request = if (number + step).is_multiple_of(4) {
            Request::RequestDeleteRange(DeleteRangeRequest { key, ..Default::default() })
        } else {
            let value = vec![b'0' + (number % 10) as u8; (number * 37 % 400) as usize].into();
            Request::RequestPut(PutRequest { key, value, ..Default::default() })
        };
        operations.push(RequestOp { request: Some(request) });
    }
    let txn = TxnRequest { success: operations, ..Default::default() };
    let response = kv::txn::txn(etcd, txn).await.expect("the transaction succeeds").into_bytes();
    let response = TxnResponse::decode(response).expect("a response");
    response.header.expect("a header").revision
}

/// Replays a complete event history, and checks that each event's version, creation revision and
/// `prev_kv` match the earlier events.
fn check_history(events: &[Event]) {
    let mut keys = BTreeMap::new();
    for event in events {
        let kv = event.kv.clone().expect("a key");
        let before = match event.r#type() {
            EventType::Put => {
                let before: Option<&crate::messages::KeyValue> = keys.get(&kv.key);
                let (created, version) =
                    before.map_or((kv.mod_revision, 1), |kv| (kv.create_revision, kv.version + 1));
                assert_eq!((kv.create_revision, kv.version), (created, version));
                keys.insert(kv.key.clone(), kv)
            }
            EventType::Delete => keys.remove(&kv.key),
        };
        assert_eq!(event.prev_kv, before);
    }
}

fn all_keys(start_revision: i64) -> WatchCreateRequest {
    let range_end = Bytes::from_static(&[0]);
    WatchCreateRequest { range_end, start_revision, prev_kv: true, ..Default::default() }
}

/// Every watcher receives each matching change exactly once, in order, and with the previous value.
/// A revision is never split across responses, except into fragments. This holds for any start
/// revision and any reading speed.
#[tokio::test]
async fn every_watcher_gets_its_changes() {
    let (_dir, etcd) = start().await;
    let mut fast = Client::new(&etcd);
    fast.create(all_keys(1)).await;
    let mut slow = Client::new(&etcd);
    slow.create(WatchCreateRequest { fragment: true, ..all_keys(1) }).await;
    let single = WatchCreateRequest { key: "c".into(), ..all_keys(1) };
    let single = WatchCreateRequest { range_end: Bytes::new(), ..single };
    let mut one = Client::new(&etcd);
    one.create(single.clone()).await;
    let deletions = vec![FilterType::Noput.into()];
    let range = WatchCreateRequest { key: "b".into(), range_end: "e".into(), ..all_keys(1) };
    let mut filtered = Client::new(&etcd);
    filtered.create(WatchCreateRequest { filters: deletions, prev_kv: false, ..range }).await;

    let mut events = Vec::new();
    let mut end = 0;
    for round in 0..20 {
        let changes = join_all((0..20).map(|step| change(&etcd, round * 20 + step))).await;
        end = changes.into_iter().max().expect("a revision");
        events.extend(fast.read(end).await);
    }
    check_history(&events);
    assert!(events.is_sorted_by_key(changed_at) && events.len() > 400);
    let is_in_order = |pair: &[Event]| {
        changed_at(&pair[0]) != changed_at(&pair[1]) || key(&pair[0]) < key(&pair[1])
    };
    assert!(!events.windows(2).all(is_in_order), "the order of the operations is kept");

    assert_eq!(slow.read(end).await, events);
    let of_c: Vec<Event> = events.iter().filter(|event| key(event) == b"c").cloned().collect();
    assert_eq!(one.read(end).await, of_c);
    let is_deletion = |event: &&Event| event.r#type() == EventType::Delete;
    let deleted =
        events.iter().filter(is_deletion).filter(|event| (&b"b"[..]..b"e").contains(&key(event)));
    let deleted = deleted.map(|event| Event { prev_kv: None, ..event.clone() });
    assert_eq!(filtered.read(end).await, deleted.collect::<Vec<_>>());

    for start in [2, 3, end / 2, end - 1, end, end + 1] {
        let mut resumed = Client::new(&etcd);
        resumed.create(all_keys(start)).await;
        let rest: Vec<Event> =
            events.iter().filter(|event| changed_at(event) >= start).cloned().collect();
        assert_eq!(resumed.read(end).await, rest, "from {start}");
    }
}

#[tokio::test]
async fn a_watcher_that_misses_changes_is_cancelled() {
    let (_dir, etcd) = start().await;
    let mut end = 0;
    for number in 0..100 {
        end = change(&etcd, number).await.max(end);
    }
    let revision = end - 1;
    kv::compact(&*etcd, CompactionRequest { revision, physical: false })
        .await
        .expect("the compaction succeeds");
    let mut client = Client::new(&etcd);
    client.create(all_keys(revision - 1)).await;
    let cancelled = client.next().await;
    assert!(cancelled.canceled && cancelled.compact_revision == revision);
    // The changes made at the compacted revision itself can still be watched.
    client.create(all_keys(revision)).await;
    let events = client.read(end).await;
    assert_eq!(events.first().map(changed_at), Some(revision));
    assert!(events.iter().all(|event| changed_at(event) > revision || event.prev_kv.is_none()));
}

#[tokio::test]
async fn watch_ids_are_unique_and_a_watch_can_start_at_a_future_revision() {
    let (_dir, etcd) = start().await;
    let mut client = Client::new(&etcd);
    let (first, revision) = client.create(all_keys(0)).await;
    let (second, _) = client.create(WatchCreateRequest { watch_id: 1, ..all_keys(0) }).await;
    let future = revision + 3;
    let (third, _) = client.create(all_keys(future)).await;
    assert_eq!((first, second, third), (0, 1, 2));
    for watch_id in [first, second] {
        client.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
        let response = client.next().await;
        assert!(response.canceled && response.watch_id == watch_id);
    }
    let mut end = 0;
    while end < future {
        end = change(&etcd, 1).await;
    }
    let events = client.read(end).await;
    assert_eq!(events.first().map(changed_at), Some(future));
    // The IDs of canceled watchers are not reused.
    assert_eq!(client.create(all_keys(0)).await.0, 3);
    assert_eq!(etcd.shared().feed().watchers(), 2);
    drop(client);
    assert_eq!(etcd.shared().feed().watchers(), 0);
}

#[tokio::test]
async fn an_idle_watcher_gets_progress_after_the_first_interval() {
    let (_dir, etcd) = start().await;
    let mut stream = WatchStream::new(etcd, stream::empty(), options());
    for progress_notify in [false, true] {
        let request = WatchCreateRequest { progress_notify, ..all_keys(0) };
        stream.handle_create(request).await.expect("the watcher is created");
    }
    stream.send_changes().await.expect("the initial marks are cleared");
    stream.responses.clear();
    stream.notify_idle().await.expect("the notification is queued");
    let decode = |response: LazyMessage| WatchResponse::decode(response.into_bytes());
    let responses = stream.responses.drain(..).flat_map(decode);
    let progress = responses.map(|response| (response.watch_id, revision(&response)));
    assert_eq!(progress.collect::<Vec<_>>(), [(1, 1)]);
}

#[tokio::test]
async fn progress_is_not_older_than_a_write_that_the_feed_has_yet_to_read() {
    let (_dir, etcd) = start().await;
    let put = etcd.own.write(Command::from(Txn::put("k", "v")).encode());
    // This blocks the feed's thread.
    let written = std::thread::spawn(|| raftwright::block_on(put)).join().expect("no panic");
    written.expect("the write succeeds");
    let mut stream = WatchStream::new(etcd, stream::empty(), options());
    let progress = RequestUnion::ProgressRequest(WatchProgressRequest {});
    stream.handle_request(WatchRequest { request_union: Some(progress) }).await.expect("accepted");
    assert_eq!(stream.newest_known(), 2);
}

/// A watcher still receives changes that are compacted before the feed has read them. The test
/// forces this order by blocking the feed's thread during the writes and the compaction.
#[tokio::test]
async fn watchers_receive_changes_that_are_compacted_before_the_feed_reads_them() {
    let (_dir, etcd) = start().await;
    let mut client = Client::new(&etcd);
    client.create(all_keys(0)).await;
    let put = || Txn::put("k", "v").into();
    let commands = [put(), put(), Command::DiscardHistory(3), put()];
    let node = etcd.own.clone();
    let write = move || {
        for command in commands {
            raftwright::block_on(node.write(command.encode())).expect("the write succeeds");
        }
    };
    std::thread::spawn(write).join().expect("no panic");
    let events = client.read(4).await;
    assert_eq!(events.iter().map(changed_at).collect::<Vec<_>>(), [2, 3, 4]);
    check_history(&events);
}

/// Puts 500 bytes under each key, in the given order, and returns the resulting revision.
async fn put_all(etcd: &Etcd, keys: impl Iterator<Item = String>) -> i64 {
    let puts: Vec<Command> = keys.map(|key| Txn::put(key, vec![b'v'; 500]).into()).collect();
    for outcome in join_all(puts.into_iter().map(|put| write(etcd, put))).await {
        outcome.expect("the put succeeds");
    }
    store_revision(etcd).await
}

async fn store_revision(etcd: &Etcd) -> i64 {
    etcd.read_own(Store::revision).await.expect("the node runs").cast_signed()
}

/// Returns the cache misses so far, once no background work is left that would add to them.
async fn cache_misses(etcd: &Etcd) -> u64 {
    let is_busy = |store: &Store| {
        let needs = store.file_needs();
        needs.wants_checkpoint || needs.work.is_some()
    };
    let (begun, mut pace) = (Instant::now(), interval(Duration::from_millis(10)));
    while etcd.read_own(is_busy).await.expect("the node runs") {
        assert!(begun.elapsed() < TIMEOUT, "the background work does not end");
        pace.tick().await;
    }
    etcd.read_own(Store::file_stats).await.expect("the node runs").cache_misses
}

fn pods(start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { key: "pod".into(), range_end: "poe".into(), ..all_keys(start_revision) }
}

/// Creates a watcher that has joined the shared pass, and has read only its first few events.
async fn stalled_watcher(etcd: &Arc<Etcd>) -> (Client, Vec<Event>) {
    let mut client = Client::new(etcd);
    client.create(all_keys(2)).await;
    let events = client.next().await.events;
    (client, events)
}

#[tokio::test]
async fn a_watcher_that_lags_gets_large_responses() {
    let (_dir, etcd) = start().await;
    let mut client = Client::new(&etcd);
    client.create(all_keys(0)).await;
    // The feed holds the first number of changes, and only the store holds the second.
    for count in [20, 200] {
        let end = put_all(&etcd, (0..count).map(|number| format!("{count}/{number}"))).await;
        etcd.shared().wait_for_feed(end.cast_unsigned()).await;
        client.prepared_max = 0;
        assert_eq!(client.read(end).await.len(), count);
        assert!(client.prepared_max > 2 * EVENT_BYTES, "{} bytes", client.prepared_max);
    }
}

#[tokio::test]
async fn without_watchers_the_feed_does_not_wake_for_each_change() {
    let (_dir, etcd) = start().await;
    let (begun, before) = (Instant::now(), etcd.waits.load(Ordering::Relaxed));
    for number in 0..100 {
        change(&etcd, number).await;
    }
    let waits = u128::from(etcd.waits.load(Ordering::Relaxed) - before);
    assert!(waits <= 2 + begun.elapsed().as_millis() / 100, "{waits} wake-ups");
}

#[tokio::test]
async fn watchers_of_single_keys_do_not_read_the_history_of_other_keys() {
    let (_dir, etcd) = start_on_files().await;
    put_all(&etcd, (0..5).map(|number| format!("config{number}"))).await;
    let end = put_all(&etcd, (0..600).map(|number| format!("pod{}", number % 20))).await;
    let before = cache_misses(&etcd).await;
    for number in 0..5 {
        let mut client = Client::new(&etcd);
        let key = format!("config{number}").into();
        client.create(WatchCreateRequest { key, start_revision: 2, ..Default::default() }).await;
        assert_eq!(client.read(end).await.len(), 1);
    }
    // One scan would read about 300 pages.
    let misses = cache_misses(&etcd).await - before;
    assert!((5..50).contains(&misses), "{misses}");
}

#[tokio::test]
async fn lagging_watchers_of_wide_ranges_share_a_pass() {
    let (_dir, etcd) = start_on_files().await;
    etcd.shared().shared_pass.set_reader_timeout(10 * TIMEOUT);
    let end = put_all(&etcd, (0..600).map(|number| format!("pod{}", number % 20))).await;

    let before = cache_misses(&etcd).await;
    let (mut first, mut all) = stalled_watcher(&etcd).await;
    let others = join_all((1..=10).map(async |number| {
        let (mut client, start) = (Client::new(&etcd), 20 * number);
        client.create(pods(start)).await;
        (start, client.read(end).await)
    }));
    let (rest, others) = tokio::join!(first.read(end), others);
    let together = cache_misses(&etcd).await - before;
    all.extend(rest);
    check_history(&all);
    assert_eq!(all.len(), 600);
    for (start, events) in others {
        assert_eq!(events, all[start as usize - 2..]);
    }

    let before = cache_misses(&etcd).await;
    stalled_watcher(&etcd).await.0.read(end).await;
    let alone = cache_misses(&etcd).await - before;
    assert!(together < 2 * alone, "11 watchers read {together} pages, and one read {alone}");
    assert_eq!(etcd.shared().shared_pass.sharers(), 0);
}

#[tokio::test]
async fn a_stalled_watcher_does_not_hold_back_the_others() {
    let (_dir, etcd) = start_on_files().await;
    let end = put_all(&etcd, (0..200).map(|number| format!("pod{}", number % 20))).await;
    let (mut stalled, mut all) = stalled_watcher(&etcd).await;
    let mut client = Client::new(&etcd);
    client.create(pods(50)).await;
    let events = client.read(end).await;
    all.extend(stalled.read(end).await);
    check_history(&all);
    assert_eq!(events, all[48..]);
}

#[tokio::test]
async fn a_large_revision_is_sent_in_pieces() {
    let (_dir, etcd) = start_on_files().await;
    let last = put_all(&etcd, (0..300).map(|number| format!("pod{number:03}"))).await;
    let mut clients = Vec::new();
    let mut connect = async |fragment| {
        let mut client = Client::new(&etcd);
        client.create(WatchCreateRequest { fragment, ..pods(last + 1) }).await;
        clients.push(client);
    };
    // Two watchers are up to date when the revision is applied, and two resume afterward.
    connect(false).await;
    connect(true).await;
    write(&*etcd, Txn::delete(Keys::prefix("pod")).into()).await.expect("the deletion succeeds");
    let end = put_all(&etcd, ["pod".to_owned()].into_iter()).await;
    connect(false).await;
    connect(true).await;

    for mut client in clients {
        let events = client.read(end).await;
        let (put, deletions) = events.split_last().expect("events");
        assert_eq!((key(put), deletions.len()), (&b"pod"[..], 300));
        for (number, event) in deletions.iter().enumerate() {
            assert_eq!(key(event), format!("pod{number:03}").as_bytes());
            assert_eq!(event.prev_kv.as_ref().expect("a previous value").value.len(), 500);
        }
        assert!(client.prepared_max < 5000, "{} bytes at once", client.prepared_max);
    }
}

/// A client that stops reading in the middle of a revision keeps no history alive. It must not
/// mistake the part that it has received for the whole revision.
#[tokio::test]
async fn a_compaction_interrupts_a_large_revision() {
    let (_dir, etcd) = start_on_files().await;
    let last = put_all(&etcd, (0..100).map(|number| format!("pod{number:03}"))).await;
    write(&*etcd, Txn::delete(Keys::prefix("pod")).into()).await.expect("the deletion succeeds");
    let (mut whole, mut fragments) = (Client::new(&etcd), Client::new(&etcd));
    whole.create(pods(last + 1)).await;
    fragments.create(WatchCreateRequest { fragment: true, ..pods(last + 1) }).await;
    assert!(whole.next_message().await.piece.is_some() && fragments.next().await.fragment);

    let deletion = last.cast_unsigned() + 1;
    write(&*etcd, Command::DiscardHistory(deletion)).await.expect("the compaction succeeds");
    // The store releases the compacted changes after one of the next writes.
    let is_held = |store: &Store| {
        store.release_changes(u64::MAX);
        store.changes_view(deletion - 1).is_ok()
    };
    while etcd.read_own(is_held).await.expect("the node runs") {
        put_all(&etcd, ["other".to_owned()].into_iter()).await;
    }

    let error = whole.responses.next().await.expect("an error").expect_err("an error");
    assert_eq!(error.code(), Code::Unavailable);
    let mut response = fragments.next().await;
    while response.fragment {
        response = fragments.next().await;
    }
    assert!(response.canceled && response.compact_revision == last + 2);
}

#[test]
fn a_large_revision_delays_the_release_only_while_it_makes_progress_and_not_for_long() {
    let mut feed = feed::Feed::new(1 << 20);
    feed.restart(10);
    assert_eq!([feed.release(), feed.release()], [0, 10]);
    feed.restart(20);
    let mut release_after_piece = || {
        feed.note_piece(15);
        feed.release()
    };
    let released: Vec<u64> = (0..32).map(|_| release_after_piece()).collect();
    assert_eq!((released[0], released[1], released[29], released[30]), (10, 14, 14, 20));

    feed.restart(30);
    feed.release();
    feed.note_piece(25);
    assert_eq!([feed.release(), feed.release()], [24, 30]);
}

#[tokio::test]
async fn the_feed_keeps_old_changes_only_while_a_watcher_lacks_them() {
    let (_dir, etcd) = start().await;
    let revision = put_all(&etcd, ["a".to_owned()].into_iter()).await.cast_unsigned();
    let get = |store: &Store| store.read_view(revision).get(b"a", raftwright_store::ReadMode::Fast);
    let record = etcd.read_own(get).await.expect("the node runs").expect("it is in memory");
    let change = KeyChange { record: record.expect("the key exists"), before: None };

    let mut feed = feed::Feed::new(1 << 20);
    let (all, marks) = (WatchFilter::of(Keys::ALL), Arc::new(Marks::new(Arc::default())));
    feed.add(&all, WatcherId { stream: 1, watch_id: 0 }, &marks);
    feed.push(vec![change], revision);
    for _ in 0..3 {
        feed.release();
    }
    assert!(marks.take_next(0).is_some());
    for _ in 0..3 {
        assert!(feed.read(&all, revision - 1, EVENT_BYTES).is_some());
        feed.release();
    }
    feed.release();
    assert!(feed.read(&all, revision - 1, EVENT_BYTES).is_none());
    assert!(feed.read(&all, revision, EVENT_BYTES).is_some());
}

#[tokio::test]
async fn the_feed_reads_previous_records_only_for_the_affected_watchers() {
    let (_dir, etcd) = start().await;
    let mut client = Client::new(&etcd);
    for (key, prev_kv) in [("a", false), ("b", true), ("idle", true)] {
        client.create(WatchCreateRequest { key: key.into(), prev_kv, ..Default::default() }).await;
    }
    client.create(pods(0)).await;
    let mut changes = Vec::new();
    for key in ["a", "b", "pod"].repeat(2) {
        let revision = put_all(&etcd, [key.to_owned()].into_iter()).await.cast_unsigned();
        etcd.shared().wait_for_feed(revision).await;
        let selection = WatchFilter { has_previous: key != "a", ..WatchFilter::of(Keys::ALL) };
        let (events, _) = etcd
            .shared()
            .feed()
            .read(&selection, revision - 1, EVENT_BYTES)
            .expect("the feed has them");
        changes.extend(events.into_iter().map(|event| KeyChange { before: None, ..event }));
    }
    assert_eq!(
        etcd.shared().feed().previous_keys(&changes),
        [Keys::One("b".into()), Keys::prefix("pod")]
    );
}

#[tokio::test]
async fn a_watcher_that_does_not_read_counts_only_once_for_the_pause() {
    let (_dir, etcd) = start().await;
    let selection = WatchFilter::of(Keys::ALL);
    let mut feed = feed::Feed::new(1 << 20);
    let marks = Arc::new(Marks::new(Arc::default()));
    for watch_id in 0..100 {
        feed.add(&selection, WatcherId { stream: 0, watch_id }, &marks);
    }
    let mut client = Client::new(&etcd);
    client.create(pods(0)).await;
    for expected in [100, 0] {
        let revision = put_all(&etcd, ["pod".to_owned()].into_iter()).await.cast_unsigned();
        etcd.shared().wait_for_feed(revision).await;
        let read = etcd.shared().feed().read(&selection, revision - 1, EVENT_BYTES);
        assert_eq!(feed.push(read.expect("the feed has them").0, revision), expected);
    }
}

#[test]
fn the_feed_pauses_for_many_watchers_only_when_it_has_caught_up() {
    assert!(feed_task::pause_after(3500, false).is_some());
    assert_eq!(feed_task::pause_after(3500, true), None);
}
