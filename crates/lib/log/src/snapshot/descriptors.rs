//! A cache of file descriptors, so that a state machine can use more files than the process may
//! have open.
//!
//! A [`Handle`] refers to a state file by its name. If more handles have a descriptor than the
//! cache's capacity allows, the least recently used descriptor is closed, and the handle's next read
//! opens the file again. Two rules keep a file readable for as long as it has a handle:
//!
//! - A file that no snapshot lists anymore is *obsolete*. It keeps its name until its last handle is
//!   dropped.
//! - If someone else has deleted a file, its descriptor is not closed, because it may lead to the
//!   last copy of the data. Such a descriptor does not count toward the capacity.
//!
//! # Example
//!
//! ```text
//! capacity 2                         open    on disk
//! a view reads A, B and C            B C     A B C
//! LSM compaction merges them into D  C D     A B C D
//! a snapshot lists only D            C D     A B C D    A, B and C are obsolete
//! the view reads A again             D A     A B C D
//! the view is dropped                D       D
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, OnceLock};

use super::locked;
use super::state_file::state_file_name;
use crate::disk::{Disk, DiskFile};
use crate::error::lacks_descriptors;

/// The handles of one directory's state files, and their descriptors.
#[derive(Debug)]
pub(super) struct DescriptorCache {
    disk: Arc<dyn Disk>,
    capacity: usize,
    /// Every read takes this lock, so it is never held during I/O.
    table: Mutex<Table>,
    /// Names of the files to remove with their last handle. The lock is held during that removal,
    /// so that [`Self::keep`] returns only when the file is either safe or gone.
    obsolete: Mutex<BTreeSet<String>>,
    /// The directory to which a repair has moved `snap/`.
    moved_to: OnceLock<String>,
}

/// One user's access to a state file. Users do not share descriptors, so that a new user, such as
/// the scrub, sees the file that a restart would find under this name.
#[derive(Debug)]
pub(super) struct Handle {
    cache: Arc<DescriptorCache>,
    key: Key,
}

/// The name of a state file, and a number that distinguishes its handles.
type Key = (u64, u64);

#[derive(Debug, Default)]
struct Table {
    /// All handles, each with its descriptor if it has one.
    handles: BTreeMap<Key, Option<Descriptor>>,
    /// The handles whose descriptors may be closed, by [`Descriptor::used_at`].
    by_use: BTreeMap<u64, Key>,
    /// The source of the numbers of handles and of uses.
    clock: u64,
}

#[derive(Debug)]
struct Descriptor {
    file: Arc<dyn DiskFile>,
    used_at: u64,
}

impl DescriptorCache {
    pub(super) fn new(disk: Arc<dyn Disk>) -> Arc<Self> {
        Arc::new(Self {
            capacity: disk.open_files_max(),
            disk,
            table: Mutex::default(),
            obsolete: Mutex::default(),
            moved_to: OnceLock::new(),
        })
    }

    pub(super) const fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns `true` if another descriptor fits without closing one.
    pub(super) fn has_room(&self) -> bool {
        locked(&self.table).by_use.len() < self.capacity
    }

    /// Returns a new handle for the state file `name`, without opening the file.
    pub(super) fn handle(self: &Arc<Self>, name: u64) -> Handle {
        let mut table = locked(&self.table);
        let key = (name, table.tick());
        table.handles.insert(key, None);
        Handle { cache: Arc::clone(self), key }
    }

    /// Marks the state file `name` as obsolete if it has a handle. Returns `false` if it has none,
    /// and the caller must then remove the file.
    pub(super) fn remove_with_last_handle(&self, name: u64) -> bool {
        let mut obsolete = locked(&self.obsolete);
        let has_handle = self.has_handle(name);
        if has_handle {
            obsolete.insert(state_file_name(name));
        }
        has_handle
    }

    fn has_handle(&self, name: u64) -> bool {
        locked(&self.table).of_file(name).next().is_some()
    }

    /// Cancels the removal of an obsolete file, because a snapshot may list it again.
    pub(super) fn keep(&self, file_name: &str) {
        locked(&self.obsolete).remove(file_name);
    }

    /// Records that `snap/` is now in the directory `dir`. The old names belong to a new `snap/`,
    /// from which this cache must not remove anything.
    pub(super) fn note_move(&self, dir: &str) {
        self.moved_to.get_or_init(|| dir.into());
        locked(&self.obsolete).clear();
    }

