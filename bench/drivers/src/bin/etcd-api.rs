//! Measures watches, leases, lists and large deletes through etcd's API, and prints one line of JSON.
//!
//! `etcd-api --server ADDRESS --processes ID,ID,ID --work watch|leases|list|fill|delete --count N`:
//! the server should be the leader, and the processes are those of all servers.

use std::cell::Cell;
use std::time::{Duration, Instant};

use bench_drivers::grpc::{
    Etcd, PutRequest, RangeRequest, RangeResponse, Response, Responses, framed, key_name,
};
use bench_drivers::{Outcome, flag, quantile, tell, worked_by};
use bytes::Bytes;
use futures_util::future::try_join_all;
use prost::Message;
use tokio::runtime::Builder;
use tokio::task::LocalSet;
use tokio::time::{sleep, sleep_until};
use tokio::try_join;

const CONNECTIONS: u64 = 16;
const VALUE: Bytes = Bytes::from_static(&[b'.'; 256]);

/// Key of the writer beside a list or a delete. It is outside of their range.
const OTHER_KEY: u64 = 99_999_999;

/// Time of a lease in seconds. Clients renew it after a third.
const TTL: u64 = 30;

/// Number of clients that share the leases, each with one stream.
const LEASE_CLIENTS: u64 = 100;

/// Keys in a page of a list, as in Kubernetes.
const PAGE: u64 = 500;

#[derive(Clone, PartialEq, Message)]
struct WatchRequest {
    #[prost(message, required, tag = "1")]
    create_request: RangeRequest,
}

