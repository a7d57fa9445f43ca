//! Writes database files in the format of bbolt, the embedded B+ tree store that etcd uses.
//!
//! A file contains buckets, which map keys to values. Each bucket is a B+ tree of pages. A further
//! tree, the root bucket, maps each bucket's name to its root page. Integers are little-endian.
//!
//! | page | content |
//! |---|---|
//! | 0 and 1 | meta pages: the root bucket's root page, the page count and a checksum |
//! | 2 | the freelist, which is empty |
//! | 3 and later | the trees of the buckets, followed by the root bucket |
//!
//! The file is written as a stream, without seeking and without holding it in memory. Each tree is
//! therefore built bottom-up, so that a page is written after all its children. The meta pages come
//! first in the file, but their content is only known at the end. The writer solves this with two
//! passes over the same buckets: [`Layout::of`] computes the content of the meta pages, and
//! [`Layout::write`] writes the file.
//!
//! # Example
//!
//! A file has one bucket, `key`, with the keys `a` to `f`. Four of its key-value pairs fill a page.
//!
//! ```text
//! page 0, 1   meta       root = 6, pages = 7
//! page 2      freelist
//! page 3      leaf       a b c d          written when e does not fit
//! page 4      leaf       e f              written at the end of the bucket
//! page 5      branch     a -> 3, e -> 4   root page of the bucket
//! page 6      leaf       "key" -> 5       root bucket
//! ```

use std::io::{self, Write};

const PAGE_BYTES: usize = 4096;

/// Size of a page header: `page number u64 | kind u16 | element count u16 | overflow page count
/// u32`.
pub(super) const HEAD_BYTES: usize = 16;

/// Size of an element header. All element headers of a page precede its keys and values.
pub(super) const ELEMENT_BYTES: usize = 16;

/// Size of a bucket's value in the root bucket: its root page number, and a sequence counter that
/// etcd does not use.
pub(super) const BUCKET_BYTES: usize = 16;

/// The page kinds, as stored in the page header.
pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;

const FREE_LIST_PAGE: u64 = 2;
const FIRST_TREE_PAGE: u64 = 3;

/// The first four fields of a meta page: magic number, format version, page size and flags.
pub(super) const FORMAT: [u32; 4] = [0xED0C_DAED, 2, PAGE_BYTES as u32, 0];

/// A bucket to write: its name, and its key-value pairs sorted by key.
pub(crate) type Bucket<'a> = (&'a str, Box<dyn Iterator<Item = (Vec<u8>, Vec<u8>)> + 'a>);

/// The fields of the meta pages that depend on the content: the root page number and the page
/// count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Computes the layout of a file that contains `buckets`, which must be sorted by name.
    ///
    /// The tree pages are written to `sink`, which can discard them. To cancel the computation,
    /// `sink` can return an error.
    pub(crate) fn of<'a>(
        buckets: impl IntoIterator<Item = Bucket<'a>>,
        sink: &mut dyn Write,
    ) -> io::Result<Self> {
        // Write the tree of each bucket, followed by the root bucket.
        let mut pages = TreePages { to: sink, next: FIRST_TREE_PAGE };
        let mut names = Level::new(LEAF);
        for (name, pairs) in buckets {
            let mut bucket = Level::new(LEAF);
            for (key, value) in pairs {
                bucket.add(Element { key, content: Content::Value(value) }, &mut pages)?;
            }
            let content = Content::Bucket(bucket.finish(&mut pages)?);
            names.add(Element { key: name.into(), content }, &mut pages)?;
        }
        let root = names.finish(&mut pages)?;
        Ok(Self { root, pages: pages.next })
    }

    /// Returns the size of the file in bytes.
    pub(crate) const fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file. `buckets` must have the same content as in the call to [`Self::of`].
    pub(crate) fn write<'a>(
        self,
        buckets: impl IntoIterator<Item = Bucket<'a>>,
        to: &mut dyn Write,
    ) -> io::Result<()> {
        // bbolt reads the meta page with the higher transaction ID, and overwrites the other one at
        // its next commit.
        for transaction in [0, 1] {
            let numbers = [self.root, 0, FREE_LIST_PAGE, self.pages, transaction];
            let mut meta: Vec<u8> = FORMAT.into_iter().flat_map(u32::to_le_bytes).collect();
            meta.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
            meta.extend(fnv(&meta).to_le_bytes());
            write_page(to, transaction, META, 0, &meta)?;
        }
        write_page(to, FREE_LIST_PAGE, FREE_LIST, 0, &[])?;
        // A bucket ends early if the store cannot read one of its records.
        if Self::of(buckets, to)? != self {
            return Err(io::Error::other("the buckets changed after the layout was computed"));
        }
        Ok(())
    }
}

