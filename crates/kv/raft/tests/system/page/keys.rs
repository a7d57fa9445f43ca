//! Tests of the console's key and lease views, its login, and its defenses against malicious data
//! and cross-site attacks.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use serde_json::json;

use raftwright_testkit::e2e::etcd::{self, start_raft};
use raftwright_testkit::e2e::logins::{ask, require_logins};
use raftwright_testkit::e2e::{Ca, Server, TestDir, free_ports, http};

use super::browser::Browser;
use super::contrast::faint_texts;

/// The password, followed by the WebDriver code for the Enter key.
const PASSWORD: &str = "pw\u{e007}";

pub(super) fn put(port: u16, token: &str, key: &str, value: &str) {
    let answer = ask(port, token, "kv/put", &json!({ "key": key, "value": value }).to_string());
    assert!(answer["error"].is_null(), "{answer}");
}

/// Waits until the elements that match `selector` have these texts, which are separated by `|`.
pub(super) fn wait_for(browser: &Browser, selector: &str, texts: &str) {
    let (selector, texts) = (json!(selector), json!(texts));
    browser.until(&format!(
        "[...document.querySelectorAll({selector})].map((it) => it.textContent).join('|') === {texts}"
    ));
}

/// Waits for an element, and clicks it.
pub(super) fn click(browser: &Browser, selector: &str) {
    browser.until(&format!("document.querySelector({})?.checkVisibility()", json!(selector)));
    browser.click(selector);
}

/// Checks the current view in both color schemes.
pub(super) fn check_looks(browser: &Browser, name: &str) {
    for scheme in ["dark", "light"] {
        browser.prefer(&[("prefers-color-scheme", scheme)]);
        assert_eq!(faint_texts(browser), "", "{name}, {scheme}");
    }
    let fits =
        "return document.documentElement.scrollWidth <= document.documentElement.clientWidth";
    assert_eq!(browser.run(fits), true, "{name} is wider than the screen");
    browser.screenshot(&format!("{name}.png"));
}

