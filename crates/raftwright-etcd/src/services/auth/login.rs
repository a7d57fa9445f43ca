//! Logins: finds the user of each call, from a token or a certificate.
//!
//! A client gets a token for its name and password. The token contains the name, the end of its validity, and a
//! signature of both and of the user's state. Every member has the key for the signatures, because it is part of
//! the replicated state. So a token is valid at all members, also after a restart, until the user changes or a
//! member leaves the cluster.

use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use axum::http::HeaderMap;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use raftwright::users::{Access, ROOT_ROLE, UsersView};
use raftwright_protocol::UserId;
use raftwright_store::Keys;

use crate::services::Etcd;
use crate::status::{Code, Status};

/// Validity of a token. Some clients get a new one every five minutes.
const TOKEN_VALID: Duration = Duration::from_secs(600);

/// Maximum time to wait for the users after a start.
const USERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes of a token before the name of the user: the signature, and the end of the validity.
const SIGNATURE_BYTES: usize = 32;
const END_BYTES: usize = 8;

/// Calls that clients make before they log in. Patroni before version 4.1 lists the members first.
const BEFORE_LOGIN: [&str; 3] = ["Auth/Authenticate", "Auth/AuthStatus", "Cluster/MemberList"];

/// Calls that show no data, and that an operator needs while there is no leader.
const REPORTS: [&str; 2] = ["Cluster/MemberList", "Maintenance/Status"];

/// Services and calls for all users: each checks the permissions that it needs. All others are for users with the
/// role `root`.
const FOR_USERS: [&str; 14] = [
    "KV/Range",
    "KV/Put",
    "KV/DeleteRange",
    "KV/Txn",
    "Watch/",
    "Lease/",
    "Lock/",
    "Election/",
    "Cluster/MemberList",
    "Maintenance/Status",
    "Maintenance/Alarm",
    "Auth/Authenticate",
    "Auth/UserGet",
    "Auth/RoleGet",
];

/// What a connection proves about its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Client {
    /// The client may do everything until logins are required, for example because it is root on this machine.
    Trusted,
    /// The client has a valid certificate for the user with this name.
    Certificate(String),
    /// The client needs a password. The text says why it has no access without one, and what helps.
    Untrusted(String),
}

/// Returns the key for signatures, and the text that is signed.
fn signed_text(users: &UsersView, name: &str, end: u64) -> Option<(hmac::Key, String)> {
    let key =
        hmac::Key::new(hmac::HMAC_SHA256, users.token_key.as_ref().filter(|key| !key.is_empty())?);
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
    // The clock of the member that created the token may be ahead.
    let is_valid = now < end && end <= now + 2 * TOKEN_VALID.as_secs();
    users.users.get(name).filter(|_| is_valid).map(|user| user.id(name))
}