/// Returns the 64-bit FNV-1a hash.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    hash
}

/// Writes a page header and `content`, padded to a multiple of the page size. Returns the number of
/// pages written, which is more than 1 if the content needs overflow pages.
fn write_page(
    to: &mut dyn Write,
    number: u64,
    kind: u16,
    elements: usize,
    content: &[u8],
) -> io::Result<u64> {
    let pages = (HEAD_BYTES + content.len()).div_ceil(PAGE_BYTES);
    to.write_all(&number.to_le_bytes())?;
    to.write_all(&kind.to_le_bytes())?;
    to.write_all(&(elements as u16).to_le_bytes())?;
    to.write_all(&(pages as u32 - 1).to_le_bytes())?;
    to.write_all(content)?;
    let unused = pages * PAGE_BYTES - HEAD_BYTES - content.len();
    to.write_all([0; PAGE_BYTES].get(..unused).unwrap_or_default())?;
    Ok(pages as u64)
}

/// An entry in a page: a key and its value, bucket or child page.
struct Element {
    key: Vec<u8>,
    content: Content,
}

enum Content {
    Value(Vec<u8>),
    /// The root page number of a bucket.
    Bucket(u64),
    /// The number of a child page. The element's key is the first key in that page.
    Page(u64),
}

impl Element {
    /// Returns the combined size of the key and the value, in bytes.
    fn data_bytes(&self) -> usize {
        let value = match &self.content {
            Content::Value(value) => value.len(),
            Content::Bucket(_) => BUCKET_BYTES,
            Content::Page(_) => 0,
        };
        self.key.len() + value
    }

    /// Appends the element header. `distance` is the offset in bytes from the start of this header
    /// to the element's key.
    fn write_head(&self, distance: usize, to: &mut Vec<u8>) {
        let distance = distance as u32;
        let key = self.key.len() as u32;
        let value = (self.data_bytes() - self.key.len()) as u32;
        let numbers = match self.content {
            Content::Value(_) => [0, distance, key, value],
            Content::Bucket(_) => [1, distance, key, value],
            Content::Page(page) => [distance, key, page as u32, (page >> 32) as u32],
        };
        to.extend(numbers.into_iter().flat_map(u32::to_le_bytes));
    }

    fn write_data(&self, to: &mut Vec<u8>) {
        to.extend_from_slice(&self.key);
        match &self.content {
            Content::Value(value) => to.extend_from_slice(value),
            Content::Bucket(root) => to.extend([*root, 0].into_iter().flat_map(u64::to_le_bytes)),
            Content::Page(_) => {}
        }
    }
}

/// Writes tree pages sequentially and assigns their page numbers.
struct TreePages<'a> {
    to: &'a mut dyn Write,
    /// The number of the next page to write.
    next: u64,
}

impl TreePages<'_> {
    /// Writes a page that contains `elements`. Returns its first key and its page number, which the
    /// parent page needs.
    fn write(&mut self, kind: u16, elements: &[Element]) -> io::Result<(Vec<u8>, u64)> {
        assert!(kind == LEAF || elements.len() > 1, "a branch page needs at least two elements");
        let mut content = Vec::with_capacity(PAGE_BYTES);
        let mut distance = elements.len() * ELEMENT_BYTES;
        for element in elements {
            element.write_head(distance, &mut content);
            distance = distance + element.data_bytes() - ELEMENT_BYTES;
        }
        for element in elements.iter() {
            element.write_data(&mut content);
        }
        let page = self.next;
        self.next += write_page(self.to, page, kind, elements.len(), &content)?;
        Ok((elements.first().map(|first| first.key.clone()).unwrap_or_default(), page))
    }
}