#[test]
fn the_page_shows_keys_with_their_history_and_their_leases() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    let config = |size: u8| format!(r#"{{"id":12345678901234567890,"size":{size},"tags":[]}}"#);
    put(port, "", "app/config", &config(1));
    put(port, "", "huge", &"line\n".repeat(250_000));
    let puts = (0..120).map(|at| json!({ "request_put": { "key": format!("jobs/{at:03}") } }));
    ask(port, "", "kv/txn", &json!({ "success": puts.collect::<Vec<_>>() }).to_string());
    ask(port, "", "lease/grant", r#"{"ID":255,"TTL":7200}"#);
    let binary = r#"{"key":"Yv8A","value":"AP9h","lease":255}"#;
    http::send(port, "POST /v3/kv/put HTTP/1.1\r\n", binary);

    browser.go(&format!("http://localhost:{port}/#keys"));
    wait_for(&browser, "#tree .row", r"app/1 key|b\xff\x00lease · 3 B|huge1.2 MiB|jobs/120 keys");
    click(&browser, "#tree [title='jobs/']");
    click(&browser, "#tree .pager .next");
    wait_for(&browser, "#tree .pager span", "page 2");
    browser.until("document.querySelectorAll('#tree [title^=jobs]').length === 21");
    click(&browser, "#tree [title=huge]");
    wait_for(&browser, "#value .remark", "The value is truncated. Download it to see all of it.");

    browser.press("#search", "conf");
    wait_for(&browser, "#tree .label", "app/config");
    click(&browser, "#tree .key");
    wait_for(&browser, "#value .json-word", "12345678901234567890|1");
    put(port, "", "app/config", &config(2));
    put(port, "", "app/config", &config(3));
    wait_for(&browser, "#versions b", "updated|updated|created");
    wait_for(&browser, "#changes :is(del, ins)", r#"  "size": 2,|  "size": 3,"#);
    check_looks(&browser, "keys");
    click(&browser, "#versions > :nth-child(2)");
    wait_for(&browser, "#changes :is(del, ins)", r#"  "size": 1,|  "size": 2,"#);
    click(&browser, "#formats [value=text]");
    wait_for(&browser, "#value", &config(2));
    assert_eq!(browser.complaints(), Vec::<String>::new());

    browser.use_phone();
    click(&browser, "#tab-leases");
    wait_for(
        &browser,
        "#lease-rows :is(th, .left small, a)",
        r"00000000000000ff|of 2 h 0 m|b\xff\x00",
    );
    browser.until("/^1 h \\d+ m$/.test(document.querySelector('#lease-rows b').textContent)");
    check_looks(&browser, "leases-phone");
    click(&browser, "#lease-rows a");
    wait_for(&browser, "#value", &format!("0000  {:23}  ··a", "00 ff 61"));
    check_looks(&browser, "keys-phone");
}

#[test]
fn a_long_folder_can_be_entered_at_any_name() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    browser.go(&format!("http://localhost:{port}/#keys"));
    wait_for(&browser, "#no-keys", "There are no keys.");
    for hundreds in 0..4 {
        let puts = (0..100)
            .map(|at| json!({ "request_put": { "key": format!("jobs/{hundreds}{at:02}") } }));
        ask(port, "", "kv/txn", &json!({ "success": puts.collect::<Vec<_>>() }).to_string());
    }
    let first_key = "#tree li:nth-child(2) .label, #tree .pager span";
    wait_for(&browser, "#key-count", "400 keys");
    browser.press("#tree .pager input", "25\u{e007}");
    wait_for(&browser, first_key, "250|page 1 from 25");
    browser.click("#tree .pager .next");
    wait_for(&browser, first_key, "350|page 2 from 25");
    browser.click("#tree .pager .first");
    wait_for(&browser, first_key, "000|page 1");
}

#[test]
fn the_page_reads_the_objects_of_kubernetes() {
    /// A pod, as encoded by Kubernetes's serializer.
    const POD: &str = "azhzAAoJCgJ2MRIDUG9kEp8BCjoKA3dlYhIAGgRzaG9wIgAqADIAOABCCAiApKfaBhAAWgoKA2FwcBIDd2ViWg0KBHRpZXISBWZy\
        b250EkUSJwoFbmdpbngSCm5naW54OjEuMjcqAEIAagByAIABAIgBAJABAKIBABoAMgBCAEoAUgBYAGAAaACCAQCKAQCaAQDCAQAa\
        GgoHUnVubmluZxoAIgAqADIASgBaAHIAiAEAGgAiAA==";
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    // In base64, the keys are `pod` and `cut`. The second version of `pod` has a different
    // container image, and `cut` is a truncated value.
    for (key, value) in
        [("cG9k", POD), ("cG9k", &POD.replace("MjcqAEI", "MjgqAEI")), ("Y3V0", &POD[..80])]
    {
        let body = json!({ "key": key, "value": value }).to_string();
        assert_eq!(http::send(port, "POST /v3/kv/put HTTP/1.1\r\n", &body).status, 200);
    }
    browser.go(&format!("http://localhost:{port}/#keys/pod"));
    let metadata = "apiVersion: v1|kind: Pod|metadata:";
    wait_for(&browser, "#value > :nth-child(-n + 3)", metadata);
    let image = "spec.containers[nginx].image: nginx";
    wait_for(&browser, "#changes :is(del, ins)", &format!("{image}:1.27|{image}:1.28"));
    check_looks(&browser, "kubernetes");
    browser.use_phone();
    check_looks(&browser, "kubernetes-phone");
    browser.run("location.hash = 'keys/cut'");
    browser.until("document.querySelector('#value').dataset.format === 'hex'");

    // The console's own reads do not count as load.
    open_top(&browser);
    wait_for(&browser, "#top-calls b", "Put");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

/// Opens the `raft top` view for the last minute.
fn open_top(browser: &Browser) {
    click(browser, "#tab-top");
    browser.click("#top-last [value='60']");
}

#[test]
fn the_page_shows_the_load_and_the_sizes() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    browser.use_laptop();
    browser.go(&format!("http://localhost:{port}/"));
    let _watch = etcd::open(port, "watch", r#"{"create_request":{"key":"/registry/pods/a"}}"#);
    for (kind, count) in [("pods/default", 30), ("events/default", 15), ("leases/nodes", 5)] {
        (0..count)
            .for_each(|at| put(port, "", &format!("/registry/{kind}/{at}"), &"v".repeat(900)));
    }
    open_top(&browser);
    let prefixes = "/registry/pods/|/registry/events/|/registry/leases/";
    wait_for(&browser, "#top-prefixes b", prefixes);
    wait_for(&browser, "#top-sizes b", prefixes);
    wait_for(&browser, "#top-sizes td:is(:nth-child(2), :last-child)", "30|60 %|15|30 %|5|10 %");
    wait_for(&browser, "#top-watchers b", "/registry/pods/");
    check_looks(&browser, "top");
    browser.click("#top-depth :nth-child(4)");
    wait_for(&browser, "#top-sizes tr:first-child b", "/registry/pods/default/");
    browser.use_phone();
    check_looks(&browser, "top-phone");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_long_table_of_top_says_so_and_can_be_expanded() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    (0..9).for_each(|at| put(port, "", &format!("app{at}/key"), "v"));
    browser.go(&format!("http://localhost:{port}/#top"));
    wait_for(&browser, "#top-sizes button", "Show all 9 rows");
    // The tables are replaced every two seconds, which could fall between finding and clicking.
    browser.run("document.querySelector('#top-sizes button').click()");
    browser.until("document.querySelectorAll('#top-sizes tbody tr').length === 9");
}

#[test]
fn keys_and_values_are_never_markup() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_raft(&test_dir);
    let evil = "\"'><img id=evil src=x onerror=alert(1)><script>alert(1)<\\/script>";
    let key = format!("{evil}\u{202e}");
    ask(port, "", "lease/grant", r#"{"ID":1,"TTL":7200}"#);
    for value in [evil.to_owned(), json!({ evil: evil }).to_string()] {
        ask(port, "", "kv/put", &json!({ "key": key, "value": value, "lease": 1 }).to_string());
    }
    http::append(port, evil);
    browser.go(&format!("http://localhost:{port}/"));
    browser.mark("injected", "document.querySelector('#evil')");
    let shows = |selector: &str| {
        browser.until(&format!(
            "document.querySelector('{selector}')?.textContent.includes('<img id=evil')"
        ));
    };
    shows("#logs");
    http::send(port, &format!("GET /version HTTP/1.1\r\nUser-Agent: {evil}\r\n"), "");
    open_top(&browser);
    ["#top-clients", "#top-prefixes", "#top-sizes"].into_iter().for_each(shows);
    click(&browser, "#tab-leases");
    shows("#lease-rows");
    click(&browser, "#lease-rows a");
    ["#tree", "#key-name", "#value", "#changes"].into_iter().for_each(shows);
    // A Unicode right-to-left override in a key is escaped, so it cannot reverse the text.
    browser.until(r"document.querySelector('#key-name').textContent.endsWith('\\xe2\\x80\\xae')");
    ask(port, "", "lease/revoke", r#"{"ID":1}"#);
    wait_for(&browser, "#key-note", "This key has been deleted.");
    browser.click("#deleted summary");
    shows("#deleted-keys");
    browser.press("#search", "<img id=evil>");
    wait_for(&browser, "#no-keys", "No existing key contains this text.");
    browser.run("location.hash = 'keys/%3Cimg%20id=evil%3E'");
    wait_for(&browser, "#key-name, #key-note", "<img id=evil>|There is no such key.");
    assert_eq!(browser.run("return document.body.dataset.injected ?? false"), false);
    assert_eq!(browser.complaints(), Vec::<String>::new());

    // The content security policy would also block such an injection if the page had a bug.
    let mistake = "try { document.body.innerHTML += '<i>' } catch (error) { return error.name }";
    assert_eq!(browser.run(mistake), "TypeError");
}

/// Serves an empty page, and returns its address.
pub(super) fn other_site() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://localhost:{}/", listener.local_addr().expect("an address").port());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            // The browser also opens connections that it never uses.
            std::thread::spawn(move || {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                (&stream).write_all(b"HTTP/1.0 200 OK\r\ncontent-type: text/html\r\n\r\n<p>other")
            });
        }
    });
    url
}

