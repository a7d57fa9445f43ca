//! Fuzz tests for a checkpoint and its files.
//!
//! An attacker can craft a backup with valid checksums, so the test recomputes all checksums after
//! mutating the data. The store may reject the checkpoint or return arbitrary results, but it must
//! not panic, loop forever, or allocate excessive memory.
//!
//! Set `RAFT_FUZZ_SEED=N` to run only variation N.

use std::io;
use std::panic::catch_unwind;

use bytes::{Buf, BufMut, Bytes};
use raftwright_server::{FileStorage, ListedFile, Maintenance, StateMachine};
use raftwright_store::{Command, Keys, Op, Query, Range, Storage, StorageOptions, Store, Txn};
use raftwright_testkit::log::{Random, state_file};
use xxhash_rust::xxh3::xxh3_64;

use crate::support::chance::Chance;
use crate::support::member::{Member, TINY, apply_at, empty_store};
use crate::support::written;

/// The size of a page pointer.
const POINTER_BYTES: usize = 24;

const MEMORY_MAX: u64 = 4 << 20;

/// The store's own section of a checkpoint, and the files that the checkpoint lists.
struct Checkpoint {
    rest: Vec<u8>,
    files: Vec<ListedFile>,
}

/// Mutates each piece of data with a probability of about 1 in `one_in`.
struct Mutator {
    random: Random,
    one_in: u64,
}

impl Mutator {
    fn change(&mut self, bytes: &mut [u8]) {
        if !self.random.chance(self.one_in) {
            return;
        }
        let random = &mut self.random;
        let [at, from] = [0; 2].map(|_| random.below(bytes.len() as u64) as usize);
        let length = (1 << random.below(5)).min(bytes.len() - at.max(from));
        match random.below(6) {
            0 => bytes[at..at + length].fill(0),
            1 => bytes[at..at + length].fill(0xff),
            2 => bytes.copy_within(from..from + length, at),
            3 => bytes[at] ^= 1 << random.below(8),
            4 => bytes[at] = bytes[at].wrapping_add(1),
            _ => bytes[at] = bytes[at].wrapping_sub(1),
        }
    }

    /// Occasionally sets one of the numbers to an extreme value.
    fn change_number(&mut self, numbers: &mut [u64]) {
        if self.random.chance(4 * self.one_in) {
            let extremes = [0, 1, 100, u32::MAX.into(), u64::MAX / 2, !100, !1, u64::MAX];
            let at = self.random.below(numbers.len() as u64) as usize;
            numbers[at] = extremes[self.random.below(extremes.len() as u64) as usize];
        }
    }

    /// Copies a page and its descendants to a new file, possibly mutating them, and updates
    /// `pointer`.
    fn copy_page(&mut self, from: &ListedFile, pointer: &mut [u8], height: u8, to: &mut Vec<u8>) {
        let mut numbers = &*pointer;
        let (offset, stored, bytes) =
            (numbers.get_u64_le(), numbers.get_u32_le() as usize, numbers.get_u32_le() as usize);
        let mut page = from.file.read(offset, stored).unwrap();
        if stored != bytes {
            page = lz4_flex::block::decompress(&page, bytes).unwrap();
        }
        let (mut old, count) = page.split_at(bytes - 4);
        let mut entries = Vec::new();
        while !old.is_empty() {
            let mut header = [0; 6].map(|_| take_varint(&mut old));
            let key = old.split_off(..header[1] as usize).unwrap();
            let mut value = old.split_off(..header[2] as usize).unwrap().to_vec();
            if height > 0 {
                self.copy_page(from, &mut value[..POINTER_BYTES], height - 1, to);
            } else if from.span.is_none() && !value.is_empty() {
                let mut rest = &value[..];
                let mut numbers = [0; 4].map(|_| take_varint(&mut rest));
                self.change_number(&mut numbers);
                value = [&varints(&numbers), rest].concat();
                header[2] = value.len() as u64;
            }
            self.change_number(&mut header);
            entries.extend([&varints(&header), key, &value].concat());
        }
        let mut page = [&entries, count].concat();
        let bytes = page.len();

        self.change(&mut page);
        let mut compressed = lz4_flex::block::compress(&page);
        if compressed.len() < bytes && self.random.chance(4) {
            self.change(&mut compressed);
            page = compressed;
        }
        pointer.copy_from_slice(&append_page(&page, bytes, to));
    }

