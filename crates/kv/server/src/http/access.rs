//! Access control for HTTP addresses.
//!
//! A request is checked in two steps:
//!
//! 1. The address's [`AccessPolicy`] determines what the connection proves about its client. For
//!    example, the client may be a trusted local user or may have presented a certificate.
//! 2. etcd's API combines that result with the request's token to determine the user.
//!
//! The web console logs in and reads keys through etcd's API, so the usual permissions apply to it.
//! The paths under `/v1/` expose all data and therefore require an administrator.

use std::future::ready;
use std::sync::{Arc, LazyLock};

use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::Response;
use futures_util::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use raftwright::LocalUsers;
use raftwright_etcd_api::{Api, Client, Code, Etcd, Phase, Status};
use raftwright_protocol::users::CERTIFICATE_PREFIX;
use raftwright_protocol::{Address, MembershipState, UserId};
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::http::host_check::other_site;
use crate::http::page::is_page_path;

const LOGIN_NEEDED: &str = "authentication is enabled; log in to the console, or send a token \
                            from /v3/auth/authenticate in the Authorization header";

/// The headers with which proxies mark a request as forwarded.
static FORWARDED_HEADERS: [HeaderName; 6] = [
    header::FORWARDED,
    header::VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-forwarded-host"),
    HeaderName::from_static("x-forwarded-proto"),
    HeaderName::from_static("x-real-ip"),
];

/// The client of a request that a local proxy has forwarded.
static FORWARDED: LazyLock<Client> = LazyLock::new(|| {
    Client::Untrusted(
        "a proxy has forwarded this request, so it does not run as the proxy's local user; enable \
         authentication, and give the client a user name and a password"
            .into(),
    )
});

/// The path that returns the identity of the caller. Any user may request it.
pub(crate) const SESSION_PATH: &str = "/v1/session";

/// The server options that determine who may use an `--http` address.
#[derive(Clone, Debug, Default)]
pub struct AccessOptions {
    /// The server has a certificate, so clients can use TLS.
    pub has_certificate: bool,
    /// A client CA is configured, so every client must present a certificate.
    pub has_client_ca: bool,
    /// Clients on other machines may send passwords without TLS.
    pub allows_plaintext: bool,
    /// Anyone has access, without credentials.
    pub insecure: bool,
    /// The local operating system users who need no password.
    pub local_users: LocalUsers,
}

/// The reason why the access options are not acceptable for an address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// The options require client certificates but also allow plain HTTP, which cannot carry them.
    #[error("--client-ca requires client certificates, which cannot be used with plain HTTP")]
    ClientCaWithPlaintext,
    /// Other machines can reach this address, but the options neither enable TLS nor allow plain
    /// HTTP.
    #[error("--http {0} can be reached from other machines, but no TLS certificate is set")]
    Exposed(Address),
}

/// What an HTTP address requires of its clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AccessPolicy {
    /// No requirement: every client is trusted.
    Open,
    /// The listed local users need no password while authentication is disabled.
    LocalUsers(LocalUsers),
    /// Every client needs a password, so nobody has access while authentication is disabled.
    Password { needs_tls: bool },
    /// Every client needs a certificate.
    Certificate,
    /// etcd's rule: while authentication is disabled, every client that completes the handshake for
    /// the URL's scheme has access.
    Scheme { needs_tls: bool },
}

/// What the setup of a connection has established about its client.
#[derive(Debug, Default)]
pub(crate) struct Proof {
    /// The identity from the TLS handshake, or `None` if the connection does not use TLS.
    pub(crate) tls: Option<Client>,
    /// The server name (SNI) that the client sent in the TLS handshake.
    pub(crate) server_name: Option<HeaderValue>,
    /// The certificates that the client has presented, if the server has a revocation list.
    pub(crate) revocable: Vec<CertificateDer<'static>>,
    /// If the client is a local process that [`AccessPolicy::LocalUsers`] does not admit, the
    /// reason why.
    pub(crate) local_rejection: Option<String>,
}

