//! Who may use an HTTP address. Each address has one [`AccessPolicy`], which finds out what a connection proves about its
//! client. etcd's API then finds the user. The console logs in there and reads its keys there. The paths below `/v1/`
//! show all data, so they need an administrator.

use std::future::ready;
use std::sync::Arc;

use axum::body::{Body, HttpBody};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue};
use axum::response::Response;
use futures_util::StreamExt;
use http_body_util::{BodyStream, StreamBody};
use raftwright::users::CERTIFICATE_PREFIX;
use raftwright::{LocalUsers, UserId};
use raftwright_etcd::{Api, Client, Code, Etcd, Phase, Status};
use raftwright_protocol::{Address, MembershipState};

use crate::http::host_check::other_site;
use crate::http::page::is_page_path;

const LOGIN_NEEDED: &str = "the cluster requires logins; log in at the console, or send a token from \
                            /v3/auth/authenticate in the header authorization";

/// Path at which any user learns who that user is.
pub(crate) const SESSION_PATH: &str = "/v1/session";

/// An id that no user of the system has.
const NO_USER: u32 = u32::MAX;

/// Options of a server that decide who may use `--http`.
#[derive(Clone, Debug, Default)]
pub struct AccessOptions {
    /// The server has a certificate, so clients can use TLS.
    pub has_certificate: bool,
    /// Every client needs a certificate.
    pub has_client_ca: bool,
    /// Other machines may send passwords without TLS.
    pub allows_plaintext: bool,
    /// Everybody gets in.
    pub insecure: bool,
    /// Users of this machine who need no password.
    pub local_users: LocalUsers,
}

/// Reason why the options do not protect an address.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AccessError {
    /// Client certificates are required, and plain HTTP is allowed.
    #[error("--client-ca requires certificates, and plain HTTP has none")]
    ClientCaWithPlaintext,
    /// Other machines reach this address, and neither TLS nor plain HTTP is chosen.
    #[error("--http {0} can be reached from other machines, and there are no certificates for it")]
    Exposed(Address),
}

/// Condition for the clients of an HTTP address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum AccessPolicy {
    /// There is none.
    Open,
    /// These users of this machine need no password until logins are required.
    LocalUsers(LocalUsers),
    /// Nobody gets in until logins are required.
    Password { needs_tls: bool },
    /// Everybody needs a client certificate.
    Certificate,
    /// As in etcd: until logins are required, everybody gets in who completes the handshake that the URL asks for.
    Scheme { needs_tls: bool },
}

/// What the beginning of a connection has shown about its client.
#[derive(Debug, Default)]
pub(crate) struct Proof {
    /// What the TLS handshake proved; `None` without TLS.
    pub(crate) tls: Option<Client>,
    /// Host that the client named in that handshake.
    pub(crate) server_name: Option<HeaderValue>,
    /// Reason why the client, a process on this machine, is none of the users of [`AccessPolicy::LocalUsers`].
    pub(crate) local_refusal: Option<String>,
}

impl AccessPolicy {
    /// Chooses the policy for an address of `--http`; `None` stands for a unix socket.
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

    /// Returns `true` if only chosen users of this machine get in without a password.
    pub(crate) fn is_private(&self) -> bool {
        matches!(self, Self::LocalUsers(users) if users.check_user(NO_USER).is_err())
    }

    /// Returns what a connection proves about its client, or refuses all its requests.
    pub(crate) async fn identify(
        &self,
        proof: &Proof,
        etcd: Option<&Etcd>,
    ) -> Result<Client, Status> {
        let client = self.client(proof)?;
        if matches!(self, Self::Password { .. }) {
            check_logins_required(etcd).await?;
        }
        Ok(client)
    }

    /// The same, whatever the state of the cluster. Fails only if the connection lacks TLS.
    pub(crate) fn client(&self, proof: &Proof) -> Result<Client, Status> {
        if self.needs_tls() && proof.tls.is_none() {
            let text = match self {
                Self::Certificate => {
                    "this address needs https and a client certificate (--client-ca)"
                }
                Self::Scheme { .. } => "this address needs https",
                _ => {
                    "other machines need https; for plain HTTP, start the server with --http-allow-plaintext"
                }
            };
            return Err(Status::refusal(Code::Unauthenticated, text));
        }
        match self {
            Self::Open => Ok(Client::Trusted),
            Self::LocalUsers(_) => Ok(match &proof.local_refusal {
                Some(why) if !LocalUsers::are_identified() => Client::Untrusted(format!(
                    "{why}; use a password or a unix socket, or admit every user of this machine with --local-users all"
                )),
                Some(why) => {
                    Client::Untrusted(format!("{why}; see --local-users, or use a password"))
                }
                None => Client::Trusted,
            }),
            Self::Password { .. } => {
                Ok(Client::Untrusted("this address needs a name and a password".into()))
            }
            Self::Certificate => proof.tls.clone().ok_or_else(not_ready),
            Self::Scheme { .. } => Ok(match &proof.tls {
                // Only a common name stands for a user, and other names have the prefix.
                Some(Client::Certificate(name)) if !name.starts_with(CERTIFICATE_PREFIX) => {
                    Client::TrustedAs(name.clone())
                }
                _ => Client::Trusted,
            }),
        }
    }
}

