//! Reports of a server about itself and its cluster.

pub mod diagnosis;
pub mod stats;
pub mod status;
