//! X.509 certificates for servers and clients, as an alternative to authenticating with a secret.
//!
//! An organization that already issues certificates to its services can use them here. If one of
//! these certificates expires, clients are locked out, but the cluster keeps running. The [peer
//! certificates](super::peers) that members can use among themselves are loaded by the same code.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};
use std::{fs, io};

use raftwright_protocol::UserId;
use raftwright_protocol::report::stats::Stats;
use raftwright_replica::notice::Notice;
use rustls::client::Resumption;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::kx_group::{SECP256R1, SECP384R1};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, ClientConfig, ServerConfig};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::notice;
use crate::security::cipher_suites::cipher_suite;
use crate::security::policy::denied;
use crate::security::secret::PEM_BEGIN;
use crate::security::tls::provider;
use crate::security::x509::fields::{name_in_certificate, start_of};
use crate::security::x509::keys::own_certificate;
use crate::security::x509::lifetime::{ExpiredCertificates, Expiry, IssuerPath, best_path};
use crate::security::x509::names::{AllowedNames, is_valid_for};
use crate::security::x509::revocation::RevocationLists;
use crate::security::x509::trust::{TrustedClients, TrustedServers};
use crate::threads::lock;

/// The ALPN protocol name for clients that authenticate with a certificate.
pub(crate) const PROTOCOL: &[u8] = b"raft-certificate";

/// The ALPN protocol name for members that authenticate with certificates.
pub(crate) const PEER_PROTOCOL: &[u8] = b"raft-peer";

/// The ALPN protocols that a server offers: for clients with certificates, for members, and for its
/// HTTP listener.
const PROTOCOLS: [&[u8]; 4] = [PROTOCOL, PEER_PROTOCOL, b"h2", b"http/1.1"];

/// Names the users of the peer certificates in messages.
pub(crate) const FOR_MEMBERS: &str = "members";

/// How often the certificate files are checked for changes.
const RELOAD_INTERVAL: Duration = Duration::from_secs(5);

/// The paths of a server's PEM certificate files, and the related TLS options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CertificateFiles {
    /// The server's certificate, followed by its issuer chain.
    pub certificate: PathBuf,
    /// The private key of the server's certificate.
    pub key: PathBuf,
    /// The certificate authorities (CAs) whose client certificates are accepted. If this is `None`,
    /// clients are not asked for a certificate and cannot authenticate with one.
    pub client_ca: Option<PathBuf>,
    /// Certificate revocation lists (CRLs) that those CAs have signed. The file can also contain a
    /// single list in DER format.
    pub client_crl: Option<PathBuf>,
    /// If not empty, each client certificate must contain one of these names.
    pub client_names: AllowedNames,
    /// The certificate and private key that a member presents on outbound connections. Defaults to
    /// `certificate` and `key`.
    pub for_dials: Option<(PathBuf, PathBuf)>,
    /// IANA names of the cipher suites that clients may use with TLS 1.2. `None` allows all
    /// supported suites.
    pub tls12_suites: Option<Vec<String>>,
}

/// The certificates that a server presents to its clients. A running node checks the files every 5
/// s and reloads them when they change.
#[derive(Debug)]
pub struct ServerCertificates {
    files: CertificateFiles,
    /// The versions of the files that were loaded at startup.
    stamps: Vec<Option<FileStamp>>,
    current: Mutex<TlsConfigs>,
    expired: Arc<ExpiredCertificates>,
    /// Wakes the connections when the files were reloaded.
    reloads: watch::Sender<()>,
}

#[derive(Debug)]
struct TlsConfigs {
    own_port: Arc<ServerConfig>,
    http: Arc<ServerConfig>,
    certificate: Option<CertificateDer<'static>>,
    revoked: Arc<RevocationLists>,
    /// The configuration for outbound connections to other members. `None` if no CA is configured.
    peer: Option<Arc<ClientConfig>>,
    /// The earliest expiry among the certificates that connections depend on.
    expiry: Expiry,
    /// The file with a certificate of this server that none of the trusted CAs has issued.
    untrusted: Option<PathBuf>,
    /// Why this server would reject the certificate that it presents when it connects.
    own_verdict: Option<rustls::Error>,
    /// The time from which the server's certificate is valid.
    start: Option<SystemTime>,
    /// Why the files that have replaced these cannot be loaded.
    reload_error: Option<String>,
}

