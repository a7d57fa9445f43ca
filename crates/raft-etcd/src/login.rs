//! Logins: finds the user of each call, from a token or a certificate.
//!
//! A client gets a token for its name and password. The token contains the name, the end of its validity, and a
//! signature of both and of the user's state. Every member has the key for the signatures, because it is part of
//! the replicated state. So a token is valid at all members, also after a restart, until the user changes.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use axum::http::{Extensions, HeaderMap};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use raft_node::users::{Access, ROOT_ROLE, Scope, UsersView};
use raft_protocol::UserId;
use raft_store::Keys;

use crate::service::Etcd;
use crate::status::{Code, Status};

/// Validity of a token. Some clients get a new one every five minutes.
const TOKEN_VALID: Duration = Duration::from_secs(600);

/// Maximum time to wait for the users after a start.
const USERS_PATIENCE: Duration = Duration::from_secs(1);

/// Bytes of a token before the name of the user: the signature, and the end of the validity.
const SIGNATURE_BYTES: usize = 32;
const END_BYTES: usize = 8;

/// Marks a request of a user of this machine who needs a login. It has the reason for the refusal while nobody can
/// log in.
#[derive(Clone, Debug)]
pub struct ForeignUser(pub String);

/// Calls that need no login, as in etcd. They show no data, and clients make them before they log in.
const OPEN: [&str; 4] =
    ["Auth/Authenticate", "Cluster/MemberList", "Maintenance/Status", "Health/Check"];

/// Services and calls for all users: each checks the permissions that it needs. All others are for users with the
/// role `root`.
const FOR_USERS: [&str; 8] = [
    "KV/",
    "Watch/",
    "Lease/",
    "Lock/",
    "Election/",
    "Maintenance/Alarm",
    "Auth/UserGet",
    "Auth/RoleGet",
];

/// Name of the user whom the certificate of a client names, in the extensions of its request.
#[derive(Clone, Debug)]
pub struct CertificateName(pub String);

/// Marks a request that was let in only because logins were required, in its extensions. It gets no rights if they
/// are no longer required a moment later.
#[derive(Clone, Copy, Debug)]
pub struct LoginRequired;