/// Returns the token of a request.
fn token_of(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get("token").or_else(|| headers.get("authorization"))?.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

/// Returns `true` if the client wants an error from a member that has no leader.
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    headers.get("hasleader").is_some_and(|value| value == "true")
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
        if self.is_current.load(Ordering::Relaxed) {
            return true;
        }
        let is_current = Box::pin(self.own.with_timeout(USERS_TIMEOUT).ready()).await.is_ok();
        self.is_current.fetch_or(is_current, Ordering::Relaxed) || is_current
    }

    /// Returns the user of a call, if that user may make it, and `true` if the client has proved to be a user.
    pub(crate) async fn find_user(
        &self,
        call: &str,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<(UserId, bool), Status> {
        let is_report = REPORTS.contains(&call);
        if !self.wait_for_users().await {
            let is_known = !matches!(client, Client::Untrusted(_));
            let refusal = if needs_leader(headers) { Status::no_leader } else { Status::starting };
            return (is_report && is_known).then_some((UserId::ROOT, false)).ok_or_else(refusal);
        }
        let user = match (self.requires_logins(), token_of(headers)) {
            (true, _) if BEFORE_LOGIN.contains(&call) => return Ok((UserId::ROOT, false)),
            (true, Some(token)) => self.log_in_with_token(token).await?,
            _ => self.user_of(client)?,
        };
        self.authorize(user, call)?;
        // A new leader refuses other users until it has committed an entry.
        Ok((if is_report { UserId::ROOT } else { user }, true))
    }

    /// Returns the user of a client without a token.
    ///
    /// # Errors
    /// The client has no access.
    pub fn user_of(&self, client: &Client) -> Result<UserId, Status> {
        let users = self.node.users();
        let requires_logins = users.whole_view().token_key.is_some();
        let no_user =
            |why: &str| Status::new(Code::InvalidArgument, "user name is empty").because(why);
        match client {
            Client::Trusted if requires_logins => {
                Err(no_user("the cluster requires logins; give the client a name and a password"))
            }
            Client::Trusted => Ok(UserId::ANONYMOUS),
            Client::Untrusted(why) if requires_logins => Err(no_user(why)),
            Client::Untrusted(why) => Err(Status::refusal(Code::PermissionDenied, why)),
            Client::Certificate(name) if name == ROOT_ROLE => Ok(UserId::ROOT),
            Client::Certificate(name) => match users.whole_view().users.get(name) {
                Some(user) => Ok(user.id(name)),
                None => Err(unknown_certificate(name, requires_logins)),
            },
        }
    }

    async fn log_in_with_token(&self, token: &str) -> Result<UserId, Status> {
        let find = || user_of_token(self.node.users().whole_view(), token, now());
        if let Some(user) = find() {
            return Ok(user);
        }
        // Another member may know a change of the user that this one does not know yet.
        self.node.as_user(UserId::ROOT).ready().await?;
        let why = "the token has expired, or its user or the members have changed; log in again";
        find().ok_or_else(|| Status::new(Code::Unauthenticated, "invalid auth token").because(why))
    }

    /// Checks that a user exists, and may make this kind of call.
    pub(crate) fn authorize(&self, user: UserId, call: &str) -> Result<(), Status> {
        let is_for_users = |_: &_| FOR_USERS.iter().any(|calls| call.starts_with(calls));
        self.node.users().check(user, is_for_users).map_err(Status::permission_denied)
    }

    /// Checks that a user may do everything.
    ///
    /// # Errors
    /// The user lacks the role `root`, or does not exist any more.
    pub fn check_administrator(&self, user: UserId) -> Result<(), Status> {
        self.node.users().check(user, |_| false).map_err(Status::permission_denied)
    }

    /// Checks that the user of this call may read or write these keys. For a read, this must be called after it:
    /// only then does this node know all changes of permissions that came before the read.
    pub(crate) fn check_access(&self, access: Access, keys: &Keys) -> Result<(), Status> {
        let checked =
            self.node.users().check(self.node.user(), |user| user.allow(access, &keys.scope()));
        checked.map_err(Status::permission_denied)
    }
}

/// Returns the error for a certificate whose user does not exist. etcd has this error only while it requires logins.
fn unknown_certificate(name: &str, requires_logins: bool) -> Status {
    let quoted = name.replace('\'', r"'\''");
    let why = format!(
        "the certificate is for the user {name}, who does not exist; to let it in, run on a member's machine: \
         raft user set '{quoted}' --role root --endpoints HOST:PORT"
    );
    match requires_logins {
        true => Status::new(Code::PermissionDenied, "permission denied").because(why),
        false => Status::refusal(Code::PermissionDenied, why),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftwright::users::User;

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
        let long_ago = now() - 2 * TOKEN_VALID.as_secs();
        assert_eq!(user_of_token(&users, &token, long_ago), None, "valid for too long");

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
        let without_key = UsersView { token_key: Some("".into()), ..users.clone() };
        assert_eq!(create_token(&without_key, "alice"), None, "everybody knows the empty key");
        let mut forged = BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap();
        forged.truncate(SIGNATURE_BYTES + END_BYTES);
        let forged = BASE64_URL_SAFE_NO_PAD.encode([&forged[..], b"bob"].concat());
        assert_eq!(user_of_token(&users, &forged, now()), None, "another name");
    }
}
