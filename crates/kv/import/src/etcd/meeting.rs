//! Peer discovery during an import of etcd's data directories.
//!
//! The members have no Raft cluster yet, so they use a simple request-response protocol on the peer
//! port. A member can be asked for its import [`Status`], for its etcd database, and for the log
//! entries that the database lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use raftwright::internal::{Rendezvous, Responder};
use raftwright::{Builder, Failure};
use raftwright_etcd_api::LogTail;
use raftwright_protocol::NodeStatus;

use super::Activity;
use crate::import::{Offer, Status};

/// The names of the requests, as sent over the network.
const STATUS: &str = "status of the import";
const DATABASE: &str = "database of etcd";
const LOG_TAIL: &str = "log tail of etcd";

/// The result of asking an address for its import status.
pub(super) enum Answer {
    /// The server is also importing.
    Importing(Box<Status>),
    /// The server is running as a normal node.
    Node(Box<NodeStatus>),
    /// Another kind of server is listening at the address. The string explains why it cannot take
    /// part in the import.
    Other(String),
    /// Nothing is listening at the address, or it is unreachable. The string is the error message.
    Silent(String),
}

impl Answer {
    /// Returns `true` if the server belongs to a cluster, as opposed to importing or waiting.
    pub(super) fn has_cluster(&self) -> bool {
        matches!(self, Self::Node(status) if status.cluster.is_some())
    }
}

/// Finds the other importing members and exchanges status with them.
pub(super) struct PeerDiscovery {
    rendezvous: Rendezvous,
    /// This member's status as JSON, shared with the request handler.
    published: Arc<Mutex<Vec<u8>>>,
    /// The addresses at which other members may be listening.
    addresses: BTreeSet<String>,
}

/// A reader with its own offset, so that several downloads can read the same open file
/// concurrently.
struct SharedFile {
    file: Arc<File>,
    offset: u64,
}

impl Read for SharedFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.file.read_at(buffer, self.offset)?;
        self.offset += length as u64;
        Ok(length)
    }
}

impl PeerDiscovery {
    /// Starts serving `status`, `database` and `tail` to the other members. Returns `None` if this member's
    /// host name does not resolve yet.
    pub(super) fn open(
        builder: Builder,
        status: &Status,
        database: &Arc<File>,
        tail: &LogTail,
        activity: &Activity,
    ) -> Result<Option<Self>, Failure> {
        let published = Arc::new(Mutex::new(encode(status)));
        let shared_status = Arc::clone(&published);
        let file = Arc::clone(database);
        let tail = tail.encode();
        let answer = move |question: &str| -> io::Result<Box<dyn Read + Send>> {
            match question {
                STATUS => {
                    let status = shared_status.lock().unwrap_or_else(PoisonError::into_inner);
                    Ok(Box::new(Cursor::new(status.clone())))
                }
                DATABASE => Ok(Box::new(SharedFile { file: Arc::clone(&file), offset: 0 })),
                LOG_TAIL => Ok(Box::new(Cursor::new(tail.clone()))),
                _ => Err(ErrorKind::Unsupported.into()),
            }
        };
        let rendezvous = builder.rendezvous(answer, activity.reader())?;
        Ok(rendezvous.map(|rendezvous| Self { rendezvous, published, addresses: BTreeSet::new() }))
    }

    /// Updates the status that is served to the other members. The stage in `status` must already
    /// be durable.
    pub(super) fn publish(&self, status: &Status) {
        *self.published.lock().unwrap_or_else(PoisonError::into_inner) = encode(status);
    }

    /// Adds addresses to poll.
    pub(super) fn add_addresses(&mut self, addresses: impl IntoIterator<Item = String>) {
        self.addresses.extend(addresses);
    }

    /// Adds the addresses of the members listed in `offer`, except this member's. Another member's
    /// database may be more recent and list members that this one does not know about.
    pub(super) fn add_members_of(&mut self, offer: &Offer, own: &Offer) {
        let others = offer.members.iter().filter(|(id, _)| **id != own.member);
        self.add_addresses(others.flat_map(|(_, member)| member.addresses.clone()));
    }

    /// Polls all addresses concurrently, and returns the result for each address. An address is
    /// omitted if its thread could not be started or panicked.
    pub(super) fn ask_all(&self) -> BTreeMap<String, Answer> {
        thread::scope(|scope| {
            let mut threads = Vec::new();
            for address in &self.addresses {
                let spawned = thread::Builder::new().spawn_scoped(scope, move || self.ask(address));
                if let Ok(handle) = spawned {
                    threads.push((address, handle));
                }
            }

            let mut answers = BTreeMap::new();
            for (address, handle) in threads {
                if let Ok(answer) = handle.join() {
                    answers.insert(address.clone(), answer);
                }
            }
            answers
        })
    }

    fn ask(&self, address: &str) -> Answer {
        let mut status = Vec::new();
        match self.rendezvous.ask(address, STATUS, &mut status) {
            Ok(Responder::Rendezvous) => match serde_json::from_slice(&status) {
                Ok(status) => Answer::Importing(status),
                Err(_) => Answer::Other("it runs a different version of this server".into()),
            },
            Ok(Responder::Node(status)) => Answer::Node(status),
            Err(error) => match error.kind() {
                ErrorKind::InvalidData
                | ErrorKind::PermissionDenied
                | ErrorKind::UnexpectedEof
                | ErrorKind::Unsupported => Answer::Other(format!(
                    "it still runs etcd, has different TLS settings, or is behind an HTTP proxy \
                     ({error})"
                )),
                _ => Answer::Silent(error.to_string()),
            },
        }
    }

    /// Downloads etcd's database from the member at `address`.
    pub(super) fn download(&self, address: &str, to: &mut dyn Write) -> io::Result<()> {
        self.rendezvous.ask(address, DATABASE, to)?;
        Ok(())
    }

    /// Downloads the entries that the database of the member at `address` lacks.
    pub(super) fn download_tail(&self, address: &str) -> io::Result<LogTail> {
        let mut bytes = Vec::new();
        self.rendezvous.ask(address, LOG_TAIL, &mut bytes)?;
        LogTail::decode(bytes.into())
    }
}

fn encode(status: &Status) -> Vec<u8> {
    serde_json::to_vec(status).expect("a status can always be serialized as JSON")
}
