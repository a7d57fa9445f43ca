//! Runs the examples in the documentation, and compares their output with what the documents show.
//!
//! - Each `console` block is a separate terminal. A line that starts with `$ ` is a command, and
//!   the lines below it are its complete standard output.
//! - A server keeps running when the next block begins. If the document starts the same server
//!   again, the test first stops it with Ctrl-C.
//! - In a `text` block, each line that has a timestamp must be printed by every server. In the
//!   guides, these blocks may also contain other lines.
//!
//! Ports are replaced with free ones. Timestamps, indexes and terms are not compared. For
//! `raft status`, `raft member list` and `raft history`, only the column headers are compared, because
//! the leader, the measurements and the user vary.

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
fn the_commands_of_the_page_on_history_work_as_shown() {
    assert!(follow("docs/operate/history.md") >= 7);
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
