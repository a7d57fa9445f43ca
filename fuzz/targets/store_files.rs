//! Fuzzes a checkpoint of the store, with its SSTables and value-log files.
//!
//! The pages of these files form trees of checksums, so an input is not a file but a list of edits
//! to a valid checkpoint, after which all checksums are recomputed. The store may reject the
//! checkpoint or return arbitrary results, but it must not panic, loop forever, or allocate excessive
//! memory.

use std::io;

use bytes::{Buf, BufMut, Bytes};
use raftwright_replica::{ListedFile, StateMachine, StoreHooks};
use raftwright_store::{Command, Keys, Query, Range, StorageOptions, Store, Txn, TxnOp};
use raftwright_testkit::log::state_file;
use xxhash_rust::xxh3::xxh3_64;

use crate::store_support::chance::Chance;
use crate::store_support::member::{Member, TINY, apply_at};
use crate::store_support::written;
use crate::{Part, Verdict, first_byte, text};

pub const PARTS: &[Part] = &[checkpoint];

/// The size of an edit: the number of a piece of data, a position in it, a kind and a value.
const EDIT_BYTES: usize = 2 + 1 + 1 + 8;

/// An upper bound for the number of pieces, so that most edits hit one.
const PIECES_MAX: u16 = 512;

/// The size of a page pointer.
const POINTER_BYTES: usize = 24;

const MEMORY_MAX: u64 = 4 << 20;

/// The store's own section of a checkpoint, and the files that the checkpoint lists.
struct Checkpoint {
    rest: Vec<u8>,
    files: Vec<ListedFile>,
}

/// Applies the edits of an input to the pieces of a checkpoint, which are numbered in the order in
/// which they are copied.
struct Editor<'a> {
    edits: &'a [[u8; EDIT_BYTES]],
    piece: u16,
}

impl Editor<'_> {
    /// Advances to the next piece, and returns the position, kind and value of each of its edits.
    fn next_edits(&mut self) -> Vec<(usize, u8, u64)> {
        self.piece += 1;
        assert!(self.piece < PIECES_MAX, "the checkpoint has grown");
        let mut found = Vec::new();
        for edit in self.edits {
            let mut edit = &edit[..];
            if edit.get_u16_le() % PIECES_MAX == self.piece {
                found.push((edit.get_u8().into(), edit.get_u8(), edit.get_u64_le()));
            }
        }
        found
    }

    /// Overwrites one to eight bytes for each edit, and returns `true` if there were any edits.
    fn change(&mut self, bytes: &mut [u8]) -> bool {
        let edits = self.next_edits();
        for (at, kind, value) in &edits {
            let at = at % bytes.len();
            let length = usize::from(kind % 8 + 1).min(bytes.len() - at);
            bytes[at..at + length].copy_from_slice(&value.to_le_bytes()[..length]);
        }
        !edits.is_empty()
    }

    /// Replaces one of the numbers for each edit, or changes it slightly.
    fn change_number(&mut self, numbers: &mut [u64]) {
        for (at, kind, value) in self.next_edits() {
            let number = &mut numbers[at % numbers.len()];
            *number = match kind % 3 {
                0 => value,
                1 => !(value & 0xff),
                _ => number.wrapping_add_signed((value as i8).into()),
            };
        }
    }

    /// Copies a page and its descendants to a new file, applying their edits, and updates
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
        if self.change(&mut compressed) && compressed.len() < bytes {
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
            raftwright_replica::Span { end: u128::from_le_bytes(end), ..span }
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
        1 | 2 => only(TxnOp::Update { key: chance.key(), value: None, lease: Some(1) }),
        3 => only(TxnOp::Delete(Keys::One(chance.key()))),
        4 => Command::Compact(store.revision().saturating_sub(11).max(1)),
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
            70 => Txn { success: vec![TxnOp::Delete(chance.some_keys())], ..Txn::default() }.into(),
            71 => Command::RevokeLease(1),
            72 => Command::DiscardHistory(member.store.revision()),
            _ => Command::decode(&command(chance, &member.store)).unwrap(),
        };
        apply_at(&mut member.store, position, &command.encode())?;
        member.store.reclaim();
        member.store.leader_proposal(raftwright_replica::Term(1), 0);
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

/// The first byte selects the cache size and the workload, and the rest are edits.
fn checkpoint(input: &[u8]) -> Verdict {
    thread_local!(static INTACT: Checkpoint = intact_checkpoint());
    let (seed, edits) = first_byte(input);
    let cache_bytes = if seed % 2 == 0 { 1 << 16 } else { 0 };
    let mut member = Member::new(2, StorageOptions { cache_bytes, ..TINY });

    let mut editor = Editor { edits: edits.as_chunks().0, piece: 0 };
    let (mut rest, mut files) = INTACT.with(|intact| {
        let files = intact.files.iter().map(|file| editor.copy_file(file, &member));
        (intact.rest.clone(), Vec::from_iter(files))
    });
    editor.change(&mut rest);
    for (at, kind, other) in editor.next_edits().into_iter().take(2) {
        let (at, other) = (at % files.len(), other as usize % files.len());
        match kind % 3 {
            0 => files.swap(at, other),
            1 => drop(files.remove(at)),
            _ => files.insert(at, files[other].clone()),
        }
    }

    let mut result = Ok(());
    let used = allocation_counter::measure(|| {
        result = member.store.restore_checkpoint(&mut &rest[..], files).and_then(|()| {
            member.use_files();
            exercise(&mut member, &mut Chance::new(seed.into(), 12))
        });
    });
    assert!(used.bytes_max < MEMORY_MAX, "{} bytes in use at once", used.bytes_max);
    result.map_err(text)
}

#[cfg(test)]
mod tests {
    use raftwright_store::Storage;

    use super::*;
    use crate::store_support::member::empty_store;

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
    fn a_table_whose_pointers_share_pages_is_corruption() {
        let intact = intact_checkpoint();
        let run = intact.files.iter().find(|it| it.span.is_none()).unwrap();
        for (keys, what) in [(b"bb", "a page is malformed"), (b"ab", "an SSTable is not in order")]
        {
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
}
