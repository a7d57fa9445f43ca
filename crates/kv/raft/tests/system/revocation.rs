//! Tests that a revocation list either takes effect or is refused.

use std::fs;
use std::process::Command;

use raftwright_testkit::e2e::as_etcd;
use raftwright_testkit::e2e::{Ca, Process, TestDir, clean, free_ports, raft, require, run, shell};

/// `list CA FILE OPTIONS` runs OpenSSL's `ca` command, and writes a list of version 1. The CA `renamed`
/// has the key of `ca`, but its name is encoded in another way. The CA `other` only has the same name.
const SETUP: &str = r#"set -e
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ndefault_md=sha256\n' >ca.conf
printf '[req]\nstring_mask=nombstr\ndistinguished_name=name\n[name]\n' >req.conf
touch index
cp ca.key renamed.key
openssl req -config req.conf -x509 -key ca.key -subj /CN=Company -out renamed.pem
openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=Company -keyout other.key -out other.pem
as() { openssl ca -config ca.conf -cert $1.pem -keyfile $1.key $2; }
as ca '-gencrl -crldays 9 -out empty.crl'
as ca '-revoke bob.pem'
as renamed '-gencrl -crldays 9 -out renamed.crl'
as other '-gencrl -crldays 9 -out other.crl'
openssl crl -in renamed.crl -outform der -out der.crl
(cat empty.crl; printf '\357\273\277'; sed 's/$/\r/' renamed.crl) >windows.crl
cat empty.crl other.crl >mixed.crl
"#;

struct Site {
    test_dir: TestDir,
    ports: [u16; 2],
}

impl Site {
    fn new() -> Self {
        require(&["openssl", "curl"]);
        let test_dir = TestDir::new();
        let ca = Ca::create(&test_dir);
        ca.issue("root", "DNS:localhost", 9);
        ca.issue("bob", "DNS:bob", 9);
        let mut setup = shell(SETUP);
        setup.current_dir(test_dir.path());
        run(&test_dir, setup).exits(0);
        Self { test_dir, ports: free_ports() }
    }

    fn raft(&self, line: &str) -> Command {
        let mut command = raft(line.split_whitespace());
        command.current_dir(self.test_dir.path());
        command
    }

    fn server(&self, list: &str) -> Command {
        let [own, http] = self.ports;
        self.raft(&format!(
            "server --listen :{own} --http :{http} --data-dir data --cert root.pem --key root.key \
             --client-ca ca.pem --client-crl {list} --common-name-users"
        ))
    }

    fn spawn(&self, command: Command) -> Process {
        Process::spawn(command, "a process", &self.test_dir.record("process"))
    }

    fn start(&self, list: &str) -> Process {
        let server = self.spawn(self.server(list));
        server.wait_err("this server is the leader");
        server
    }

    fn curl(&self, name: &str, options: &str, path: &str) -> Command {
        let (mut curl, port) = (clean("curl"), self.ports[1]);
        let line = format!(
            "-sSN --cacert ca.pem --cert {name}.pem --key {name}.key {options} https://localhost:{port}{path}"
        );
        curl.args(line.split_whitespace()).current_dir(self.test_dir.path());
        curl
    }

    fn admits(&self, name: &str) -> bool {
        run(&self.test_dir, self.curl(name, "", "/livez")).code == Some(0)
    }
}

#[test]
fn a_list_applies_to_the_ca_that_signed_it_or_is_refused() {
    let site = Site::new();
    for list in ["empty.crl", "renamed.crl", "der.crl", "windows.crl"] {
        let _server = site.start(list);
        assert_eq!(
            [site.admits("root"), site.admits("bob")],
            [true, list == "empty.crl"],
            "{list}"
        );
    }
    for (list, why) in
        [("mixed.crl", "CRL number 2 has no valid signature"), ("ca.pem", "could not be parsed")]
    {
        assert_ne!(run(&site.test_dir, site.server(list)).says([list, why]).code, Some(0));
    }
}

#[test]
fn a_revocation_closes_open_connections() {
    let site = Site::new();
    let replace = |with: &str| {
        fs::copy(site.test_dir.join(with), site.test_dir.join("new")).expect("copied");
        fs::rename(site.test_dir.join("new"), site.test_dir.join("list")).expect("renamed");
    };
    replace("empty.crl");
    let (server, own) = (site.start("list"), site.ports[0]);
    for line in
        ["auth set-admin bob --no-password", "auth set-admin cert:bob --no-password", "put a beer"]
    {
        run(&site.test_dir, site.raft(&format!("{line} --endpoints :{own}"))).exits(0);
    }
    let request = r#"-d {"create_request":{"key":"YQ=="}}"#;
    let watch = |name| site.spawn(site.curl(name, request, "/v3/watch"));
    let native =
        site.raft(&format!("watch a --from 2 --secret-file bob.login --endpoints localhost:{own}"));
    let [kept, revoked, native] = [watch("root"), watch("bob"), site.spawn(native)];
    for watcher in [&kept, &revoked, &native] {
        watcher.wait("its first line", |seen| (!seen.out.is_empty()).then_some(()));
    }

    replace("other.crl");
    server.wait_err("the old ones stay in use");
    replace("renamed.crl");
    assert_ne!(revoked.wait_end().code(), Some(0));
    assert_ne!(native.wait_end().code(), Some(0));
    run(&site.test_dir, site.raft(&format!("put a wine --endpoints :{own}"))).exits(0);
    kept.wait("the event", |seen| (seen.out.len() > 1).then_some(()));
}

#[test]
fn an_unknown_cipher_suite_is_refused() {
    let test_dir = TestDir::new();
    let flags = "--cipher-suites TLS_RSA_WITH_AES_128_CBC_SHA,ECDHE-RSA-AES128-GCM-SHA256";
    let refused = run(&test_dir, as_etcd::command(&test_dir, flags));
    assert_ne!(refused.says([r#"unknown cipher suite "ECDHE-RSA"#]).code, Some(0));
}
