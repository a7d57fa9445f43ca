//! Tests of `raft learn`: a browser follows docs/learn/lessons.md, visits every step, and opens the written file.

use std::fs;
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

use serde_json::json;
use tempfile::TempDir;

use super::browser::Browser;
use super::contrast::faint_texts;
use super::dev::raft;
use super::http;

const TAB: char = '\u{e004}';
const ENTER: char = '\u{e007}';
const ESCAPE: char = '\u{e00c}';
const RIGHT: char = '\u{e014}';

/// With this preference, a step to the next event takes no time.
const NO_MOTION: (&str, &str) = ("prefers-reduced-motion", "reduce");

/// A running `raft learn`.
struct Learn {
    process: Child,
    url: String,
    _dir: TempDir,
}

impl Learn {
    fn start() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let mut process = raft(&dir, &["learn"]).stdout(Stdio::piped()).spawn().expect("started");
        let mut line = String::new();
        BufReader::new(process.stdout.take().expect("a pipe")).read_line(&mut line).expect("text");
        let url =
            line.split(' ').find(|word| word.starts_with("http")).expect("an address").to_owned();
        Self { process, url, _dir: dir }
    }
}

impl Drop for Learn {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn text_of(browser: &Browser, element: &str) -> String {
    browser.run(&format!("return {element}.textContent")).as_str().expect("text").to_owned()
}

fn is_at_end(browser: &Browser) -> bool {
    browser.run("return document.body.dataset.atEnd") == "true"
}

/// Goes from event to event until the sentence contains a text.
fn read_until(browser: &Browser, text: &str) {
    while !text_of(browser, "document.querySelector('#sentence')").contains(text) {
        assert!(!is_at_end(browser), "the story ends without: {text}");
        browser.key(RIGHT);
    }
}

/// Goes to the end of the story, presses a button with the keyboard, and waits for the run that it opens.
fn press_at_end(browser: &Browser, label: &str) {
    while !is_at_end(browser) {
        browser.key(RIGHT);
    }
    let mut tabs = (0..40).map(|_| browser.key(TAB));
    assert!(
        tabs.any(|()| text_of(browser, "document.activeElement") == label),
        "no button: {label}"
    );
    browser.key(ENTER);
    browser.until("document.body.dataset.atEnd === 'false'");
}

/// Presses each button that the guide has in bold, and reads each sentence that it quotes.
fn follow_guide(browser: &Browser, url: &str) {
    browser.go(url);
    let mut quotes = 0;
    for line in include_str!("../../../../../docs/learn/lessons.md").lines() {
        line.split("**").skip(1).step_by(2).for_each(|label| press_at_end(browser, label));
        if let Some(quote) = line.strip_prefix("> ") {
            read_until(browser, quote);
            quotes += 1;
            assert_eq!(faint_texts(browser), "", "{quote}");
        }
    }
    assert!(quotes >= 8, "the guide quotes only {quotes} sentences");
}

/// Checks that every step fits the screen, is counted by the slider, and shows no idea before its introduction.
fn visit_all_steps(browser: &Browser) {
    let visited = browser.run(include_str!("learn_steps.js"));
    assert_eq!(visited["faults"], json!([]));
    assert!(visited["steps"].as_u64() > Some(150), "{visited}");
}

fn read_everything(browser: &Browser, picture: &str) {
    let learn = Learn::start();
    follow_guide(browser, &learn.url);
    browser.screenshot(picture);
    visit_all_steps(browser);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn the_stories_work_by_keyboard_and_fit_a_laptop() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.use_laptop();
    read_everything(&browser, "learn-laptop.png");
}

#[test]
fn the_stories_fit_a_phone_in_dark_colours() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION, ("prefers-color-scheme", "dark")]);
    browser.use_phone();
    read_everything(&browser, "learn-phone.png");
}

#[test]
fn each_press_counts_while_the_picture_moves() {
    let browser = Browser::open();
    let learn = Learn::start();
    browser.go(&format!("{}#election", learn.url));
    // No frame is drawn within one script, so no movement ends by itself.
    browser.run("for (let left = 6; left; left -= 1) document.querySelector('#next').click()");
    browser.until("document.querySelector('#step').value === '7'");
    browser.run("for (const id of ['next', 'next', 'back']) document.getElementById(id).click()");
    assert_eq!(browser.run("return document.querySelector('#step').value"), "8");
}

#[test]
fn clicks_on_servers_and_connections_change_the_run() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    let learn = Learn::start();
    browser.go(&format!("{}#cut-off", learn.url));
    let act = |label: &str, sentence: &str| {
        browser.run(&format!(
            "[...document.querySelectorAll('#actions button')].find((button) => button.textContent === '{label}').click()"
        ));
        browser.until(&format!(
            "document.querySelector('#sentence').textContent.includes('{sentence}')"
        ));
    };
    browser.click("#cluster .connection[data-name='1 2'] .target");
    act("Cut", "between n1 and n2 is cut");
    browser.click("#cluster .node[data-role=leader] .name");
    act("Send y=1", "A client gives n1");
    read_until(&browser, "It is on the disks of n1 and n3");

    browser.click("#function");
    assert!(
        text_of(&browser, "document.querySelector('#code[open] pre')")
            .contains("fn advance_commit(")
    );
    assert_eq!(faint_texts(&browser), "");
    browser.key(ESCAPE);
    browser.press("#speed", "real");
    browser.click("#play");
    browser.until("document.body.dataset.atEnd === 'true'");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn wrong_requests_for_runs_are_refused() {
    let learn = Learn::start();
    let port =
        learn.url.trim_end_matches('/').rsplit(':').next().and_then(|port| port.parse().ok());
    let ask = |more: &str, body: &str| {
        let head =
            format!("POST /run HTTP/1.1\r\nContent-Type: application/octet-stream\r\n{more}\r\n");
        http::send(port.expect("a port"), &head, body).status
    };
    let request =
        |action: &str| format!(r#"{{"lesson":"election","seed":1,"actions":[[500,"{action}"]]}}"#);
    assert_eq!(ask("Host: localhost", &request("kill 9")), 400);
    assert_eq!(ask("Host: localhost", &request("explode 1")), 400);
    assert_eq!(ask("Host: localhost", "{"), 400);
    assert_eq!(ask("Host: attacker.example", &request("kill 1")), 403);
    assert_eq!(ask("Host: localhost\r\nSec-Fetch-Site: cross-site", &request("kill 1")), 403);
    assert_eq!(ask("Host: localhost", &request("kill 1")), 200);
}

#[test]
fn the_written_file_is_small_and_needs_no_network() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("raft.html");
    let written =
        raft(&dir, &["learn", "--write"]).arg(&path).output().expect("the program starts");
    assert!(written.status.success(), "{written:?}");
    let page = fs::read(&path).expect("the file");
    assert!(page.len() < 1_000_000, "{} bytes", page.len());

    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.go(&format!("file://{}#figure-8", path.display()));
    press_at_end(&browser, "What if n1 lives until its own entry 5 is on a majority?");
    read_until(&browser, "x=1 stays");
    browser.click("#lessons a[href='#members']");
    browser.until("document.querySelector('#title').textContent === 'Changing members'");
    read_until(&browser, "two majorities with no server in common");
    let majorities = "return [...document.querySelectorAll('.band text:last-child, #lists em')].map((it) => it.textContent)";
    assert_eq!(
        browser.run(majorities),
        json!(["the old voters", "the new voters", "majority: n2, n3", "majority: n1, n4"])
    );
    assert_eq!(browser.run("return performance.getEntriesByType('resource').length"), 0);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
