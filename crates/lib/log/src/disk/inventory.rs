//! Detects that someone else has deleted, truncated or replaced the log or the identity of a data
//! directory. A member cannot recreate its log. It keeps its identity in memory, and can write it
//! again. [`Snapshots::check`](crate::Snapshots::check) covers the snapshots.
//!
//! Writes and fsyncs to an open file succeed even after the file was deleted, and so do those to a
//! directory that was renamed or is hidden under a mount. The data is then missing at the next
//! startup. The inventory therefore lists the files that this process expects, and compares them
//! with what their paths lead to.
//!
//! The check runs concurrently with the process's own changes, and neither waits for the other's
//! I/O. The process removes a file from the inventory *before* it removes or renames the file, and
//! a file that fails the check counts only if the same entry is still listed afterwards:
//!
//! ```text
//! check                            helper thread
//! copies entry 7, wal/05.seg
//!                                  removes entry 7, and then deletes wal/05.seg
//! finds that wal/05.seg is missing
//! finds that entry 7 is gone, so nothing was lost
//! ```

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use super::RealFile;
use crate::format::segment::{WAL_DIR, segment_number};

/// The files that identify the member. A restart needs them.
pub(super) const IDENTITY: [&str; 2] = ["NODE", "KEY"];

/// The files that this process expects in its data directory.
#[derive(Debug, Default)]
pub(super) struct Inventory(Mutex<Files>);

#[derive(Debug, Default)]
struct Files {
    by_name: BTreeMap<String, Expected>,
    last_number: u64,
}

#[derive(Clone, Debug)]
struct Expected {
    /// Distinguishes this entry from earlier and later entries of the same name.
    number: u64,
    /// The handles that this process has opened. Only open files are compared by inode number,
    /// because some file systems renumber files that nobody has open.
    handles: Vec<Weak<RealFile>>,
    /// The largest size that the file was seen to have. This process never shrinks a listed file.
    bytes: u64,
    /// The contents of an [`IDENTITY`] file, which is not kept open, and never changes in place.
    contents: Option<Vec<u8>>,
}

impl Inventory {
    /// Adds a file of the directory `root`. Temporary files are listed too, although they are not
    /// checked, so that their handles are known after a rename.
    pub(super) fn add(&self, root: &Path, name: &str, handles: Vec<Weak<RealFile>>) {
        if !IDENTITY.contains(&name) && !Path::new(name).starts_with(WAL_DIR) {
            return;
        }
        // If the file cannot be examined now, the checks have less to compare it with.
        let bytes = root.join(name).metadata().map_or(0, |found| found.len());
        let read = |name| fs::read(root.join(name)).ok().filter(|contents| !contents.is_empty());
        let contents = if IDENTITY.contains(&name) { read(name) } else { None };
        // A new key is still empty when it is added, and is complete before `NODE` is written.
        let key = if name == "NODE" { read("KEY") } else { None };

        let mut files = self.files();
        files.last_number += 1;
        let number = files.last_number;
        files.by_name.insert(name.into(), Expected { number, handles, bytes, contents });
        if let Some(expected) = files.by_name.get_mut("KEY").filter(|it| it.contents.is_none()) {
            expected.contents = key;
        }
    }

    /// Removes a file, or a directory with all its files. Returns the handles of the file if it was
    /// listed.
    pub(super) fn remove(&self, name: &str) -> Option<Vec<Weak<RealFile>>> {
        let mut files = self.files();
        if name == WAL_DIR {
            files.by_name.retain(|file, _| !Path::new(file).starts_with(name));
        }
        files.by_name.remove(name).map(|expected| expected.handles)
    }

    /// Returns the number of the file's current entry.
    pub(super) fn entry_number(&self, name: &str) -> Option<u64> {
        self.files().by_name.get(name).map(|expected| expected.number)
    }

    /// Records a new handle. `number` is the file's entry number from before the handle was opened.
    /// If it has changed, the handle may belong to a file that this process has replaced since.
    pub(super) fn add_handle(&self, name: &str, number: Option<u64>, handle: &Arc<RealFile>) {
        if let Some(expected) = self.files().by_name.get_mut(name)
            && Some(expected.number) == number
        {
            expected.handles.retain(|handle| handle.strong_count() > 0);
            expected.handles.push(Arc::downgrade(handle));
        }
    }

    /// Describes the first loss that it finds. `directory` is the open directory, and `root` is the
    /// absolute path at which a restart would look for it.
    pub(super) fn find_loss(&self, root: &Path, directory: impl AsFd) -> Option<String> {
        self.find_loss_among(root, directory, is_needed)
    }