    fn copy_file(&mut self, from: &ListedFile, member: &Member) -> ListedFile {
        let (mut label, mut bytes) = (from.label.to_vec(), Vec::new());
        self.copy_page(from, &mut label[2..2 + POINTER_BYTES], from.label[1], &mut bytes);
        self.change(&mut label);
        let span = from.span.map(|span| {
            let mut end = span.end.to_le_bytes();
            self.change(&mut end);
            raftwright_server::Span { end: u128::from_le_bytes(end), ..span }
        });
        let file = state_file(&member.snapshots.state_files(), span, &bytes).unwrap();
        ListedFile { label: label.into(), ..file }
    }
}

fn take_varint(from: &mut &[u8]) -> u64 {
    let length = 1 + from.iter().take_while(|byte| **byte >= 0x80).count();
    let bytes = from.split_off(..length).unwrap();
    bytes.iter().rev().fold(0, |number, byte| number << 7 | u64::from(byte & 0x7f))
}

fn varints(numbers: &[u64]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for mut number in numbers.iter().copied() {
        while number >= 0x80 {
            bytes.push(number as u8 | 0x80);
            number >>= 7;
        }
        bytes.push(number as u8);
    }
    bytes
}

/// Appends the stored bytes of a page to a file, and returns the pointer to it.
fn append_page(stored: &[u8], bytes: usize, to: &mut Vec<u8>) -> Vec<u8> {
    let mut pointer = Vec::new();
    pointer.put_u64_le(to.len() as u64);
    pointer.put_u32_le(stored.len() as u32);
    pointer.put_u32_le(bytes as u32);
    pointer.put_u64_le(xxh3_64(stored));
    to.extend_from_slice(stored);
    pointer
}

fn command(chance: &mut Chance, store: &Store) -> Bytes {
    let only = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
    let command = match chance.below(12) {
        0 => Command::GrantLease { id: 1, ttl_ms: 1000 },
        1 | 2 => only(Op::Update { key: chance.key(), value: None, lease: Some(1) }),
        3 => only(Op::Delete(Keys::One(chance.key()))),
        4 => Command::Compact(store.revision().saturating_sub(12)),
        _ => Txn::put(chance.key(), vec![1; 20]).into(),
    };
    command.encode()
}

fn intact_checkpoint() -> Checkpoint {
    let (mut member, mut chance) = (Member::new(1, TINY), Chance::new(1, 12));
    member.use_files();
    for _ in 0..50 {
        member.apply(&command(&mut chance, &member.store));
        member.settle();
    }
    let state = member.store.checkpoint().unwrap();
    let files = state.files(&member.snapshots.state_files()).unwrap();
    Checkpoint { rest: written(&*state), files }
}

/// Performs the operations that a server and the tools perform on a store. Like a server, it stops
/// at the first error from a command or from background work.
fn exercise(member: &mut Member, chance: &mut Chance) -> io::Result<()> {
    let store = &member.store;
    for revision in [0, store.oldest_revision(), store.revision() - 1] {
        drop(store.ask(&Query::Range(Range { revision, ..Range::of(Keys::prefix("")) })));
        drop(store.ask(&Query::Range(chance.range(revision))));
        drop(store.ask(&Query::Events { keys: Keys::prefix(""), after: revision, skip: 0 }));
    }
    drop(store.snapshot()?.hash(&mut io::sink()));
    drop(store.snapshot()?.write(&mut io::sink()));
    store.map_view().all_records().take_while(Result::is_ok).for_each(drop);
    drop(store.map_view().visit_sizes(|_, _, _| Ok(())));
    if chance.below(4) == 0 {
        drop(member.store.rewind(member.store.oldest_revision() + 1));
        return Ok(());
    }

    for position in 50..80 {
        let command = match position {
            70 => Txn { success: vec![Op::Delete(chance.some_keys())], ..Txn::default() }.into(),
            71 => Command::RevokeLease(1),
            72 => Command::Compact(member.store.revision()),
            _ => Command::decode(&command(chance, &member.store)).unwrap(),
        };
        apply_at(&mut member.store, position, &command.encode())?;
        member.store.reclaim();
        member.store.leader_proposal(0);
        if position % 8 == 0 {
            member.store.checkpoint()?.files(&member.snapshots.state_files())?;
        }
        for step in 0.. {
            let Some(work) = member.store.file_needs().work else { break };
            assert!(step < 1000, "the background work does not end");
            work.step()?;
        }
    }
    Ok(())
}

