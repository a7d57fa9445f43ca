//! A lease state machine for the tests. It keeps its state in memory or in a file, and is correct
//! unless a test injects a flaw.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use raftwright::testing::Random;
use raftwright::{Bytes, DiskStateMachine, Entry, Json, Snapshot, StateMachine};
use serde::{Deserialize, Serialize};

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) enum Command {
    /// Acquires the lease on a key. Responds with an increasing token, or with zero if the key is
    /// already taken.
    Take {
        key: u64,
        for_ms: u64,
    },
    Release {
        key: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Flaw {
    HashMapInSnapshot,
    HashMapInApply,
    Nanoseconds,
    Seconds,
    Stopwatch,
    RandomNumber,
    MissingField,
    RandomWake,
    Panic,
    RestoreKeepsKeys,
    /// Has an effect only when `restore` replaces a later state with an earlier one.
    RestoreKeepsHigherToken,
    RestoreStores,
    ApplyStores,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct State {
    /// The expiry time of each lease in ms, by key.
    pub(crate) ends: BTreeMap<u64, u64>,
    pub(crate) token: u64,
    record: Option<Vec<u8>>,
}

pub(crate) struct Leases {
    pub(crate) state: State,
    flaw: Option<Flaw>,
    created: Instant,
    /// The path of the database, and a file that is locked while the database is open.
    files: Option<(PathBuf, fs::File)>,
}

pub(crate) fn random_command(random: &mut Random) -> Command {
    let key = random.below(8);
    match random.below(3) {
        0 => Command::Release { key },
        _ => Command::Take { key, for_ms: random.below(10_000) },
    }
}

impl Leases {
    pub(crate) fn correct() -> Self {
        Self { state: State::default(), flaw: None, created: Instant::now(), files: None }
    }

    pub(crate) fn with(self, flaw: Flaw) -> Self {
        Self { flaw: Some(flaw), ..self }
    }

    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        let (path, lock) = (dir.join("leases"), fs::File::create(dir.join("lock"))?);
        lock.try_lock()?;
        let state = match path.exists() {
            true => serde_json::from_slice(&fs::read(&path)?)?,
            false => State::default(),
        };
        Ok(Self { state, files: Some((path, lock)), ..Self::correct() })
    }

    fn store_if(&self, is_wanted: bool) -> io::Result<()> {
        let Some((path, _)) = self.files.as_ref().filter(|_| is_wanted) else { return Ok(()) };
        fs::write(path, serde_json::to_vec(&self.state)?)
    }

    fn hashed(&self) -> HashMap<u64, u64> {
        self.state.ends.clone().into_iter().collect()
    }
}

impl StateMachine for Leases {
    const NAME: &str = "leases";
    type Codec = Json;
    type Command = Command;
    type Response = u64;

    fn apply(&mut self, entry: Entry<Command>) -> io::Result<u64> {
        let State { ends, token, .. } = &mut self.state;
        let response = match entry.command {
            Command::Take { key, .. } if ends.contains_key(&key) => 0,
            Command::Take { key, for_ms } => {
                ends.insert(key, entry.time_ms + for_ms);
                *token += 1;
                *token
            }
            Command::Release { key } => u64::from(ends.remove(&key).is_some()),
        };
        self.store_if(self.flaw == Some(Flaw::ApplyStores))?;
        let date = SystemTime::now().duration_since(UNIX_EPOCH).expect("a date");
        Ok(match self.flaw {
            Some(Flaw::HashMapInApply) => self.hashed().into_keys().next().unwrap_or(0),
            Some(Flaw::Nanoseconds) => date.as_nanos() as u64,
            Some(Flaw::Seconds) => date.as_secs(),
            Some(Flaw::Stopwatch) => self.created.elapsed().as_secs(),
            Some(Flaw::RandomNumber) => rand::random(),
            Some(Flaw::Panic) if entry.id.index.0 >= 7 => panic!("a flaw"),
            _ => response,
        })
    }

    fn next_wake(&self) -> Option<u64> {
        self.state.ends.values().copied().min()
    }

    fn wake(&mut self, entry: Entry<()>) -> io::Result<()> {
        self.state.ends.retain(|_, end| *end > entry.time_ms);
        if self.flaw == Some(Flaw::RandomWake) {
            self.state.token = u64::from(rand::random::<u32>());
        }
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        let State { ends, token, .. } = &self.state;
        let bytes = match self.flaw {
            Some(Flaw::HashMapInSnapshot) => serde_json::to_vec(&(self.hashed(), token)),
            Some(Flaw::MissingField) => serde_json::to_vec(&(ends, 0)),
            _ => serde_json::to_vec(&(ends, token)),
        };
        Ok(Box::new(Bytes::from(bytes?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        let (ends, token): (BTreeMap<u64, u64>, u64) = serde_json::from_reader(from)?;
        if self.flaw != Some(Flaw::RestoreKeepsKeys) {
            self.state.ends.clear();
        }
        self.state.ends.extend(ends);
        let keeps = self.flaw == Some(Flaw::RestoreKeepsHigherToken);
        self.state.token = if keeps { token.max(self.state.token) } else { token };
        self.store_if(self.flaw == Some(Flaw::RestoreStores))
    }
}

impl DiskStateMachine for Leases {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(self.state.record.clone().map(Bytes::from))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        self.state.record = Some(record.to_vec());
        self.store_if(true)
    }
}
