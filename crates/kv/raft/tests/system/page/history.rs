//! Tests of a key's history in the console: deleted keys, changes from elsewhere, and the undo
//! command.

use std::process::Command;

use serde_json::json;

use raftwright_testkit::e2e::TestDir;
use raftwright_testkit::e2e::etcd::start_raft;
use raftwright_testkit::e2e::logins::{ask, require_logins};

use super::browser::Browser;
use super::dev::Dev;
use super::keys::{check_looks, click, log_in, put, wait_for};

const DIFFERENCE: &str = "#changes :is(del, ins)";

/// A script that records the requests of the page, and fails those whose path is in `broken`.
const RECORD_REQUESTS: &str = "
const plain = fetch;
Object.assign(window, { requests: [], broken: [] });
window.fetch = async (path, options) => {
  requests.push(`${path} ${options.body}`);
  document.body.dataset.requests = requests.length;
  return broken.includes(path) ? new Response('out of order', { status: 503 }) : plain(path, options);
};";

fn delete(port: u16, key: &str) {
    let answer = ask(port, "", "kv/deleterange", &json!({ "key": key }).to_string());
    assert_eq!(answer["deleted"], "1", "{answer}");
}

#[test]
fn a_deleted_key_is_found_with_all_its_changes_in_raft_dev() {
    let browser = Browser::open();
    let dev = Dev::start_with("1");
    for value in ["10", "12", "15"] {
        dev.raft(&["put", "shop/price", value]);
    }
    dev.raft(&["put", "shop/other", "1"]);
    dev.raft(&["del", "shop/price"]);
    dev.raft(&["del", "shop/other"]);
    browser.use_screen(1280, 720);
    browser.go(&format!("{}#keys", dev.url));
    wait_for(&browser, "#no-keys", "There are no keys.");
    browser.click("#deleted summary");
    wait_for(&browser, "#deleted-keys .label", "shop/other|shop/price");
    browser.press("#search", "pri");
    wait_for(&browser, "#deleted-keys .label", "shop/price");
    browser.click("#deleted-keys a");
    wait_for(
        &browser,
        "#key-note, #value-title, #value",
        "This key has been deleted.|Deleted value|15",
    );
    check_looks(&browser, "deleted-key");

    browser.reload();
    wait_for(&browser, "#versions b", "deleted|updated|updated|created");
    browser.until("[...document.querySelectorAll('#versions :is(time, small)')].every((it) => it.textContent)");
    browser.click("#versions > :nth-child(3)");
    wait_for(&browser, DIFFERENCE, "10|12");

    // The key's new incarnation has the same history.
    dev.raft(&["put", "shop/price", "20"]);
    wait_for(&browser, "#versions b", "created|deleted|updated|updated|created");
    wait_for(&browser, "#key-note, #value", "This is an older version.|12");
    wait_for(&browser, "#link", "live");
    browser.use_phone();
    check_looks(&browser, "history-phone");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn an_open_key_follows_changes_from_elsewhere_without_rescanning() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    put(port, "", "k", "old");
    browser.go(&format!("http://localhost:{port}/#keys/k"));
    wait_for(&browser, "#value, #history-note", "old|");
    browser.run(RECORD_REQUESTS);
    click(&browser, "#tab-leases");
    browser.until("requests.some((it) => it.startsWith('/v3/console/leases'))");
    put(port, "", "k", "NEWEST");
    delete(port, "k");
    browser.run("history.back()");
    wait_for(&browser, "#key-note, #value", "This key has been deleted.|NEWEST");
    put(port, "", "k", "again");
    delete(port, "k");
    wait_for(&browser, "#value, #versions b", "again|deleted|created|deleted|updated|created");
    let scans = "return requests.filter((it) => /console.(history|deleted)/.test(it) && !it.includes('after'))";
    assert_eq!(browser.run(scans), json!([]));

    // Without the history, the page still shows the current value, and never a stale one.
    browser.run("broken.push('/v3/console/history')");
    wait_for(&browser, "#history-note", "The history cannot be read: out of order");
    put(port, "", "k", "current");
    wait_for(&browser, "#link, #key-note, #value", "live||current");
    put(port, "", "k", "last");
    delete(port, "k");
    wait_for(&browser, "#key-note", "This key has been deleted.");
    browser.run("broken.pop()");
    wait_for(&browser, "#value, #history-note", "last|");
}