/// Identifies a version of a file by its modification time, inode and size.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FileStamp {
    modified: SystemTime,
    inode: u64,
    size: u64,
}

/// A client's certificate and private key, together with the CA certificates that it trusts for
/// servers.
#[derive(Clone, Debug)]
pub struct ClientCertificate(pub(super) Arc<ClientConfig>);

impl CertificateFiles {
    fn stamps(&self) -> Vec<Option<FileStamp>> {
        let stamp = |file: &PathBuf| {
            // A missing stamp counts as a change, and loading the file then reports the error.
            let found = fs::metadata(file).ok()?;
            Some(FileStamp {
                modified: found.modified().ok()?,
                inode: found.ino(),
                size: found.size(),
            })
        };
        let for_dials = self.for_dials.iter().flat_map(|(certificate, key)| [certificate, key]);
        let optional = self.client_ca.iter().chain(&self.client_crl).chain(for_dials);
        [&self.certificate, &self.key].into_iter().chain(optional).map(stamp).collect()
    }

    /// Builds the verifier for client certificates.
    fn client_verifier(
        &self,
        trusted: Vec<CertificateDer<'static>>,
        revoked: Arc<RevocationLists>,
        expired: &Arc<ExpiredCertificates>,
    ) -> Result<Arc<dyn ClientCertVerifier>, String> {
        let Some(client_ca) = &self.client_ca else {
            return Ok(WebPkiClientVerifier::no_client_auth());
        };
        let clients = TrustedClients::new(trusted, revoked, self.client_names.clone());
        let mut clients = clients.map_err(|error| format!("{}: {error}", client_ca.display()))?;
        clients.expired = Arc::clone(expired);
        Ok(Arc::new(clients))
    }

    /// Returns the crypto provider for the HTTP listener, which also supports TLS 1.2.
    fn http_provider(&self) -> CryptoProvider {
        // Many clients that lack TLS 1.3 also lack X25519.
        let mut for_http = provider();
        for_http.kx_groups.extend([SECP256R1, SECP384R1]);
        if let Some(names) = &self.tls12_suites {
            for_http.cipher_suites.retain(|suite| {
                let known = suite.suite().as_str().unwrap_or_default();
                // Go also accepts the names of the ChaCha20 suites without the `_SHA256` suffix.
                let is_named = |name: &String| known == name || known == format!("{name}_SHA256");
                suite.tls13().is_some() || names.iter().any(is_named)
            });
        }
        for_http
    }

