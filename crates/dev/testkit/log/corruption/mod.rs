//! Support for the corruption sweep: small data directories, ways to corrupt them, and the results
//! that the disk format specification requires.

pub mod change;
pub mod fixture;
pub mod layout;