    /// Returns the name, the entry number and the contents of each lost [`IDENTITY`] file. Returns
    /// nothing if anything else is lost too, because the identity is of no use without its log.
    pub(super) fn lost_identity(
        &self,
        root: &Path,
        directory: impl AsFd,
    ) -> Vec<(&'static str, u64, Vec<u8>)> {
        let is_log = |name: &str| is_needed(name) && !IDENTITY.contains(&name);
        if self.find_loss_among(root, directory, is_log).is_some() {
            return Vec::new();
        }
        let if_lost = |name: &'static str| {
            let expected = self.files().by_name.get(name)?.clone();
            let is_lost = expected.check(&root.join(name)).is_err();
            Some((name, expected.number, expected.contents.filter(|_| is_lost)?))
        };
        IDENTITY.into_iter().filter_map(if_lost).collect()
    }

    /// Runs `replace` if `name` still has the entry `number`, and returns `false` otherwise. Holds
    /// the lock meanwhile, so that old contents never replace what this process has written since.
    pub(super) fn replace_if_current(
        &self,
        name: &str,
        number: u64,
        replace: impl FnOnce() -> rustix::io::Result<()>,
    ) -> rustix::io::Result<bool> {
        let mut files = self.files();
        let Some(expected) = files.by_name.get_mut(name).filter(|it| it.number == number) else {
            return Ok(false);
        };
        replace()?;
        expected.handles.clear();
        Ok(true)
    }

    fn find_loss_among(
        &self,
        root: &Path,
        directory: impl AsFd,
        is_checked: impl Fn(&str) -> bool,
    ) -> Option<String> {
        if let Err(loss) = compare(root, [directory]) {
            return Some(loss);
        }
        let mut expected = self.files().by_name.clone();
        expected.retain(|name, _| is_checked(name));
        expected.into_iter().find_map(|(name, expected)| {
            let checked = expected.check(&root.join(&name));
            let mut files = self.files();
            let current = files.by_name.get_mut(&name).filter(|it| it.number == expected.number)?;
            checked.map(|bytes| current.bytes = current.bytes.max(bytes)).err()
        })
    }

    fn files(&self) -> MutexGuard<'_, Files> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Expected {
    /// Returns the current size of the file at `path`, or describes its loss.
    fn check(&self, path: &Path) -> Result<u64, String> {
        let open: Vec<_> = self.handles.iter().filter_map(Weak::upgrade).collect();
        let Some(found) = compare(path, open.iter().map(|open| &open.file))? else {
            return Ok(self.bytes);
        };
        if found.len() < self.bytes {
            return Err(format!("{} was truncated", path.display()));
        }
        // An error does not show that the contents have changed.
        let differs = |contents: &Vec<u8>| fs::read(path).is_ok_and(|found| found != *contents);
        if self.contents.as_ref().is_some_and(differs) {
            return Err(format!("{} was overwritten or replaced", path.display()));
        }
        Ok(found.len())
    }
}

/// Returns `true` if a restart reads this file. Anyone may remove temporary and foreign files.
fn is_needed(name: &str) -> bool {
    match name.split_once('/') {
        Some((WAL_DIR, file)) => segment_number(file).is_some(),
        _ => IDENTITY.contains(&name),
    }
}

/// Describes the loss if `path` now leads to another directory. A path that leads nowhere is not a
/// loss, because a deployment may have removed a link or the old working directory.
pub(super) fn find_redirection(path: &Path, directory: impl AsFd) -> Option<String> {
    // An error does not show that the path leads elsewhere.
    let Ok(found) = path.metadata() else { return None };
    find_replacement(path, &found, [directory])
}

/// Describes the loss if `path` does not exist, or is not the file that `handles` have open.
/// Otherwise returns the file's metadata, if it is available.
fn compare(
    path: &Path,
    handles: impl IntoIterator<Item = impl AsFd>,
) -> Result<Option<Metadata>, String> {
    let found = match path.metadata().map_err(|error| error.kind()) {
        Ok(found) => found,
        Err(ErrorKind::NotFound | ErrorKind::NotADirectory | ErrorKind::StaleNetworkFileHandle) => {
            return Err(format!("{} was deleted, renamed or mounted over", path.display()));
        }
        // Other errors do not show that the file is gone. If the disk fails, so will the next write.
        Err(_) => return Ok(None),
    };
    find_replacement(path, &found, handles).map_or(Ok(Some(found)), Err)
}

