//! Tests of certificates that etcd accepts, but that are invalid under the rules of the public web
//! PKI.
//!
//! Each case uses its own server, because a server does not log the same rejection reason twice.

use std::io::{self, Read};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;

use raftwright::rustls::crypto::aws_lc_rs::default_provider;
use raftwright::rustls::crypto::aws_lc_rs::sign::any_supported_type;
use raftwright::rustls::pki_types::pem::PemObject;
use raftwright::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use raftwright::rustls::sign::{CertifiedKey, SingleCertAndKey};
use raftwright::rustls::version::{TLS12, TLS13};
use raftwright::rustls::{
    ClientConfig, ClientConnection, Error, RootCertStore, ServerConfig, ServerConnection, Stream,
    SupportedProtocolVersion,
};
use raftwright_testkit::e2e::peers::Peer;
use raftwright_testkit::e2e::{
    Ca, Ended, Process, TIMEOUT, TestDir, raft, readable, require, run, shell,
};

/// The kinds of certificates, each defined by its X.509 extensions.
const VERSION_1: &str = "";
const CA_TRUE: &str = "subjectAltName=IP:127.0.0.1,DNS:localhost\nbasicConstraints=CA:TRUE";
const ANY_USAGE: &str =
    "subjectAltName=IP:127.0.0.1,DNS:localhost\nextendedKeyUsage=anyExtendedKeyUsage";
const USUAL: &str = "subjectAltName=IP:127.0.0.1,DNS:localhost";
const KINDS: [&str; 3] = [VERSION_1, CA_TRUE, ANY_USAGE];

/// Shell functions. `issue NAME ISSUER EXTENSIONS OPTIONS` creates `NAME.key`, and `NAME.pem` with
/// the whole chain. The serial number has its highest bit set, which adds a byte to its encoding.
const FUNCTIONS: &str = r#"
set -e
key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
request() { openssl req $key -subj /CN=${cn:-$1} -keyout $1.key -out request; }
sign() { printf '%b\n' "$2" >extensions; openssl x509 -req -in request -out $1.pem ${2:+-extfile extensions} $3; }
issue() { request $1; sign $1 "$3" "-CA $2.pem -CAkey $2.key -set_serial 0x80$(openssl rand -hex 8) $4"; cat $2.pem >>$1.pem; }
self_sign() { request $1; sign $1 "$2" "-signkey $1.key $3"; }
trust() { openssl x509 -in $1.pem >>trusted.pem; }
under() { self_sign other "$CA\n$1" "$2"; trust other; issue root other "$KIND"; }
as_ca() { openssl ca -config ca.conf -md sha256 -cert $1.pem -keyfile $1.key $2; }
list() { as_ca $1 '-gencrl -crldays 9' >>revoked.pem; }
revoke() { as_ca ca '-revoke root.pem'; list ca; }
printf '[ca]\ndefault_ca=own\n[own]\ndatabase=index\ncrlnumber=number\n' >ca.conf
touch index; echo 01 >number; trust ca; list ca
"#;

/// Commands that create a valid certificate for the user root.
const ISSUED: &str = r#"issue root ca "$KIND""#;
const SELF_SIGNED: &str =
    r#"rm trusted.pem revoked.pem; self_sign root "$KIND"; trust root; list root"#;

const NOT_DIRECT: &str = "not signed directly by a trusted CA";

