//! The parts of the etcd-compatible server that are above the node.

pub mod http;
