//! Tests of the examples in the documents: each command is run, and its output is compared.
//!
//! A block marked `console` is a separate terminal. After `$ ` follows a command, and below it its
//! complete standard output. A server keeps running when the next block begins. If it is started
//! again, it was stopped with Ctrl-C before. In a block marked `text`, every server must print each
//! line with a time stamp; in the guides, such blocks may also contain other text.
//!
//! Ports are replaced with free ones. Time stamps, indexes and terms are not compared. Of the
//! tables of `raft status` and `raft member list`, only the columns are compared, because the
//! leader and the measurements differ.

use raftwright_testkit::e2e::documents::follow;
use raftwright_testkit::e2e::require;

#[test]
fn the_commands_of_the_etcd_guide_work_as_shown() {
    require(&["etcdctl"]);
    let entered = follow("docs/etcd.md");
    assert!(entered >= 4, "the guide contains only {entered} commands");
}
