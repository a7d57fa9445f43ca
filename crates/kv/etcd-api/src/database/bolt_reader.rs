//! Reads bbolt files, the format of etcd's database. `bolt.rs` describes the format.
//!
//! The file is untrusted and may be corrupt in any way. For example, a branch page could point to
//! its own parent, which would send a naive reader into an endless loop. This reader fails if a
//! page is referenced twice or if two elements overlap. Its time and memory use are therefore
//! bounded by the size of the file.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

use super::bolt::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FORMAT, HEAD_BYTES, LEAF, fnv};
use super::corrupt;

/// Size of the part of a meta page that its checksum covers.
const META_BYTES: usize = 56;

/// The page size on most machines. It locates the second meta page if the first is corrupt.
const USUAL_PAGE_BYTES: u64 = 4096;

/// Size of the SHA-256 hash at the end of a snapshot.
const HASH_BYTES: u64 = 32;

/// Size of the chunks in which the file is read for hashing.
const PIECE_BYTES: u64 = 1 << 20;

/// A progress callback. It receives the number of bytes read so far and an upper bound for the
/// total. The bound is twice the file size, because most bytes are read once for hashing and once
/// for parsing.
pub(super) type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// An open bbolt file. Each bucket can be visited only once, because a second read of a page is
/// treated as corruption.
pub(super) struct BoltReader<'a, R> {
    file: R,
    file_bytes: u64,
    page_bytes: u64,
    /// Whether each page has been read, indexed by page number.
    is_read: Vec<bool>,
    /// Maps each bucket name to its header, which starts with the root page number. The number 0
    /// marks an inline bucket, whose only page follows the header.
    buckets: BTreeMap<Bytes, Bytes>,
    read_bytes: u64,
    progress: Progress<'a>,
}

/// The fields of a meta page. `transaction` comes first, so the newer of two meta pages compares as
/// greater.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Meta {
    transaction: u64,
    /// Root page number of the root bucket, which lists the other buckets.
    root: u64,
    /// Total number of pages.
    pages: u64,
    page_bytes: u64,
}

