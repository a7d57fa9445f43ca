//! Tests of `raft learn`. A browser follows `docs/learn/lessons.md`, visits every step, and opens
//! the lessons as a standalone file.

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
const UP: char = '\u{e013}';
const RIGHT: char = '\u{e014}';

/// With this preference, steps are not animated.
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
        let _sent = self.process.kill();
        let _ended = self.process.wait();
    }
}

fn text_of(browser: &Browser, element: &str) -> String {
    browser.run(&format!("return {element}.textContent")).as_str().expect("text").to_owned()
}

fn is_at_end(browser: &Browser) -> bool {
    browser.run("return document.body.dataset.atEnd") == "true"
}

/// Goes to another lesson. The page is not loaded again, so it changes only after a moment.
fn switch_lesson(browser: &Browser, url: &str) {
    let title = "document.querySelector('#title').textContent";
    let old = browser.run(&format!("return {title}"));
    browser.go(url);
    browser.until(&format!("{title} !== {old}"));
}

/// Steps forward until the displayed sentence contains `text`.
fn read_until(browser: &Browser, text: &str) {
    while !text_of(browser, "document.querySelector('#sentence')").contains(text) {
        assert!(!is_at_end(browser), "the lesson ends without: {text}");
        browser.key(RIGHT);
    }
}

/// Steps to the end of the lesson, presses the button `label` with the keyboard, and waits for the
/// simulation run that it opens.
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

/// Presses each button that the guide shows in bold, and checks that each sentence it quotes is
/// displayed.
fn follow_guide(browser: &Browser, url: &str) {
    browser.go(url);
    let mut quotes = 0;
    for line in include_str!("../../../../../../docs/learn/lessons.md").lines() {
        line.split("**").skip(1).step_by(2).for_each(|label| press_at_end(browser, label));
        if let Some(quote) = line.strip_prefix("> ") {
            read_until(browser, quote);
            quotes += 1;
            assert_eq!(faint_texts(browser), "", "{quote}");
        }
    }
    assert!(quotes >= 8, "the guide quotes only {quotes} sentences");
}

/// Checks that every step fits the screen, is counted by the slider, and shows no concept before it
/// has been introduced.
fn visit_all_steps(browser: &Browser) {
    browser.run(include_str!("learn_steps.js"));
    let mut visited = json!(null);
    while visited.is_null() {
        visited = browser.run("return visitNextLesson()");
    }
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
fn the_lessons_work_by_keyboard_and_fit_a_laptop() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.use_laptop();
    read_everything(&browser, "learn-laptop.png");
}

#[test]
fn the_lessons_fit_a_phone_in_dark_colors() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION, ("prefers-color-scheme", "dark")]);
    browser.use_phone();
    read_everything(&browser, "learn-phone.png");
}

#[test]
fn a_short_phone_has_the_legend_and_readable_labels() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.use_screen(390, 664);
    let learn = Learn::start();
    browser.go(&format!("{}#election", learn.url));
    read_until(&browser, "votes for n2");
    let script =
        format!("{}\nreturn labelFaults().filter(Boolean)", include_str!("learn_steps.js"));
    assert_eq!(browser.run(&script), json!([]));
    browser.screenshot("learn-short-phone.png");
}