    /// Calls `open`. While the process is out of descriptors, closes a cached one and tries again.
    pub(super) fn making_room<T>(&self, open: impl Fn() -> io::Result<T>) -> io::Result<T> {
        loop {
            match open() {
                Err(error) if lacks_descriptors(&error) && self.close_one() => {}
                result => return result,
            }
        }
    }

    /// Closes the least recently used descriptor. Returns `false` if none can be closed.
    fn close_one(&self) -> bool {
        loop {
            let Some((_, key)) = locked(&self.table).by_use.pop_first() else { return false };
            if !self.is_missing(key.0) {
                // The descriptor is closed after the lock is released, or when a read that is
                // using it has finished.
                let _closed = locked(&self.table).handles.get_mut(&key).and_then(Option::take);
                return true;
            }
        }
    }

    pub(super) fn is_missing(&self, name: u64) -> bool {
        let size = self.find(name, |name| self.disk.file_bytes(name));
        matches!(size, Err(error) if error.kind() == io::ErrorKind::NotFound)
    }

    /// Calls `access` with the name under which the state file `name` exists.
    fn find<T>(&self, name: u64, access: impl Fn(&str) -> io::Result<T>) -> io::Result<T> {
        let name = state_file_name(name);
        match (access(&name), self.moved_to.get()) {
            (Err(error), Some(dir)) if error.kind() == io::ErrorKind::NotFound => {
                access(&format!("{dir}/{name}"))
            }
            (result, _) => result,
        }
    }
}

impl Handle {
    /// Returns the handle's descriptor if it has one, and counts that as a use.
    pub(super) fn cached(&self) -> Option<Arc<dyn DiskFile>> {
        let mut table = locked(&self.cache.table);
        let now = table.tick();
        let Table { handles, by_use, .. } = &mut *table;
        let descriptor = handles.get_mut(&self.key)?.as_mut()?;
        if by_use.remove(&descriptor.used_at).is_some() {
            descriptor.used_at = now;
            by_use.insert(now, self.key);
        }
        Some(Arc::clone(&descriptor.file))
    }

    /// Opens the file by its name, and caches the descriptor.
    pub(super) fn open(&self) -> io::Result<Arc<dyn DiskFile>> {
        let cache = &self.cache;
        let open = || cache.find(self.key.0, |name| cache.disk.open_for_reading(name));
        let file = cache.making_room(open)?;
        self.adopt(&file);
        Ok(file)
    }

    /// Creates `name` on the disk `to` as a hard link to the file.
    pub(super) fn link(&self, to: &dyn Disk, name: &str) -> io::Result<()> {
        self.cache.find(self.key.0, |source| to.link(&self.cache.disk.path(source), name))
    }

    /// Shares the descriptor of another handle of the same file, if any has one.
    pub(super) fn share(&self) -> Option<Arc<dyn DiskFile>> {
        let table = locked(&self.cache.table);
        let file = Arc::clone(&table.of_file(self.key.0).flatten().last()?.file);
        drop(table);
        self.adopt(&file);
        Some(file)
    }

    /// Caches `file` as the handle's descriptor, unless another thread was faster.
    pub(super) fn adopt(&self, file: &Arc<dyn DiskFile>) {
        let mut table = locked(&self.cache.table);
        let used_at = table.tick();
        if let Some(slot @ None) = table.handles.get_mut(&self.key) {
            *slot = Some(Descriptor { file: Arc::clone(file), used_at });
            table.by_use.insert(used_at, self.key);
        }
        let is_over_capacity = table.by_use.len() > self.cache.capacity;
        drop(table);
        if is_over_capacity {
            self.cache.close_one();
        }
    }
}

impl Drop for Handle {
    fn drop(&mut self) {
        let cache = &self.cache;
        let mut table = locked(&cache.table);
        let descriptor = table.handles.remove(&self.key).flatten();
        if let Some(descriptor) = &descriptor {
            table.by_use.remove(&descriptor.used_at);
        }
        drop(table);
        // Close the file before removing it, because an open file is not freed gradually.
        drop(descriptor);

        let name = state_file_name(self.key.0);
        let mut obsolete = locked(&cache.obsolete);
        if !cache.has_handle(self.key.0) && obsolete.remove(&name) {
            // Best effort: pruning after the next snapshot also removes the file.
            let _removed = cache.disk.remove_gradually(&name);
        }
    }
}

impl Table {
    const fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Returns the descriptor, or `None`, of each handle of the state file `name`.
    fn of_file(&self, name: u64) -> impl Iterator<Item = &Option<Descriptor>> {
        self.handles.range((name, 0)..=(name, u64::MAX)).map(|(_, descriptor)| descriptor)
    }
}