    fn load(&self, expired: &Arc<ExpiredCertificates>) -> Result<TlsConfigs, String> {
        self.tls12_suites.iter().flatten().try_for_each(|name| cipher_suite(name).map(drop))?;
        let trusted = self.client_ca.as_deref().map(read_certificates).transpose()?;
        let trusted = trusted.unwrap_or_default();
        let (own, path) = read_pair(&self.certificate, &self.key, &trusted)?;
        let lists = self.client_crl.as_deref().map(|file| read_revocation_lists(file, &trusted));
        let revoked = Arc::new(lists.transpose()?.unwrap_or_default());
        let verifier = self.client_verifier(trusted.clone(), Arc::clone(&revoked), expired)?;
        let mut untrusted = (!path.is_trusted).then(|| self.certificate.clone());
        let mut expiry = path.expiry;
        let mut for_dials = Arc::clone(&own);
        if let Some((certificate, key)) = &self.for_dials {
            let (pair, path) = read_pair(certificate, key, &trusted)?;
            for_dials = pair;
            untrusted = untrusted.or_else(|| (!path.is_trusted).then(|| certificate.clone()));
            expiry = expiry.min(path.expiry);
        }
        // It is unknown which CAs the remote ends depend on, but they need at least one.
        if let Some(last) = trusted.iter().filter_map(Expiry::of).max() {
            expiry = expiry.min(last);
        }

        let certificate = read_certificates(&self.certificate)?.into_iter().next();
        let start = certificate.as_ref().and_then(start_of);
        let dialing = self.for_dials.as_ref().map_or(&self.certificate, |(file, _)| file);
        let own_verdict = match read_certificates(dialing)?.split_first() {
            Some((own, issuers)) if self.client_ca.is_some() => {
                verifier.verify_client_cert(own, issuers, UnixTime::now()).err()
            }
            _ => None,
        };

        let configure = |provider, versions: &[_]| {
            let mut config = ServerConfig::builder_with_provider(Arc::new(provider))
                .with_protocol_versions(versions)
                .map_err(|error| error.to_string())?
                .with_client_cert_verifier(Arc::clone(&verifier))
                .with_cert_resolver(Arc::clone(&own) as _);
            // Disable session resumption, which would skip the check of a certificate that may have
            // expired since.
            config.send_tls13_tickets = 0;
            config.session_storage = Arc::new(NoServerSessionStorage {});
            config.alpn_protocols = PROTOCOLS.map(<[u8]>::to_vec).into();
            Ok::<_, String>(Arc::new(config))
        };
        let http = configure(self.http_provider(), &[&TLS13, &TLS12])?;
        let own_port = configure(provider(), &[&TLS13])?;

        let servers = TrustedServers::new(trusted).without(Arc::clone(&revoked));
        let peer = match &self.client_ca {
            Some(_) => Some(client_config(for_dials, servers, PEER_PROTOCOL)?),
            None => None,
        };
        Ok(TlsConfigs {
            own_port,
            http,
            certificate,
            revoked,
            peer,
            expiry,
            untrusted,
            own_verdict,
            start,
            reload_error: None,
        })
    }
}

impl ServerCertificates {
    /// Loads the certificate files.
    ///
    /// # Errors
    /// Returns a message that names the unusable file and explains the problem.
    pub fn load(files: CertificateFiles) -> Result<Self, String> {
        let stamps = files.stamps();
        let expired = Arc::default();
        let loaded = files.load(&expired)?;
        Ok(Self {
            files,
            stamps,
            expired,
            current: Mutex::new(loaded),
            reloads: watch::Sender::new(()),
        })
    }

    /// Reloads the files whenever they change. If the new files are unusable, the old certificates
    /// remain in use. `users` names the certificates in log messages: "clients" or "members".
    pub(crate) async fn reload_on_change(
        self: Arc<Self>,
        users: &str,
        on_reload: impl Fn(&Arc<Self>),
    ) {
        let mut stamps = self.stamps.clone();
        loop {
            sleep(RELOAD_INTERVAL).await;
            let (files, expired) = (self.files.clone(), Arc::clone(&self.expired));
            let before = stamps.clone();
            let read = spawn_blocking(move || {
                let stamps = files.stamps();
                if stamps == before {
                    return None;
                }
                Some((stamps, files.load(&expired)))
            });
            let Ok(Some((newer, loaded))) = read.await else { continue };
            stamps = newer;
            let outcome = match loaded {
                Ok(loaded) => {
                    *lock(&self.current) = loaded;
                    self.reloads.send_replace(());
                    on_reload(&self);
                    Notice::Fact(format!("reloaded the certificates for {users}"))
                }
                Err(why) => {
                    let text = format!(
                        "cannot use the new certificates for {users}: {why}; the old ones stay in \
                         use"
                    );
                    lock(&self.current).reload_error = Some(text.clone());
                    Notice::Warning(text)
                }
            };
            notice::emit(&outcome);
        }
    }

