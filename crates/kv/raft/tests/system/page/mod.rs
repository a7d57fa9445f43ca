//! Tests the console and the lessons of `raft learn` in a real browser.

mod browser;
mod contrast;
mod dev;
mod history;
mod keys;
mod learn;
mod write;

use raftwright_testkit::e2e::{Cluster, TestDir, as_etcd, free_ports, http};

use browser::Browser;

#[test]
fn the_live_page_shows_an_election() {
    let browser = Browser::open();
    let mut cluster = Cluster::new(3);
    let pages = cluster.add_http_addresses();
    cluster.servers.iter_mut().for_each(|server| server.set_election_timeout("1s"));
    (0..3).for_each(|place| cluster.start_with_console(place));
    cluster.wait_until_all_know_a_leader();

    browser.go(&format!("http://localhost:{}/", pages[0]));
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
    let leader = cluster.position_of(&leader_on(&browser));
    // Open the console of a follower, because the leader is about to be killed.
    let own = (0..3).find(|place| *place != leader).expect("a follower");
    browser.go(&format!("http://localhost:{}/", pages[own]));
    browser.until("document.querySelector('#link').dataset.state === 'live'");
    browser.until("document.querySelectorAll('#members tr[data-role=follower]').length === 2");
    let leader = cluster.position_of(&leader_on(&browser));
    assert_ne!(leader, own);

    append(&browser, "I like beer.");
    let forwarded = format!("forwarded to {}", cluster.servers[leader].address());
    browser.until(&format!("{ANSWER}?.dataset.outcome === 'applied'"));
    browser.until(&format!("{ANSWER}.textContent.includes('{forwarded}')"));
    browser.until(
        "[...document.querySelectorAll('#logs .entry[data-state=applied] b')]
             .filter((entry) => entry.textContent === 'I like beer.').length === 3",
    );
    let put = "POST /v3/kv/put HTTP/1.1\r\nHost: localhost\r\n";
    assert_eq!(http::send(pages[own], put, r#"{"key":"YQ=="}"#).status, 200);
    let counts =
        "[...document.querySelectorAll('.counts div')].map((count) => count.textContent).join()";
    browser.until(&format!("{counts}.startsWith('key1,leases0,watchers0,')"));
    assert_eq!(browser.complaints(), Vec::<String>::new());

    cluster.servers[leader].kill();
    let gone = format!(
        "#members tr[data-address=\"{}\"][data-role=silent]",
        cluster.servers[leader].address()
    );
    browser.until(&format!("document.querySelector('{gone}')"));
    browser.until("document.querySelector('#members tr[data-role=leader]')");
    let next = cluster.position_of(&leader_on(&browser));
    assert_ne!(next, leader);
    let said = format!("({}) is the leader in term", cluster.servers[next].address());
    browser.until(&format!("document.querySelector('#events').textContent.includes('{said}')"));
    browser.until("document.querySelector('#ring .node[data-role=silent]')");
    append(&browser, "I like wine.");
    browser.until(&format!("{ANSWER}.textContent.includes('term') && {ANSWERS} === 2"));
    browser.screenshot("an-election.png");

    // Kill the server that serves the page. The page then redirects to the last running server.
    let last = (0..3).find(|place| ![leader, own].contains(place)).expect("the third server");
    cluster.servers[own].kill();
    browser.until(&format!("location.port === '{}'", pages[last]));
    browser.until("document.querySelector('#link').dataset.state === 'live'");
    browser.until("document.body.classList.contains('outage')");
    // Kill the last server too. The page shows a warning, which disappears when the servers are
    // back.
    cluster.servers[last].kill();
    browser.until("!document.querySelector('#banner').hidden");
    cluster.start_with_console(last);
    cluster.start_with_console(own);
    browser.until("document.querySelector('#banner').hidden");
    browser.until("document.querySelector('#members tr[data-role=leader]')");
    browser.until("!document.body.classList.contains('outage')");
}

const ANSWER: &str = "document.querySelector('#answers li')";
const ANSWERS: &str = "document.querySelectorAll('#answers li[data-outcome=applied]').length";

fn leader_on(browser: &Browser) -> String {
    let script = "return document.querySelector('#members tr[data-role=leader]').dataset.address";
    browser.run(script).as_str().expect("an address").to_owned()
}

/// Appends a message with the keyboard.
fn append(browser: &Browser, message: &str) {
    browser.press("body", "/");
    browser.until("document.activeElement.id === 'message'");
    browser.run("document.activeElement.value = ''");
    // The last character is the WebDriver code for the Enter key.
    browser.press("#message", &format!("{message}\u{e007}"));
}

#[test]
fn the_console_shows_how_far_the_backup_is_behind() {
    let browser = Browser::open();
    let mut cluster = Cluster::new(1);
    let http = cluster.add_http_addresses()[0];
    let target = cluster.test_dir.join("target");
    cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
    cluster.start_with_console(0);
    browser.go(&format!("http://localhost:{http}/"));
    // An ordinary server does not serve the lessons, so the console shows the command instead of a
    // link.
    browser.until("document.querySelector('#lessons-link[hidden]') && document.querySelector('#lessons-hint:not([hidden])')");
    browser.until("/target is [0-9.]+ s behind/.test(document.querySelector('#backup:not([hidden])')?.textContent)");
}

#[test]
fn with_etcds_flags_the_console_shows_names_and_the_quota_but_no_messages() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let [client, peer] = free_ports().map(|port| format!("http://127.0.0.1:{port}"));
    let flags = format!(
        "--name alpha --quota-backend-bytes 104857600 --listen-client-urls {client} \
         --advertise-client-urls {client} --listen-peer-urls {peer} \
         --initial-advertise-peer-urls {peer} --initial-cluster alpha={peer}"
    );
    let server = as_etcd::start(&test_dir, &flags);
    server.wait_err("and so is the console");
    browser.go(&format!("{client}/"));
    browser.until("document.querySelector('#members small')?.textContent.startsWith('alpha, ')");
    browser.until("/ of 100 MiB$/.test(document.querySelector('#quota').textContent)");
    browser.until("document.querySelector('#append').closest('section').hidden");
}