/// One level of a tree under construction. It buffers the elements of its current page and links to
/// its parent level.
struct Level {
    kind: u16,
    elements: Vec<Element>,
    /// Size in bytes of a page that contains `elements`.
    bytes: usize,
    /// The parent level. It is created when the first page of this level is written.
    above: Option<Box<Self>>,
}

impl Level {
    const fn new(kind: u16) -> Self {
        Self { kind, elements: Vec::new(), bytes: HEAD_BYTES, above: None }
    }

    /// Adds an element. If the element does not fit into the current page, that page is written
    /// first. An element that is larger than a page gets a page of its own, with overflow pages.
    fn add(&mut self, element: Element, pages: &mut TreePages<'_>) -> io::Result<()> {
        let bytes = ELEMENT_BYTES + element.data_bytes();
        // A branch page needs at least two elements. Carry one element over to the next page, in
        // case the new element is the last one of this level.
        let carried = usize::from(self.kind == BRANCH);
        if self.bytes + bytes > PAGE_BYTES && self.elements.len() > 2 * carried {
            let rest = self.elements.split_off(self.elements.len() - carried);
            let (key, page) = pages.write(self.kind, &self.elements)?;
            let above = self.above.get_or_insert_with(|| Box::new(Self::new(BRANCH)));
            above.add(Element { key, content: Content::Page(page) }, pages)?;
            let rest_bytes = rest.iter().map(|element| ELEMENT_BYTES + element.data_bytes());
            self.bytes = HEAD_BYTES + rest_bytes.sum::<usize>();
            self.elements = rest;
        }
        self.bytes += bytes;
        self.elements.push(element);
        Ok(())
    }

    /// Writes the remaining pages of this level and of all levels above it. Returns the root page
    /// number.
    fn finish(self, pages: &mut TreePages<'_>) -> io::Result<u64> {
        let (key, page) = pages.write(self.kind, &self.elements)?;
        let Some(mut above) = self.above else { return Ok(page) };
        above.add(Element { key, content: Content::Page(page) }, pages)?;
        above.finish(pages)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::database::bolt_reader::BoltReader;

    type Pairs = Vec<(Vec<u8>, Vec<u8>)>;

    fn check_file(pairs: &Pairs) {
        let buckets = || -> [Bucket<'_>; 2] {
            [("empty", Box::new([].into_iter())), ("full", Box::new(pairs.iter().cloned()))]
        };
        let layout = Layout::of(buckets(), &mut io::sink()).expect("a layout");
        let mut file = Vec::new();
        layout.write(buckets(), &mut file).expect("writing to a Vec cannot fail");
        assert_eq!(file.len() as u64, layout.bytes());
        let (mut progress, mut read) = (|_, _| (), Pairs::new());
        let (mut reader, _) = BoltReader::open(io::Cursor::new(file), &mut progress).unwrap();
        for bucket in ["empty", "full"] {
            let add = |key: Bytes, value: Bytes| {
                read.push((key.into(), value.into()));
                Ok(())
            };
            reader.visit(bucket, add).unwrap();
        }
        assert!(read == *pairs);
    }

    #[test]
    fn a_bucket_that_ends_early_is_an_error() {
        let buckets = |count: u8| -> [Bucket<'_>; 1] {
            [("key", Box::new((0..count).map(|key| (vec![key], vec![0; PAGE_BYTES]))))]
        };
        let layout = Layout::of(buckets(3), &mut io::sink()).expect("a layout");
        assert!(layout.write(buckets(2), &mut io::sink()).is_err());
    }

    #[test]
    fn values_with_sizes_near_a_page_boundary_round_trip() {
        let full = PAGE_BYTES - HEAD_BYTES - ELEMENT_BYTES - 1;
        for bytes in [0, 1, full / 2, full - 1, full, full + 1, full + PAGE_BYTES, 1 << 20] {
            let pairs = (0..3).map(|key| (vec![key], vec![key; bytes])).collect();
            check_file(&pairs);
        }
    }

    /// Uses long keys to get deep trees: only four elements fit into a page.
    #[test]
    fn trees_of_every_size_round_trip() {
        for length in 0..200 {
            let key = |key| [vec![b'k'; 900], vec![key]].concat();
            check_file(&(0..length).map(|number| (key(number), vec![number])).collect());
        }
    }
}
