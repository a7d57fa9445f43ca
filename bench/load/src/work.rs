//! Generates the keys and the requests of each workload, and checks the responses. The numeric
//! literals are field tags from etcd's `rpc.proto` and `kv.proto`.

use std::hash::{BuildHasher, RandomState};

use crate::grpc::{self, Connection};
use crate::protobuf::{each, find, put_bytes, put_message, put_number};
use crate::{Options, Result};

/// The number of keys in a namespace, which is also the size of a list. Kubernetes lists objects in
/// pages of this size.
pub const LIST_KEYS: usize = 500;

/// The number of transactions in flight during a fill.
const FILL_CALLS: usize = 8;
/// The size of a buffer of random bytes. Each key's value is a different slice of this buffer, so
/// that servers cannot compress the values.
const NOISE_BYTES: usize = 4 << 20;

const PUT: &str = "/etcdserverpb.KV/Put";
const RANGE: &str = "/etcdserverpb.KV/Range";
const TXN: &str = "/etcdserverpb.KV/Txn";

#[derive(Clone, Copy, PartialEq)]
pub enum Work {
    Put,
    Cas,
    Get,
    List,
}

/// The numbered keys of a workload. Keys with consecutive numbers are in different namespaces.
pub struct Keys {
    prefix: String,
    count: usize,
    /// Callers pass increasing numbers `n`, which map to the key `(first + n * stride) % count`.
    first: usize,
    stride: usize,
    /// If set, consecutive `n` map to the keys of one namespace instead.
    is_grouped: bool,
    /// The modification revision of each key, which a compare-and-swap needs.
    revisions: Vec<u64>,
    value_size: usize,
    noise: Vec<u8>,
}

impl Keys {
    pub fn new(options: &Options) -> Self {
        let (count, random) = (options.keys, RandomState::new());
        let mut numbers = (0..).map(|at| random.hash_one(at) as usize % count);
        let (mut first, mut stride) = (0, 1);
        if options.is_random {
            first = numbers.next().unwrap_or(first);
            stride = numbers.find(|&stride| gcd(stride, count) == 1).unwrap_or(stride);
        }
        let words = (NOISE_BYTES + options.value_size).div_ceil(8);
        Self {
            // The prefix includes the key count and value size, so that runs with different
            // settings can share a cluster.
            prefix: format!("/registry/pods/load-{count}x{}-", options.value_size),
            count,
            first,
            stride,
            is_grouped: options.is_grouped,
            revisions: vec![0; count],
            value_size: options.value_size,
            noise: (0..words).flat_map(|at| random.hash_one(at).to_le_bytes()).collect(),
        }
    }

    /// Puts the keys, unless an earlier run already did.
    pub fn put_missing(&mut self, options: &Options) -> Result<()> {
        let mut connection = Connection::open(options, 1)?;
        self.read_revisions(&mut connection)?;
        if self.revisions.contains(&0) {
            self.fill(options)?;
            self.read_revisions(&mut connection)?;
        }
        Ok(())
    }

    fn read_revisions(&mut self, connection: &mut Connection) -> Result<()> {
        for key in 0..self.count / LIST_KEYS {
            let answer = connection.call(RANGE, |out| {
                put_prefix(&self.namespace(key), out);
                put_number(8, 1, out); // keys_only
            })?;
            each(2, &answer, |pair| {
                let name = str::from_utf8(find(&[1], pair.bytes)?.bytes)?;
                let key: usize = name.rsplit('-').next().unwrap_or_default().parse()?;
                let revision = self.revisions.get_mut(key).ok_or("a list has a foreign key")?;
                *revision = find(&[3], pair.bytes)?.number;
                Ok(())
            })?;
        }
        Ok(())
    }

    pub fn fill(&self, options: &Options) -> Result<()> {
        // etcd accepts at most 128 operations and 1.5 MiB per transaction.
        let step = ((1 << 20) / self.value_size).clamp(1, 100);
        let mut firsts = (0..self.count).step_by(step);
        let mut connections = [Connection::open(options, FILL_CALLS)?];
        let mut idle: Vec<_> = (0..FILL_CALLS).collect();
        loop {
            while let Some(&slot) = idle.last()
                && let Some(first) = firsts.next()
            {
                idle.pop();
                let keys = (first..self.count.min(first + step)).map(|n| self.key(n));
                connections[0].start(slot, TXN, |out| {
                    keys.for_each(|key| self.put_on_success(key, out));
                });
            }
            if idle.len() == FILL_CALLS {
                return Ok(());
            }
            grpc::exchange(&mut connections)?;
            while let Some((slot, _)) = connections[0].answer()? {
                idle.push(slot);
            }
        }
    }