/// Commands that create a certificate for root with one flaw, each with the rejection reason that
/// the server must log.
const FLAWS: &[(&str, &str)] = &[
    (r#"issue root ca "$KIND" '-days -1'"#, "Expired"),
    (r#"self_sign root "$KIND" '-days -1'; trust root"#, "Expired"),
    // Issued by a CA that is not itself trusted.
    (r#"self_sign other "$CA"; issue root other "$KIND""#, NOT_DIRECT),
    (r#"issue other ca "$CA"; issue root other "$KIND""#, NOT_DIRECT),
    // Forged, with the name of the CA or of a trusted certificate.
    (r#"(cn=Company; self_sign other "$CA"); issue root other "$KIND""#, "BadSignature"),
    (r#"self_sign root "$KIND"; trust root; self_sign root "$KIND""#, "BadSignature"),
    // Presented without the matching private key.
    (r#"issue root ca "$KIND"; request root"#, "BadSignature"),
    (r#"self_sign root "$KIND"; trust root; request root"#, "BadSignature"),
];

/// Like [`FLAWS`], but tested only with clients. Peers are subject to the same checks, except for
/// revocation lists.
const MORE_FLAWS: &[(&str, &str)] = &[
    (r#"issue root ca "$KIND"; revoke"#, "Revoked"),
    (r#"issue root ca "$KIND"; trust root; revoke"#, "Revoked"),
    (r#"issue root ca "$KIND" -sha1"#, "weak or unknown"),
    (r#"(key='-newkey rsa:1024 -nodes'; under); issue root other "$KIND""#, "BadSignature"),
    ("under '' '-days -1'", "its issuer is not valid: Expired"),
    ("under 'nameConstraints=permitted;DNS:example.org'", "name constraints"),
    ("under keyUsage=digitalSignature", "may not sign certificates"),
    ("under extendedKeyUsage=serverAuth", "its issuer is not valid: InvalidPurpose"),
    ("under 1.2.3.4=critical,ASN1:NULL", "UnsupportedCriticalExtension"),
    (
        r#"issue root ca "$KIND\n1.2.3.4=critical,ASN1:NULL"; trust root"#,
        "UnsupportedCriticalExtension",
    ),
    (r#"issue root ca "$KIND\nextendedKeyUsage=serverAuth""#, "InvalidPurpose"),
];

#[test]
fn each_kind_of_client_certificate_authenticates_its_user() {
    require(&["curl"]);
    let rsa =
        r#"key='-newkey rsa:2048 -nodes'; self_sign old ''; trust old; issue root old "$KIND""#;
    for kind in KINDS {
        for commands in [ISSUED, SELF_SIGNED, rsa] {
            let case = Case::new(kind, &format!(r#"{commands}; issue bob ca "$KIND"; trust bob"#));
            let server = case.serve_clients("server");
            assert_eq!(case.rejections_of_client(), [false; 3]);
            let url = format!("https://127.0.0.1:{}", case.ports.http);
            let login = |name: &str| format!("--cacert ca.pem --cert {name}.pem --key {name}.key");
            let put = |name: &str| {
                let call = r#"v3/kv/put -d '{"key":"YQ=="}'"#;
                case.shell(&format!("curl -sS --tls-max 1.2 {} {url}/{call}", login(name))).out
            };
            assert!(put("root").contains("revision"));
            assert!(!put("bob").contains("revision"));
            server.wait_err("raft auth set-admin 'bob'");
            case.shell(&format!("$RAFT member list --endpoints {url} {}", login("root"))).exits(0);
        }
    }
}

#[test]
fn a_client_with_a_flawed_certificate_is_rejected() {
    for kind in KINDS {
        for (commands, reason) in FLAWS.iter().chain(MORE_FLAWS) {
            let case = Case::new(kind, commands);
            let server = case.serve_clients("server");
            assert_eq!(case.rejections_of_client(), [true; 3]);
            logs(&server, "refused a TLS connection", reason);
            logs(&server, "refused a connection", reason);
        }
    }
}

/// Commands that issue root's certificate below a trusted CA with the path length `$1`.
const BELOW_SUB_CA: &str = r#"below() {
    self_sign top "basicConstraints=CA:TRUE,pathlen:$1"; trust top
    issue sub top "$CA\n$2"; issue root sub "$KIND"
}; below"#;

#[test]
fn the_limits_of_a_trusted_ca_apply_to_clients_and_peers() {
    for (commands, reason) in [
        ("under '' '-days -1'", "its issuer is not valid: Expired"),
        ("under keyUsage=digitalSignature", "may not sign certificates"),
        ("under extendedKeyUsage=codeSigning", "its issuer is not valid: InvalidPurpose"),
        ("under 1.2.3.4=critical,ASN1:NULL", "UnsupportedCriticalExtension"),
        (&format!("{BELOW_SUB_CA} 0"), "path length 0"),
        (&format!("{BELOW_SUB_CA} 1 keyUsage=digitalSignature"), "invalid peer certificate"),
    ] {
        let case = Case::new(USUAL, commands);
        let server = case.serve_clients("server");
        assert_eq!(case.rejections_of_client(), [true; 3]);
        logs(&server, "refused a TLS connection", reason);
        server.kill();

        let other = Peer::reserve();
        let listener = TcpListener::bind(other.address()).expect("a free port");
        let server = case.member(case.ports, &[case.ports, other], "server", "");
        // On a busy machine, the server may abandon a connection attempt too early.
        assert!((0..20).any(|_| case.answer_dial(&listener).is_err_and(|it| is_alert(&it))));
        logs(&server, "cannot connect", reason);
        assert!(case.is_rejected(case.ports.port, &TLS13, "raft-peer"));
        logs(&server, "refused a connection", reason);
    }
}

#[test]
fn a_ca_is_accepted_within_its_limits() {
    for commands in [
        "under 'keyUsage=critical,keyCertSign\\nextendedKeyUsage=clientAuth'",
        "under extendedKeyUsage=anyExtendedKeyUsage",
        "under certificatePolicies=critical,1.2.3.4",
        "under 2.25.329800735698586629295641978511506172918=ASN1:NULL",
        // An expired CA stays in the file beside its renewal, which has the same key.
        r#"self_sign old "$CA" '-days -1'; trust old; sign old "$CA" '-signkey old.key'; trust old
           issue root old "$KIND""#,
        &format!("{BELOW_SUB_CA} 1"),
        &format!("{BELOW_SUB_CA} 0; trust sub"),
    ] {
        let case = Case::new(USUAL, commands);
        let _server = case.serve_clients("server");
        assert_eq!(case.rejections_of_client(), [false; 3]);
    }
}

#[test]
fn a_certificate_without_ca_true_is_not_accepted_as_an_issuer() {
    for issuer in [VERSION_1, ANY_USAGE, USUAL] {
        for kind in KINDS.into_iter().chain([USUAL]) {
            for trust in ["", "trust bob"] {
                let commands =
                    format!(r#"issue bob ca '{issuer}'; issue root bob "$KIND"; {trust}"#);
                let case = Case::new(kind, &commands);
                let server = case.serve_clients("server");
                assert_eq!(case.rejections_of_client(), [true; 3]);
                server.wait_err("invalid peer certificate");
            }
        }
    }
}

#[test]
fn the_client_verifies_the_host_in_each_kind_of_server_certificate() {
    for kind in KINDS {
        let case = Case::new(kind, ISSUED);
        let _server = case.serve_clients("root");
        let url = format!("https://127.0.0.1:{}", case.ports.http);
        let list = format!("$RAFT member list --endpoints {url} --cert root.pem --key root.key");
        if kind == VERSION_1 {
            case.shell(&format!("{list} --cacert ca.pem --timeout 3s")).says(["names no host"]);
            case.shell(&format!("{list} --insecure-skip-tls-verify")).exits(0);
        } else {
            case.shell(&format!("{list} --cacert ca.pem")).exits(0);
        }
    }
}

#[test]
fn members_share_one_certificate() {
    for kind in [CA_TRUE, ANY_USAGE, USUAL] {
        for commands in [ISSUED, SELF_SIGNED] {
            let case = Case::new(kind, commands);
            let peers = [case.ports, Peer::reserve()];
            for server in &peers.map(|peer| case.member(peer, &peers, "root", "")) {
                server.wait_err("is the leader in term");
            }
        }
    }
}

#[test]
fn a_peer_with_a_flawed_certificate_is_rejected_in_both_directions() {
    for kind in KINDS {
        for (commands, reason) in FLAWS {
            let case = Case::new(kind, commands);
            let other = Peer::reserve();
            let listener = TcpListener::bind(other.address()).expect("a free port");
            let server = case.member(case.ports, &[case.ports, other], "server", "");
            // Retry, because on a busy machine the server may abandon a connection attempt before
            // it receives the certificate.
            assert!((0..20).any(|_| case.answer_dial(&listener).is_err_and(|it| is_alert(&it))));
            logs(
                &server,
                "cannot connect",
                if kind == VERSION_1 { "names no host" } else { reason },
            );
            assert!(case.is_rejected(case.ports.port, &TLS13, "raft-peer"));
            logs(&server, "refused a connection", reason);
        }
    }
}

#[test]
fn a_peer_needs_the_right_name_in_each_kind() {
    for kind in KINDS {
        let far = kind.replace("127.0.0.1,DNS:localhost", "192.0.2.1");
        let (as_dialler, as_acceptor) = match kind {
            VERSION_1 => ("needs an allowed common name", "names no host"),
            _ => ("neither the address 127.0.0.1", "not valid for name"),
        };
        let mut rows =
            vec![("", as_dialler), (" --peer-allowed-name bob", "none of the allowed names")];
        // A certificate for another machine's address is rejected even if its common name is
        // allowed.
        rows.extend((kind != VERSION_1).then_some((" --peer-allowed-name root", as_dialler)));
        for (options, reason) in rows {
            let case = Case::new(&far, ISSUED);
            let peers = [case.ports, Peer::reserve()];
            let server = case.member(peers[0], &peers, "server", options);
            let _other = case.member(peers[1], &peers, "root", "");
            logs(&server, "refused a connection", reason);
            logs(&server, "cannot connect", as_acceptor);
        }
    }
}

#[test]
fn a_member_dials_with_version_1_and_an_allowed_common_name() {
    let case = Case::new(VERSION_1, ISSUED);
    let peers = [case.ports, Peer::reserve()];
    let start =
        |at: usize, name| case.member(peers[at], &peers, name, " --peer-allowed-name root,server");
    let (_first, second) = (start(0, "server"), start(1, "server"));
    second.wait_err("is the leader in term");
    drop(second);
    // A version 1 certificate contains no host name, so the other member can no longer connect to
    // this one. It accepts the certificate of this member's own dial, and says what is wrong.
    let rejection = start(1, "root").wait_err("does not answer at its recorded address");
    assert!(rejection.contains("version 1 certificate"), "{rejection}");
}

/// A directory with a CA, an ordinary server certificate, and the certificate under test, which is
/// for the user root.
struct Case {
    test_dir: TestDir,
    ports: Peer,
}

impl Case {
    fn new(kind: &str, commands: &str) -> Self {
        eprintln!("with the extensions {kind:?}: {commands}");
        let case = Self { test_dir: TestDir::new(), ports: Peer::reserve() };
        Ca::create(&case.test_dir).issue("server", "IP:127.0.0.1", 9);
        case.shell(&format!("KIND='{kind}' CA='{CA_TRUE}'{FUNCTIONS}{commands}")).exits(0);
        if (kind, commands) == (VERSION_1, ISSUED) {
            let text = case.shell("openssl x509 -in root.pem -text").out;
            assert!(text.contains("Version: 1"), "this test needs an OpenSSL before 3.2");
        }
        case
    }

    fn shell(&self, line: &str) -> Ended {
        let mut command = shell(line);
        command.current_dir(self.test_dir.path());
        run(&self.test_dir, command)
    }

    /// Starts a server that presents the certificate `name` to its clients.
    fn serve_clients(&self, name: &str) -> Process {
        let Peer { port, http } = self.ports;
        let args = format!(
            "server --listen 127.0.0.1:{port} --http :{http} --data-dir data --cert {name}.pem --key {name}.key \
             --client-ca trusted.pem --client-crl revoked.pem --common-name-users"
        );
        let mut command = raft(args.split(' '));
        command.current_dir(self.test_dir.path());
        let server = Process::spawn(command, "the server", &self.test_dir.record("server"));
        server.wait_err("this server is the leader");
        server
    }

    /// Starts a server that presents the certificate `name` to its peers.
    fn member(&self, own: Peer, all: &[Peer], name: &str, more: &str) -> Process {
        let files = format!("--peer-cert {name}.pem --peer-key {name}.key --peer-ca trusted.pem");
        let options = format!("{files} --cluster-state new{more}");
        own.start(&self.test_dir, &format!("m{}", own.port), all, &options)
    }

    fn certificates(&self, file: &str) -> Vec<CertificateDer<'static>> {
        let found = CertificateDer::pem_file_iter(self.test_dir.join(file));
        found.and_then(Iterator::collect).expect("certificates")
    }

    /// Returns root's certificate chain and key. Unlike ordinary TLS clients, it does not check
    /// that they match.
    fn shown(&self) -> Arc<SingleCertAndKey> {
        let key = PrivateKeyDer::from_pem_file(self.test_dir.join("root.key")).expect("a key");
        let key = any_supported_type(&key).expect("a known kind of key");
        Arc::new(CertifiedKey::new(self.certificates("root.pem"), key).into())
    }

    /// Presents the certificate in each of the three ways that a client can. Returns whether each
    /// attempt was rejected.
    fn rejections_of_client(&self) -> [bool; 3] {
        let Peer { port, http } = self.ports;
        [(http, &TLS12, "http/1.1"), (http, &TLS13, "http/1.1"), (port, &TLS13, "raft-certificate")]
            .map(|(port, version, protocol)| self.is_rejected(port, version, protocol))
    }

    fn is_rejected(
        &self,
        port: u16,
        version: &'static SupportedProtocolVersion,
        protocol: &str,
    ) -> bool {
        let mut issuers = RootCertStore::empty();
        issuers.add_parsable_certificates(self.certificates("ca.pem"));
        let mut config = ClientConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[version])
            .expect("a known version")
            .with_root_certificates(issuers)
            .with_client_cert_resolver(self.shown());
        config.alpn_protocols = vec![protocol.into()];
        let host = "127.0.0.1".try_into().expect("an address");
        let mut tls = ClientConnection::new(Arc::new(config), host).expect("valid settings");
        let mut socket = TcpStream::connect(("127.0.0.1", port)).expect("the server listens");
        socket.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let outcome = tls.complete_io(&mut socket).and_then(|_| {
            // In TLS 1.3, a rejection arrives after the handshake, so a read is needed to see it.
            // If the certificate was accepted, this shutdown makes the server close the connection.
            let _may_be_closed = socket.shutdown(Shutdown::Write);
            Stream::new(&mut tls, &mut socket).read(&mut [0])
        });
        outcome.is_err_and(|error| is_alert(&error))
    }

    fn answer_dial(&self, listener: &TcpListener) -> io::Result<()> {
        let mut config = ServerConfig::builder_with_provider(default_provider().into())
            .with_protocol_versions(&[&TLS13])
            .expect("a known version")
            .with_no_client_auth()
            .with_cert_resolver(self.shown());
        config.alpn_protocols = vec!["raft-peer".into()];
        let mut tls = ServerConnection::new(Arc::new(config)).expect("valid settings");
        assert!(readable(listener, TIMEOUT), "the server does not dial");
        tls.complete_io(&mut listener.accept()?.0).map(drop)
    }
}

fn is_alert(error: &io::Error) -> bool {
    matches!(error.get_ref().and_then(|cause| cause.downcast_ref()), Some(Error::AlertReceived(_)))
}

/// Waits for a log line that contains both `event` and `reason`.
fn logs(server: &Process, event: &str, reason: &str) {
    server.wait(&format!("`{event}` with `{reason}`"), |seen| {
        seen.err.iter().any(|line| line.contains(event) && line.contains(reason)).then_some(())
    });
}