impl AccessPolicy {
    /// Chooses the policy for an `--http` address. `address` is `None` for a Unix socket.
    pub(crate) fn choose(
        address: Option<&Address>,
        options: AccessOptions,
    ) -> Result<Self, AccessError> {
        Ok(match (options, address.filter(|address| !address.is_loopback())) {
            (AccessOptions { has_client_ca: true, allows_plaintext: true, .. }, _) => {
                return Err(AccessError::ClientCaWithPlaintext);
            }
            (AccessOptions { has_client_ca: true, .. }, _) => Self::Certificate,
            (AccessOptions { insecure: true, .. }, _) => Self::Open,
            (AccessOptions { local_users, .. }, None) => Self::LocalUsers(local_users),
            (AccessOptions { allows_plaintext: true, .. }, _) => {
                Self::Password { needs_tls: false }
            }
            (AccessOptions { has_certificate: true, .. }, _) => Self::Password { needs_tls: true },
            (_, Some(exposed)) => return Err(AccessError::Exposed(exposed.clone())),
        })
    }

    pub(crate) const fn needs_tls(&self) -> bool {
        matches!(
            self,
            Self::Certificate
                | Self::Password { needs_tls: true }
                | Self::Scheme { needs_tls: true }
        )
    }

    /// Fails if the policy currently rejects all requests, because it relies on passwords and
    /// authentication is disabled.
    pub(crate) async fn check_passwords_enabled(&self, etcd: Option<&Etcd>) -> Result<(), Status> {
        match self {
            Self::Password { .. } => check_logins_required(etcd).await,
            _ => Ok(()),
        }
    }

    /// Returns the identity of the client that has sent a request on a connection from `direct`.
    pub(crate) fn sender<'a>(&self, direct: &'a Client, headers: &HeaderMap) -> &'a Client {
        let is_forwarded = matches!(self, Self::LocalUsers(_))
            && headers.keys().any(|name| FORWARDED_HEADERS.contains(name));
        if is_forwarded { &FORWARDED } else { direct }
    }

    /// Returns the identity of a connection's client. Fails only if the policy requires TLS and the
    /// connection does not use it.
    pub(crate) fn client(&self, proof: &Proof) -> Result<Client, Status> {
        if self.needs_tls() && proof.tls.is_none() {
            let text = match self {
                Self::Certificate => {
                    "this address needs https and a client certificate (--client-ca)"
                }
                Self::Scheme { .. } => "this address needs https",
                _ => {
                    "clients on other machines need https; to allow plain HTTP, start the server \
                     with --http-allow-plaintext"
                }
            };
            return Err(Status::rejection(Code::Unauthenticated, text));
        }
        match self {
            Self::Open => Ok(Client::Trusted),
            Self::LocalUsers(_) => Ok(match &proof.local_rejection {
                Some(why) if !LocalUsers::are_identified() => Client::Untrusted(format!(
                    "{why}; use a password or a unix socket, or allow all local users with \
                     --local-users all"
                )),
                Some(why) => {
                    Client::Untrusted(format!("{why}; see --local-users, or use a password"))
                }
                None => Client::Trusted,
            }),
            Self::Password { .. } => {
                Ok(Client::Untrusted("this address requires a user name and a password".into()))
            }
            Self::Certificate => proof.tls.clone().ok_or_else(not_ready),
            Self::Scheme { .. } => Ok(match &proof.tls {
                // As in etcd, only a common name identifies a user. Names from other certificate
                // fields have `CERTIFICATE_PREFIX` and are ignored here.
                Some(Client::Certificate(name)) if !name.starts_with(CERTIFICATE_PREFIX) => {
                    Client::TrustedAs(name.clone())
                }
                _ => Client::Trusted,
            }),
        }
    }
}

/// Fails unless authentication is enabled. After startup, waits briefly for this server to catch up
/// on the users before deciding.
async fn check_logins_required(etcd: Option<&Etcd>) -> Result<(), Status> {
    let etcd = etcd.ok_or_else(not_ready)?;
    if !etcd.requires_logins() && !etcd.wait_for_users().await {
        return Err(not_ready());
    }
    if !etcd.requires_logins() {
        let text = "clients on other machines need a password, but authentication is not enabled \
                    yet; on a server's machine, set a password with raft auth set-admin root, \
                    then run: raft auth enable";
        return Err(Status::rejection(Code::Unauthenticated, text));
    }
    Ok(())
}

fn not_ready() -> Status {
    Status::rejection(
        Code::Unavailable,
        "not applied: this server has not loaded the current users yet; retry, or run: raft why",
    )
}