async fn check_logins_required(etcd: Option<&Etcd>) -> Result<(), Status> {
    let etcd = etcd.ok_or_else(not_ready)?;
    if !etcd.requires_logins() && !etcd.wait_for_users().await {
        return Err(not_ready());
    }
    let text = "other machines need a password, and the cluster has none yet; on the machine of a server, set one with \
                raft auth user passwd, and run: raft auth enable";
    etcd.requires_logins().then_some(()).ok_or_else(|| Status::refusal(Code::Unauthenticated, text))
}

fn not_ready() -> Status {
    Status::refusal(
        Code::Unavailable,
        "not applied: this server does not know the users yet; try again, or run: raft why",
    )
}

/// Returns the user of a request for the console or for `/v1/`, if that user may make it.
pub(crate) async fn find_page_user(
    own: Option<(&Etcd, &Api)>,
    policy: &AccessPolicy,
    client: &Client,
    head: &Parts,
) -> Result<UserId, Status> {
    let is_file = is_page_path(head.uri.path());
    // Such a page could not read the answer, but could cause work. The handlers of changes have their own check.
    if let Some(why) = other_site(&head.headers).filter(|_| !is_file && head.method.is_safe()) {
        return Err(Status::refusal(Code::PermissionDenied, why));
    }
    let (etcd, api) = match (client, own) {
        // People need the page to log in.
        (_, Some((etcd, _))) if is_file && etcd.requires_logins() => return Ok(UserId::ANONYMOUS),
        (_, Some(own)) => own,
        (Client::Untrusted(why), None) => return Err(Status::refusal(Code::PermissionDenied, why)),
        // The page of `raft dev` has no server of its own.
        (_, None) => return Ok(UserId::ROOT),
    };
    // The files have no data, and the page then says why it gets none.
    if !is_file || *client != Client::Trusted {
        let is_owner = matches!(policy, AccessPolicy::LocalUsers(_)) && *client == Client::Trusted;
        check_users_known(etcd, head.uri.path(), is_owner).await?;
    }
    let user = api.find_login(head, client).await.map_err(|status| match status.code() {
        // This is etcd's code for a missing login.
        Code::InvalidArgument => Status::refusal(Code::Unauthenticated, LOGIN_NEEDED),
        _ => status,
    })?;
    if !is_file && head.uri.path() != SESSION_PATH {
        etcd.check_administrator(user)?;
    }
    Ok(user)
}

/// Refuses a path if this server does not know who may see its cluster. It asks the other members with its own rights,
/// so it could show much more than it has. `is_owner` is for the users of this machine who need no password.
async fn check_users_known(etcd: &Etcd, path: &str, is_owner: bool) -> Result<(), Status> {
    let knows_users = etcd.wait_for_users().await;
    let status = etcd.own_status().await;
    if !knows_users {
        // Such a server tells at these paths only what it was started with, and that it appends nothing.
        let has_met_no_cluster = status
            .is_ok_and(|it| it.membership_state == MembershipState::New && it.claims.is_empty());
        return (is_owner && has_met_no_cluster && ["/v1/status", "/v1/log"].contains(&path))
            .then_some(())
            .ok_or_else(not_ready);
    }
    let learns_changes = match status {
        Ok(status) => {
            status.membership_state == MembershipState::Member && !status.is_out_of_service()
        }
        // A flood of health checks can make the status fail, which must not open the page.
        Err(_) => etcd.is_serving(),
    };
    // Without a leader, people need the page to find the reason. They do not need the keys and clients of all members.
    if !learns_changes || path == "/v1/top" && !etcd.has_latest_users().await {
        let text = "this server was removed, has diverged or is not serving, so it does not know the users; \
                    open the page of another one, or run: raft why";
        return Err(Status::refusal(Code::Unavailable, text));
    }
    Ok(())
}

/// Ends the events for the console when their login is not that of an administrator any more, or the server stops or is
/// removed.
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
    fn a_client_ca_holds_on_every_address_and_with_every_option() {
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
