//! Files of bbolt, the database in which etcd stores its data.
//!
//! A file has buckets, which map keys to values. Each bucket is a tree of pages. It is written from its leaves
//! upwards, so that each page follows those below it:
//!
//! | page | content |
//! |---|---|
//! | 0 and 1 | the number of the root page and of all pages, with a checksum |
//! | 2 | the list of free pages, which is empty |
//! | from 3 | the buckets, and then a tree with their names, whose root is the root page |
//!
//! The first page has numbers that are only known at the end. So a [`Layout`] is made before, from the same
//! buckets. Numbers are little-endian.

use std::io::{self, Write};

const PAGE_BYTES: usize = 4096;

/// Bytes at the beginning of a page: `number u64 | kind u16 | elements u16 | additional pages u32`.
pub(super) const HEAD_BYTES: usize = 16;

/// Bytes of an element before the keys and values of the page.
pub(super) const ELEMENT_BYTES: usize = 16;

/// Bytes of a bucket in the tree of names: the number of its root page, and a counter that etcd does not use.
pub(super) const BUCKET_BYTES: usize = 16;

/// Kinds of pages.
pub(super) const BRANCH: u16 = 1;
pub(super) const LEAF: u16 = 2;
const META: u16 = 4;
const FREE_LIST: u16 = 16;

const FREE_LIST_PAGE: u64 = 2;
const FIRST_TREE_PAGE: u64 = 3;

/// First numbers of a file: a constant, the version of the format, the bytes of a page, and flags.
pub(super) const FORMAT: [u32; 4] = [0xED0C_DAED, 2, PAGE_BYTES as u32, 0];

/// A bucket: its name, and its keys with their values, in order.
pub(crate) type Bucket<'a> = (&'a str, Box<dyn Iterator<Item = (Vec<u8>, Vec<u8>)> + 'a>);

/// Numbers that stand at the beginning of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    root: u64,
    pages: u64,
}

impl Layout {
    /// Returns the layout of a file with these buckets, which are in the order of their names. An error of `sink` ends
    /// the work.
    pub(crate) fn of<'a>(
        buckets: impl IntoIterator<Item = Bucket<'a>>,
        sink: &mut dyn Write,
    ) -> io::Result<Self> {
        write_buckets(buckets, sink)
    }

    /// Returns the size of the file.
    pub(crate) const fn bytes(self) -> u64 {
        self.pages * PAGE_BYTES as u64
    }

    /// Writes the file. The buckets must be the same as before.
    pub(crate) fn write<'a>(
        self,
        buckets: impl IntoIterator<Item = Bucket<'a>>,
        to: &mut dyn Write,
    ) -> io::Result<()> {
        // bbolt uses the page with the larger transaction number, and overwrites the other one.
        for transaction in [0, 1] {
            let numbers = [self.root, 0, FREE_LIST_PAGE, self.pages, transaction];
            let mut meta: Vec<u8> = FORMAT.into_iter().flat_map(u32::to_le_bytes).collect();
            meta.extend(numbers.into_iter().flat_map(u64::to_le_bytes));
            meta.extend(fnv(&meta).to_le_bytes());
            write_page(to, transaction, META, 0, &meta)?;
        }
        write_page(to, FREE_LIST_PAGE, FREE_LIST, 0, &[])?;
        let written = write_buckets(buckets, to)?;
        debug_assert_eq!(written, self, "the buckets have changed");
        Ok(())
    }
}

/// Returns the 64-bit FNV-1a hash.
pub(super) fn fnv(bytes: &[u8]) -> u64 {
    let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, add)
}

/// Writes a page with its number, its kind and the number of its elements. Returns the number of pages that
/// the content takes.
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

/// Writes the trees of all buckets, and the tree with their names.
fn write_buckets<'a>(
    buckets: impl IntoIterator<Item = Bucket<'a>>,
    to: &mut dyn Write,
) -> io::Result<Layout> {
    let mut pages = TreePages { to, next: FIRST_TREE_PAGE };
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
    Ok(Layout { root, pages: pages.next })
}

/// Element of a page: a key, and what it leads to.
struct Element {
    key: Vec<u8>,
    content: Content,
}

enum Content {
    Value(Vec<u8>),
    /// Root page of a bucket.
    Bucket(u64),
    /// Page of the next level below, whose first key this is.
    Page(u64),
}

impl Element {
    /// Returns the bytes of key and value.
    fn data_bytes(&self) -> usize {
        let value = match &self.content {
            Content::Value(value) => value.len(),
            Content::Bucket(_) => BUCKET_BYTES,
            Content::Page(_) => 0,
        };
        self.key.len() + value
    }

    /// Appends the element without its data, which begins `distance` bytes after it.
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

/// Writes the pages of trees one after the other.
struct TreePages<'a> {
    to: &'a mut dyn Write,
    next: u64,
}

impl TreePages<'_> {
    /// Writes a page. Returns its first key and its number.
    fn write(&mut self, kind: u16, elements: &[Element]) -> io::Result<(Vec<u8>, u64)> {
        debug_assert!(kind == LEAF || elements.len() > 1, "a branch with one element");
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

/// Level of a tree: the elements that are not written yet, and the level above.
struct Level {
    kind: u16,
    elements: Vec<Element>,
    /// Bytes of a page with these elements.
    bytes: usize,
    above: Option<Box<Self>>,
}

impl Level {
    const fn new(kind: u16) -> Self {
        Self { kind, elements: Vec::new(), bytes: HEAD_BYTES, above: None }
    }

    /// Adds an element. If the page is full, it is written before. An element that is larger than a page gets
    /// several of its own.
    fn add(&mut self, element: Element, pages: &mut TreePages<'_>) -> io::Result<()> {
        let bytes = ELEMENT_BYTES + element.data_bytes();
        // A branch needs two elements at least, so one is left for the next page.
        let left = usize::from(self.kind == BRANCH);
        if self.bytes + bytes > PAGE_BYTES && self.elements.len() > 2 * left {
            let rest = self.elements.split_off(self.elements.len() - left);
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

    /// Writes the rest of the tree. Returns the number of its root page.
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
        layout.write(buckets(), &mut file).expect("a Vec takes everything");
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
    fn values_around_the_end_of_a_page() {
        let full = PAGE_BYTES - HEAD_BYTES - ELEMENT_BYTES - 1;
        for bytes in [0, 1, full / 2, full - 1, full, full + 1, full + PAGE_BYTES, 1 << 20] {
            let pairs = (0..3).map(|key| (vec![key], vec![key; bytes])).collect();
            check_file(&pairs);
        }
    }

    /// Long keys make high trees: four elements fill a page.
    #[test]
    fn trees_of_every_size() {
        for length in 0..200 {
            let key = |key| [vec![b'k'; 900], vec![key]].concat();
            check_file(&(0..length).map(|number| (key(number), vec![number])).collect());
        }
    }
}