    fn key(&self, n: usize) -> usize {
        if self.is_grouped {
            return (n / LIST_KEYS + n % LIST_KEYS * (self.count / LIST_KEYS)) % self.count;
        }
        (self.first + n * self.stride) % self.count
    }

    fn namespace(&self, key: usize) -> String {
        format!("{}{}/", self.prefix, key % (self.count / LIST_KEYS))
    }

    fn name(&self, key: usize) -> Vec<u8> {
        format!("{}web-7c5ddbdf54-{key:06}", self.namespace(key)).into_bytes()
    }

    pub fn start(&self, work: Work, n: usize, connection: &mut Connection, slot: usize) {
        let key = self.key(n);
        match work {
            Work::Put => connection.start(slot, PUT, |out| self.put(key, out)),
            Work::Get => connection.start(slot, RANGE, |out| put_bytes(1, &self.name(key), out)),
            Work::List => connection.start(slot, RANGE, |out| {
                put_prefix(&self.namespace(key), out);
                put_number(3, LIST_KEYS as u64, out); // limit
            }),
            // Put the key if its modification revision is the expected one, and otherwise get it.
            Work::Cas => connection.start(slot, TXN, |out| {
                let name = &self.name(key);
                put_message(1, out, |compare| {
                    put_number(2, 2, compare); // target: MOD
                    put_bytes(3, name, compare);
                    put_number(6, self.revisions[key], compare);
                });
                self.put_on_success(key, out);
                put_message(3, out, |failure| {
                    put_message(1, failure, |range| put_bytes(1, name, range));
                });
            }),
        }
    }

    pub fn check(&mut self, work: Work, n: usize, answer: &[u8]) -> Result<()> {
        let key = self.key(n);
        self.revisions[key] = revision(answer)?;
        let (is_right, otherwise) = match work {
            Work::Put => (self.revisions[key] > 0, "the answer to a put has no revision"),
            Work::Cas => (find(&[2], answer)?.number == 1, "a compare-and-swap found a conflict"),
            Work::Get => (self.has_value(&[2, 5], answer)?, "a get did not return the value"),
            Work::List => (
                each(2, answer, |_| Ok(()))? == LIST_KEYS
                    && answer.len() > LIST_KEYS * self.value_size,
                "a list did not return all keys with their values",
            ),
        };
        if is_right { Ok(()) } else { Err(otherwise.into()) }
    }

    /// Watches all keys, with their previous values.
    pub fn watch(&self, connection: &mut Connection, slot: usize) {
        connection.start_watch(slot, |out| {
            put_message(1, out, |create| {
                put_prefix(&self.prefix, create);
                put_number(6, 1, create); // prev_kv
            });
        });
    }

    /// Checks the events in a watch response, and returns how many there are.
    pub fn events(&self, message: &[u8]) -> Result<usize> {
        if find(&[4], message)?.number != 0 {
            let reason = String::from_utf8_lossy(find(&[6], message)?.bytes);
            return Err(format!("the server cancelled a watch: {reason}").into());
        }
        each(11, message, |event| {
            if self.has_value(&[2, 5], event.bytes)? && self.has_value(&[3, 5], event.bytes)? {
                return Ok(());
            }
            Err("an event lacks its value or the previous one".into())
        })
    }

    fn has_value(&self, tags: &[u64], message: &[u8]) -> Result<bool> {
        Ok(find(tags, message)?.bytes.len() == self.value_size)
    }

    fn put(&self, key: usize, out: &mut Vec<u8>) {
        put_bytes(1, &self.name(key), out);
        put_bytes(2, &self.noise[key * self.value_size % NOISE_BYTES..][..self.value_size], out);
    }

    fn put_on_success(&self, key: usize, out: &mut Vec<u8>) {
        put_message(2, out, |success| put_message(2, success, |put| self.put(key, put)));
    }
}

/// Returns `true` if a watch response confirms that the watcher was created.
pub fn is_created(message: &[u8]) -> Result<bool> {
    Ok(find(&[3], message)?.number != 0)
}

pub fn is_leader(connection: &mut Connection) -> Result<bool> {
    let status = connection.call("/etcdserverpb.Maintenance/Status", |_| {})?;
    let leader = find(&[4], &status)?.number;
    Ok(leader != 0 && leader == find(&[1, 2], &status)?.number)
}

fn revision(answer: &[u8]) -> Result<u64> {
    Ok(find(&[1, 3], answer)?.number)
}

/// Writes the `key` and `range_end` fields that select all keys with this prefix.
fn put_prefix(prefix: &str, out: &mut Vec<u8>) {
    put_bytes(1, prefix.as_bytes(), out);
    put_bytes(2, prefix.as_bytes(), out);
    if let Some(last) = out.last_mut() {
        *last += 1;
    }
}

fn gcd(one: usize, other: usize) -> usize {
    if other == 0 { one } else { gcd(other, one % other) }
}
