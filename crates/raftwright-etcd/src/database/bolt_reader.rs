//! Reads files of bbolt, which may be damaged in any way.
//!
//! No page is read twice, and no two elements share a byte. So time and memory are bounded by the size of the file.

use std::collections::BTreeMap;
use std::io::{self, Read, Seek, SeekFrom};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

use super::bolt::{BRANCH, BUCKET_BYTES, ELEMENT_BYTES, FORMAT, HEAD_BYTES, LEAF, fnv};
use super::damaged;

/// Bytes of the numbers on a meta page that its checksum covers.
const META_BYTES: usize = 56;

/// Bytes of the hash at the end of a snapshot.
const HASH_BYTES: u64 = 32;

/// Bytes that are hashed at once.
const PIECE_BYTES: u64 = 1 << 20;

/// Gets the bytes that were read, and an upper bound for all of them. Most are read twice.
pub(super) type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// An open file, each of whose buckets can be read once.
pub(super) struct BoltReader<'a, R> {
    file: R,
    file_bytes: u64,
    page_bytes: u64,
    /// For each page: it has been read.
    is_read: Vec<bool>,
    /// Root page of each bucket, or 0 and then its only page.
    buckets: BTreeMap<Bytes, Bytes>,
    read_bytes: u64,
    progress: Progress<'a>,
}

/// The numbers on a meta page. The newer of two pages is the greater one.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Meta {
    transaction: u64,
    /// Page at which the tree of the buckets begins.
    root: u64,
    /// Number of all pages.
    pages: u64,
    page_bytes: u64,
}

/// Returns the little-endian number with this many bytes at an offset.
fn number(bytes: &[u8], at: usize, length: usize) -> io::Result<u64> {
    let bytes = bytes.get(at..at + length).ok_or_else(|| damaged("a page is too short"))?;
    Ok(bytes.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte)))
}

/// Returns `true` if a file begins like etcd's database, or a snapshot of it.
pub fn is_database(file: impl Read) -> bool {
    let mut head = Vec::new();
    file.take(HEAD_BYTES as u64 + 4).read_to_end(&mut head).is_ok()
        && number(&head, HEAD_BYTES, 4).is_ok_and(|magic| magic == u64::from(FORMAT[0]))
}

/// Returns the keys and values of a page, and `true` if it is a leaf. The values of a branch are numbers of pages.
fn elements(page: &Bytes, has_buckets: bool) -> io::Result<(Vec<(Bytes, Bytes)>, bool)> {
    let kind = number(page, 8, 2)? as u16;
    let count = number(page, 10, 2)? as usize;
    if kind != LEAF && (kind != BRANCH || count == 0) {
        return Err(damaged("a page is of the wrong kind"));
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
        // bbolt leaves no gaps. So this also finds a wrong count, which would hide elements.
        if at + distance != key_at || end > page.len() || is_bucket != usize::from(has_buckets) {
            return Err(damaged("an element does not fit into its page"));
        }
        let value = if kind == LEAF { value_at..end } else { at + 8..at + ELEMENT_BYTES };
        pairs.push((page.slice(key_at..value_at), page.slice(value)));
    }
    Ok((pairs, kind == LEAF))
}

impl<'a, R: Read + Seek> BoltReader<'a, R> {
    /// Opens a file, and checks its size and its hash, if it ends with one. Also returns the hash of its pages.
    pub(super) fn open(mut file: R, progress: Progress<'a>) -> io::Result<(Self, FileHash)> {
        let file_bytes = file.seek(SeekFrom::End(0))?;
        let mut reader = Self {
            file,
            file_bytes,
            page_bytes: 0,
            is_read: Vec::new(),
            buckets: BTreeMap::new(),
            read_bytes: 0,
            progress,
        };

        let first = reader.read_meta(0)?;
        reader.page_bytes = first.page_bytes;
        // bbolt would fall back to the other page, and lose a transaction that only etcd's log has.
        let Meta { root, pages, .. } = first.max(reader.read_meta(reader.page_bytes)?);

        let rest = file_bytes % reader.page_bytes;
        if pages > file_bytes / reader.page_bytes || (rest != 0 && rest != HASH_BYTES) {
            let needed = pages.saturating_mul(reader.page_bytes);
            let sizes = format!("it has {file_bytes} bytes, and its pages take {needed}");
            return Err(damaged(format!("it is cut short, or something follows its end: {sizes}")));
        }
        let hash = FileHash { hash: reader.hash(file_bytes - rest)?, is_checked: rest != 0 };
        if hash.is_checked && reader.read(file_bytes - rest, rest)? != hash.hash {
            return Err(damaged("the hash at its end is not that of its content"));
        }

        reader.is_read = vec![false; pages as usize];
        let root = reader.read_page(root)?;
        let mut buckets = BTreeMap::new();
        reader.visit_tree(&root, true, &mut |name, bucket| {
            buckets.insert(name, bucket);
            Ok(())
        })?;
        Ok((Self { buckets, ..reader }, hash))
    }

