//! Tells the builds of an application apart, even if its author has not raised the version.

use std::any::type_name;
use std::hash::{DefaultHasher, Hash, Hasher};

use crate::StateMachine;

/// Returns a number other than 0 that is the same on all members that run this build.
///
/// Two builds may get the same number. Their members then lose only the comparison at startup, and the
/// resync after a rollback. The program is not read, because that could take seconds.
pub(crate) fn release_of<M: StateMachine>() -> u64 {
    let program_bytes = std::env::current_exe().and_then(std::fs::metadata).map(|it| it.len());
    let mut hasher = DefaultHasher::new();
    (type_name::<M>(), M::VERSION, program_bytes.ok()).hash(&mut hasher);
    hasher.finish().max(1)
}
