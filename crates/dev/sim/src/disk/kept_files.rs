//! The files of the kept history on a simulated disk. No member depends on them, so unlike other files,
//! they may be lost or corrupted on any number of disks.

use bytes::Bytes;
use raftwright_core::Random;
use raftwright_log::KEPT_DIR;

use super::{STATE_FILE, SimulatedDisk, directory};
use crate::lock;
use crate::world::random::choose;

impl SimulatedDisk {
    /// Sets whether a server can keep a file as a hard link, instead of a copy.
    pub(crate) fn set_hard_links(&self, has_hard_links: bool) {
        lock(&self.0).has_hard_links = has_hard_links;
    }

    /// Returns the size of the kept files in bytes, without their list.
    pub(crate) fn kept_bytes(&self) -> u64 {
        let state = lock(&self.0);
        let is_kept = |name: &&String| name.starts_with(KEPT_DIR) && name.ends_with(STATE_FILE);
        state.names.keys().filter(is_kept).map(|name| state.file_length(name)).sum()
    }

    /// Deletes a kept file or the list of those files, or flips a bit in it. Returns its name.
    pub(crate) fn corrupt_kept_file(&self, random: &mut Random) -> Option<String> {
        let state = &mut *lock(&self.0);
        let kept = state.names.iter().filter(|(name, _)| directory(name) == KEPT_DIR);
        let durable = kept.filter(|(name, id)| state.durable_names.get(*name) == Some(id));
        let candidates = Vec::from_iter(durable.map(|(name, id)| (name.clone(), *id)));
        let (name, id) = choose(random, &candidates)?.clone();

        // A checkpoint may still need the same file under another name.
        let mut names = state.names.iter().chain(&state.durable_names);
        let is_shared = names.any(|(other, of)| *of == id && *other != name);
        let file = state.files.get_mut(&id)?;
        if is_shared || file.durable.length() == 0 || random.below(2) == 0 {
            state.names.remove(&name);
            state.durable_names.remove(&name);
        } else {
            let (at, mut byte) = (random.below(file.durable.length() as u64) as usize, [0]);
            file.durable.read(&mut byte, at);
            file.durable.write(at, &Bytes::from(vec![byte[0] ^ (1 << random.below(8))]));
            file.drop_cache();
        }
        Some(name)
    }
}
