//! Measures three replicas in one process, without disk or network:
//! `cargo bench -p raftwright-replica`.
//!
//! One thread drives all three replicas and passes messages between them. In each measured
//! iteration, every client sends one write, and all these writes are in flight at once. Throughput
//! counts acknowledged writes.
//!
//! The measurement includes admission, sessions (one per client), entry encoding and validation on
//! each member, consensus, the in-memory log, applying on all members, and responses. It excludes
//! disks (every write is durable immediately), framing, sockets, timers, and the work of the state
//! machine.

#![allow(missing_docs, reason = "a benchmark has no public interface")]

use std::io::{self, Read};
use std::sync::Arc;

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use raftwright_core::{Config, Direction, Index, Member, Membership, NodeId, Recovered, Time};
use raftwright_log::{SnapshotInfo, decode_entries};
use raftwright_protocol::wire::FitnessReport;
use raftwright_protocol::{Answer, Request};
use raftwright_replica::replica::{
    Chunk, Limits, Machine, Origin, OutgoingMessage, Ready, Replica,
};
use raftwright_replica::{Entry, Hosted, Raw, Snapshot, StateMachine};

const SIZE: u64 = 3;
const NOW: Time = Time(10_000);

/// A state machine that does nothing.
struct Nothing;

impl StateMachine for Nothing {
    const NAME: &str = "nothing";
    type Codec = Raw;
    type Command = Bytes;
    type Response = ();

    fn apply(&mut self, _: Entry) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// A client that sends one write at a time.
#[derive(Default)]
struct Client {
    session: u64,
    sequence: u64,
}

/// The replicas and their clients. The first replica is the leader and serves all clients.
struct Cluster {
    replicas: Vec<Replica>,
    ready: Ready,
    clients: Vec<Client>,
    answered: usize,
}

impl Cluster {
    fn new(clients: usize) -> Self {
        let member = |n| (NodeId(n), Member { address: format!(":{n}"), incarnation: n.into() });
        let initial_members = Membership::bootstrap((1..=SIZE).map(member).collect());
        let memberships = vec![(Index(0), Arc::new(initial_members.clone()))];
        let recovered = Recovered { memberships, ..Recovered::default() };
        let replica = |n| {
            let (config, limits) = (Config::new(NodeId(n)), Limits::default());
            let machine =
                Machine::new(Box::new(Hosted::new(|| Nothing)), Index(0), initial_members.clone());
            Replica::new(config, recovered.clone(), machine, limits, n, Time(0))
        };
        let mut cluster = Self {
            replicas: (1..=SIZE).map(replica).collect(),
            ready: Ready::default(),
            clients: (0..clients).map(|_| Client::default()).collect(),
            answered: 0,
        };
        for (replica, id) in cluster.replicas.iter_mut().zip((1..=SIZE).map(NodeId)) {
            for peer in (1..=SIZE).map(NodeId).filter(|peer| *peer != id) {
                replica.handle_link(NOW, peer, Direction::Outbound, true);
                replica.handle_link(NOW, peer, Direction::Inbound, true);
            }
        }
        cluster.replicas[0].handle_timer(NOW);
        cluster.settle();
        assert!(
            cluster.replicas[0].raft().is_leader(),
            "the first replica is the leader, because only its clock advanced"
        );
        cluster.request_all(|_| Request::Register { one_shot: false });
        cluster
    }

    /// Sends one request from each client, and waits for all responses.
    fn request_all(&mut self, request: impl Fn(&Client) -> Request) {
        for (client, connection) in self.clients.iter().zip(0..) {
            let origin = Origin { connection, request: 1, ..Origin::default() };
            let request = request(client);
            self.replicas[0].handle_request(NOW, origin, request);
        }
        self.settle();
        assert_eq!(
            std::mem::take(&mut self.answered),
            self.clients.len(),
            "all clients received an answer"
        );
    }

    fn write_all(&mut self, command: &Bytes) {
        self.request_all(|client| {
            Request::write(client.session, client.sequence, client.sequence, command.clone())
        });
    }

    /// Runs until no message is in flight and all committed entries are applied.
    fn settle(&mut self) {
        while self.replicas.iter().any(Replica::has_work) {
            for at in 0..self.replicas.len() {
                if self.replicas[at].has_work() {
                    self.replicas[at].finish_step(NOW, &mut self.ready);
                    self.carry_out(at);
                    if let Some(job) = self.replicas[at].take_job() {
                        self.replicas[at].finish_job(NOW, job.run(), &mut self.ready);
                        self.carry_out(at);
                    }
                }
            }
        }
    }

    fn carry_out(&mut self, at: usize) {
        let id = NodeId(at as u64 + 1);
        let Ready { messages, write, frozen, compaction, replies, .. } = &mut self.ready;
        for OutgoingMessage { to, message, entries } in messages.drain(..) {
            let decoded = entries.iter().map(|bytes| decode_entries(bytes).expect("ours"));
            let chunk = Chunk { entries: decoded.flatten().collect(), bytes: entries };
            let to = &mut self.replicas[to.0 as usize - 1];
            to.receive_message(
                NOW,
                id,
                message,
                chunk,
                FitnessReport { free_log_bytes: u64::MAX, ..FitnessReport::default() },
            );
        }
        if let Some((write_id, _)) = write.take() {
            self.replicas[at].handle_persisted(NOW, write_id);
        }
        if let Some(frozen) = frozen.take() {
            let info = SnapshotInfo { id: frozen.at(), file_bytes: 0, bytes: 0, checksum: 0 };
            self.replicas[at].handle_snapshot_written(NOW, Ok(info));
        }
        if let Some(compaction) = compaction.take() {
            self.replicas[at].handle_compacted(NOW, compaction.unneeded);
        }
        for (origin, reply) in replies.drain(..) {
            let client = &mut self.clients[origin.connection as usize];
            match reply.answer {
                Answer::Registered { session } => client.session = session,
                Answer::Written { .. } => {}
                other => panic!("unexpected answer {other:?}"),
            }
            client.sequence += 1;
            self.answered += 1;
        }
        // Discard the other outputs, which do not matter here, and keep the buffers for reuse.
        let (messages, replies) = (std::mem::take(messages), std::mem::take(replies));
        self.ready = Ready { messages, replies, ..Ready::default() };
    }
}

fn writes(criterion: &mut Criterion) {
    for bytes in [0, 256] {
        let mut group = criterion.benchmark_group(format!("writes of {bytes} B"));
        let command = Bytes::from(vec![7; bytes]);
        for clients in [1, 64, 1024] {
            group.throughput(Throughput::Elements(clients));
            group.bench_with_input(
                BenchmarkId::from_parameter(clients),
                &clients,
                |b, &clients| {
                    let mut cluster = Cluster::new(clients as usize);
                    b.iter(|| cluster.write_all(&command));
                },
            );
        }
        group.finish();
    }
}

criterion_group!(benches, writes);
criterion_main!(benches);
