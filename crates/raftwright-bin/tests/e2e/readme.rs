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

use raftwright_testkit::e2e::documents::{follow, follow_in_order, follow_without};

/// `system/readme.rs` also runs the README's `etcdctl` commands.
#[test]
fn the_commands_of_the_readme_work_as_shown() {
    let entered = follow_without("README.md", "etcdctl");
    assert!(entered >= 9, "the README contains only {entered} commands");
}

#[test]
fn the_commands_of_the_classic_command_line_work_as_shown() {
    let entered = follow("docs/start/classic.md");
    assert!(entered >= 12, "the guide contains only {entered} commands");
}

#[test]
fn the_commands_of_the_tutorial_work_as_shown() {
    let entered = follow("docs/start/tutorial.md");
    assert!(entered >= 20, "the tutorial contains only {entered} commands");
}

#[test]
fn the_commands_of_the_page_on_top_work() {
    assert!(follow("docs/operate/top.md") >= 4);
}

#[test]
fn the_commands_of_the_operations_guides_work_as_shown() {
    let entered = follow_in_order(&[
        "docs/operate/troubleshooting.md",
        "docs/operate/storage.md",
        "docs/operate/members.md",
        "docs/operate/backups.md",
        "docs/operate/users.md",
    ]);
    assert!(entered >= 18, "the guides contain only {entered} commands");
}

#[test]
fn the_command_that_opens_the_stories_works_as_shown() {
    assert!(follow("docs/learn/lessons.md") >= 1, "the page contains no command");
}
