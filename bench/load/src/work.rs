//! The keys, the requests of each kind of work, and the checks of their answers. The numbers are
//! the tags in etcd's `rpc.proto` and `kv.proto`.

use std::hash::{BuildHasher, RandomState};

use crate::grpc::Connection;
use crate::protobuf::{each, find, put_bytes, put_message, put_number};
use crate::{Options, Result};

/// Keys in a namespace, and so in a list. Kubernetes lists in pages of this size.
pub const LIST_KEYS: usize = 500;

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

pub struct Keys {
    prefix: String,
    namespaces: Vec<String>,
    names: Vec<String>,
    /// The revision of each key's last change, as far as a compare-and-swap needs it.
    revisions: Vec<u64>,
    value: Vec<u8>,
}

impl Keys {
    /// Puts the keys, unless an earlier run has done so.
    pub fn prepare(options: &Options, connection: &mut Connection) -> Result<Self> {
        // Runs with other sizes have other keys, so that one cluster can serve them all.
        let prefix = format!("/registry/pods/load-{}x{}-", options.keys, options.value_size);
        let namespaces: Vec<_> =
            (0..options.keys / LIST_KEYS).map(|at| format!("{prefix}{at}/")).collect();
        let name = |(key, namespace)| format!("{namespace}web-7c5ddbdf54-{key:06}");
        let names = (0..options.keys).zip(namespaces.iter().cycle()).map(name).collect();
        let random = RandomState::new();
        let value = (0..options.value_size).map(|at| random.hash_one(at) as u8).collect();
        let mut keys = Self { prefix, namespaces, names, revisions: vec![0; options.keys], value };
        keys.read_revisions(connection)?;
        if keys.revisions.contains(&0) {
            keys.fill(connection)?;
        }
        Ok(keys)
    }

    fn read_revisions(&mut self, connection: &mut Connection) -> Result<()> {
        for namespace in &self.namespaces {
            let answer = connection.call(RANGE, |out| {
                put_prefix(namespace, out);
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

    fn fill(&mut self, connection: &mut Connection) -> Result<()> {
        // etcd accepts 128 operations and 1.5 MiB in a transaction.
        let step = ((1 << 20) / self.value.len()).clamp(1, 100);
        for first in (0..self.names.len()).step_by(step) {
            let keys = first..self.names.len().min(first + step);
            let answer = connection.call(TXN, |out| {
                keys.clone().for_each(|key| self.put_on_success(key, out));
            })?;
            self.revisions[keys].fill(revision(&answer)?);
        }
        Ok(())
    }

    pub fn start(&self, work: Work, key: usize, connection: &mut Connection, slot: usize) {
        let name = self.names[key].as_bytes();
        match work {
            Work::Put => connection.start(slot, PUT, |out| self.put(key, out)),
            Work::Get => connection.start(slot, RANGE, |out| put_bytes(1, name, out)),
            Work::List => connection.start(slot, RANGE, |out| {
                put_prefix(&self.namespaces[key % self.namespaces.len()], out);
                put_number(3, LIST_KEYS as u64, out); // limit
            }),
            // If the key's last change has the known revision then put it, else get it.
            Work::Cas => connection.start(slot, TXN, |out| {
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

    pub fn check(&mut self, work: Work, key: usize, answer: &[u8]) -> Result<()> {
        self.revisions[key] = revision(answer)?;
        let (is_right, otherwise) = match work {
            Work::Put => (self.revisions[key] > 0, "the answer to a put has no revision"),
            Work::Cas => (find(&[2], answer)?.number == 1, "a compare-and-swap found a conflict"),
            Work::Get => (self.has_value(&[2, 5], answer)?, "a get did not return the value"),
            Work::List => (
                each(2, answer, |_| Ok(()))? == LIST_KEYS
                    && answer.len() > LIST_KEYS * self.value.len(),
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

    /// Returns the number of events in a message to a watcher.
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
        Ok(find(tags, message)?.bytes.len() == self.value.len())
    }

    fn put(&self, key: usize, out: &mut Vec<u8>) {
        put_bytes(1, self.names[key].as_bytes(), out);
        put_bytes(2, &self.value, out);
    }

    fn put_on_success(&self, key: usize, out: &mut Vec<u8>) {
        put_message(2, out, |success| put_message(2, success, |put| self.put(key, put)));
    }
}

/// Returns `true` if the message tells a watcher that it has begun.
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

/// Writes the first key and the end of a range.
fn put_prefix(prefix: &str, out: &mut Vec<u8>) {
    put_bytes(1, prefix.as_bytes(), out);
    put_bytes(2, prefix.as_bytes(), out);
    if let Some(last) = out.last_mut() {
        *last += 1;
    }
}