/// Mutates the checkpoint according to `seed`, and returns `true` if the store opened it.
fn try_variation(intact: &Checkpoint, seed: u64) -> bool {
    let mut mutator = Mutator { random: Random(seed), one_in: [30, 60, 200][seed as usize % 3] };
    let cache_bytes = if mutator.random.chance(2) { 1 << 16 } else { 0 };
    let mut member = Member::new(2, StorageOptions { cache_bytes, ..TINY });
    let mut files: Vec<_> = intact.files.iter().map(|it| mutator.copy_file(it, &member)).collect();
    let [one, other] = [0; 2].map(|_| mutator.random.below(files.len() as u64) as usize);
    match mutator.random.below(20) {
        0 => files.swap(one, other),
        1 => drop(files.remove(one)),
        2 => files.insert(one, files[other].clone()),
        _ => {}
    }
    let mut rest = intact.rest.clone();
    Mutator { one_in: 5, ..mutator }.change(&mut rest);

    let mut is_opened = false;
    let used = allocation_counter::measure(|| {
        is_opened = member.store.restore_checkpoint(&mut &rest[..], files).is_ok();
        if is_opened {
            member.use_files();
            drop(exercise(&mut member, &mut Chance::new(seed, 12)));
        }
    });
    assert!(used.bytes_max < MEMORY_MAX, "{} bytes in use at once", used.bytes_max);
    is_opened
}

#[test]
fn checkpoint_with_valid_checksums() {
    let intact = std::panic::AssertUnwindSafe(intact_checkpoint());
    let alone = std::env::var("RAFT_FUZZ_SEED").ok().map(|seed| seed.parse().expect("a number"));
    let runs = if raftwright_testkit::is_long() { 100_000 } else { 1000 };
    let mut opened = 0;
    for seed in alone.map_or(raftwright_testkit::seeds(runs), |seed| seed..seed + 1) {
        let result = catch_unwind(|| try_variation(&intact, seed));
        opened += u64::from(result.unwrap_or_else(|_| panic!("repeat with RAFT_FUZZ_SEED={seed}")));
    }
    assert!(alone.is_some() || (runs / 4..runs).contains(&opened), "{opened} of {runs} opened");
}

/// Returns a page with one entry for each byte in `keys`. All entries have the same value.
fn page_of(keys: &[u8], value: &[u8]) -> Vec<u8> {
    let mut page = Vec::new();
    for key in keys {
        // In zigzag encoding, these are the inverted revision 2.0 and the weight 1.
        page.extend(varints(&[0, 1, value.len() as u64, 5, 1, 2]));
        page.put_u8(*key);
        page.put_slice(value);
    }
    page.put_u32_le(keys.len() as u32);
    page
}

/// If both entries of each inner page point to the same child, a file of a few kilobytes appears to
/// contain 2^60 entries.
#[test]
fn a_table_whose_pointers_share_pages_is_damage() {
    let intact = intact_checkpoint();
    let run = intact.files.iter().find(|it| it.span.is_none()).unwrap();
    for (keys, what) in [(b"bb", "a page is malformed"), (b"ab", "an SSTable is not in order")] {
        let (mut bytes, mut value) = (Vec::new(), vec![0, 1, 0, 40, 0, 0, 0, 0]);
        for _ in 0..=60 {
            let page = page_of(keys, &value);
            let summary = vec![2, 2, 0];
            value = [append_page(&page, page.len(), &mut bytes), summary].concat();
        }
        let member = Member::new(2, TINY);
        let root = &value[..POINTER_BYTES];
        let label = [&[run.label[0], 60], root, &run.label[2 + POINTER_BYTES..]].concat();
        let file = state_file(&member.snapshots.state_files(), None, &bytes).unwrap();
        let files = vec![ListedFile { label: label.into(), ..file }];

        let mut store = empty_store().with_storage(&Storage::new(TINY));
        let read = store.restore_checkpoint(&mut &intact.rest[..], files);
        let read = read.and_then(|()| store.map_view().visit_sizes(|_, _, _| Ok(())));
        assert!(read.unwrap_err().to_string().contains(what));
    }
}