/// From a different site, tries to put the key `evil` through `page`, to read the responses, and to
/// embed the page in a frame.
pub(super) fn attack(browser: &Browser, page: &str) {
    browser.go(&other_site());
    let outcomes = browser.run(&format!(
        r#"const [put, method, body] = ['{page}v3/kv/put', 'POST', '{{"key":"ZXZpbA==","x":"="}}'];
           const headers = {{ 'content-type': 'application/octet-stream' }};
           const frame = document.body.appendChild(document.createElement('iframe'));
           const framed = new Promise((done) => Object.assign(frame, {{ onload: done, src: '{page}' }}));
           const tries = [
             fetch(put, {{ method, body, mode: 'no-cors', credentials: 'include' }}),
             fetch(put, {{ method, body, mode: 'no-cors', referrerPolicy: 'no-referrer' }}),
             fetch(put, {{ method, body, headers }}),
             fetch('{page}v3/console/keys', {{ method, body: '{{}}' }}),
             fetch('{page}v1/session'),
             fetch('{page}v1/events'),
           ].map((sent) => sent.then((response) => response.type, () => 'refused'));
           return framed.then(() => Promise.all(tries)).then((all) => all.join());"#
    ));
    assert_eq!(outcomes, "opaque,opaque,refused,refused,refused,refused");
    assert!(browser.complaints().iter().any(|complaint| complaint.contains("frame-ancestors")));
}

