//! Tests of the `raft dev` console, which shows the whole cluster and keeps working when servers
//! are killed.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::browser::Browser;
use super::contrast::faint_texts;
use super::keys::{attack, click, wait_for};
use super::{ANSWER, append, http, leader_on};

pub(super) struct Dev {
    process: Child,
    pub(super) url: String,
    endpoints: String,
    dir: TempDir,
    /// The lock on the ports from 9990 up.
    _ports: File,
}

impl Dev {
    /// Starts three servers, and waits until the server table is printed.
    fn start() -> Self {
        Self::start_with("3")
    }

    pub(super) fn start_with(servers: &str) -> Self {
        let ports = raftwright_testkit::e2e::share_dev_ports();
        let dir = tempfile::tempdir().expect("a directory");
        let mut command = raft(&dir, &["dev", "--nodes", servers]);
        let mut process = command.stdout(Stdio::piped()).spawn().expect("started");
        let mut shown = BufReader::new(process.stdout.take().expect("a pipe")).lines();
        let (mut url, mut addresses) = (None, Vec::new());
        for line in shown.by_ref().map(|line| line.expect("text")) {
            let first = line.split_whitespace().next().unwrap_or_default().to_owned();
            if first.starts_with("http") {
                url = Some(first);
            } else if first.starts_with(':') {
                addresses.push(first);
            } else if first == "Ctrl-C" {
                break;
            }
        }
        // Keep draining the output, because a full pipe would block the servers.
        std::thread::spawn(move || shown.map_while(Result::ok).for_each(drop));
        let (url, endpoints) = (url.expect("the page"), addresses.join(","));
        Self { process, url, endpoints, dir, _ports: ports }
    }

    /// Runs a command, which must succeed. Returns its output.
    pub(super) fn raft(&self, args: &[&str]) -> String {
        let mut command = raft(&self.dir, args);
        let output = command.env("RAFT_ENDPOINTS", &self.endpoints).output().expect("raft starts");
        assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).expect("text")
    }

    /// Sends a request to etcd's API through the console's address.
    pub(super) fn post(&self, path: &str, body: &Value) -> http::Answer {
        let head = format!(
            "POST /v3/{path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/octet-stream\r\n"
        );
        http::send(self.port(), &head, &body.to_string())
    }

    fn port(&self) -> u16 {
        let port = self.url.trim_end_matches('/').rsplit(':').next();
        port.and_then(|port| port.parse().ok()).expect("a port")
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        let pid = i32::try_from(self.process.id()).ok().and_then(Pid::from_raw);
        // The process may have exited already.
        let _sent = kill_process(pid.expect("above zero"), Signal::TERM);
        let _ended = self.process.wait();
    }
}

/// Returns a `raft` command with a clean environment and a temporary directory.
pub(crate) fn raft(dir: &TempDir, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_raft"));
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RAFT_")) {
        command.env_remove(name);
    }
    command.args(args).stdin(Stdio::null()).stderr(Stdio::null());
    command.envs(["HOME", "TMPDIR", "XDG_RUNTIME_DIR"].map(|name| (name, dir.path())));
    command
}

