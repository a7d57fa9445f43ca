//! Small data directories, damage to them, and the result that the format document demands.

pub mod change;
pub mod fixture;
pub mod layout;
