//! Generates the requests of `raft bench`. The random seed is fixed, so every run uses the same
//! sequence of requests.

use std::cell::{Cell, RefCell};

use bytes::Bytes;
use raftwright::client::Client;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{Consistency, Random};
use raftwright_store::{Command, Keys, Query, Range, Txn};

use super::load_args::{BenchWorkload, Load};

const HEX: &[u8; 16] = b"0123456789abcdef";

/// One request of the benchmark: an append to the message log, a put or a get.
pub(super) enum BenchRequest {
    Append(Bytes),
    Put(Bytes, Bytes),
    Get(Bytes),
}

impl BenchRequest {
    /// Sends the request and waits for the response.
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

/// Generates requests with random keys and numbered values.
pub(super) struct Requests {
    work: BenchWorkload,
    keys: u64,
    /// Percentage of gets in the mixed workload.
    gets: u64,
    /// Template for values: dots, as many as the value size.
    blank: Vec<u8>,
    /// Number of values generated so far.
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

    /// Returns the next message or value: a sequence number as 16 hex digits, padded with dots to
    /// the value size. Values of at least 16 bytes are therefore unique. No value can be mistaken
    /// for a command.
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
