//! The contents of a simulated file, stored as copy-on-write pages so that copying a disk is cheap.
//!
//! Pages are stored without their trailing zeros to save memory. A WAL block usually fills only a
//! small part of its page, and a new segment contains only zeros.

use std::sync::Arc;

use bytes::Bytes;

/// Size of a page in bytes: the unit of caching and of stale reads.
pub const PAGE_BYTES: usize = 4096;

/// A shared buffer of zeros. Its length limits the size of a single write of zeros.
static ZEROS: [u8; 1 << 20] = [0; 1 << 20];

/// Trailing zeros are trimmed from a page in multiples of this many bytes.
const STEP: usize = 512;

/// One page of a simulated file, without its trailing zeros.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Page(Bytes);

/// The contents of a simulated file. Clones share their pages until one of them is written.
#[derive(Clone, Debug, Default)]
pub(super) struct FilePages {
    length: usize,
    pages: Arc<Vec<Page>>,
}

/// Returns `wanted` zero bytes, up to a maximum of 1 MiB.
pub(super) fn zeros(wanted: u64) -> Bytes {
    let count = usize::try_from(wanted).unwrap_or(usize::MAX);
    Bytes::from_static(&ZEROS[..count.min(ZEROS.len())])
}

impl Page {
    /// Creates a page from `bytes`, and trims its trailing zeros.
    fn new(mut bytes: Bytes) -> Self {
        if ZEROS.as_ptr_range().contains(&bytes.as_ptr()) {
            return Self::default();
        }
        let mut end = bytes.len();
        while end >= STEP && bytes[end - STEP..end] == ZEROS[..STEP] {
            end -= STEP;
        }
        bytes.truncate(end);
        Self(bytes)
    }

    /// Returns a copy of the page after a write of `part` at the offset `start`.
    fn with_write(&self, start: usize, part: &[u8]) -> Self {
        let (held, end) = (self.0.len(), start + part.len());
        let mut bytes = vec![0; held.max(end.next_multiple_of(STEP))];
        bytes[..held].copy_from_slice(&self.0);
        bytes[start..end].copy_from_slice(part);
        Self::new(bytes.into())
    }

    /// Returns all bytes of the page, including its trailing zeros.
    pub(super) fn to_full_page(&self) -> [u8; PAGE_BYTES] {
        let mut whole = [0; PAGE_BYTES];
        whole[..self.0.len()].copy_from_slice(&self.0);
        whole
    }

    /// Fills the buffer with the bytes of the page from `start` on.
    fn read(&self, buffer: &mut [u8], start: usize) {
        let held = self.0.get(start..).unwrap_or_default();
        let count = held.len().min(buffer.len());
        let (first, zeros) = buffer.split_at_mut(count);
        first.copy_from_slice(&held[..count]);
        zeros.fill(0);
    }
}

impl FilePages {
    /// Returns the length of the simulated file in bytes.
    pub(super) const fn length(&self) -> usize {
        self.length
    }

    /// Returns `true` if both values are clones of the same contents, and neither has been written
    /// since.
    pub(super) fn shares_pages_with(&self, other: &Self) -> bool {
        self.length == other.length && Arc::ptr_eq(&self.pages, &other.pages)
    }

    /// Extends the simulated file with zeros to this length.
    pub(super) fn extend_to(&mut self, length: usize) {
        self.length = self.length.max(length);
        let count = self.length.div_ceil(PAGE_BYTES);
        if self.pages.len() < count {
            Arc::make_mut(&mut self.pages).resize_with(count, Page::default);
        }
    }

    /// Cuts the simulated file off at this length.
    pub(super) fn truncate(&mut self, length: usize) {
        let mut kept = vec![0; length.min(self.length)];
        self.read(&mut kept, 0);
        *self = Self::default();
        self.write(0, &kept.into());
    }

    /// Returns the page with this number, if the file is long enough.
    pub(super) fn page(&self, number: usize) -> Option<&Page> {
        self.pages.get(number)
    }

    /// Replaces a whole page. Does nothing if the page is past the end of the file.
    pub(super) fn replace_page(&mut self, number: usize, page: Page) {
        if let Some(held) = Arc::make_mut(&mut self.pages).get_mut(number) {
            *held = page;
        }
    }

    /// Reads into `buffer` from `offset`. Returns the number of bytes read, which is smaller than
    /// the buffer at the end of the file.
    pub(super) fn read(&self, buffer: &mut [u8], offset: usize) -> usize {
        let count = buffer.len().min(self.length.saturating_sub(offset));
        let mut done = 0;
        while done < count {
            let (number, start) = ((offset + done) / PAGE_BYTES, (offset + done) % PAGE_BYTES);
            let step = (PAGE_BYTES - start).min(count - done);
            let Some(page) = self.pages.get(number) else { break };
            page.read(&mut buffer[done..done + step], start);
            done += step;
        }
        done
    }

    /// Writes `bytes` at `offset`, and extends the file if necessary. A page that is overwritten
    /// completely shares its memory with `bytes`.
    pub(super) fn write(&mut self, offset: usize, bytes: &Bytes) {
        self.extend_to(offset + bytes.len());
        let pages = Arc::make_mut(&mut self.pages);
        let mut done = 0;
        while done < bytes.len() {
            let (number, start) = ((offset + done) / PAGE_BYTES, (offset + done) % PAGE_BYTES);
            let step = (PAGE_BYTES - start).min(bytes.len() - done);
            let Some(page) = pages.get_mut(number) else { break };
            *page = match step {
                PAGE_BYTES => Page::new(bytes.slice(done..done + step)),
                _ => page.with_write(start, &bytes[done..done + step]),
            };
            done += step;
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright_core::Random;

    use super::*;

    #[test]
    fn pages_behave_like_a_vector() {
        let (mut pages, mut plain) = (FilePages::default(), Vec::new());
        let mut random = Random::new(1);
        for round in 0..500 {
            let offset = random.below(3 * PAGE_BYTES as u64) as usize;
            let end = offset + 1 + random.below(2 * PAGE_BYTES as u64) as usize;
            let byte = [0, 0, 7][random.below(3) as usize];
            plain.resize(end.max(plain.len()), 0);
            plain[offset..end].fill(byte);
            pages.write(offset, &Bytes::copy_from_slice(&plain[offset..end]));
            let at = random.below(4 * PAGE_BYTES as u64) as usize;
            let mut read = vec![9; 2 * PAGE_BYTES];
            let count = pages.read(&mut read, at);
            let expected = plain.get(at..).unwrap_or_default();
            assert_eq!(count, expected.len().min(read.len()), "round {round}");
            assert!(read[..count] == expected[..count], "round {round}: {count} bytes from {at}");
        }
    }

    #[test]
    fn a_copy_keeps_its_contents() {
        let mut pages = FilePages::default();
        pages.write(PAGE_BYTES - 2, &Bytes::from_static(b"four"));
        let copy = pages.clone();
        assert!(copy.shares_pages_with(&pages));
        pages.write(PAGE_BYTES - 1, &Bytes::from_static(b"!!"));
        assert!(!copy.shares_pages_with(&pages));
        let mut read = [0; 6];
        assert_eq!(pages.read(&mut read, PAGE_BYTES - 3), 5, "the end of the file");
        assert_eq!(&read[..5], b"\0f!!r");
        assert_eq!(copy.read(&mut read, PAGE_BYTES - 2), 4);
        assert_eq!(&read[..4], b"four");
        assert_eq!(pages.read(&mut read, 3 * PAGE_BYTES), 0);
    }
}
