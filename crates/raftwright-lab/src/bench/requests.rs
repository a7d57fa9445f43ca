//! Requests that clients send during a measurement. The sequence is the same in every run.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use raftwright::client::Client;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Random};
use raftwright_store::{Command, Keys, Query, Range, Txn};

use super::load_args::{BenchWorkload, Load};

const HEX: &[u8; 16] = b"0123456789abcdef";

/// One request of the benchmark: a message, a put or a get.
pub(super) enum BenchRequest {
    Append(Bytes),
    Put(Bytes, Bytes),
    Get(Bytes),
}

impl BenchRequest {
    /// Sends one request of the benchmark and waits for its answer.
    pub(super) async fn send(
        self,
        client: &Client,
        consistency: Consistency,
    ) -> Result<(), ClientError> {
        match self {
            Self::Append(text) => client.write(raftwright_store::message(&text)).await.map(drop),
            Self::Put(key, value) => {
                client.write(Command::from(Txn::put(key, value)).encode()).await.map(drop)
            }
            Self::Get(key) => {
                let query = Query::Range(Range::of(Keys::One(key))).encode();
                client.read(query, consistency).await.map(drop)
            }
        }
    }
}

/// Generator of the benchmark's requests, with random keys and unique values.
pub(super) struct Requests {
    work: BenchWorkload,
    keys: u64,
    gets: u64,
    /// Value without its number.
    blank: Vec<u8>,
    sent: Cell<u64>,
    random: RefCell<Random>,
}

impl Requests {
    pub(super) fn new(load: &Load) -> Self {
        Self {
            work: load.work,
            keys: load.keys.into(),
            gets: load.gets.into(),
            blank: vec![b'.'; load.value_size as usize],
            sent: Cell::new(0),
            random: RefCell::new(Random::new(1)),
        }
    }

    pub(super) fn next(&self) -> BenchRequest {
        let get = match self.work {
            BenchWorkload::Append => return BenchRequest::Append(self.next_value()),
            BenchWorkload::Put => false,
            BenchWorkload::Get => true,
            BenchWorkload::Mixed => self.random.borrow_mut().below(100) < self.gets,
        };
        let number = self.random.borrow_mut().below(self.keys);
        if get { BenchRequest::Get(key_name(number)) } else { self.put(number) }
    }

    /// Returns a put for each key of the benchmark, so that every get finds a value.
    pub(super) fn puts_for_all_keys(&self) -> impl Iterator<Item = BenchRequest> {
        (0..self.keys).map(|number| self.put(number))
    }

    fn put(&self, number: u64) -> BenchRequest {
        BenchRequest::Put(key_name(number), self.next_value())
    }

    /// Returns a new value for a message or a put. No two are the same, and none is a command.
    fn next_value(&self) -> Bytes {
        let number = self.sent.get();
        self.sent.set(number + 1);
        let mut value = self.blank.clone();
        for (digit, shift) in value.iter_mut().zip((0..u64::BITS).step_by(4).rev()) {
            *digit = HEX[(number >> shift) as usize % HEX.len()];
        }
        value.into()
    }
}

fn key_name(number: u64) -> Bytes {
    format!("bench/{number:08}").into()
}