/// Starts a server that also serves https, over which browsers use HTTP/2.
fn start_with_https(test_dir: &TestDir) -> (Server, u16) {
    Ca::create(test_dir).issue("server", "DNS:localhost", 9);
    let [own, port] = free_ports();
    let mut server = Server::new(test_dir, &format!(":{own}"), own);
    let [cert, key] =
        ["server.pem", "server.key"].map(|file| test_dir.join(file).display().to_string());
    server.add_arguments(&["--http", &format!(":{port}"), "--cert", &cert, "--key", &key]);
    server.start(test_dir).wait_err("this server is the leader");
    (server, port)
}

#[test]
fn other_sites_can_neither_read_nor_write() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_with_https(&test_dir);
    for scheme in ["http", "https"] {
        attack(&browser, &format!("{scheme}://localhost:{port}/"));
        // Simulate DNS rebinding, in which the other site's name resolves to this machine.
        browser.go(&format!("{scheme}://other.localhost:{port}/v1/session"));
        let rejection = browser.run("return document.body.textContent").to_string();
        assert!(
            rejection.contains("does not accept the host name 'other.localhost'"),
            "{rejection}"
        );
    }
    assert!(ask(port, "", "kv/range", r#"{"key":"evil"}"#)["kvs"].is_null());
}

pub(super) fn log_in(browser: &Browser, name: &str) {
    browser.until("document.activeElement?.id === 'name'");
    browser.press("#name", name);
    browser.press("#password", PASSWORD);
    wait_for(browser, "#user", name);
}

fn shows_nothing_of(browser: &Browser, text: &str) {
    let page = browser.run("return document.documentElement.outerHTML + location.hash");
    assert!(!page.as_str().expect("text").contains(text), "{text} is in {page}");
}

#[test]
fn a_login_has_the_rights_of_its_user_until_it_ends() {
    let (browser, test_dir) = (Browser::open(), TestDir::new());
    let (_server, port) = start_with_https(&test_dir);
    put(port, "", "team/app/color", "violet");
    put(port, "", "team/secret", "secret");
    let root = require_logins(port, "team/app/");
    browser.go(&format!("https://localhost:{port}/"));
    browser.until("document.activeElement.id === 'name'");
    browser.press("#name", "nobody");
    browser.press("#password", PASSWORD);
    wait_for(&browser, "#login-problem", "The name or the password is wrong.");
    check_looks(&browser, "login");
    browser
        .run("document.querySelector('#login').reset(); document.querySelector('#name').focus()");

    log_in(&browser, "alice");
    assert_eq!(
        browser.run("return performance.getEntriesByType('navigation')[0].nextHopProtocol"),
        "h2"
    );
    wait_for(&browser, "#tabs a", "Keys|Leases");
    wait_for(&browser, "#key-count, #tree .row", "1 key|team/1 key|app/1 key|color6 B");
    shows_nothing_of(&browser, "secret");
    browser.run("location.hash = 'top'");
    wait_for(&browser, "#needs-root", "The Top view requires the root role.");
    browser.run("location.hash = 'keys/team/secret'");
    wait_for(&browser, "#key-note", "You do not have permission to read this key.");
    click(&browser, "#tree .key");
    wait_for(&browser, "#value", "violet");
    let revoke = r#"{"role":"app","key":"team/app/","range_end":"team/app0"}"#;
    ask(port, &root, "auth/role/revoke", revoke);
    wait_for(
        &browser,
        "#no-keys, #key-note",
        "There are no keys that you may read.|You do not have permission to read this key.",
    );
    shows_nothing_of(&browser, "violet");

    // A change of roles keeps the login, but the page discards what it has loaded.
    ask(port, &root, "auth/user/grant", r#"{"user":"alice","role":"root"}"#);
    browser.until("document.querySelector('#tab-cluster')");
    click(&browser, "#tab-cluster");
    put(port, &root, "team/secret", "secret");
    browser.until("document.querySelector('#logs').textContent.includes('secret')");
    super::append(&browser, "I like beer.");
    browser.until(&format!("{}?.dataset.outcome === 'applied'", super::ANSWER));
    ask(port, &root, "auth/user/revoke", r#"{"name":"alice","role":"root"}"#);
    wait_for(&browser, "#tabs a", "Keys|Leases");
    shows_nothing_of(&browser, "secret");
    ask(port, &root, "auth/user/changepw", r#"{"name":"alice","password":"new"}"#);
    wait_for(&browser, "#login-note", "Your session has expired. Log in again.");

    log_in(&browser, "root");
    browser.run("location.hash = 'keys/team/secret'");
    wait_for(&browser, "#value", "secret");
    click(&browser, "#logout");
    wait_for(&browser, "#login-note", "You have logged out.");
    shows_nothing_of(&browser, "secret");
    assert_eq!(
        browser.run("return sessionStorage.length + localStorage.length + document.cookie"),
        "0"
    );
}
