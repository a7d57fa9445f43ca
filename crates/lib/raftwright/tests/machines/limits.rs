//! Tests that each size limit is the same through the leader and through a follower.

use std::io::{self, Read};
use std::time::Duration;

use raftwright::client::{ClientOptions, Reason, TypedClient};
use raftwright::state_machine::{Extensions, Queries};
use raftwright::testing::Cluster;
use raftwright::{
    Bytes, ClientError, Consistency, Entry, IdempotencyKey, Outcome, Raw, Snapshot, StateMachine,
};
use raftwright_protocol::fill;
use raftwright_protocol::wire::{COMMAND_BYTES_MAX, RESPONSE_BYTES_MAX};

use crate::TIMEOUT;

const QUERY_BYTES_MAX: usize = 5 * 1024 * 1024;

/// Responds with as many bytes as the first eight bytes of the command or query say.
struct Zeros;

/// Returns a message of `size` bytes that asks for a response of `response` bytes.
fn message(size: usize, response: usize) -> Bytes {
    let mut bytes = vec![0; size];
    bytes[..8].copy_from_slice(&(response as u64).to_le_bytes());
    bytes.into()
}

impl StateMachine for Zeros {
    const NAME: &str = "zeros";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries();
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        Ok(self.query(&entry.command))
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl Queries for Zeros {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, query: &Bytes) -> Bytes {
        let size = u64::from_le_bytes(*query.first_chunk().expect("a size"));
        vec![0; size as usize].into()
    }
}

/// Checks that `send` succeeds with the size `limit`, and fails with one byte more.
#[track_caller]
fn check(limit: usize, outcome: Outcome, send: impl Fn(usize) -> Result<Bytes, ClientError>) {
    assert_eq!(send(limit).err(), None);
    let error = send(limit + 1).map(drop).expect_err("it is above the limit");
    let reason = Reason::TooLarge { limit: limit as u64, size: limit as u64 + 1 };
    assert_eq!((error.outcome, error.reason), (outcome, Some(reason)));
}

fn key(name: &str) -> IdempotencyKey {
    IdempotencyKey::new(name, Duration::from_secs(3600)).expect("a valid key")
}

/// Of two members, one is a follower, whichever leads.
#[test]
fn size_limits_are_the_same_on_every_member() {
    let cluster = Cluster::start_with(2, |builder, _| {
        builder.election_timeout(Duration::from_secs(3)).start_with(|| Zeros)
    });
    for (member, node) in cluster.nodes().enumerate() {
        check(COMMAND_BYTES_MAX, Outcome::NotApplied, |size| node.write(message(size, 0)).wait());
        check(COMMAND_BYTES_MAX, Outcome::NotApplied, |size| {
            node.write_idempotent(key("large"), message(size, 0)).wait()
        });
        check(RESPONSE_BYTES_MAX, Outcome::Applied, |size| node.write(message(8, size)).wait());
        // The second member gets the stored responses.
        check(RESPONSE_BYTES_MAX, Outcome::Applied, |size| {
            node.write_idempotent(key(&size.to_string()), message(8, size)).wait()
        });

        let options = fill!(ClientOptions { timeout: TIMEOUT });
        let client = TypedClient::<Zeros>::new([cluster.address(member).clone()], options);
        let client = client.expect("a client");
        let query = |bytes| client.query(Consistency::Linearizable, bytes).wait();
        check(QUERY_BYTES_MAX, Outcome::NotApplied, |size| query(message(size, 0)));
        check(RESPONSE_BYTES_MAX, Outcome::NotApplied, |size| query(message(8, size)));
    }
}