#[test]
fn clicks_during_an_animation_are_not_lost() {
    let browser = Browser::open();
    let learn = Learn::start();
    browser.go(&format!("{}#election", learn.url));
    // The browser draws no frames while a script runs, so each click arrives during an animation.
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
    act("Send y=1", "A client sends the command");
    read_until(&browser, "It is stored on n1 and n3");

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

/// Returns the inspector's title and fields as one line.
fn inspected(browser: &Browser) -> String {
    let script =
        "return [...document.querySelectorAll('#inspector[open] :is(h2, dt, .field-value)')]
        .map((element) => element.textContent).join(' ')";
    browser.run(script).as_str().expect("text").to_owned()
}

#[test]
fn messages_and_the_progress_of_followers_can_be_inspected() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.use_phone();
    let learn = Learn::start();
    browser.go(&format!("{}#snapshots", learn.url));
    let row_of_n3 = "return [...document.querySelectorAll('#log-table tbody tr:last-child :is(.slot b, .progress)')]
        .map((element) => element.textContent).join()";
    assert_eq!(browser.run(row_of_n3), "no-op,session,x=1,4,3");

    read_until(&browser, "InstallSnapshot");
    browser.click("#messages .pulse-snapshot");
    let offer =
        "n1 → n3: InstallSnapshot offer term 1 leaderId n1 lastIncludedIndex 5 lastIncludedTerm 1";
    assert!(inspected(&browser).starts_with(offer), "{}", inspected(&browser));
    assert_eq!(faint_texts(&browser), "");
    browser.key(ESCAPE);
    read_until(&browser, "Normal replication resumes");
    assert_eq!(browser.run(row_of_n3), "snapshot,x=4,7,6");

    // The same dialog can be opened with the keyboard, and the arrow keys move through its list.
    switch_lesson(&browser, &format!("{}#election", learn.url));
    read_until(&browser, "votes for n2");
    browser.press("#inspect", &ENTER.to_string());
    assert_eq!(inspected(&browser), "n3 → n2: RequestVote response term 2 voteGranted true");
    browser.key(UP);
    let request = "n2 → n3: RequestVote term 2 candidateId n2 lastLogIndex 3 lastLogTerm 1";
    assert!(inspected(&browser).starts_with(request), "{}", inspected(&browser));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

/// Waits until the URL has this fragment, and the page shows this lesson and step.
fn wait_for_step(browser: &Browser, fragment: &str, title: &str, step: u32) {
    // A change of the URL is not a mutation of the document, so `Browser::until` would miss it.
    browser.run(&format!(
        "return new Promise(function check(resolve) {{
             if (location.hash === '{fragment}') resolve();
             else requestAnimationFrame(() => check(resolve));
         }})"
    ));
    browser.until(&format!(
        "document.querySelector('#title').textContent === '{title}'
         && document.querySelector('#step').value === '{step}'"
    ));
}

#[test]
fn the_url_follows_the_step() {
    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    let learn = Learn::start();
    browser.go(&format!("{}#reads/3", learn.url));
    wait_for_step(&browser, "#reads/3", "Reads", 3);
    browser.key(RIGHT);
    wait_for_step(&browser, "#reads/4", "Reads", 4);
    browser.reload();
    wait_for_step(&browser, "#reads/4", "Reads", 4);
    browser.run("history.back()");
    wait_for_step(&browser, "#reads/3", "Reads", 3);

    press_at_end(&browser, "What if n1 answers from its own state?");
    browser.key(RIGHT);
    wait_for_step(&browser, "#reads/what-if-2/2", "Reads", 2);
    browser.reload();
    browser.until("document.querySelector('#sentence').textContent.includes('stale read')");

    let invalid_links = [
        ("#paxos/3", "#replication", "Log replication", 1),
        ("#reads/0", "#reads", "Reads", 1),
        ("#reads/%zz", "#reads", "Reads", 1),
        ("#reads/what-if-3/2", "#reads", "Reads", 1),
        ("#reads/what-if-2/99", "#reads/what-if-2/2", "Reads", 2),
    ];
    for (link, corrected, title, step) in invalid_links {
        browser.go(&format!("{}{link}", learn.url));
        wait_for_step(&browser, corrected, title, step);
        let notice = text_of(&browser, "document.querySelector('#link-problem:not([hidden])')");
        assert!(notice.contains("does not exist"), "{link}: {notice}");
    }
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn wrong_requests_for_runs_are_rejected() {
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
fn a_bad_path_is_reported_before_the_simulation() {
    let dir = tempfile::tempdir().expect("a directory");
    let mut command = raft(&dir, &["learn", "--write"]);
    command.arg(dir.path().join("absent/raft.html")).stderr(Stdio::piped());
    let errors = String::from_utf8(command.output().expect("raft starts").stderr).expect("text");
    assert!(errors.starts_with("error: cannot write"), "{errors}");
}

#[test]
fn the_written_file_is_small_and_needs_no_network() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("raft.html");
    let written = raft(&dir, &["learn", "--write"]).arg(&path).output().expect("raft starts");
    assert!(written.status.success(), "{written:?}");
    let page = fs::read(&path).expect("the file");
    assert!(page.len() < 1_000_000, "{} bytes", page.len());

    let browser = Browser::open();
    browser.prefer(&[NO_MOTION]);
    browser.go(&format!("file://{}#figure-8", path.display()));
    press_at_end(&browser, "What if n1 survives until its own entry 5 is on a majority?");
    read_until(&browser, "x=1 survives");
    browser.click("#lessons a[href='#members']");
    browser.until("document.querySelector('#title').textContent === 'Membership'");
    read_until(&browser, "two majorities with no server in common");
    let majorities = "return [...document.querySelectorAll('.band text:last-child, #lists em')].map((it) => it.textContent)";
    assert_eq!(
        browser.run(majorities),
        json!(["the old voters", "the new voters", "majority: n2, n3", "majority: n1, n4"])
    );
    assert_eq!(browser.run("return performance.getEntriesByType('resource').length"), 0);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