/// Decodes a little-endian integer of `length` bytes at offset `at`.
fn number(bytes: &[u8], at: usize, length: usize) -> io::Result<u64> {
    let bytes = bytes.get(at..at + length).ok_or_else(|| corrupt("a page is too short"))?;
    Ok(bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Returns `true` if the file has bbolt's magic number, as etcd's database and its snapshots do.
///
/// # Errors
/// Fails if the file cannot be read.
pub fn is_database(file: impl Read) -> io::Result<bool> {
    let mut head = Vec::new();
    file.take(2 * USUAL_PAGE_BYTES).read_to_end(&mut head)?;
    // A crash may have torn one of the two meta pages.
    let has_magic =
        |page| number(&head, page + HEAD_BYTES, 4).is_ok_and(|magic| magic == u64::from(FORMAT[0]));
    Ok(has_magic(0) || has_magic(USUAL_PAGE_BYTES as usize))
}

/// Parses a page. Returns its key-value pairs and whether it is a leaf. In a branch page, the
/// values are child page numbers.
///
/// `has_buckets` is true for the pages of the root bucket, in which every value must be a bucket.
fn elements(page: &Bytes, has_buckets: bool) -> io::Result<(Vec<(Bytes, Bytes)>, bool)> {
    let kind = number(page, 8, 2)? as u16;
    let count = number(page, 10, 2)? as usize;
    if kind != LEAF && (kind != BRANCH || count == 0) {
        return Err(corrupt(format!("invalid tree page (kind {kind}, {count} elements)")));
    }

    let mut pairs = Vec::new();
    let mut end = HEAD_BYTES + count * ELEMENT_BYTES;
    for at in (0..count).map(|index| HEAD_BYTES + index * ELEMENT_BYTES) {
        let field = |index: usize| number(page, at + 4 * index, 4).map(|field| field as usize);
        let fields = [field(0)?, field(1)?, field(2)?, field(3)?];
        let [is_bucket, distance, key_bytes, value_bytes] =
            if kind == LEAF { fields } else { [has_buckets.into(), fields[0], fields[1], 0] };
        let key_at = end;
        let value_at = end + key_bytes;
        end = value_at + value_bytes;
        // bbolt stores keys and values without gaps, so each key must start where the previous
        // value ends. This check also detects a corrupt element count, which would otherwise hide
        // elements.
        if at + distance != key_at || end > page.len() || is_bucket != usize::from(has_buckets) {
            return Err(corrupt("an element does not fit into its page"));
        }
        let value = if kind == LEAF { value_at..end } else { at + 8..at + ELEMENT_BYTES };
        pairs.push((page.slice(key_at..value_at), page.slice(value)));
    }
    Ok((pairs, kind == LEAF))
}

impl<'a, R: Read + Seek> BoltReader<'a, R> {
    /// Opens a file that comes without a WAL. If the file ends with a hash, as a snapshot does,
    /// verifies that hash. Returns the reader and the computed hash of the pages.
    pub(super) fn open(file: R, progress: Progress<'a>) -> io::Result<(Self, FileHash)> {
        let mut reader = Self::new(file, progress)?;
        let first = reader.read_meta(0)?;
        // Both meta pages must be intact. If one is corrupt, bbolt falls back to the other, but
        // doing that here could lose a transaction that only etcd's WAL could restore.
        let second = reader.read_meta(first.page_bytes)?;
        let meta = first.max(second);

        let rest = reader.check_size(&meta)?;
        let end = reader.file_bytes - rest;
        let hash = FileHash { hash: reader.hash(end)?, is_checked: rest != 0 };
        if hash.is_checked && reader.read(end, rest)? != hash.hash {
            return Err(corrupt("the hash at the end of the file does not match its content"));
        }
        Ok((reader.with_buckets(&meta)?, hash))
    }

    /// Opens the database of a data directory. Like bbolt, this falls back to the older meta page if
    /// a crash has torn the newer one. The WAL still has the entries of that transaction.
    pub(super) fn open_with_wal(file: R, progress: Progress<'a>) -> io::Result<Self> {
        let mut reader = Self::new(file, progress)?;
        let first = reader.read_meta(0);
        // If the first meta page is torn, the second one is probably at the usual offset.
        let page_bytes = first.as_ref().map_or(USUAL_PAGE_BYTES, |meta| meta.page_bytes);
        let meta = match (first, reader.read_meta(page_bytes)) {
            (Ok(first), Ok(second)) => first.max(second),
            (Ok(intact), Err(_)) | (Err(_), Ok(intact)) => intact,
            (Err(error), Err(_)) => return Err(error),
        };
        reader.check_size(&meta)?;
        reader.with_buckets(&meta)
    }

    fn new(mut file: R, progress: Progress<'a>) -> io::Result<Self> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        Ok(Self {
            file,
            file_bytes,
            page_bytes: 0,
            is_read: Vec::new(),
            buckets: BTreeMap::new(),
            read_bytes: 0,
            progress,
        })
    }

    /// Checks that the file consists of whole pages, optionally followed by a hash. Returns the
    /// number of bytes after the last page.
    fn check_size(&self, &Meta { pages, page_bytes, .. }: &Meta) -> io::Result<u64> {
        let file_bytes = self.file_bytes;
        let rest = file_bytes % page_bytes;
        if pages > file_bytes / page_bytes || (rest != 0 && rest != HASH_BYTES) {
            let needed = pages.saturating_mul(page_bytes);
            return Err(corrupt(format!(
                "the file is truncated or has trailing data: its size is {file_bytes} bytes, but \
                 its pages need {needed} bytes"
            )));
        }
        Ok(rest)
    }

    /// Reads the list of buckets.
    fn with_buckets(mut self, meta: &Meta) -> io::Result<Self> {
        self.page_bytes = meta.page_bytes;
        self.is_read = vec![false; meta.pages as usize];
        let root = self.read_page(meta.root)?;
        let mut buckets = BTreeMap::new();
        self.visit_tree(&root, true, &mut |name, bucket| {
            buckets.insert(name, bucket);
            Ok(())
        })?;
        Ok(Self { buckets, ..self })
    }

    /// Returns `true` if the file has this bucket.
    pub(super) fn has(&self, bucket: &str) -> bool {
        self.buckets.contains_key(bucket.as_bytes())
    }

    /// Calls `visit` for each key-value pair of a bucket, in key order. A bucket that does not
    /// exist is treated as empty.
    pub(super) fn visit(
        &mut self,
        bucket: &str,
        mut visit: impl FnMut(Bytes, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let Some(bucket) = self.buckets.get(bucket.as_bytes()) else { return Ok(()) };
        let root = match number(bucket, 0, 8)? {
            0 => bucket.slice(BUCKET_BYTES.min(bucket.len())..),
            root => self.read_page(root)?,
        };
        self.visit_tree(&root, false, &mut visit)
    }

    /// Traverses a tree depth-first and checks that its keys are strictly ascending.
    fn visit_tree(
        &mut self,
        root: &Bytes,
        has_buckets: bool,
        visit: &mut dyn FnMut(Bytes, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut pairs, mut is_leaf) = elements(root, has_buckets)?;
        // A stack of the pages that remain to be read.
        let mut waiting = Vec::new();
        let mut last_key = Bytes::new();
        loop {
            if !is_leaf {
                waiting.extend(pairs.drain(..).rev().map(|(_, page)| number(&page, 0, 8)));
            }
            for (key, value) in pairs {
                if last_key >= key {
                    return Err(corrupt("the keys of a bucket are out of order"));
                }
                last_key = key.clone();
                visit(key, value)?;
            }
            let Some(page) = waiting.pop() else { return Ok(()) };
            (pairs, is_leaf) = elements(&self.read_page(page?)?, has_buckets)?;
            if pairs.is_empty() {
                return Err(corrupt("a page is empty"));
            }
        }
    }

    fn read_meta(&mut self, at: u64) -> io::Result<Meta> {
        let meta = self.read(at + HEAD_BYTES as u64, META_BYTES as u64 + 8)?;
        let version = number(&meta, 4, 4)?;
        let page_bytes = number(&meta, 8, 4)?;
        let is_intact = number(&meta, META_BYTES, 8)? == fnv(&meta.slice(..META_BYTES));
        if !is_intact || version != u64::from(FORMAT[1]) || page_bytes < 512 {
            return Err(corrupt(format!(
                "the meta page at offset {at} has an invalid checksum or format"
            )));
        }
        Ok(Meta {
            transaction: number(&meta, 48, 8)?,
            root: number(&meta, 16, 8)?,
            pages: number(&meta, 40, 8)?,
            page_bytes,
        })
    }

    /// Reads a page and its overflow pages, and marks them as read.
    fn read_page(&mut self, page: u64) -> io::Result<Bytes> {
        let at = page.saturating_mul(self.page_bytes);
        let head = self.read(at, HEAD_BYTES as u64)?;
        let count = 1 + number(&head, 12, 4)?;
        match self.is_read.get_mut(page as usize..(page + count) as usize) {
            Some(pages) if number(&head, 0, 8)? == page && !pages.contains(&true) => {
                pages.fill(true)
            }
            _ => return Err(corrupt(format!("page {page} is missing or is used twice"))),
        }
        self.read(at, count * self.page_bytes)
    }

    /// Returns the SHA-256 hash of the first `end` bytes of the file.
    fn hash(&mut self, end: u64) -> io::Result<Bytes> {
        let mut hash = Context::new(&SHA256);
        for at in (0..end).step_by(PIECE_BYTES as usize) {
            hash.update(&self.read(at, PIECE_BYTES.min(end - at))?);
        }
        Ok(Bytes::copy_from_slice(hash.finish().as_ref()))
    }

    fn read(&mut self, at: u64, length: u64) -> io::Result<Bytes> {
        if at.saturating_add(length) > self.file_bytes {
            return Err(corrupt(format!(
                "the file is truncated: cannot read {length} bytes at offset {at}"
            )));
        }
        let mut bytes = vec![0; length as usize];
        self.file.seek(SeekFrom::Start(at))?;
        self.file.read_exact(&mut bytes)?;
        self.read_bytes = (self.read_bytes + length).min(2 * self.file_bytes);
        (self.progress)(self.read_bytes, 2 * self.file_bytes);
        Ok(bytes.into())
    }
}

/// The hash of a database file.
#[derive(Debug, Default)]
pub struct FileHash {
    /// The SHA-256 hash of the file's pages.
    pub hash: Bytes,
    /// Whether the file ends with this hash, as a snapshot does. If it does not, corruption inside
    /// a value cannot be detected.
    pub is_checked: bool,
}
