//! Detects a corrupt or diverged member, and restores its data.

pub(super) mod copies;
pub(super) mod digest;
pub(super) mod file_repair;
pub(super) mod rejoin;
pub(super) mod rescue;
pub(super) mod resync;
pub(super) mod suspicion;
pub(super) mod verification;
