//! Tests of the parts of a server, each of them alone: bindings, bootstrap, client, replica,
//! sessions.
#![allow(missing_docs, unreachable_pub)]

mod binding;
mod bootstrap;
mod client;
mod recovery;
mod replica;
mod server;
mod sessions;
mod snapshots;

use std::io::{self, Read};

use bytes::Bytes;
use raftwright_server::{Entry, Snapshot, StateMachine};

/// A state machine whose response is the command.
pub struct Echo;

impl StateMachine for Echo {
    const NAME: &str = "echo";
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry<'_>) -> io::Result<Bytes> {
        Ok(entry.command)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}
