//! The replica's part in the continuous backup.

pub(super) mod adoption;
pub(super) mod duty;
pub(super) mod service;