/// Describes the loss if the file that was `found` at `path` is not the one that `handles` have open.
fn find_replacement(
    path: &Path,
    found: &Metadata,
    handles: impl IntoIterator<Item = impl AsFd>,
) -> Option<String> {
    let found = (found.dev(), found.ino());
    #[allow(clippy::unnecessary_cast, reason = "the types depend on the platform")]
    let is_other = |open: rustix::fs::Stat| (open.st_dev as u64, open.st_ino as u64) != found;
    // An error does not show that the file was replaced.
    let is_replaced = handles.into_iter().any(|open| rustix::fs::fstat(open).is_ok_and(is_other));
    is_replaced.then(|| format!("{} was replaced or mounted over", path.display()))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;
    use std::path::Path;
    use std::sync::Arc;

    use crate::{Disk, DiskFile, RealDisk};

    /// Returns a directory with files from an earlier process, and with an open segment.
    fn directory(root: &Path) -> (RealDisk, Arc<dyn DiskFile>) {
        fs::create_dir_all(root.join("wal")).unwrap();
        fs::write(root.join("wal/01.seg"), "spare").unwrap();
        fs::write(root.join("NODE"), "n1").unwrap();
        fs::write(root.join("KEY"), "key").unwrap();
        let disk = RealDisk::open(root).unwrap();
        disk.expect_present_files().unwrap();
        disk.create_dir("snap").unwrap();
        let segment = disk.create("wal/00.tmp").unwrap();
        disk.rename("wal/00.tmp", "wal/00.seg").unwrap();
        segment.write_at(&[b"grown"], 0).unwrap();
        assert_eq!(disk.find_loss(), None);
        (disk, segment)
    }

    #[test]
    fn changes_by_other_processes_are_detected_as_lost_files() {
        let loss_after = |change: fn(&Path) -> std::io::Result<()>| {
            let temp = tempfile::tempdir().unwrap();
            let root = temp.path().join("member");
            let (disk, _segment) = directory(&root);
            change(&root).unwrap();
            disk.find_loss().expect("a loss")
        };
        assert!(loss_after(|root| fs::remove_dir_all(root)).contains("member was deleted"));
        let renamed = loss_after(|root| fs::rename(root, root.with_extension("old")));
        assert!(renamed.contains("member was deleted, renamed"));
        assert!(loss_after(|root| fs::remove_file(root.join("wal/01.seg"))).contains("01.seg"));
        assert!(loss_after(|root| fs::write(root.join("wal/00.seg"), "g")).contains("truncated"));
        assert!(loss_after(|root| fs::write(root.join("wal/01.seg"), "")).contains("truncated"));
        assert!(loss_after(|root| fs::remove_file(root.join("KEY"))).contains("KEY was deleted"));
        assert!(loss_after(|root| fs::write(root.join("NODE"), "n2")).contains("overwritten"));
        assert!(loss_after(|root| fs::rename(root.join("wal"), root.join("old"))).contains("wal"));
        let copied = loss_after(|root| {
            fs::copy(root.join("wal/00.seg"), root.join("copy"))?;
            fs::rename(root.join("copy"), root.join("wal/00.seg"))
        });
        assert!(copied.contains("wal/00.seg was replaced"), "{copied}");
    }

    #[test]
    fn the_identity_is_rewritten_only_beside_an_intact_log() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        let disk = RealDisk::open(temp.path()).unwrap();
        disk.create("KEY").unwrap().write_at(&[b"key"], 0).unwrap();
        disk.create("NODE.tmp").unwrap().write_at(&[b"n1"], 0).unwrap();
        disk.rename("NODE.tmp", "NODE").unwrap();
        disk.create_dir("wal").unwrap();
        disk.create("wal/00.seg").unwrap();
        assert!(!disk.rewrite_identity().unwrap());

        fs::remove_file(at("KEY")).unwrap();
        fs::write(at("NODE"), "n3").unwrap();
        assert!(disk.rewrite_identity().unwrap());
        assert_eq!(disk.find_loss(), None);
        assert_eq!(fs::read_to_string(at("KEY")).unwrap(), "key");
        assert_eq!(fs::read_to_string(at("NODE")).unwrap(), "n1");

        fs::remove_file(at("NODE")).unwrap();
        fs::remove_file(at("wal/00.seg")).unwrap();
        assert!(!disk.rewrite_identity().unwrap() && !at("NODE").exists());
    }

    #[test]
    fn only_files_that_cannot_be_recreated_can_be_lost() {
        let temp = tempfile::tempdir().unwrap();
        let (disk, _segment) = directory(temp.path());
        let is_loss = |name: &str| {
            disk.create(name).unwrap();
            fs::remove_file(temp.path().join(name)).unwrap();
            disk.find_loss().is_some()
        };
        for name in ["snap/1-1", "snap/00000000000000ab.data", "wal/02.tmp", "wal/.nfs01"] {
            assert!(!is_loss(name), "{name}");
        }
        assert!(is_loss("wal/02.seg"));
    }

    #[test]
    fn a_broken_symlink_counts_as_lost_files_only_if_it_points_elsewhere() {
        let temp = tempfile::tempdir().unwrap();
        let at = |name: &str| temp.path().join(name);
        for name in ["release", "data", "other"] {
            fs::create_dir(at(name)).unwrap();
        }
        symlink(at("data"), at("link")).unwrap();
        let (disk, _segment) = directory(&at("release/../link"));
        fs::remove_dir(at("release")).unwrap();
        fs::remove_file(at("link")).unwrap();
        assert_eq!(disk.find_loss(), None);

        fs::create_dir(at("release")).unwrap();
        symlink(at("other"), at("link")).unwrap();
        assert!(disk.find_loss().expect("a loss").contains("link was replaced"));
    }

    #[test]
    fn changes_by_this_process_are_not_losses() {
        let temp = tempfile::tempdir().unwrap();
        let (disk, _segment) = directory(temp.path());
        let _reader = disk.open_for_reading("NODE").unwrap();
        disk.create("NODE.tmp").unwrap().write_at(&[b"n"], 0).unwrap();
        disk.rename("NODE.tmp", "NODE").unwrap();
        assert_eq!(disk.find_loss(), None);
        disk.remove_gradually("wal/01.seg").unwrap();
        disk.rename("wal", "old").unwrap();
        assert_eq!(disk.find_loss(), None);
    }
}
