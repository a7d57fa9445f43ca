//! Fuzzes the import of etcd's data directory: its write-ahead log, the requests in it, and the v2
//! store. The database is always the same, and has keys, leases and users.
//!
//! Any directory that is accepted must yield a state from which a server can start.

use std::fs::{self, File};

use bytes::Bytes;
use prost::Message;
use raftwright_etcd_api::messages::wal_record::Type;
use raftwright_etcd_api::messages::{SnapFile, WalRecord, WalSnapshot};
use raftwright_etcd_api::{Database, Directory, LogTail};

use crate::etcd_database::check_usable;
use crate::{Part, Verdict, first_byte, records, text};

pub const PARTS: &[Part] = &[raw_file, valid_records];

const SNAPSHOT: &[u8] = include_bytes!("../../crates/kv/etcd-api/tests/files/etcd-3.7.db");

/// The size of the hash that follows the database in a snapshot.
const HASH_BYTES: usize = 32;

/// Returns the contents of the file `member/snap/db`.
pub(crate) fn database_file() -> &'static [u8] {
    &SNAPSHOT[..SNAPSHOT.len() - HASH_BYTES]
}

/// Uses the input as a WAL file.
fn raw_file(input: &[u8]) -> Verdict {
    import(input, None)
}

/// Builds a WAL file with valid checksums. The first byte of each record is its type. A record of
/// type 0 becomes the `.snap` file of the preceding snapshot record.
fn valid_records(input: &[u8]) -> Verdict {
    let (mut wal, mut crc) = (Vec::new(), 0);
    let (mut snapshot, mut snap_file) = (WalSnapshot::default(), None);
    for record in records(input) {
        let (kind, data) = first_byte(record);
        let data = Bytes::copy_from_slice(data);
        if kind == 0 {
            let name = format!("{:016x}-{:016x}.snap", snapshot.term, snapshot.index);
            snap_file = Some((name, SnapFile { crc: crc32c::crc32c(&data), data }.encode_to_vec()));
            continue;
        }
        if kind == Type::Snapshot as u8 {
            snapshot = WalSnapshot::decode(data.clone()).unwrap_or_default();
        }
        crc = crc32c::crc32c_append(crc, &data);
        let record = WalRecord { r#type: kind.into(), crc, data }.encode_to_vec();
        wal.extend((record.len() as u64).to_le_bytes());
        wal.extend(record);
    }
    import(&wal, snap_file)
}

fn import(wal: &[u8], snap_file: Option<(String, Vec<u8>)>) -> Verdict {
    let dir = tempfile::tempdir().expect("a directory");
    let (snap_dir, wal_dir) = (dir.path().join("snap"), dir.path());
    fs::create_dir(&snap_dir).expect("a directory");
    fs::write(snap_dir.join("db"), database_file()).expect("written");
    fs::write(wal_dir.join("0.wal"), wal).expect("written");
    if let Some((name, bytes)) = snap_file {
        fs::write(snap_dir.join(name), bytes).expect("written");
    }

    let directory = Directory::read(dir.path(), wal_dir).map_err(|error| format!("{error:?}"))?;
    let (file, progress) = (File::open(&directory.database).expect("a file"), &mut |_, _| {});
    let mut database = Database::open_with_wal(file, progress).expect("an intact database");
    database.tail = LogTail::decode(directory.tail.encode()).expect("another member can read it");
    check_usable(&database.import(true, u64::MAX).map_err(text)?);
    Ok(())
}