    /// Returns `true` if the file has this bucket.
    pub(super) fn has(&self, bucket: &str) -> bool {
        self.buckets.contains_key(bucket.as_bytes())
    }

    /// Calls `visit` for each key of a bucket with its value, in order. A missing bucket is empty.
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

    fn visit_tree(
        &mut self,
        root: &Bytes,
        has_buckets: bool,
        visit: &mut dyn FnMut(Bytes, Bytes) -> io::Result<()>,
    ) -> io::Result<()> {
        let (mut pairs, mut is_leaf) = elements(root, has_buckets)?;
        // Pages that are still to be read, the next one last.
        let mut waiting = Vec::new();
        let mut last_key = Bytes::new();
        loop {
            if !is_leaf {
                waiting.extend(pairs.drain(..).rev().map(|(_, page)| number(&page, 0, 8)));
            }
            for (key, value) in pairs {
                if last_key >= key {
                    return Err(damaged("its keys are not in order"));
                }
                last_key = key.clone();
                visit(key, value)?;
            }
            let Some(page) = waiting.pop() else { return Ok(()) };
            (pairs, is_leaf) = elements(&self.read_page(page?)?, has_buckets)?;
            if pairs.is_empty() {
                return Err(damaged("a page is empty"));
            }
        }
    }

    fn read_meta(&mut self, at: u64) -> io::Result<Meta> {
        let meta = self.read(at + HEAD_BYTES as u64, META_BYTES as u64 + 8)?;
        let version = number(&meta, 4, 4)?;
        let page_bytes = number(&meta, 8, 4)?;
        let is_intact = number(&meta, META_BYTES, 8)? == fnv(&meta.slice(..META_BYTES));
        if !is_intact || version != u64::from(FORMAT[1]) || page_bytes < 512 {
            return Err(damaged("one of its first two pages has a wrong checksum or format"));
        }
        Ok(Meta {
            transaction: number(&meta, 48, 8)?,
            root: number(&meta, 16, 8)?,
            pages: number(&meta, 40, 8)?,
            page_bytes,
        })
    }

    /// Reads a page, with the additional ones that its content takes.
    fn read_page(&mut self, page: u64) -> io::Result<Bytes> {
        let at = page.saturating_mul(self.page_bytes);
        let head = self.read(at, HEAD_BYTES as u64)?;
        let count = 1 + number(&head, 12, 4)?;
        match self.is_read.get_mut(page as usize..(page + count) as usize) {
            Some(pages) if number(&head, 0, 8)? == page && !pages.contains(&true) => {
                pages.fill(true)
            }
            _ => return Err(damaged(format!("page {page} is missing, or is used twice"))),
        }
        self.read(at, count * self.page_bytes)
    }

    /// Returns the SHA-256 hash of the first bytes.
    fn hash(&mut self, end: u64) -> io::Result<Bytes> {
        let mut hash = Context::new(&SHA256);
        for at in (0..end).step_by(PIECE_BYTES as usize) {
            hash.update(&self.read(at, PIECE_BYTES.min(end - at))?);
        }
        Ok(Bytes::copy_from_slice(hash.finish().as_ref()))
    }

    fn read(&mut self, at: u64, length: u64) -> io::Result<Bytes> {
        if at.saturating_add(length) > self.file_bytes {
            return Err(damaged(format!("it is cut short: byte {at} and later ones are needed")));
        }
        let mut bytes = vec![0; length as usize];
        self.file.seek(SeekFrom::Start(at))?;
        self.file.read_exact(&mut bytes)?;
        self.read_bytes = (self.read_bytes + length).min(2 * self.file_bytes);
        (self.progress)(self.read_bytes, 2 * self.file_bytes);
        Ok(bytes.into())
    }
}

/// The hash of a file's pages.
#[derive(Debug)]
pub struct FileHash {
    /// Their SHA-256 hash.
    pub hash: Bytes,
    /// The file ends with this hash, as a snapshot does. Without it, damage within a value is not noticed.
    pub is_checked: bool,
}
