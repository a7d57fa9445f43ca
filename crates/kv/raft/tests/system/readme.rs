//! Runs the documentation examples that need etcd's binaries. `e2e/readme.rs` describes the
//! conventions.
//!
//! A command that ends with `& NAME=$!` runs in the background until `kill $NAME; wait $NAME`.

use raftwright_testkit::e2e::documents::follow;
use raftwright_testkit::e2e::require;

#[test]
fn the_commands_of_the_readme_work_as_shown() {
    require(&["etcdctl"]);
    let entered = follow("README.md");
    assert!(entered >= 11, "the README contains only {entered} commands");
}

#[test]
fn the_commands_of_the_etcd_guide_work_as_shown() {
    require(&["etcdctl"]);
    let entered = follow("docs/etcd/clients.md");
    assert!(entered >= 4, "the guide contains only {entered} commands");
}

#[test]
fn the_commands_of_the_migration_guide_work_as_shown() {
    require(&["etcd", "etcdctl", "etcdutl"]);
    let entered = follow("docs/etcd/snapshots.md") + follow("docs/etcd/return.md");
    assert!(entered >= 19, "the guides contain only {entered} commands");
}

/// This needs no other program, but recording the lessons takes long in an unoptimized build.
#[test]
fn the_command_that_opens_the_lessons_works_as_shown() {
    assert!(follow("docs/learn/lessons.md") >= 1, "the page contains no command");
}