#[test]
fn a_long_history_has_no_gaps() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    put(port, "", "k", "0");
    browser.go(&format!("http://localhost:{port}/#keys/k"));
    wait_for(&browser, "#value, #history-note", "0|");
    // More changes than fit into one page arrive while the key is not on the screen.
    browser.run(RECORD_REQUESTS);
    click(&browser, "#tab-leases");
    browser.until("requests.some((it) => it.startsWith('/v3/console/leases'))");
    (1..60).for_each(|value| put(port, "", "k", &value.to_string()));
    browser.run("history.back()");
    wait_for(&browser, "#value", "59");
    click(&browser, "#older");
    let revisions: Vec<_> = (2..62).rev().map(|revision| format!("revision {revision}")).collect();
    wait_for(&browser, "#versions span", &revisions.join("|"));
    browser.until("document.querySelector('#older').hidden");
}

#[test]
fn a_change_at_the_end_of_a_large_value_is_shown() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    for last in [1, 2] {
        let value = json!({ "items": vec!["twenty characters ..."; 3000], "last": last });
        put(port, "", "large", &value.to_string());
    }
    browser.go(&format!("http://localhost:{port}/#keys/large"));
    wait_for(&browser, DIFFERENCE, r#"  "last": 1|  "last": 2"#);
}

#[test]
fn only_administrators_see_authors_and_compacted_changes() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    for value in ["first", "second", "third"] {
        put(port, "", "app/k", value);
    }
    ask(port, "", "kv/compaction", r#"{"revision":4,"physical":true}"#);
    require_logins(port, "app/");
    browser.go(&format!("http://localhost:{port}/#keys/app/k"));
    log_in(&browser, "alice");
    let history = "#value, #history-note, #versions :is(b, small)";
    wait_for(&browser, history, "third|Older changes are no longer available.|updated|");
    wait_for(&browser, "#changes", "The previous value is no longer available.");

    click(&browser, "#logout");
    log_in(&browser, "root");
    browser.run("location.hash = 'keys/app/k'");
    wait_for(&browser, "#versions b", "updated|updated|created");
    browser.click("#versions > :nth-child(2)");
    wait_for(&browser, DIFFERENCE, "first|second");
    browser.until("document.querySelector('#versions small').textContent");
}

#[test]
fn a_server_offers_the_undo_as_a_command_that_works() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (server, port) = start_raft(&test_dir);
    put(port, "", "it's a $key", "right");
    put(port, "", "it's a $key", "wrong");
    browser.use_screen(1280, 720);
    browser.go(&format!("http://localhost:{port}/#keys"));
    click(&browser, "#tree .key");
    click(&browser, "#copy");
    wait_for(&browser, "#copy", "Copied");
    let buttons = "return [...document.querySelectorAll('#new-key, #edit, #delete, #undo')]
        .filter((it) => it.checkVisibility()).length";
    assert_eq!(browser.run(buttons), 0);
    check_looks(&browser, "undo-command");

    let command = browser.run("return document.querySelector('#command').textContent");
    let script = format!(r#"raft() {{ "$0" "$@" --yes; }}; {}"#, command.as_str().expect("text"));
    let mut shell = Command::new("bash");
    shell.args(["-c", &script, env!("CARGO_BIN_EXE_raft")]).env_clear();
    let output = shell.env("RAFT_ENDPOINTS", server.address()).output().expect("bash starts");
    assert!(output.status.success(), "{script}: {output:?}");
    wait_for(&browser, DIFFERENCE, "wrong|right");

    // A key with a lease has the reason instead of the command.
    ask(port, "", "lease/grant", r#"{"ID":1,"TTL":7200}"#);
    ask(port, "", "kv/put", &json!({ "key": "it's a $key", "lease": 1 }).to_string());
    browser.until("document.querySelector('#undo-obstacle').textContent.includes('lease')");
    browser.until("document.querySelector('#undo-command').hidden");
}
