//! Corrupts a server's write-ahead log (WAL) as a faulty disk or a power failure would. A test
//! selects the block to corrupt by a string that the block contains.

use std::fs;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use crate::log::format::{SECTOR, SECTOR_DATA, blocks, stored_at, u64_at};

/// A WAL block that contains a given string. It is the first match in the newest segment that has a
/// match.
pub struct Block {
    pub file: PathBuf,
    bytes: Range<usize>,
    text_at: usize,
    /// End of the last block in the file.
    used: usize,
}

impl Block {
    pub fn with(text: &str, dir: &Path) -> Self {
        let files = fs::read_dir(raftwright_log::member_dir(dir).join("wal")).expect("a log");
        let read = |file: PathBuf| Some((fs::read(&file).ok()?, file));
        let mut segments = Vec::from_iter(files.filter_map(|file| read(file.ok()?.path())));
        // Search the newest segment first. At startup, the server may copy blocks to a new segment,
        // and the originals in the old segment are then unused.
        segments.sort_by_key(|(bytes, _)| bytes.get(64..72).map(|number| u64_at(number, 0)));
        let found = segments.into_iter().rev().find_map(|(segment, file)| {
            let ranges =
                Vec::from_iter(blocks(&segment).iter().map(|it| it.offset..it.offset + it.length));
            let used = ranges.last()?.end;
            // The string may be split by a sector trailer.
            let sectors = segment[..used].chunks(SECTOR).map(|sector| &sector[..SECTOR_DATA]);
            let data = Vec::from_iter(sectors).concat();
            let text_at = stored_at(data.windows(text.len()).position(|it| it == text.as_bytes())?);
            let bytes = ranges.into_iter().find(|range| range.contains(&text_at))?;
            Some(Self { file, bytes, text_at, used })
        });
        found.unwrap_or_else(|| panic!("{text} is not in the log"))
    }

    /// Flips one bit in the string that selected this block.
    pub fn flip(&self) {
        let mut byte = [0];
        self.open().read_exact_at(&mut byte, self.text_at as u64).expect("read");
        self.open().write_all_at(&[byte[0] ^ 1], self.text_at as u64).expect("written");
    }

    /// Erases all later blocks, as if the server had been killed right after this write.
    pub fn as_last_write(&self) -> &Self {
        self.erase(self.bytes.end..self.used);
        self.remove_record_of_end();
        self
    }

    /// Erases the block's second sector, which simulates a torn write.
    pub fn tear(&self) {
        self.erase(self.bytes.start + 512..self.bytes.start + 1024);
    }

    /// Erases this block and all later ones.
    pub fn erase_to_end(&self) {
        self.erase(self.bytes.start..self.used);
    }

    /// Like [`Self::erase_to_end`], but leaves no trace outside the log either.
    pub fn forget(&self) {
        self.erase_to_end();
        self.remove_record_of_end();
    }

    fn remove_record_of_end(&self) {
        let member = self.file.ancestors().nth(2).expect("the member's directory");
        fs::write(member.join("END"), "").expect("emptied");
    }

    fn erase(&self, bytes: Range<usize>) {
        self.open().write_all_at(&vec![0; bytes.len()], bytes.start as u64).expect("written");
    }

    fn open(&self) -> fs::File {
        fs::File::options().read(true).write(true).open(&self.file).expect("a segment")
    }
}
