//! Appends the server's log to a file, and rotates that file by size.
//!
//! The settings and the names of old files are those of etcd, which uses the Go library lumberjack,
//! so that existing cleanup jobs keep working. For example, a full `etcd.log` is renamed to
//! `etcd-2027-01-31T14-05-00.000.log`, and may then be compressed to a file that ends in `.log.gz`.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, fchown};
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::civil::DateTime;
use jiff::tz::TimeZone;
use jiff::{SignedDuration, Timestamp};
use serde::Deserialize;
use serde_json::Value;

const TIME_FORMAT: &str = "%Y-%m-%dT%H-%M-%S%.3f";

/// The size at which a file is rotated if `maxsize` is not set, in MiB.
const DEFAULT_MIB: u64 = 100;

/// The settings of `--log-rotation-config-json`. A number of zero or less selects the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Rotation {
    /// The size at which the file is rotated, in MiB.
    maxsize: i64,
    /// How many days to keep old files. The default is forever.
    maxage: i64,
    /// How many old files to keep. The default is all of them.
    maxbackups: i64,
    /// Whether the names of old files have the local time instead of UTC.
    localtime: bool,
    compress: bool,
}

/// An open log file.
#[derive(Debug)]
pub(super) struct LogFile {
    pub(super) path: PathBuf,
    file: File,
    rotation: Option<Rotation>,
}

impl Rotation {
    /// The default for the audit log, which bounds it to about 1 GiB.
    pub(crate) const OF_AUDIT_LOG: Self =
        Self { maxsize: 100, maxage: 0, maxbackups: 10, localtime: false, compress: false };

    /// Parses the settings. As in Go, their names are case-insensitive.
    pub(crate) fn parse(json: &str) -> Result<Self, String> {
        let parse = || {
            let given: BTreeMap<String, Value> = serde_json::from_str(json)?;
            let given = given.into_iter().filter(|(_, value)| !value.is_null());
            serde_json::from_value(
                given.map(|(name, value)| (name.to_lowercase(), value)).collect(),
            )
        };
        parse().map_err(|error| error.to_string())
    }

    fn bytes_max(self) -> u64 {
        positive(self.maxsize).unwrap_or(DEFAULT_MIB).saturating_mul(1 << 20)
    }

    fn time(self, now: Timestamp) -> DateTime {
        now.to_zoned_datetime(if self.localtime { TimeZone::system() } else { TimeZone::UTC })
            .datetime()
    }
}

fn positive(number: i64) -> Option<u64> {
    (number > 0).then_some(number.unsigned_abs())
}

fn append_to(path: &Path, mode: u32) -> io::Result<File> {
    File::options().create(true).append(true).mode(mode).open(path)
}

fn compress(from: &Path, to: File) -> io::Result<()> {
    let mut encoder = GzEncoder::new(to, Compression::fast());
    io::copy(&mut File::open(from)?, &mut encoder)?;
    encoder.finish()?.sync_all()
}

impl LogFile {
    pub(super) fn open(path: &Path, rotation: Option<Rotation>) -> io::Result<Self> {
        let mut mode = 0o666;
        if rotation.is_some() {
            fs::create_dir_all(path.parent().unwrap_or(path))?;
            mode = 0o600;
        }
        let file = Self { path: path.into(), file: append_to(path, mode)?, rotation };
        if let Some(rotation) = rotation {
            // The next rotation tries again, and reports its error.
            let _removed = file.remove_old_files(rotation, rotation.time(Timestamp::now()));
        }
        Ok(file)
    }

    /// Appends a line. If the rotation fails, the line is still written, and the error is returned.
    pub(super) fn write(&mut self, line: impl AsRef<[u8]>, now: Timestamp) -> io::Result<()> {
        let line = line.as_ref();
        let mut rotated = Ok(());
        if let Some(rotation) = self.rotation {
            // Ask for the size each time, because another program may have truncated the file.
            let bytes = self.file.metadata()?.len();
            if bytes > 0 && bytes + line.len() as u64 > rotation.bytes_max() {
                rotated = self.rotate(rotation, now);
            }
        }
        self.file.write_all(line).and(rotated)
    }

    /// Opens the path again if another program has renamed or removed the file.
    pub(super) fn reopen_if_moved(&mut self) -> io::Result<()> {
        let open = self.file.metadata()?;
        let is_same = |it: fs::Metadata| (it.dev(), it.ino()) == (open.dev(), open.ino());
        if !fs::metadata(&self.path).is_ok_and(is_same) {
            self.file = append_to(&self.path, open.mode() & 0o777)?;
        }
        Ok(())
    }

    /// Returns what precedes and what follows the time in the name of an old file.
    fn name_parts(&self) -> (String, String) {
        let name = self.path.file_name().unwrap_or_default().to_string_lossy();
        let (stem, extension) = name.split_at(name.rfind('.').unwrap_or(name.len()));
        (format!("{stem}-"), extension.into())
    }