#[derive(Clone, PartialEq, Message)]
struct WatchResponse {
    #[prost(bytes = "bytes", repeated, tag = "11")]
    events: Vec<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseGrantRequest {
    #[prost(uint64, tag = "1")]
    ttl: u64,
    #[prost(uint64, tag = "2")]
    id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseKeepAliveRequest {
    #[prost(uint64, tag = "1")]
    id: u64,
}

#[derive(Clone, PartialEq, Message)]
struct LeaseKeepAliveResponse {
    #[prost(uint64, tag = "3")]
    ttl: u64,
}

#[derive(Clone, PartialEq, Message)]
struct TxnRequest {
    #[prost(message, repeated, tag = "2")]
    success: Vec<RequestOp>,
}

#[derive(Clone, PartialEq, Message)]
struct RequestOp {
    #[prost(message, required, tag = "2")]
    request_put: PutRequest,
}

fn main() -> Outcome<()> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    LocalSet::new().block_on(&runtime, async {
        let count = flag("count", 1000);
        match &*flag("work", String::new()) {
            "watch" => watch(count).await,
            "leases" => keep_leases(count).await,
            "list" => list(count).await,
            "fill" => fill(count).await.map(|()| tell(&[])),
            "delete" => delete(count).await,
            work => Err(format!("unknown work: {work}").into()),
        }
    })
}

async fn connect() -> Outcome<Etcd> {
    Etcd::connect(&flag("server", String::new())).await
}

async fn connect_many() -> Outcome<Vec<Etcd>> {
    try_join_all((0..CONNECTIONS).map(|_| connect())).await
}

/// Returns the processor time of all servers in seconds.
fn servers_worked() -> f64 {
    flag("processes", String::new()).split(',').map(worked_by).sum()
}

/// One writer changes a key `--puts` times, with `--pause` milliseconds after each put. Each watcher
/// has a stream of its own.
async fn watch(watchers: u64) -> Outcome<()> {
    let (puts, pause) = (flag("puts", 1000), Duration::from_millis(flag("pause", 0)));
    let (writer, connections) = (connect().await?, connect_many().await?);
    let create_request = RangeRequest { key: key_name(0), ..Default::default() };
    let (request, mut streams) = (WatchRequest { create_request }, Vec::new());
    for etcd in connections.iter().cycle().take(watchers as usize) {
        let (requests, mut responses) = etcd.stream("/etcdserverpb.Watch/Watch", &request).await?;
        let _created: WatchResponse = responses.next().await?;
        streams.push((requests, responses));
    }
    let (begun, before) = (Instant::now(), servers_worked());
    let write = async {
        for _ in 0..puts {
            writer.put(0, VALUE).await?;
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        Ok(())
    };
    let read = streams.iter_mut().map(|(_, responses)| read_events(responses, puts));
    try_join!(write, try_join_all(read))?;
    let events = watchers as f64 * puts as f64;
    tell(&[
        ("events_per_second", events / begun.elapsed().as_secs_f64()),
        ("events_per_processor_second", events / (servers_worked() - before)),
    ]);
    Ok(())
}

async fn read_events(responses: &mut Responses, count: usize) -> Outcome<()> {
    let mut events = 0;
    while events < count {
        events += responses.next::<WatchResponse>().await?.events.len();
    }
    if events == count { Ok(()) } else { Err("a watcher got too many events".into()) }
}

/// Renews each lease once, evenly spread over a third of its time.
async fn keep_leases(leases: u64) -> Outcome<()> {
    let connections = connect_many().await?;
    let clients = || (1..=LEASE_CLIENTS).zip(connections.iter().cycle());
    let ids = |first| (first..=leases).step_by(LEASE_CLIENTS as usize);
    let grant = async |(first, etcd): (u64, &Etcd)| {
        for id in ids(first) {
            let request = LeaseGrantRequest { ttl: TTL, id };
            etcd.call::<Response>("/etcdserverpb.Lease/LeaseGrant", &request).await?;
        }
        let request = LeaseKeepAliveRequest { id: first };
        let mut stream = etcd.stream("/etcdserverpb.Lease/LeaseKeepAlive", &request).await?;
        stream.1.next::<LeaseKeepAliveResponse>().await?;
        Outcome::Ok((first, stream))
    };
    let streams = try_join_all(clients().map(grant)).await?;
    let (begun, before) = (Instant::now(), servers_worked());
    let step = Duration::from_secs(TTL / 3).div_f64(leases as f64);
    let renewals = streams.into_iter().map(async |(first, (mut requests, mut responses))| {
        for id in ids(first) {
            sleep_until((begun + step.mul_f64(id as f64)).into()).await;
            requests.send_data(framed(&LeaseKeepAliveRequest { id })?, false)?;
            if responses.next::<LeaseKeepAliveResponse>().await?.ttl != TTL {
                return Err("a lease has ended".into());
            }
        }
        Outcome::Ok(())
    });
    try_join_all(renewals).await?;
    let cores = (servers_worked() - before) / begun.elapsed().as_secs_f64();
    tell(&[("processor_percent", cores * 100.0)]);
    Ok(())
}

/// Puts the keys with the numbers below `keys`, a hundred in each transaction.
async fn fill(keys: u64) -> Outcome<()> {
    let (etcd, next) = (connect().await?, Cell::new(0));
    let write = async |_| {
        while next.get() < keys {
            let first = next.replace(next.get() + 100);
            let put =
                |key| RequestOp { request_put: PutRequest { key: key_name(key), value: VALUE } };
            let success = (first..keys.min(first + 100)).map(put).collect();
            etcd.call::<Response>("/etcdserverpb.KV/Txn", &TxnRequest { success }).await?;
        }
        Outcome::Ok(())
    };
    try_join_all((0..4).map(write)).await.map(drop)
}

/// Lists keys in pages, at a revision after which all of them were changed.
async fn list(keys: u64) -> Outcome<()> {
    let etcd = connect().await?;
    fill(keys).await?;
    let revision = etcd.put(OTHER_KEY, VALUE).await?.header.revision;
    fill(keys).await?;
    measure_with_writer(async {
        for first in (0..keys).step_by(PAGE as usize) {
            let (key, range_end) = (key_name(first), key_name(keys));
            let request = RangeRequest { key, range_end, limit: PAGE as i64, revision };
            let page: RangeResponse = etcd.call("/etcdserverpb.KV/Range", &request).await?;
            if page.kvs.len() as u64 != PAGE.min(keys - first) {
                return Err("a key is missing".into());
            }
        }
        Ok(())
    })
    .await
}

/// Deletes the keys that [`fill`] has put, with one request.
async fn delete(keys: u64) -> Outcome<()> {
    let etcd = connect().await?;
    let all = RangeRequest { key: key_name(0), range_end: key_name(keys), ..Default::default() };
    let deleted = etcd.call::<Response>("/etcdserverpb.KV/DeleteRange", &all);
    measure_with_writer(async { deleted.await.map(drop) }).await
}

/// Measures the time of some work, and the latency of another client's puts meanwhile.
async fn measure_with_writer(work: impl Future<Output = Outcome<()>>) -> Outcome<()> {
    let (writer, is_done) = (connect().await?, Cell::new(false));
    let term = writer.put(OTHER_KEY, VALUE).await?.header.raft_term;
    let write = async {
        let (mut latencies, mut last_term) = (Vec::new(), term);
        while !is_done.get() {
            let begun = Instant::now();
            last_term = writer.put(OTHER_KEY, VALUE).await?.header.raft_term;
            latencies.push(begun.elapsed());
        }
        Ok((latencies, last_term - term))
    };
    let work = async {
        let begun = Instant::now();
        let done = work.await.map(|()| begun.elapsed());
        is_done.set(true);
        done
    };
    let ((mut latencies, elections), time) = try_join!(write, work)?;
    tell(&[
        ("seconds", time.as_secs_f64()),
        ("put_p99_ms", quantile(&mut latencies, 0.99) / 1000.0),
        ("put_max_ms", quantile(&mut latencies, 1.0) / 1000.0),
        ("elections", elections as f64),
    ]);
    Ok(())
}
