//! Tests of the buttons that write keys in the console of `raft dev`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::browser::Browser;
use super::dev::Dev;
use super::keys::{check_looks, click, wait_for};

/// Starts `raft dev`, puts these values into the key `k`, and opens the key.
fn open_key(values: &[&str]) -> (Browser, Dev) {
    let (browser, dev) = (Browser::open(), Dev::start_with("1"));
    for value in values {
        dev.raft(&["put", "k", value]);
    }
    browser.use_screen(1280, 720);
    browser.go(&format!("{}#keys/k", dev.url));
    wait_for(&browser, "#value, #history-note", &format!("{}|", values[values.len() - 1]));
    (browser, dev)
}

fn record(dev: &Dev, key: &str) -> Value {
    dev.post("kv/range", &json!({ "key": BASE64_STANDARD.encode(key) })).json()["kvs"][0].clone()
}

fn value(dev: &Dev, key: &str) -> String {
    let value = BASE64_STANDARD.decode(record(dev, key)["value"].as_str().unwrap_or_default());
    String::from_utf8(value.expect("base64")).expect("text")
}

#[test]
fn pasted_and_edited_text_is_stored_exactly() {
    let (browser, dev) = open_key(&["1"]);
    for (revision, key, text) in
        [(3, "lf", "\n one\n\tk\u{fc}hl \n"), (5, "crlf", "one\r\ntwo\r\n")]
    {
        browser.click("#new-key");
        browser.paste("#put-key", "two\nlines");
        let field = "const { value, validationMessage } = document.querySelector('#put-key');
                     return value + validationMessage";
        assert_eq!(
            browser.run(field),
            "Nothing was pasted, because this field holds only one line."
        );
        browser.press("#put-key", key);
        browser.paste("#put-value", text);
        browser.click("#put-submit");
        wait_for(&browser, "#key-answer", &format!("Put at revision {revision}."));
        assert_eq!(value(&dev, key), text);

        click(&browser, "#edit:enabled");
        browser.press("#put-value", "end");
        browser.click("#put-submit");
        wait_for(&browser, "#key-answer", &format!("Put at revision {}.", revision + 1));
        assert_eq!(value(&dev, key), format!("{text}end"));
    }

    // An edit keeps the lease.
    dev.post("lease/grant", &json!({ "ID": 7, "TTL": 7200 }));
    dev.post("kv/put", &json!({ "key": "aw==", "value": "Mg==", "lease": 7 }));
    browser.run("location.hash = 'keys/k'");
    wait_for(&browser, "#value", "2");
    browser.click("#edit");
    browser.press("#put-value", "0");
    browser.click("#put-submit");
    wait_for(&browser, "#value", "20");
    assert_eq!(record(&dev, "k")["lease"], "7");

    // A text field would change invalid UTF-8 and mixed line breaks.
    for (bytes, size) in [(&b"a\xff"[..], "2 bytes"), (b"a\r\nb\n", "5 bytes")] {
        dev.post("kv/put", &json!({ "key": "aw==", "value": BASE64_STANDARD.encode(bytes) }));
        wait_for(
            &browser,
            "#key-facts :first-child dd, #key-actions :disabled",
            &format!("Edit|{size}"),
        );
    }
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn nothing_is_overwritten_or_deleted_unseen() {
    let (browser, dev) = open_key(&["first"]);
    let conflict = "#put-problem, #put-current";
    browser.click("#new-key");
    // Enter in the key's field only moves to the value.
    browser.press("#put-key", "k\u{e007}mine");
    browser.click("#put-submit");
    wait_for(
        &browser,
        conflict,
        "Nothing was written. The key already exists, with this value:|first",
    );
    check_looks(&browser, "put-conflict");
    dev.raft(&["put", "k", "second"]);
    browser.click("#overwrite");
    let changed = "Nothing was written. The key was changed at revision";
    wait_for(&browser, conflict, &format!("{changed} 3. Its value is now:|second"));
    browser.click("#overwrite");
    wait_for(&browser, "#key-answer, #value", "Put at revision 4.|mine");

    // The page behind the dialog sees the other client's change, but the user may not.
    browser.click("#edit");
    dev.raft(&["put", "k", "third"]);
    wait_for(&browser, "#value", "third");
    browser.click("#put-submit");
    wait_for(&browser, conflict, &format!("{changed} 5. Its value is now:|third"));
    browser.use_phone();
    check_looks(&browser, "put-phone");
    browser.click("#put-cancel");

    browser.click("#delete");
    dev.raft(&["put", "k", "fourth"]);
    wait_for(&browser, "#value", "fourth");
    browser.click("#confirm");
    wait_for(
        &browser,
        "#key-answer",
        "Nothing was written, because the key was changed at revision 6.",
    );
    assert_eq!(value(&dev, "k"), "fourth");
    browser.click("#delete");
    browser.click("#confirm");
    wait_for(
        &browser,
        "#key-answer, #key-note",
        "Deleted at revision 7.|This key has been deleted.",
    );
    assert_eq!(record(&dev, "k"), Value::Null);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn undo_says_what_it_will_do_and_spares_newer_changes() {
    let (browser, dev) = open_key(&["10", "12", "15"]);
    let ask_to_undo = |revision: u8, effect: &str| {
        click(&browser, &format!("#versions [value='{revision}']"));
        wait_for(&browser, "#change-title", &format!("Change at revision {revision}"));
        click(&browser, "#undo");
        wait_for(&browser, "#confirm-effect", effect);
    };
    let replaces = "This replaces the key's value with the one from before revision";
    ask_to_undo(3, &format!("{replaces} 3. It also undoes 1 later change."));
    check_looks(&browser, "undo");
    browser.click("#confirm");
    wait_for(&browser, "#key-answer, #value", "The key is back to its state before revision 3.|10");

    ask_to_undo(5, &format!("{replaces} 5."));
    dev.raft(&["put", "k", "newer"]);
    wait_for(&browser, "#value", "newer");
    browser.click("#confirm");
    browser.until(
        "document.querySelector('#key-answer').textContent.startsWith('Nothing was written: ')",
    );
    assert_eq!(value(&dev, "k"), "newer");

    let deletes = "This deletes the key, because it did not exist just before revision 2.";
    ask_to_undo(2, &format!("{deletes} It also undoes 4 later changes."));
    browser.click("#confirm");
    wait_for(&browser, "#key-note", "This key has been deleted.");
    ask_to_undo(7, "This creates the key again, with its value from before revision 7.");
    browser.click("#confirm");
    wait_for(&browser, "#key-note, #value", "|newer");
    assert_eq!(value(&dev, "k"), "newer");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
