//! File contents stored as copy-on-write pages, so that copies of a file are cheap.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, LazyLock, OnceLock};

pub const SECTOR: usize = 512;
pub const PAGE: usize = 4096;

/// A page and its lazily computed hash.
#[derive(Clone, Debug)]
struct Page {
    bytes: [u8; PAGE],
    hash: OnceLock<u64>,
}

static ZEROS: LazyLock<Arc<Page>> =
    LazyLock::new(|| Arc::new(Page { bytes: [0; PAGE], hash: OnceLock::new() }));

impl Page {
    /// Returns the bytes for modification. Copies the page first if it is shared.
    fn bytes_mut(self: &mut Arc<Self>) -> &mut [u8; PAGE] {
        let page = Arc::make_mut(self);
        page.hash.take();
        &mut page.bytes
    }

    fn hash(&self) -> u64 {
        *self.hash.get_or_init(|| {
            let mut hasher = DefaultHasher::new();
            hasher.write(&self.bytes);
            hasher.finish()
        })
    }
}

/// The contents of a file. All bytes beyond `length` are zero.
#[derive(Clone, Debug, Default)]
pub struct Contents {
    pages: Vec<Arc<Page>>,
    pub length: usize,
}

impl Contents {
    pub fn read(&self, mut offset: usize, buffer: &mut [u8]) -> usize {
        let count = buffer.len().min(self.length.saturating_sub(offset));
        let mut done = 0;
        while done < count {
            let (number, within) = (offset / PAGE, offset % PAGE);
            let step = (PAGE - within).min(count - done);
            let from = &self.pages[number].bytes[within..within + step];
            buffer[done..done + step].copy_from_slice(from);
            done += step;
            offset += step;
        }
        count
    }

    pub fn resize(&mut self, length: usize) {
        if length < self.length && !length.is_multiple_of(PAGE) {
            self.pages[length / PAGE].bytes_mut()[length % PAGE..].fill(0);
        }
        self.pages.resize(length.div_ceil(PAGE), Arc::clone(&ZEROS));
        self.length = length;
    }

    pub fn write(&mut self, mut offset: usize, mut bytes: &[u8]) {
        self.resize(self.length.max(offset + bytes.len()));
        while !bytes.is_empty() {
            let (number, within) = (offset / PAGE, offset % PAGE);
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE - within));
            let page = &mut self.pages[number];
            if page.bytes[within..within + part.len()] != *part {
                page.bytes_mut()[within..within + part.len()].copy_from_slice(part);
            }
            offset += part.len();
            bytes = rest;
        }
    }

    pub fn sector(&self, number: usize) -> &[u8; SECTOR] {
        let page = self.pages.get(number * SECTOR / PAGE).unwrap_or(&ZEROS);
        let (sectors, _) = page.bytes.as_chunks();
        &sectors[number % sectors.len()]
    }
}

impl Hash for Contents {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        self.length.hash(hasher);
        self.pages.iter().for_each(|page| page.hash().hash(hasher));
    }
}
