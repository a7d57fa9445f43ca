//! Controls a headless browser with the WebDriver protocol. The protocol is JSON over HTTP, so no
//! client library is needed.

use std::env;
use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Instant;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use tempfile::TempDir;

use raftwright_testkit::e2e::{TIMEOUT, http, require};

pub(crate) struct Browser {
    driver: Child,
    port: u16,
    session: String,
    _profile: TempDir,
    /// Keeps the pipe open, because the driver may write more.
    _stdout: BufReader<ChildStdout>,
}

/// The browser's flags. Among other things, they disable its background network access.
const FLAGS: [&str; 9] = [
    "--headless",
    "--no-sandbox",
    "--disable-gpu",
    "--disable-quic",
    "--no-first-run",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-sync",
    "--window-size=1280,1400",
];

impl Browser {
    /// Starts a browser.
    pub(crate) fn open() -> Self {
        require(&["chromedriver"]);
        let mut driver = Command::new("chromedriver");
        driver.arg("--port=0").stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut driver = driver.spawn().expect("chromedriver starts");
        let mut stdout = BufReader::new(driver.stdout.take().expect("a pipe"));
        let port = stdout.by_ref().lines().find_map(|line| {
            let line = line.expect("text");
            let port = line.strip_prefix("ChromeDriver was started successfully on port ")?;
            port.trim_end_matches('.').parse().ok()
        });
        let profile = tempfile::tempdir().expect("a directory");
        let mut flags: Vec<String> = FLAGS.iter().map(ToString::to_string).collect();
        flags.push(format!("--user-data-dir={}", profile.path().display()));
        let port = port.expect("the driver's port");
        let mut browser =
            Self { driver, port, session: String::new(), _profile: profile, _stdout: stdout };
        let wanted = json!({
            "goog:chromeOptions": { "args": flags },
            // The servers' certificates are issued by the test's own CA.
            "acceptInsecureCerts": true,
            "goog:loggingPrefs": { "browser": "ALL" },
            "timeouts": { "script": TIMEOUT.as_millis() as u64 },
        });
        let made =
            browser.call("POST", "/session", &json!({ "capabilities": { "alwaysMatch": wanted } }));
        browser.session = format!("/session/{}", made["sessionId"].as_str().expect("an id"));
        browser
    }

    pub(crate) fn go(&self, url: &str) {
        self.post("/url", &json!({ "url": url }));
    }

    pub(crate) fn reload(&self) {
        self.post("/refresh", &json!({}));
    }

    /// Runs a script in the page.
    pub(crate) fn run(&self, script: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": script, "args": [] }))
    }

