//! The questions that the members of an import ask each other.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Cursor, ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use raftwright::frontend::{FrontendBuilder, Met, Rendezvous};
use raftwright::{Builder, Failure};

use crate::import::{Offer, Status};

const STATUS: &str = "status of the import";
const DATABASE: &str = "database of etcd";

/// The answer of a server to the question for its status.
pub(super) enum Answer {
    /// It imports, too.
    Importing(Box<Status>),
    /// It runs as a node, perhaps of a cluster.
    Node(Option<u128>),
    /// Something listens there, and the text says why it is of no use.
    Other(String),
    /// Nothing listens there, or it cannot be reached.
    Silent(String),
}

/// This member among the others.
pub(super) struct Meeting {
    rendezvous: Rendezvous,
    told: Arc<Mutex<Vec<u8>>>,
    /// Addresses at which another member may be.
    addresses: BTreeSet<String>,
}

/// Reads a file that others read at the same time.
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

impl Meeting {
    /// Begins to answer the others. Returns `None` while this member's host name does not resolve.
    pub(super) fn open(
        builder: Builder,
        status: &Status,
        database: &Arc<File>,
    ) -> Result<Option<Self>, Failure> {
        let told = Arc::new(Mutex::new(encode(status)));
        let to_tell = Arc::clone(&told);
        let file = Arc::clone(database);
        let answer = move |question: &str| -> io::Result<Box<dyn Read + Send>> {
            match question {
                STATUS => {
                    let status = to_tell.lock().unwrap_or_else(PoisonError::into_inner);
                    Ok(Box::new(Cursor::new(status.clone())))
                }
                DATABASE => Ok(Box::new(SharedFile { file: Arc::clone(&file), offset: 0 })),
                _ => Err(ErrorKind::Unsupported.into()),
            }
        };
        let rendezvous = builder.rendezvous(answer)?;
        Ok(rendezvous.map(|rendezvous| Self { rendezvous, told, addresses: BTreeSet::new() }))
    }

    /// Sets the status that the others are told. It must be on disk.
    pub(super) fn tell(&self, status: &Status) {
        *self.told.lock().unwrap_or_else(PoisonError::into_inner) = encode(status);
    }

    /// Adds addresses to ask.
    pub(super) fn invite(&mut self, addresses: impl IntoIterator<Item = String>) {
        self.addresses.extend(addresses);
    }

    /// Adds the members that an offer lists. A newer database may know more of them.
    pub(super) fn invite_members_of(&mut self, offer: &Offer, own: &Offer) {
        let others = offer.members.iter().filter(|(id, _)| **id != own.member);
        self.invite(others.flat_map(|(_, member)| member.addresses.clone()));
    }

    /// Asks at all addresses at once, and returns the answer of each.
    pub(super) fn ask_all(&self) -> BTreeMap<String, Answer> {
        thread::scope(|scope| {
            let ask =
                |address| thread::Builder::new().spawn_scoped(scope, move || self.ask(address));
            let asking: Vec<_> = self.addresses.iter().map(|address| ask(address)).collect();
            let answers = asking.into_iter().map(|thread| thread.ok()?.join().ok());
            let answers = self.addresses.iter().zip(answers);
            answers.filter_map(|(address, answer)| Some((address.clone(), answer?))).collect()
        })
    }

    fn ask(&self, address: &str) -> Answer {
        let mut status = Vec::new();
        match self.rendezvous.ask(address, STATUS, &mut status) {
            Ok(Met::Rendezvous) => match serde_json::from_slice(&status) {
                Ok(status) => Answer::Importing(status),
                Err(_) => Answer::Other("it runs another version of this program".into()),
            },
            Ok(Met::Node(cluster)) => Answer::Node(cluster),
            Err(error) => match error.kind() {
                ErrorKind::InvalidData
                | ErrorKind::PermissionDenied
                | ErrorKind::UnexpectedEof
                | ErrorKind::Unsupported => Answer::Other(format!(
                    "it still runs etcd, or has other settings for TLS ({error})"
                )),
                _ => Answer::Silent(error.to_string()),
            },
        }
    }

    /// Copies etcd's database from the member at an address.
    pub(super) fn download(&self, address: &str, to: &mut dyn Write) -> io::Result<()> {
        self.rendezvous.ask(address, DATABASE, to).map(drop)
    }
}

fn encode(status: &Status) -> Vec<u8> {
    serde_json::to_vec(status).expect("a status has only numbers and texts")
}