#[test]
fn the_live_page_works_while_servers_are_killed() {
    let browser = Browser::open();
    let dev = Dev::start();
    // These messages are committed before the page is opened, so they do not affect the rate.
    (0..20).for_each(|_| assert_eq!(http::append(dev.port(), "beer").status, 200));
    dev.raft(&["put", "beer", "cold"]);
    browser.go(&dev.url);
    browser.mark("lost", "!document.querySelector('#banner').hidden");
    browser.until("document.querySelector('#rate .plot-now b').textContent === '0'");
    // The axis labels are ordered from bottom to top. An idle cluster uses the smallest scale.
    let scale = "return [...document.querySelectorAll('#rate svg text')][2].textContent";
    assert_eq!(browser.run(scale), "5", "the scale of an idle cluster");
    browser.until(&boxes("put beer", 3));
    // Session entries are not displayed.
    browser.until("!document.querySelector('#logs [data-kind=session]')");

    let latency = "document.querySelector('#latency .plot-now b').textContent";
    browser.mark("measured", &format!("{latency} !== '–'"));
    append(&browser, "I like beer.");
    browser.until(&format!("{ANSWER}?.dataset.outcome === 'applied'"));
    browser.until("document.body.dataset.measured");
    browser.until(&format!("{latency} === '–'"));
    assert_eq!(faint_texts(&browser), "");
    browser.prefer_dark();
    assert_eq!(faint_texts(&browser), "", "the dark color scheme");

    let killed = an_election_is_seen(&browser, &dev);
    dev.raft(&["dev", "restart", &killed]);
    // Entries from before the restart are shown as `on disk`, not as lost.
    let row = format!("#logs tr[data-address=\"{killed}\"] .entry[data-state=disk] b");
    browser.until(&format!("document.querySelector('{row}')?.textContent === 'on disk'"));
    dev.raft(&["dev", "add"]);
    browser.until(
        "/ is being added; the voters are n1, n2, n3/.test(document.querySelector('#events').textContent)",
    );
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 3");
    assert_eq!(browser.run("return document.body.dataset.lost ?? null"), Value::Null);
    assert_eq!(browser.complaints(), Vec::<String>::new());
    browser.screenshot("raft-dev.png");
}

#[test]
fn an_outage_does_not_look_like_lost_data() {
    let browser = Browser::open();
    let dev = Dev::start_with("1");
    dev.raft(&["put", "beer", "cold"]);
    browser.go(&dev.url);
    browser.until(&boxes("put beer", 1));
    dev.raft(&["dev", "kill", &dev.endpoints]);
    browser.until(&format!(
        "/0 of 1 members respond . commit [1-9]/.test(document.querySelector('#summary').textContent)
         && document.body.classList.contains('outage') && {}",
        boxes("put beer", 1)
    ));
}

#[test]
fn buttons_and_commands_disturb_the_servers() {
    let browser = Browser::open();
    let dev = Dev::start();
    browser.go(&dev.url);
    let wait_for_followers = || {
        browser.until(
            "document.querySelector('#members tr[data-role=leader]')
             && document.querySelectorAll('#members tr[data-role=follower]').length === 2",
        );
    };
    let press = |label: &str| {
        let button = format!("#faults [aria-label=\"{label}\"]");
        browser.until(&format!("document.querySelector('{button}')"));
        browser.click(&button);
    };
    let wait_for_other_leader = |old: &str| {
        browser.until(&format!(
            "document.querySelector('#members tr[data-role=leader]:not([data-address=\"{old}\"])')"
        ));
    };
    for (button, state) in [("Cut off", "cut off"), ("Pause", "paused")] {
        wait_for_followers();
        let old = leader_on(&browser);
        press(&format!("{button} {old}"));
        browser.until(&format!(
            "document.querySelector('#faults [data-state=\"{state}\"] b')?.textContent === '{old}'"
        ));
        wait_for_other_leader(&old);
        assert_eq!(faint_texts(&browser), "");
        browser.click("#heal");
        browser.until(&format!(
            "document.querySelector('#members tr[data-address=\"{old}\"][data-role=follower]')"
        ));
    }

    wait_for_followers();
    let old = leader_on(&browser);
    assert!(dev.raft(&["dev", "slow"]).starts_with("slow motion"));
    press(&format!("Kill {old}"));
    // Without slow motion, a candidate would win between two page updates, and would never be
    // displayed.
    browser.until("document.querySelector('#members tr[data-role$=candidate]')");
    wait_for_other_leader(&old);
    press(&format!("Pause {old}"));
    browser.until(&format!(
        "document.querySelector('#fault-problem').textContent === '{old} is not running'"
    ));
    dev.raft(&["dev", "slow", "--off"]);
    press(&format!("Restart {old}"));
    wait_for_followers();
    dev.raft(&["put", "beer", "cold"]);
    assert_eq!(browser.complaints(), Vec::<String>::new());
    browser.screenshot("raft-dev-faults.png");
}