/// Authenticates and authorizes a request for the console or for a `/v1/` path. Returns its user.
pub(crate) async fn find_page_user(
    own: Option<(&Etcd, &Api)>,
    policy: &AccessPolicy,
    client: &Client,
    head: &Parts,
) -> Result<UserId, Status> {
    let is_file = is_page_path(head.uri.path());
    // Reject cross-site reads. The other site could not see the response, but it could still make
    // the server do work. Handlers for requests that change state have their own check.
    if !is_file
        && head.method.is_safe()
        && let Some(why) = other_site(&head.headers)
    {
        return Err(Status::rejection(Code::PermissionDenied, why));
    }

    let (etcd, api) = match (client, own) {
        // Serve the console's static files to anyone, because they contain the login form.
        (_, Some((etcd, _))) if is_file && etcd.requires_logins() => return Ok(UserId::ANONYMOUS),
        (_, Some(own)) => own,
        (Client::Untrusted(why), None) => {
            return Err(Status::rejection(Code::PermissionDenied, why));
        }
        // The console of `raft dev` runs without a server of its own, so it has no users.
        (_, None) => return Ok(UserId::ROOT),
    };

    // A trusted client gets the static files even if the users are not known yet. The files contain
    // no data, and the page can then explain why it receives none.
    if !is_file || *client != Client::Trusted {
        let is_owner = matches!(policy, AccessPolicy::LocalUsers(_)) && *client == Client::Trusted;
        check_users_known(etcd, head.uri.path(), is_owner).await?;
    }

    let user = api.find_login(head, client).await.map_err(|status| match status.code() {
        // etcd uses this code when credentials are missing.
        Code::InvalidArgument => Status::rejection(Code::Unauthenticated, LOGIN_NEEDED),
        _ => status,
    })?;
    if !is_file && head.uri.path() != SESSION_PATH {
        etcd.check_administrator(user)?;
    }
    Ok(user)
}

/// Rejects a request if this server's copy of the users and permissions may be out of date.
///
/// The server queries the other members with its own credentials. With outdated permissions, it
/// could therefore expose much more than its own data.
///
/// `is_owner` is `true` for a local user who needs no password.
async fn check_users_known(etcd: &Etcd, path: &str, is_owner: bool) -> Result<(), Status> {
    let knows_users = etcd.wait_for_users().await;
    let status = etcd.own_status().await;
    if !knows_users {
        // Make an exception for a server that has never been in contact with a cluster. At the two
        // paths below, it reveals only its startup settings and the fact that it cannot append
        // messages.
        let has_met_no_cluster = status
            .is_ok_and(|it| it.membership_state == MembershipState::New && it.claims.is_empty());
        if is_owner && has_met_no_cluster && ["/v1/status", "/v1/log"].contains(&path) {
            return Ok(());
        }
        return Err(not_ready());
    }

    let receives_updates = match status {
        Ok(status) => {
            status.membership_state == MembershipState::Member && !status.is_out_of_service()
        }
        // A flood of health checks can make the status request fail. That must not grant access.
        Err(_) => etcd.is_serving(),
    };
    // During quorum loss, operators need the console to find the cause, so it stays available.
    // `/v1/top` is stricter, because it exposes the keys and clients of all members.
    if !receives_updates || path == "/v1/top" && !etcd.has_latest_users().await {
        let text = "this server was removed, has diverged or is not serving, so its permissions \
                    may be out of date; open the console of another server, or run: raft why";
        return Err(Status::rejection(Code::Unavailable, text));
    }
    Ok(())
}

/// Wraps a streaming response, such as the console's events, so that it is closed when its user is
/// no longer an administrator, or when the server shuts down or is removed from the cluster.
pub(crate) fn end_when_denied(
    response: Response,
    etcd: Arc<Etcd>,
    headers: HeaderMap,
    client: Client,
) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let stop = etcd.wait_for_phase(|phase| phase != Phase::Open);
    let is_allowed = move |_: &_| ready(etcd.is_administrator(&headers, &client));
    response.map(|body| {
        Body::new(StreamBody::new(BodyStream::new(body).take_while(is_allowed).take_until(stop)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn choose(address: &str, options: AccessOptions) -> Result<AccessPolicy, AccessError> {
        AccessPolicy::choose(Some(&address.parse().expect("an address")), options)
    }

    #[test]
    fn a_client_ca_requires_certificates_on_every_address_and_with_every_option() {
        for address in [":2379", "127.0.0.1:2379", "0.0.0.0:2379", "a:2379"] {
            let options = AccessOptions {
                has_client_ca: true,
                insecure: true,
                local_users: LocalUsers::all(),
                ..AccessOptions::default()
            };
            assert_eq!(choose(address, options.clone()).ok(), Some(AccessPolicy::Certificate));
            assert!(choose(address, AccessOptions { allows_plaintext: true, ..options }).is_err());
        }
    }
}
