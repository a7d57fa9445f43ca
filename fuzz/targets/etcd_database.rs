//! Fuzzes the import of etcd's database, which is also the format of its snapshots.
//!
//! Any file that is accepted must yield a state from which a server can start.

use std::io::{Cursor, ErrorKind};

use raftwright::StateMachine;
use raftwright_etcd_api::{Database, Imported};
use raftwright_store::Store;
use raftwright_testkit::memory::{Cap, within};

use crate::image::unpack;
use crate::store_support::saved;
use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[database];

const PAGE: usize = 4096;

/// Imports the first file of a directory in the encoding of [`crate::image`].
fn database(input: &[u8]) -> Verdict {
    let (_, mut file) = unpack(input).pop_first().ok_or("no file")?;
    if file.len() >= 2 * PAGE {
        seal_meta_pages(&mut file);
    }
    let progress = &mut |done, all| assert!(done <= all);
    let import = || Database::open(Cursor::new(&file), progress)?.import(true, u64::MAX);
    let imported = within(Cap { base: 64 << 10, each: 8 }, file.len(), import);
    if let Err(error) = &imported {
        assert_ne!(error.kind(), ErrorKind::UnexpectedEof, "the error must name the problem");
    }
    check_usable(&imported.map_err(text)?);
    Ok(())
}

/// Checks that the result of an import survives a snapshot and a restore.
pub(crate) fn check_usable(imported: &Imported) {
    Store::default().restore(&mut &*saved(&imported.store)).expect("a valid snapshot");
}

/// Recomputes the checksums of both meta pages.
fn seal_meta_pages(file: &mut [u8]) {
    for meta in [16, PAGE + 16] {
        let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        let hash = file[meta..meta + 56].iter().fold(0xcbf2_9ce4_8422_2325, add);
        file[meta + 56..meta + 64].copy_from_slice(&hash.to_le_bytes());
    }
}