    /// Sets the data attribute `name` on the page's body as soon as `expression` becomes true. Use
    /// this for conditions that may hold only briefly.
    pub(crate) fn mark(&self, name: &str, expression: &str) {
        self.run(&format!(
            "new MutationObserver((_, watch) => {{
                 if (!({expression})) return;
                 watch.disconnect();
                 document.body.dataset.{name} = true;
             }}).observe(document, {{ subtree: true, childList: true, characterData: true, attributes: true }});"
        ));
    }

    /// Selects the dark color scheme.
    pub(crate) fn prefer_dark(&self) {
        self.prefer(&[("prefers-color-scheme", "dark")]);
    }

    /// Emulates user preferences, given as the names and values of CSS media features.
    pub(crate) fn prefer(&self, features: &[(&str, &str)]) {
        let features: Value =
            features.iter().map(|(name, value)| json!({ "name": name, "value": value })).collect();
        self.emulate("setEmulatedMedia", &json!({ "features": features }));
    }

    /// Sets the viewport to the size of a small laptop.
    pub(crate) fn use_laptop(&self) {
        self.use_screen(1366, 768);
    }

    /// Sets the viewport to the size of a phone.
    pub(crate) fn use_phone(&self) {
        self.use_screen(390, 844);
    }

    pub(crate) fn use_screen(&self, width: u32, height: u32) {
        let is_phone = width < 600;
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": is_phone });
        self.emulate("setDeviceMetricsOverride", &size);
    }

    fn emulate(&self, command: &str, params: &Value) {
        self.post(
            "/goog/cdp/execute",
            &json!({ "cmd": format!("Emulation.{command}"), "params": params }),
        );
    }

    /// Presses a key in the element that has the focus.
    pub(crate) fn key(&self, key: char) {
        let actions = ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key }));
        self.post(
            "/actions",
            &json!({ "actions": [{ "type": "key", "id": "keys", "actions": actions }] }),
        );
    }

    /// Clicks the middle of an element.
    pub(crate) fn click(&self, element: &str) {
        self.post(&format!("{}/click", self.find(element)), &json!({}));
    }

    /// Waits until `expression` is true in the page. It is reevaluated after each DOM change and
    /// after each navigation.
    pub(crate) fn until(&self, expression: &str) {
        let script = format!(
            "const done = arguments[0];
             const holds = () => Boolean({expression});
             if (holds()) return done(true);
             const watch = new MutationObserver(() => {{
                 if (!holds()) return;
                 watch.disconnect();
                 done(true);
             }});
             const all = {{ subtree: true, childList: true, characterData: true, attributes: true }};
             watch.observe(document, all);"
        );
        let body = json!({ "script": script, "args": [] });
        let ask = || self.ask("POST", &format!("{}/execute/async", self.session), &body);
        let until = Instant::now() + TIMEOUT;
        let is_gone = |answer: &Value| {
            let message = answer["value"]["message"].as_str().unwrap_or_default();
            // The driver may also report an unloaded document as a script timeout, before the
            // timeout has expired.
            let signs = ["unload", "navigation", "context", "script timeout"];
            signs.iter().any(|sign| message.contains(sign)) && Instant::now() < until
        };
        let mut answer = ask();
        while is_gone(&answer) {
            answer = ask();
        }
        if answer["value"] != true {
            let page = self.run("return document.body.innerText");
            let page = page.as_str().unwrap_or_default();
            panic!("never true: {expression}\n{}\nthe page:\n{page}", answer["value"]);
        }
    }

    /// Types text into an element.
    pub(crate) fn press(&self, element: &str, keys: &str) {
        self.post(&format!("{}/value", self.find(element)), &json!({ "text": keys }));
    }

    /// Pastes text into an element through the clipboard.
    pub(crate) fn paste(&self, element: &str, text: &str) {
        let permission = json!({ "descriptor": { "name": "clipboard-write" }, "state": "granted" });
        self.post("/permissions", &permission);
        self.run(&format!("return navigator.clipboard.writeText({})", json!(text)));
        // The first character is the WebDriver code for the Control key.
        self.press(element, "\u{e009}v");
    }

    /// Returns the WebDriver path of the element that matches this CSS selector.
    fn find(&self, element: &str) -> String {
        let found = self.post("/element", &json!({ "using": "css selector", "value": element }));
        let id = found.as_object().and_then(|found| found.values().next()).expect("an element");
        format!("/element/{}", id.as_str().expect("an id"))
    }

    /// Returns the errors and warnings that the browser has logged.
    pub(crate) fn complaints(&self) -> Vec<String> {
        let log = self.post("/se/log", &json!({ "type": "browser" }));
        let entries = log.as_array().cloned().unwrap_or_default();
        let messages = entries.iter().filter_map(|entry| entry["message"].as_str());
        // Ignore messages from the browser's own start page.
        messages.filter(|message| !message.starts_with("chrome://")).map(str::to_owned).collect()
    }

    /// Saves a screenshot in Cargo's directory for temporary test files.
    pub(crate) fn screenshot(&self, name: &str) {
        let picture = self.call("GET", &format!("{}/screenshot", self.session), &Value::Null);
        let picture = BASE64_STANDARD.decode(picture.as_str().expect("base64")).expect("base64");
        assert!(picture.starts_with(b"\x89PNG") && picture.len() > 10_000, "{}", picture.len());
        let path = Path::new(env!("CARGO_TARGET_TMPDIR")).join(name);
        fs::write(&path, picture).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }

    fn post(&self, path: &str, body: &Value) -> Value {
        self.call("POST", &format!("{}{path}", self.session), body)
    }

    fn call(&self, method: &str, path: &str, body: &Value) -> Value {
        let answer = self.ask(method, path, body);
        assert!(answer["value"]["error"].is_null(), "{method} {path}: {answer}");
        answer["value"].clone()
    }

    fn ask(&self, method: &str, path: &str, body: &Value) -> Value {
        let head = format!(
            "{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
        );
        let body = if method == "POST" { body.to_string() } else { String::new() };
        http::send(self.port, &head, &body).json()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The browser exits when its session is deleted. Killing only the driver would leave it running.
        if !self.session.is_empty() {
            http::try_send(self.port, &format!("DELETE {} HTTP/1.1\r\n", self.session));
        }
        let _sent = self.driver.kill();
        let _ended = self.driver.wait();
    }
}