#[test]
fn an_entry_of_an_isolated_leader_is_overwritten() {
    let browser = Browser::open();
    let dev = Dev::start();
    browser.use_laptop();
    browser.go(&dev.url);
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
    browser.press("#message", "doomed");
    browser.click("#lost-write");
    browser.until(ANSWER);
    let answer = browser.run(&format!("return {ANSWER}.textContent"));
    let answer = answer.as_str().expect("text");
    let (old, _) = answer.split_once(" appended entry ").expect(answer);

    // The entry stays in the old leader's log for as long as the user waits.
    let old_row = format!("tr[data-address=\"{old}\"]");
    browser.until(&format!(
        "document.querySelector('#members {old_row}[data-role=pre-candidate]')
         && document.querySelector('#members tr[data-role=leader]')
         && document.querySelector('#logs {old_row} [data-state=open] b')?.textContent === 'doomed'
         && {}",
        boxes("doomed", 1)
    ));
    let tooltip =
        browser.run(&format!("return document.querySelector('#members {old_row} .chip').title"));
    assert!(tooltip.as_str().expect("text").contains("would vote for it"), "{tooltip}");
    browser.click("#lost-write");
    browser.until(&format!("{ANSWER}.textContent.includes('needs a healthy cluster')"));

    browser.click("#heal");
    let event = "document.querySelector('#events [data-kind=log] p')?.textContent";
    browser.until(&format!(
        "/^{old} overwrote its uncommitted entry [0-9]+ .doomed./.test({event}) && {}",
        boxes("doomed", 0)
    ));
    assert_eq!(faint_texts(&browser), "");
    assert_eq!(browser.run("return document.querySelector('#slow').checked"), false);

    // No client retries the lost write.
    dev.raft(&["put", "beer", "cold"]);
    browser.until(&format!("{} && {}", boxes("put beer", 3), boxes("doomed", 0)));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn the_isolated_leader_experiment_needs_three_voters() {
    let dev = Dev::start();
    dev.raft(&["member", "demote", "n3", "--timeout", "60s"]);
    let head = "POST /v1/dev/lost-write HTTP/1.1\r\nHost: localhost\r\n\
                Content-Type: application/octet-stream\r\n";
    // If n3 was the leader, the experiment has to wait for its successor.
    let answer = http::send(dev.port(), head, "doomed").json();
    let what = answer["error"]["what"].as_str().unwrap_or_default();
    assert!(what.contains("needs at least three voters"), "{answer}");
}

#[test]
fn the_console_explains_its_terms_and_links_to_the_lessons() {
    let browser = Browser::open();
    let dev = Dev::start();
    browser.go(&dev.url);
    browser.until("document.querySelector('#members tr[data-role=leader]')");
    browser.click(".explain");
    let glossary = browser.run("return document.querySelector('#glossary:popover-open').innerText");
    for term in ["pre-candidate", "no-op", "last", "on disk"] {
        assert!(glossary.as_str().expect("text").lines().any(|line| line == term), "{term}");
    }
    assert_eq!(faint_texts(&browser), "");
    browser.click("#glossary button");

    browser.click("#lessons-link");
    browser.until("document.querySelector('#title')?.textContent === 'Log replication'");
    browser.click("#lessons a[href='#reads']");
    browser.until("document.querySelector('#title').textContent === 'Reads'");
    browser.click("#actions button");
    browser.until("document.querySelector('#sentence').textContent === 'n1, the leader, crashes.'");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

/// A script that records the abort signal of each event stream, and defines `hide` to simulate a
/// hidden page.
const RECORD_STREAMS: &str = "
const plain = fetch;
window.streams = [];
window.fetch = (path, options) => {
  if (path === '/v1/events') streams.push(options.signal);
  return plain(path, options);
};
window.hide = (value) => {
  Object.defineProperty(document, 'hidden', { value, configurable: true });
  document.dispatchEvent(new Event('visibilitychange'));
};";

#[test]
fn a_hidden_page_closes_its_stream_and_a_dead_server_is_healed() {
    let browser = Browser::open();
    let dev = Dev::start();
    dev.raft(&["dev", "kill", "leader"]);
    browser.go(&dev.url);
    browser.until("document.querySelector('#members tr[data-role=leader]')");
    browser.until("document.querySelector('#logs .entry[data-state=unknown]')");

    browser.run(RECORD_STREAMS);
    browser.run("hide(true); hide(false)");
    browser.until("streams.length");
    let is_closed = "hide(true); return streams.at(-1).aborted";
    assert_eq!(browser.run(is_closed), true);
    browser.run("hide(false)");

    browser.until("document.querySelector('#faults [data-state=down]')");
    browser.click("#heal");
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
}

#[test]
fn the_page_stays_where_it_is_after_raft_dev_has_ended() {
    let browser = Browser::open();
    let dev = Dev::start();
    browser.go(&dev.url);
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
    browser.run(
        "const plain = fetch;
         let tries = 0;
         window.fetch = (path, options) => {
           if (path === '/v1/events') document.body.dataset.tries = ++tries;
           return plain(path, options);
         };",
    );
    drop(dev);
    // A member's console moves to another member after three attempts.
    browser.until("document.body.dataset.tries > 3");
}

/// A script that returns the parts of the cluster view that are not fully on screen.
const OFF_SCREEN: &str = "
const parts = '#ring, #logs, .members-card, #fault-rows, #faults button, #append, #lost-write';
return [...document.querySelectorAll(parts)].filter((part) => {
  const { top, left, bottom, right, width } = part.getBoundingClientRect();
  return !width || top < 0 || left < 0 || bottom > innerHeight || right > innerWidth;
}).map((part) => part.id || part.className).join();";

#[test]
fn the_ring_the_logs_and_the_controls_are_on_one_screen() {
    let browser = Browser::open();
    for servers in [3, 5] {
        let dev = Dev::start_with(&servers.to_string());
        browser.use_laptop();
        browser.go(&dev.url);
        browser.until(&format!("document.querySelectorAll('#fault-rows li').length === {servers}"));
        append(&browser, "I like beer.");
        browser.until(&format!("{ANSWER} && {}", boxes("I like beer.", servers)));
        dev.raft(&["dev", "kill", "leader"]);
        browser.until(
            "document.querySelector('#members tr[data-role=silent]')
             && document.querySelector('#faults [data-state=down]')",
        );
        assert_eq!(browser.run(OFF_SCREEN), "", "{servers} servers");
        let newest = "document.querySelector('#events li').getBoundingClientRect()";
        let is_seen = browser.run(&format!("return {newest}.bottom <= innerHeight"));
        assert!(servers > 3 || is_seen == true, "the newest event is off the screen");
        browser.screenshot(&format!("laptop-{servers}.png"));
        browser.use_phone();
        assert_eq!(browser.run("return document.documentElement.scrollWidth"), 390);
    }
}

#[test]
fn the_console_can_put_keys_but_other_sites_cannot() {
    let browser = Browser::open();
    let dev = Dev::start();
    attack(&browser, &dev.url);
    browser.go(&dev.url);
    click(&browser, "#tab-keys");
    wait_for(&browser, "#key-count, #link", "live|0 keys");
    wait_for(&browser, "#no-keys", "There are no keys.");
    browser.click("#new-key");
    browser.press("#put-key", "bar/beer");
    browser.press("#put-value", "k\u{fc}hl");
    browser.click("#put-submit");
    wait_for(&browser, "#key-name, #value", "bar/beer|k\u{fc}hl");
    assert_eq!(dev.raft(&["get", "bar/beer"]).trim(), "k\u{fc}hl");
    dev.raft(&["dev", "kill", "leader"]);
    dev.raft(&["put", "bar/beer", "warm", "--timeout", "60s"]);
    wait_for(&browser, "#changes :is(del, ins)", "k\u{fc}hl|warm");
}

#[test]
fn the_gateway_forwards_every_unary_call_but_no_stream() {
    let dev = Dev::start_with("1");
    dev.raft(&["put", "a", "1"]);
    assert_eq!(dev.post("lease/grant", &json!({ "ID": 7, "TTL": 60 })).json()["ID"], "7");
    assert_eq!(dev.post("no/such/call", &json!({})).status, 404);
    assert_eq!(dev.post("watch", &json!({ "create_request": { "key": "YQ==" } })).status, 501);
}

#[test]
fn the_table_of_members_is_never_cut_off() {
    let browser = Browser::open();
    let dev = Dev::start();
    browser.go(&dev.url);
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
    browser.until("document.querySelectorAll('#fault-rows li').length === 3");
    // The cells get the widths that they have in a cluster that has been running for a while.
    let hidden_pixels = "
        const texts = ['pre-candidate', '12', '123456', '123456', '123456', '1.2 ms', '123 MiB', '59 m 59 s'];
        document.querySelectorAll('#members tr:first-child td').forEach((cell, at) => {
          (cell.firstElementChild ?? cell).textContent = texts[at];
        });
        const frame = document.querySelector('.members-card .scroll');
        return frame.scrollWidth - frame.clientWidth;";
    for width in [768, 900, 1024, 1280, 1366, 1440, 1920] {
        browser.use_screen(width, 720);
        assert_eq!(browser.run(hidden_pixels), 0, "at {width} px");
    }
}

#[test]
fn other_sites_cannot_disturb_the_servers() {
    let dev = Dev::start();
    let head =
        "POST /v1/dev HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/octet-stream\r\n";
    let foreign = format!("{head}Sec-Fetch-Site: cross-site\r\n");
    assert_eq!(http::send(dev.port(), &foreign, r#"{"ask":"kill","server":"n1"}"#).status, 403);
    for path in ["/v1/dev/lost-write", "/run"] {
        assert_eq!(http::send(dev.port(), &foreign.replace("/v1/dev", path), "x").status, 403);
    }
    let logs = http::send(dev.port(), head, r#"{"ask":"logs","server":"n1"}"#).json();
    assert_eq!(logs["error"]["what"], "this request is not available from the console");
}

/// Kills the leader, and checks that the diagram shows the same votes as the event list. Returns
/// the address of the killed leader.
fn an_election_is_seen(browser: &Browser, dev: &Dev) -> String {
    let leader = leader_on(browser);
    let term =
        browser.run("return Number(document.querySelector('#ring .term-number').textContent)");
    browser.run(
        "const drawn = new Set();
         new MutationObserver(() => {
             for (const title of document.querySelectorAll('#ring .pulse title')) drawn.add(title.textContent);
             document.body.dataset.drawn = [...drawn].sort().join();
         }).observe(document.querySelector('#ring'), { subtree: true, childList: true });",
    );
    let killed = dev.raft(&["dev", "kill", "leader"]);
    assert_eq!(killed.trim(), format!("killed {leader}"));
    browser.until(&format!(
        "document.querySelector('#members tr[data-address=\"{leader}\"][data-role=silent]')"
    ));
    browser.until("document.querySelector('#members tr[data-role=leader]')");
    assert_ne!(leader_on(browser), leader);
    let told = format!(
        "[...document.querySelectorAll('#events [data-kind=vote] p')]
             .map((line) => line.textContent)
             .filter((text) => / voted for /.test(text) && Number(text.split(' ').at(-1)) > {term})"
    );
    browser
        .until(&format!("{told}.length && {told}.sort().join() === document.body.dataset.drawn"));
    let dead = format!("#members tr[data-address=\"{leader}\"] small");
    let dead = browser.run(&format!("return document.querySelector('{dead}').textContent"));
    let drawn = browser.run("return document.body.dataset.drawn");
    let (dead, drawn) = (dead.as_str().expect("an id"), drawn.as_str().expect("votes"));
    assert!(!drawn.contains(&format!("{dead} voted")), "{dead} was killed: {drawn}");
    leader
}

/// Returns a JavaScript expression that is true if exactly `many` of the displayed log entries have
/// this text.
fn boxes(text: &str, many: usize) -> String {
    format!(
        "[...document.querySelectorAll('#logs .entry b')]
             .filter((entry) => entry.textContent === '{text}').length === {many}"
    )
}
