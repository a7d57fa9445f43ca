//! Tests of the reader for etcd's database format. They use snapshots from real etcd servers
//! (created by `files/make`), both intact and corrupted.

use std::io::{self, Cursor, ErrorKind};

use raftwright::StateMachine;
use raftwright_etcd_api::{Database, Imported, is_database};
use raftwright_protocol::users::{Access, Scope, User};
use raftwright_store::watcher::{ChangeLimits, ChangeReader, WatchFilter};
use raftwright_store::{Keys, ReadMode, Storage, StorageOptions};

const SNAPSHOTS: [&[u8]; 4] = [
    include_bytes!("../files/etcd-3.4.db"),
    include_bytes!("../files/etcd-3.5.db"),
    include_bytes!("../files/etcd-3.6.db"),
    NEWEST,
];
const NEWEST: &[u8] = include_bytes!("../files/etcd-3.7.db");

const PAGE: usize = 4096;

fn read(file: &[u8]) -> io::Result<Imported> {
    Database::open(Cursor::new(file), &mut |done, all| assert!(done <= all))?.import(true, u64::MAX)
}

/// Strips the trailing SHA-256 hash from a snapshot. The hash would otherwise detect all corruption
/// before the parser sees it.
fn without_hash(snapshot: &[u8]) -> Vec<u8> {
    snapshot[..snapshot.len() - 32].to_vec()
}

fn rejection(file: &[u8]) -> (ErrorKind, String) {
    let error = read(file).expect_err("it is refused");
    (error.kind(), error.to_string())
}

fn replaced(snapshot: &[u8], old: &[u8], new: &[u8]) -> Vec<u8> {
    let mut file = without_hash(snapshot);
    for at in (0..file.len()).filter(|at| snapshot[*at..].starts_with(old)) {
        file[at..at + new.len()].copy_from_slice(new);
    }
    file
}

#[test]
fn keys_history_leases_and_users_are_read() {
    for file in SNAPSHOTS.into_iter().flat_map(|file| [file.to_vec(), without_hash(file)]) {
        assert!(is_database(&*file).unwrap());
        let Imported { store, users, file: hash, has_corrupt_alarm, cluster, is_bumped, .. } =
            read(&file).unwrap();
        assert_eq!((cluster, is_bumped), (0, false));
        assert_eq!((hash.is_checked, has_corrupt_alarm), (file.len() % PAGE > 0, false));
        assert_eq!((store.oldest_revision(), store.revision()), (4, 9));
        let view = store.read_view(5);
        assert_eq!(view.count(&Keys::prefix(""), 0, ReadMode::Fast), Ok(33));
        assert_eq!(view.count(&Keys::prefix(""), 6, ReadMode::Fast), Ok(41));
        let beer = WatchFilter { has_previous: true, ..WatchFilter::of(Keys::One("beer".into())) };
        let (history, limits) =
            (store.changes_view(5).unwrap(), ChangeLimits::of_bytes(usize::MAX));
        let (mut reader, mut changes) = (ChangeReader::new(&beer, 5), Vec::new());
        while reader.after() < history.revision() {
            let batch = reader.read(&history, limits, ReadMode::Blocking).unwrap();
            changes.extend(batch.changes);
            reader = batch.rest;
        }
        assert_eq!(
            format!("{:?}", (&changes[0].before, &changes[0].record)),
            "(Some(beer=warm (created 3, modified 3, version 1)), beer=cold (created 3, modified 6, version 2))"
        );
        let leases = store.leases();
        let lease =
            leases.get(view.get(b"lock", ReadMode::Fast).unwrap().unwrap().lease()).unwrap();
        assert_eq!((lease.ttl_ms, lease.ends_at, lease.keys.len()), (1_000_000, 1_000_000, 1));

        let all = users.whole_view();
        assert!(all.auth_enabled_at.is_some());
        assert_eq!(all.users["robot"].password_hash, User::NO_PASSWORD);
        assert!(bcrypt::verify("pw", &all.users["alice"].password_hash).unwrap());
        let may = |name: &str, access, key: &[u8]| {
            let user = all.users[name].id(name);
            users.check(user, |rights| rights.allow(access, &Scope::key(key))).is_ok()
        };
        assert!(may("alice", Access::Read, b"many/1") && !may("alice", Access::Write, b"many/1"));
        assert!(may("alice", Access::Write, b"beer") && !may("alice", Access::Read, b"beers"));
        assert!(may("root", Access::Write, b"wine") && !may("robot", Access::Read, b"beer"));
    }
}