    /// Returns `true` if one of the certificates that a remote end has presented is revoked.
    pub(crate) fn is_revoked(&self, presented: &[CertificateDer<'_>]) -> bool {
        let revoked = Arc::clone(&lock(&self.current).revoked);
        presented.split_first().is_some_and(|(leaf, chain)| revoked.check(leaf, chain).is_err())
    }

    /// Completes when one of the certificates that a client has presented is revoked.
    #[doc(hidden)]
    pub async fn revocation(&self, presented: &[CertificateDer<'_>]) {
        let mut reloads = self.reloads.subscribe();
        while !self.is_revoked(presented) {
            // This cannot fail, because `self` holds the sender.
            let _reloaded = reloads.changed().await;
        }
    }

    /// Returns `true` if a revocation list is configured.
    #[doc(hidden)]
    #[must_use]
    pub const fn can_revoke(&self) -> bool {
        self.files.client_crl.is_some()
    }

    /// Returns `true` if the server's certificate is valid for `host`.
    #[doc(hidden)]
    #[must_use]
    pub fn has_name(&self, host: &str) -> bool {
        lock(&self.current).certificate.as_ref().is_some_and(|own| is_valid_for(own, host))
    }

    /// Returns the TLS configuration for new connections to the HTTP listener. It allows TLS 1.2
    /// and 1.3.
    #[must_use]
    pub fn config(&self) -> Arc<ServerConfig> {
        Arc::clone(&lock(&self.current).http)
    }

    /// Returns the TLS configuration for new connections to the peer port. It allows only TLS 1.3.
    pub(crate) fn own_port_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&lock(&self.current).own_port)
    }

    /// Returns the TLS configuration for outbound connections to other members.
    pub(crate) fn peer_config(&self) -> io::Result<Arc<ClientConfig>> {
        lock(&self.current).peer.clone().ok_or_else(|| denied("no trusted CA is configured"))
    }

    /// Names the client certificate that a handshake has just rejected, because it expired at `not_after`.
    #[doc(hidden)]
    #[must_use]
    pub fn describe_expired(&self, not_after: UnixTime) -> Option<String> {
        self.expired.describe(not_after)
    }

    /// Returns the number of seconds until the server's certificate, one of its issuers, or the
    /// last trusted CA expires. The value is negative if that has already happened.
    #[must_use]
    pub fn seconds_left(&self) -> i64 {
        let seconds = |time: Duration| i64::try_from(time.as_secs()).unwrap_or(i64::MAX);
        match lock(&self.current).expiry.at.duration_since(SystemTime::now()) {
            Ok(left) => seconds(left),
            Err(past) => -seconds(past.duration()),
        }
    }

    /// Adds the expiry and the problems of these certificates to `stats`. `users` is as for
    /// [`Self::reload_on_change`].
    pub(crate) fn describe(&self, users: &str, stats: &mut Stats) {
        stats.problems.extend(self.expired.problem());
        let left = self.seconds_left();
        let current = lock(&self.current);
        if stats.certificate_seconds.is_none_or(|other| left < other) {
            stats.certificate_seconds = Some(left);
            stats.expiring_certificate = Some(match &current.expiry.name {
                Some(name) => format!("{name:?} among the certificates for {users}"),
                None => format!("one of the certificates for {users}"),
            });
        }
        // Members trust the same CAs as each other, whereas clients often trust a different one.
        if let Some(file) = current.untrusted.as_ref().filter(|_| users == FOR_MEMBERS) {
            stats.certificate_error = Some(format!(
                "{} was not issued by a CA that this member trusts, so members with the same CAs \
                 reject its new connections",
                file.display()
            ));
        } else if let Some(error) = current.own_verdict.as_ref().filter(|it| stops_all(it, users)) {
            stats.certificate_error =
                Some(format!("the certificates for {users} cannot be verified: {error}"));
        } else if current.start > Some(SystemTime::now()) {
            let file = self.files.certificate.display();
            stats.certificate_error =
                Some(format!("{file} is not valid yet, so {users} reject it"));
        } else if current.reload_error.is_some() {
            stats.certificate_error.clone_from(&current.reload_error);
        }
    }
}

