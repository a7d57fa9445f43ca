//! Tests the components of a server in isolation: bootstrap, the client, the replica and sessions.
#![allow(missing_docs, unreachable_pub)]

mod bootstrap;
mod client;
mod group_commit;
mod hosted;
mod notices;
mod recovery;
mod replica;
mod server;
mod sessions;
mod snapshots;
mod users;
mod write_results;

use std::io::{self, Read};

use bytes::Bytes;
use raftwright_replica::{Codec, Entry, Extensions, Queries, Raw, Snapshot, StateMachine};

pub use server::net::Echo;

/// A state machine that adds up its commands.
#[derive(Default)]
pub struct Counter(u64);

impl StateMachine for Counter {
    const NAME: &str = "counter";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries();
    type Codec = Raw;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
        self.0 += entry.command;
        Ok(self.0)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.0)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = Raw::read_from(from)?;
        Ok(())
    }
}

impl Queries for Counter {
    type Query = Bytes;
    type Answer = Bytes;

    fn query(&self, _: &Bytes) -> Bytes {
        Raw::encode(&self.0).unwrap()
    }
}