#[test]
fn an_import_into_files_has_the_same_state_and_quota_as_one_in_memory() {
    let sizes =
        StorageOptions { memtable_bytes: 200, page_bytes: 128, ..StorageOptions::for_cache(0) };
    let import = |snapshot, keeps_history, quota, has_files: bool| {
        let progress = &mut |_, _| ();
        let mut database = Database::open(Cursor::new(snapshot), progress)?;
        let place = raftwright::internal::scratch_files(&std::env::temp_dir().join("not/there"))?;
        database.files = has_files.then(|| (place, Storage::new(sizes)));
        let store = database.import(keeps_history, quota)?.store;
        assert_eq!(store.file_stats().index_files > 0, has_files);
        let mut hash = Vec::new();
        store.snapshot()?.hash(&mut hash)?;
        let records: io::Result<Vec<_>> = store.map_view().records().collect();
        io::Result::Ok((hash, records?))
    };
    for snapshot in SNAPSHOTS {
        for keeps_history in [false, true] {
            for quota in
                raftwright_testkit::every(3, (5000..40_000).step_by(5000)).chain([u64::MAX])
            {
                let [in_memory, in_files] = [false, true].map(|has_files| {
                    import(snapshot, keeps_history, quota, has_files).map_err(|error| error.kind())
                });
                assert!(in_memory == in_files, "{keeps_history} {quota}");
                assert!(in_files.is_ok() || quota < u64::MAX);
            }
        }
    }
}

#[test]
fn a_snapshot_that_is_cut_short_or_changed_is_rejected() {
    let snapshot = NEWEST;
    let pages = snapshot.len() - 32;
    let ends_of_pages = (0..pages).step_by(PAGE).flat_map(|end| [end, end + 32]);
    for at in (0..pages).step_by(61).chain(ends_of_pages).chain(pages + 1..snapshot.len()) {
        assert_eq!(rejection(&snapshot[..at]).0, ErrorKind::InvalidData, "cut at {at}");
        let mut changed = snapshot.to_vec();
        changed[at] ^= 1;
        assert_eq!(rejection(&changed).0, ErrorKind::InvalidData, "changed at {at}");
    }
}

#[test]
fn import_errors_name_the_unsupported_or_invalid_content() {
    let snapshot = NEWEST;
    for (old, new, kind, text) in [
        ("storageVersion3.7", "storageVersion3.8", ErrorKind::Unsupported, "etcd 3.8.0"),
        ("$2a$04$", "$2a$20$", ErrorKind::InvalidInput, "\"alice\": the password hash has bcrypt"),
        ("alice", "al\tce", ErrorKind::InvalidInput, "the name of a user has no control char"),
        ("lease", "leasf", ErrorKind::InvalidData, "'lock' at revision 9 has a lease that is"),
        ("meta", "metb", ErrorKind::InvalidData, "lacks etcd's buckets"),
    ] {
        let rejection = rejection(&replaced(snapshot, old.as_bytes(), new.as_bytes()));
        assert!(rejection.0 == kind && rejection.1.contains(text), "{rejection:?}");
    }
    let full = Database::open(Cursor::new(snapshot), &mut |_, _| ()).unwrap().import(false, 5000);
    assert_eq!(full.unwrap_err().kind(), ErrorKind::QuotaExceeded);
}

#[test]
fn a_branch_that_leads_to_itself_or_has_a_wrong_count_is_rejected() {
    let file = without_hash(NEWEST);
    let change_branches = |change: &dyn Fn(&mut [u8])| {
        let mut file = file.clone();
        file.chunks_mut(PAGE).filter(|page| page[8..10] == [1, 0]).for_each(change);
        rejection(&file).1
    };
    assert!(change_branches(&|page| page.copy_within(..8, 24)).contains("used twice"));
    assert!(change_branches(&|page| page[10] -= 1).contains("does not fit"));
    change_branches(&|page| page[10..12].fill(0));
    change_branches(&|page| page[10..12].fill(0xff));
    change_branches(&|page| page[12..16].fill(0xff));
}
