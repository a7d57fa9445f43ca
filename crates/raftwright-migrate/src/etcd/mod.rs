//! The real I/O for migrations from etcd: sockets, files, clocks and threads.

pub mod import;