/// Returns `true` if connections fail, given that a server's own certificate is rejected with
/// `error`. A member's certificate must be acceptable to the other members, which have the same
/// settings.
fn stops_all(error: &rustls::Error, users: &str) -> bool {
    use CertificateError::{InvalidPurpose, InvalidPurposeContext, Revoked};
    match error {
        rustls::Error::InvalidCertificate(
            Revoked | InvalidPurpose | InvalidPurposeContext { .. },
        ) => users == FOR_MEMBERS,
        _ => false,
    }
}

impl ClientCertificate {
    /// Returns `true` if `text`, the content of a credentials file, is in PEM format and therefore
    /// holds a certificate rather than a secret.
    #[must_use]
    pub fn is_in(text: &str) -> bool {
        text.contains(PEM_BEGIN)
    }

    /// Parses a client certificate from PEM text. The text must contain the client's certificate,
    /// then its issuer chain, and the private key.
    ///
    /// The client trusts only servers whose certificates come from the same issuers.
    ///
    /// # Errors
    /// Returns a message that explains why the text is unusable.
    pub fn parse(text: &str) -> Result<Self, String> {
        let chain = CertificateDer::pem_slice_iter(text.as_bytes()).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| error.to_string())?;
        if chain.len() < 2 {
            return Err("expected both the client's certificate and its issuer's".into());
        }
        let issuers = &chain[1..];
        let key = PrivateKeyDer::from_pem_slice(text.as_bytes())
            .map_err(|error| format!("cannot read the client's private key: {error}"))?;
        let own = own_certificate(chain.clone(), key).map_err(|error| error.to_string())?;
        client_config(own, TrustedServers::new(issuers.to_vec()), PROTOCOL).map(Self)
    }
}

