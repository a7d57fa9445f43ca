//! The file `FEED`, which keeps the recently applied commands across a graceful restart.
//!
//! The member works without this file, so it is overwritten in place. The checksum reveals a torn write.

use std::io;

use super::DataDir;
use crate::disk::{read_file, remove_file_if_exists, write_file};
use crate::format::le;

pub(super) const FEED_NAME: &str = "FEED";
const MAGIC: [u8; 8] = *b"RAFTFEED";
const VERSION: u16 = 1;
const VERSION_AT: usize = 8;
const CHECKSUM_AT: usize = 12;
const HEADER_BYTES: usize = 16;

impl DataDir {
    /// Durably replaces the contents of the file `FEED`.
    pub fn write_feed(&self, contents: &[u8]) -> io::Result<()> {
        let mut bytes = [&[0; HEADER_BYTES], contents].concat();
        le::put(&mut bytes, 0, &MAGIC);
        le::put(&mut bytes, VERSION_AT, &VERSION.to_le_bytes());
        let checksum = le::crc_without(&bytes, CHECKSUM_AT);
        le::put_u32(&mut bytes, CHECKSUM_AT, checksum);
        if let Err(error) = write_file(&*self.disk, FEED_NAME, &bytes) {
            // A partial file would only take space on a disk that may be full.
            let _removed = remove_file_if_exists(&*self.disk, FEED_NAME);
            return Err(error);
        }
        self.disk.sync_dir(".")
    }

    /// Returns the contents of the file `FEED`, or `None` if there is no such file. A file that is
    /// larger than `bytes_max` counts as corrupt.
    pub fn read_feed(&self, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
        let mut bytes = match read_file(&*self.disk, FEED_NAME, bytes_max) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read?,
        };
        let is_valid = bytes.len() >= HEADER_BYTES
            && bytes.starts_with(&MAGIC)
            && le::u16_at(&bytes, VERSION_AT) == VERSION
            && le::u32_at(&bytes, CHECKSUM_AT) == le::crc_without(&bytes, CHECKSUM_AT);
        if !is_valid {
            let what = "it is corrupt or has an unknown version";
            return Err(io::Error::new(io::ErrorKind::InvalidData, what));
        }
        bytes.drain(..HEADER_BYTES);
        Ok(Some(bytes))
    }
}