    fn rotate(&mut self, rotation: Rotation, now: Timestamp) -> io::Result<()> {
        let (prefix, suffix) = self.name_parts();
        let now = rotation.time(now);
        // The names decide which files are kept, so they must ascend even if the clock does not.
        let next = |(time, _): (DateTime, _)| time.saturating_add(SignedDuration::from_millis(1));
        let time = self.list_old_files()?.pop().map_or(now, next).max(now);
        let name = format!("{prefix}{}{suffix}", time.strftime(TIME_FORMAT));
        let old = self.path.with_file_name(&name);
        let metadata = self.file.metadata()?;
        let mode = metadata.mode() & 0o777;
        // The operator may have removed the file.
        let exists = self.path.try_exists()?;
        if exists {
            fs::rename(&self.path, &old)?;
        }
        self.file = append_to(&self.path, mode)?;
        // Only root may give a file away. For anyone else, the new file has a usable owner already.
        let _kept = fchown(&self.file, Some(metadata.uid()), Some(metadata.gid()));
        self.remove_old_files(rotation, now)?;
        if exists && rotation.compress {
            let path = old.with_file_name(name + ".gz");
            let compressed = compress(&old, append_to(&path, mode)?);
            // A partial copy could keep the disk full.
            fs::remove_file(if compressed.is_ok() { old } else { path })?;
            compressed?;
        }
        Ok(())
    }

    /// Returns the old files with the times in their names, oldest first.
    fn list_old_files(&self) -> io::Result<Vec<(DateTime, PathBuf)>> {
        let (prefix, suffix) = self.name_parts();
        let mut old_files = Vec::new();
        for entry in fs::read_dir(self.path.with_file_name("."))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if let Some(rest) = name.strip_prefix(&prefix)
                && let Some(time) = rest.strip_suffix(".gz").unwrap_or(rest).strip_suffix(&suffix)
                && let Ok(time) = DateTime::strptime(TIME_FORMAT, time)
            {
                old_files.push((time, entry.path()));
            }
        }
        old_files.sort_unstable();
        Ok(old_files)
    }

    fn remove_old_files(&self, rotation: Rotation, now: DateTime) -> io::Result<()> {
        let count_max = positive(rotation.maxbackups).unwrap_or(u64::MAX);
        let days = positive(rotation.maxage).unwrap_or(u64::MAX).min(u32::MAX.into());
        let age_max = SignedDuration::from_hours(days as i64 * 24);
        for (newer_count, (time, path)) in (0..).zip(self.list_old_files()?.iter().rev()) {
            if newer_count >= count_max || now.duration_since(*time) > age_max {
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use flate2::read::GzDecoder;

    use super::*;

    /// Writes a line of 600 KiB on each of five days, and returns the names of the resulting files.
    fn files_after_five_days(dir: &Path, settings: &str) -> Vec<String> {
        fs::write(dir.join("etcd-other.log"), "").unwrap();
        let rotation = Rotation::parse(settings).unwrap();
        let mut file = LogFile::open(&dir.join("etcd.log"), Some(rotation)).unwrap();
        for day in 1..=5 {
            let now = format!("2027-01-0{day}T14:05:00Z").parse().unwrap();
            file.write(day.to_string().repeat(600 << 10), now).unwrap();
        }
        let names = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().file_name());
        let mut names: Vec<_> = names.map(|name| name.into_string().unwrap()).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn files_with_a_future_date_do_not_displace_newer_ones() {
        let dir = tempfile::tempdir().unwrap();
        for day in [1, 2] {
            fs::write(dir.path().join(format!("etcd-2037-01-0{day}T00-00-00.000.log")), "")
                .unwrap();
        }
        let names = files_after_five_days(dir.path(), r#"{"maxsize":1,"maxbackups":2}"#);
        let first_bytes = [0, 1].map(|at| fs::read(dir.path().join(&names[at])).unwrap()[0]);
        assert_eq!(&first_bytes, b"34");
    }

    #[test]
    fn old_files_are_limited_by_number_or_age_and_can_be_compressed() {
        for (settings, ending) in [
            (r#"{"maxsize":1,"maxbackups":2}"#, ""),
            (r#"{"MaxSize":1,"maxage":1,"compress":true}"#, ".gz"),
        ] {
            let dir = tempfile::tempdir().unwrap();
            let old = |day| format!("etcd-2027-01-0{day}T14-05-00.000.log{ending}");
            let expected = [&*old(4), &old(5), "etcd-other.log", "etcd.log"];
            assert_eq!(files_after_five_days(dir.path(), settings), expected);
            let mut text = fs::read(dir.path().join(old(5))).unwrap();
            if !ending.is_empty() {
                GzDecoder::new(&*std::mem::take(&mut text)).read_to_end(&mut text).unwrap();
            }
            assert!(text == [b'4'; 600 << 10]);
        }
    }
}