/// Returns the key for signatures, and the text that is signed.
fn signed_text(users: &UsersView, name: &str, end: u64) -> Option<(hmac::Key, String)> {
    let key = hmac::Key::new(hmac::HMAC_SHA256, users.token_key.as_ref()?);
    let user = users.users.get(name)?;
    // None of these has a space.
    let mut signed = format!("{end} {name} {} {}", user.number, user.password_hash);
    user.roles.iter().for_each(|role| signed = format!("{signed} {role}"));
    Some((key, signed))
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns a token for a user who has proved the password. Returns `None` if no login is required.
pub(crate) fn create_token(users: &UsersView, name: &str) -> Option<String> {
    let end = now() + TOKEN_VALID.as_secs();
    let (key, signed) = signed_text(users, name, end)?;
    let signature = hmac::sign(&key, signed.as_bytes());
    let token = [signature.as_ref(), &end.to_be_bytes(), name.as_bytes()].concat();
    Some(BASE64_URL_SAFE_NO_PAD.encode(token))
}

/// Returns the user of a token, if it is valid at this time.
fn user_of_token(users: &UsersView, token: &str, now: u64) -> Option<UserId> {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (signature, rest) = token.split_first_chunk::<SIGNATURE_BYTES>()?;
    let (end, name) = rest.split_first_chunk::<END_BYTES>()?;
    let (end, name) = (u64::from_be_bytes(*end), str::from_utf8(name).ok()?);
    let (key, signed) = signed_text(users, name, end)?;
    hmac::verify(&key, signed.as_bytes(), signature).ok()?;
    users.users.get(name).filter(|_| now < end).map(|user| user.id(name))
}

/// Returns the token of a request.
fn token_of(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get("token").or_else(|| headers.get("authorization"))?.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

impl Etcd {
    /// Returns `true` if clients have to log in.
    #[must_use]
    pub fn requires_logins(&self) -> bool {
        self.node.users().whole_view().token_key.is_some()
    }

    /// Waits until this node knows the users after its start, but not for long: there may be no leader. Returns
    /// `false` if it does not know them.
    pub async fn wait_for_users(&self) -> bool {
        let is_current = self.is_current.load(Ordering::Relaxed)
            || self.node.with_timeout(USERS_PATIENCE).ready().await.is_ok();
        self.is_current.store(is_current, Ordering::Relaxed);
        is_current
    }

    /// Returns `true` if this node knows a leader.
    #[must_use]
    pub fn has_leader(&self) -> bool {
        *self.has_leader.borrow()
    }

    /// Returns `true` if this node knows a user of this name with the role `root`.
    #[must_use]
    pub fn is_administrator(&self, name: &str) -> bool {
        let users = self.node.users();
        users.whole_view().users.get(name).is_some_and(|user| user.roles.contains(ROOT_ROLE))
    }

    /// Returns the user of a call, if that user may make it.
    pub(crate) async fn find_user(
        &self,
        call: &str,
        headers: &HeaderMap,
        extensions: &Extensions,
    ) -> Result<UserId, Status> {
        // These calls show no keys and change nothing, but read the members, which only root may.
        if OPEN.contains(&call) {
            return Ok(UserId::ROOT);
        }
        if !self.wait_for_users().await {
            return Err(Status::no_leader());
        }
        if !self.requires_logins() && extensions.get::<LoginRequired>().is_none() {
            return match extensions.get() {
                Some(ForeignUser(why)) => {
                    Err(Status::with_text(Code::PermissionDenied, why.clone()))
                }
                None => Ok(UserId::ANONYMOUS),
            };
        }
        let user = match (token_of(headers), extensions.get()) {
            (Some(token), _) => self.log_in_with_token(token).await?,
            (None, Some(CertificateName(name))) => {
                let user = self.node.users().whole_view().users.get(name).map(|user| user.id(name));
                user.ok_or_else(Status::permission_denied)?
            }
            (None, None) => return Err(Status::new(Code::InvalidArgument, "user name is empty")),
        };
        let is_for_users = FOR_USERS.iter().any(|calls| call.starts_with(calls));
        let checked = self.node.users().check(user, |_| is_for_users);
        checked.map_err(|_| Status::permission_denied())?;
        Ok(user)
    }

    async fn log_in_with_token(&self, token: &str) -> Result<UserId, Status> {
        let find = || user_of_token(self.node.users().whole_view(), token, now());
        if let Some(user) = find() {
            return Ok(user);
        }
        // Another member may know a change of the user that this one does not know yet.
        self.node.ready().await?;
        find().ok_or_else(|| Status::new(Code::Unauthenticated, "invalid auth token"))
    }

    /// Returns `true` if the user of this call is an administrator, or if no login is required.
    pub(crate) fn has_all_rights(&self) -> bool {
        self.node.users().check(self.node.user(), |_| false).is_ok()
    }

    /// Checks that the user of this call may read or write these keys. For a read, this must be called after it:
    /// only then does this node know all changes of permissions that came before the read.
    pub(crate) fn check_access(&self, access: Access, keys: &Keys) -> Result<(), Status> {
        let scope = match keys {
            Keys::One(key) => Scope::key(key),
            Keys::Between(from, until) => Scope::Keys(from.clone(), Some(until.clone())),
            Keys::From(from) => Scope::Keys(from.clone(), None),
        };
        let checked = self.node.users().check(self.node.user(), |user| user.allow(access, &scope));
        checked.map_err(|_| Status::permission_denied())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raft_node::users::User;

    use super::*;

    #[test]
    fn a_token_ends_with_any_change_of_its_user() {
        let mut users = UsersView { token_key: Some("key".into()), ..UsersView::default() };
        let alice = User { number: 7, password_hash: "$hash".into(), ..User::default() };
        users.users.insert("alice".into(), alice.clone());
        users.users.insert("bob".into(), alice);
        let token = create_token(&users, "alice").unwrap();
        let user = |users: &UsersView| user_of_token(users, &token, now());
        assert_eq!(user(&users), Some(UserId::of_number(7)));
        assert_eq!(user_of_token(&users, &token, now() + TOKEN_VALID.as_secs()), None, "too old");

        let changes: [fn(&mut UsersView); 6] = [
            |users| users.users.get_mut("alice").unwrap().roles = BTreeSet::from(["r".into()]),
            |users| users.users.get_mut("alice").unwrap().password_hash = "$other".into(),
            |users| users.users.get_mut("alice").unwrap().number = 8,
            |users| _ = users.users.remove("alice"),
            |users| users.token_key = Some("other".into()),
            |users| users.token_key = None,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut changed = users.clone();
            change(&mut changed);
            assert_eq!(user(&changed), None, "change {number}");
        }
        let mut forged = BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap();
        forged.truncate(SIGNATURE_BYTES + END_BYTES);
        let forged = BASE64_URL_SAFE_NO_PAD.encode([&forged[..], b"bob"].concat());
        assert_eq!(user_of_token(&users, &forged, now()), None, "another name");
    }
}