/// Builds the TLS configuration for outbound connections that present the certificate `own` and
/// accept `servers`.
fn client_config(
    own: Arc<SingleCertAndKey>,
    servers: TrustedServers,
    protocol: &[u8],
) -> Result<Arc<ClientConfig>, String> {
    let mut config = ClientConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&TLS13])
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(servers))
        .with_client_cert_resolver(own);
    config.alpn_protocols = vec![protocol.to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Reads a certificate chain and its private key. Also returns its best path toward `trusted`.
fn read_pair(
    certificate: &Path,
    key: &Path,
    trusted: &[CertificateDer<'static>],
) -> Result<(Arc<SingleCertAndKey>, IssuerPath), String> {
    let chain = read_certificates(certificate)?;
    let private = PrivateKeyDer::from_pem_file(key)
        .map_err(|error| explain_pem(key, &error, "private key"))?;
    let path = chain.split_first().and_then(|(own, issuers)| best_path(own, issuers, trusted));
    let pair =
        own_certificate(chain, private).map_err(|error| explain_pair(certificate, key, &error))?;
    Ok((pair, path.ok_or("cannot read the certificate's expiry date")?))
}

fn read_certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let problem = |error: &pem::Error| explain_pem(file, error, "certificate");
    let found = CertificateDer::pem_file_iter(file).map_err(|error| problem(&error))?;
    let found = found.collect::<Result<Vec<_>, _>>().map_err(|error| problem(&error))?;
    if found.is_empty() { Err(problem(&pem::Error::NoItemsFound)) } else { Ok(found) }
}

/// Formats the error for a PEM file that cannot be read or does not contain the expected item.
/// `item_name` is "certificate" or "private key".
fn explain_pem(file: &Path, error: &pem::Error, item_name: &str) -> String {
    let file = file.display();
    match error {
        pem::Error::Io(error) => format!(
            "{file}: cannot read the {item_name}: {error}; make the file readable by the user that \
             runs the server"
        ),
        _ => format!(
            "{file}: no {item_name} found; the file must be in PEM format and have no password"
        ),
    }
}

/// Formats the error for a certificate and a private key that cannot be used together.
fn explain_pair(certificate: &Path, key: &Path, error: &rustls::Error) -> String {
    let certificate = certificate.display();
    let key = key.display();
    match error {
        rustls::Error::InconsistentKeys(_) => format!(
            "{key} is not the key of the first certificate in {certificate}; use the key that the \
             certificate was issued for"
        ),
        _ => format!("cannot use {certificate} with {key}: {error}"),
    }
}

fn read_revocation_lists(
    file: &Path,
    trusted: &[CertificateDer<'static>],
) -> Result<RevocationLists, String> {
    let bytes = fs::read(file).map_err(|error| error.to_string());
    let lists = bytes.and_then(|bytes| RevocationLists::parse(&bytes, trusted));
    lists.map_err(|why| format!("{}: {why}", file.display()))
}

/// Returns the user that a client certificate authenticates, or `None` if it contains no suitable
/// name.
pub(crate) fn user_of_certificate(certificate: &CertificateDer<'_>) -> Option<UserId> {
    name_in_certificate(certificate).map(|name| UserId::of_certificate(&name))
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    /// Creates `NAME.pem` and `NAME.key`. The subject is the first letter of the name.
    fn issue(dir: &Path, name: &str, days: u32, issuer: Option<&str>) {
        let by = issuer.map(|it| format!("-CA {it}.pem -CAkey {it}.key")).unwrap_or_default();
        let line = format!(
            "req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -days {days} \
             -subj /CN={} -keyout {name}.key -out {name}.pem {by}",
            &name[..1]
        );
        let made = Command::new("openssl").args(line.split_whitespace()).current_dir(dir).output();
        let made = made.expect("openssl starts");
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }

    #[test]
    fn the_certificates_that_connections_depend_on_are_reported() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        issue(dir, "root-old", 10, None);
        issue(dir, "root-new", 90, None);
        issue(dir, "intermediate", 20, Some("root-new"));
        issue(dir, "a", 50, Some("root-old"));
        issue(dir, "b", 50, Some("root-new"));
        issue(dir, "c", 50, Some("intermediate"));
        // Returns the name of the certificate that expires first, and whether there is an error.
        let check = |users, chain: &[&str], trusted: &[&str]| {
            let join = |to: &str, names: &[&str]| {
                let read = |name| fs::read(dir.join(format!("{name}.pem"))).unwrap();
                fs::write(dir.join(to), Vec::from_iter(names.iter().flat_map(read))).unwrap();
                dir.join(to)
            };
            let files = CertificateFiles {
                certificate: join("chain", chain),
                key: dir.join(format!("{}.key", chain[0])),
                client_ca: (!trusted.is_empty()).then(|| join("trusted", trusted)),
                ..CertificateFiles::default()
            };
            let mut stats = Stats::default();
            ServerCertificates::load(files).unwrap().describe(users, &mut stats);
            let name = stats.expiring_certificate.unwrap().chars().nth(1).unwrap();
            (name, stats.certificate_error.is_some())
        };
        let both = ["root-old", "root-new"];
        assert_eq!(check(FOR_MEMBERS, &["a"], &both), ('r', false));
        assert_eq!(check(FOR_MEMBERS, &["b", "root-old"], &both), ('b', false));
        assert_eq!(check(FOR_MEMBERS, &["c", "intermediate"], &both), ('i', false));
        assert_eq!(check(FOR_MEMBERS, &["b"], &["b"]), ('b', false));
        assert_eq!(check(FOR_MEMBERS, &["c"], &both), ('c', true));
        assert_eq!(check(FOR_MEMBERS, &["b", "root-new"], &["root-old"]), ('r', true));
        assert_eq!(check("clients", &["b"], &["root-old"]), ('r', false));
        assert_eq!(check("clients", &["c", "intermediate", "root-new"], &[]), ('i', false));
    }
}
