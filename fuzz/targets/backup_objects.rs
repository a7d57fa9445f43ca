//! Fuzzes the readers of a continuous backup: the listing, a restore and a salvage.
//!
//! They may fail or restore arbitrary data, but must not panic, loop forever, or allocate excessive
//! memory.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;

use bytes::Bytes;
use raftwright::backup::{BackupKey, BackupTarget};
use raftwright::block_on;
use raftwright_backup::{Error, RestoreRequest, Target, Until, list_all, restore, salvage};
use raftwright_core::{Index, Membership};
use raftwright_log::scratch_files;
use raftwright_replica::Hosted;
use raftwright_replica::replica::Machine;
use raftwright_store::{Storage, Store};
use raftwright_testkit::log::MemDisk;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128};

use crate::image::seal_entries;
use crate::store_support::member::TINY;
use crate::{Part, Verdict, first_byte, records, text};

pub const PARTS: &[Part] = &[objects, packed_object];

const ID: &str = "0000000000000001";

/// The start of every object: the magic bytes and the format.
const HEADER: &[u8] = b"raftbak\x03";

const MEMORY_MAX: u64 = 64 << 20;

/// A read-only backup target in memory.
struct Memory(BTreeMap<String, Bytes>);

impl Target for Memory {
    async fn create(&self, _: &str, _: Bytes) -> Result<(), Error> {
        unreachable!("readers create nothing")
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        self.0.get(name).cloned().ok_or_else(|| Error::Missing(name.into()))
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let prefix = format!("{folder}/");
        let names = self.0.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(names.filter(|name| *name > after).map(str::to_owned).collect())
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        let folders = self.0.keys().filter_map(|name| Some(name.split_once('/')?.0.to_owned()));
        Ok(Vec::from_iter(BTreeSet::from_iter(folders)))
    }

    async fn remove(&self, _: Vec<String>) -> Result<(), Error> {
        unreachable!("readers delete nothing")
    }
}

impl Memory {
    /// Builds a backup from records that alternate between the name and the body of an object.
    fn of(records: &[&[u8]]) -> Self {
        let mut objects = Vec::new();
        for [name, body] in records.as_chunks().0 {
            objects.push((String::from_utf8_lossy(name).into_owned(), body.to_vec()));
        }
        for chunk in 0..objects.len() {
            rehash_chunk(&mut objects, chunk);
        }
        let seal = |(name, mut body): (String, Vec<u8>)| {
            // The entries of a log object follow a header, whose length is the first byte.
            if name.starts_with("log/") {
                let start = usize::from(first_byte(&body).0) + 1;
                seal_entries(body.get_mut(start..).unwrap_or_default());
            }
            let (name, mut object) = (format!("{ID}/{name}"), [HEADER, &body].concat());
            object.extend(xxh3_64_with_seed(&object, xxh3_64(name.as_bytes())).to_le_bytes());
            (name, object.into())
        };
        Self(objects.into_iter().map(seal).collect())
    }
}

/// If an object is a chunk, updates the hash of its contents in its name and in the manifests.
fn rehash_chunk(objects: &mut [(String, Vec<u8>)], chunk: usize) {
    let (name, body) = &mut objects[chunk];
    let Some(digits) = name.strip_prefix("chunks/").and_then(|it| it.split('-').nth(1)) else {
        return;
    };
    let Ok(old) = u128::from_str_radix(digits, 16) else { return };
    let new = xxh3_128(body);
    *name = name.replacen(&digits.to_owned(), &format!("{new:032x}"), 1);

    // A manifest stores a hash as two fixed-width protobuf fields.
    let [old, new] = [old, new].map(|hash| {
        [&((hash >> 64) as u64).to_le_bytes()[..], b"\x11", &(hash as u64).to_le_bytes()].concat()
    });
    for (_, manifest) in objects.iter_mut().filter(|(name, _)| name.starts_with("checkpoints/")) {
        if let Some(at) = manifest.windows(old.len()).position(|bytes| bytes == old) {
            manifest[at..at + new.len()].copy_from_slice(&new);
        }
    }
}

/// The first byte selects the kind of restore, and the next eight are the point to restore to.
fn objects(input: &[u8]) -> Verdict {
    let ([kind, point @ ..], rest) = input.split_first_chunk::<9>().ok_or("too short")?;
    let point = u64::from_le_bytes(*point);
    let until = [Until::Newest, Until::Date(point), Until::Revision(point), Until::Index(point)]
        [usize::from(kind % 4)];
    let target = Memory::of(&records(rest));

    let place = &scratch_files(std::sync::Arc::new(MemDisk::default()));
    let new_machine = &|| {
        let store = Hosted::new(|| Store::default().with_storage(&Storage::new(TINY)));
        let mut machine = Machine::new(Box::new(store), Index(u64::MAX), Membership::default());
        machine.set_files(place.clone());
        machine
    };
    let request =
        RestoreRequest { id: ID, until, replays_from: None, new_machine, place, progress: &|_| {} };
    let mut verdict = Ok(());
    let used = allocation_counter::measure(|| {
        drop(block_on(list_all(&target)));
        let restored = match kind & 4 {
            0 => block_on(restore(&target, &request)),
            _ => block_on(salvage(&target, &request)),
        };
        verdict = restored.map(drop).map_err(text);
    });
    assert!(used.bytes_max < MEMORY_MAX, "{} bytes in use at once", used.bytes_max);
    verdict
}

/// Decrypts and decompresses a manifest. If the first byte is odd, the target has a key. The
/// next 16 bytes are the ID of the backup, which the checksum covers.
fn packed_object(input: &[u8]) -> Verdict {
    let ([flags, id @ ..], object) = input.split_first_chunk::<17>().ok_or("too short")?;
    let id = str::from_utf8(id).map_err(text)?;
    u64::from_str_radix(id, 16).map_err(text)?;
    let dir = tempfile::tempdir().expect("a directory");
    let (backups, key) = (dir.path().join("backups"), dir.path().join("key"));
    let checkpoints = backups.join(id).join("checkpoints");
    fs::create_dir_all(&checkpoints).expect("a directory");
    fs::write(checkpoints.join("0000000001"), object).expect("written");
    let mut target = BackupTarget::new(&backups.to_string_lossy()).expect("a target");
    if flags % 2 == 1 {
        fs::write(&key, format!("raft-backup-key-{:064}", 1)).expect("written");
        target = target.key(BackupKey::read(&key).expect("a key"));
    }
    let summaries = target.summaries().map_err(text)?;
    if summaries.iter().any(|it| it.cluster != 0) { Ok(()) } else { Err("unreadable".into()) }
}
