//! Logins: finds the user of each call, from a token or a certificate.
//!
//! A client gets a token for its name and password. The token contains the name, the end of its validity, and a
//! signature of both and of the user's state. Every member has the key for the signatures, because it is part of
//! the replicated state. So a token is valid at all members, also after a restart, until the user changes or a
//! member leaves the cluster.
//!
//! Some clients never log in again. So, as in etcd, each use of a token extends it at the member that sees the use.
//!
//! A server that has keys for [JSON Web Tokens](super::jwt) uses those instead.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use aws_lc_rs::hmac;
use axum::http::HeaderMap;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use raftwright::frontend::Frontend;
use raftwright::users::{Access, ROOT_ROLE, Users, UsersView};
use raftwright_protocol::{Consistency, UserId};
use raftwright_store::{Keys, Store};
use tokio::task::spawn_blocking;

use crate::locked;
use crate::method::{Callers, Method};
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// Default validity of a token after its creation or its last use. Some clients get a new one every five minutes.
pub(crate) const TOKEN_TTL: Duration = Duration::from_secs(600);

/// Seconds by which the clock of the member that created a token may be ahead.
const CLOCK_SKEW: u64 = 600;

/// Number of tokens of one user that a member extends. All logins of a user in one second get the same token.
const USED_TOKENS_MAX: usize = 4096;

/// Interval at which tokens that are no longer in use are forgotten.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// Maximum time to wait for the users after a start.
const USERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Bytes of a token before the name of the user: the signature, and the end of the validity.
const SIGNATURE_BYTES: usize = 32;
const END_BYTES: usize = 8;

/// What a connection proves about its client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Client {
    /// The client may do everything until logins are required, for example because it is root on this machine.
    Trusted,
    /// The client has a valid certificate for the user with this name.
    Certificate(String),
    /// The client is trusted until logins are required, and is then the user with this name.
    TrustedAs(String),
    /// The client needs a password. The text says why it has no access without one, and what helps.
    Untrusted(String),
}

/// The tokens that are in use at this member. Times are seconds since 1970.
#[derive(Default)]
pub(crate) struct UsedTokens {
    /// Time of the last use, by user and signature. Each user has a limit, so none can displace another.
    last_uses: BTreeMap<UserId, BTreeMap<[u8; SIGNATURE_BYTES], u64>>,
    last_sweep: u64,
}

impl UsedTokens {
    /// Returns `true` if a token with a correct signature is still valid, and then extends it.
    fn extend(
        &mut self,
        user: UserId,
        signature: &[u8; SIGNATURE_BYTES],
        end: u64,
        now: u64,
        ttl: u64,
    ) -> bool {
        // The clock may have been set back.
        let is_recent = |time: u64| now.abs_diff(time) < ttl;
        if now.abs_diff(self.last_sweep) >= SWEEP_INTERVAL.as_secs() {
            self.last_sweep = now;
            self.last_uses.retain(|_, tokens| {
                tokens.retain(|_, last_use| is_recent(*last_use));
                !tokens.is_empty()
            });
        }

        let tokens = self.last_uses.entry(user).or_default();
        let last_use = tokens.get(signature).copied();
        let is_new = now < end && end <= now + ttl + CLOCK_SKEW;
        let is_valid = is_new || last_use.is_some_and(is_recent);
        if is_valid && (last_use.is_some() || tokens.len() < USED_TOKENS_MAX) {
            tokens.insert(*signature, now);
        }
        is_valid
    }
}

/// Returns the key for signatures, and the text that is signed.
fn signed_text(users: &UsersView, name: &str, end: u64) -> Option<(hmac::Key, String)> {
    let key =
        hmac::Key::new(hmac::HMAC_SHA256, users.token_key.as_ref().filter(|key| !key.is_empty())?);
    let user = users.users.get(name)?;
    // No field contains a space, so the joined text is unambiguous.
    let mut signed = format!("{end} {name} {} {}", user.number, user.password_hash);
    for role in &user.roles {
        signed = format!("{signed} {role}");
    }
    Some((key, signed))
}

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Returns a token that is valid for `ttl` seconds, for a user who has proved the password. Returns `None` if no login
/// is required.
fn create_token(users: &UsersView, name: &str, ttl: u64) -> Option<String> {
    let end = now() + ttl;
    let (key, signed) = signed_text(users, name, end)?;
    let signature = hmac::sign(&key, signed.as_bytes());
    let token = [signature.as_ref(), &end.to_be_bytes(), name.as_bytes()].concat();
    Some(BASE64_URL_SAFE_NO_PAD.encode(token))
}

/// Returns the user of a token, if it is valid at this time. Extends its validity.
fn use_token(
    users: &UsersView,
    used: &Mutex<UsedTokens>,
    token: &str,
    now: u64,
    ttl: u64,
) -> Option<UserId> {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (signature, rest) = token.split_first_chunk::<SIGNATURE_BYTES>()?;
    let (end, name) = rest.split_first_chunk::<END_BYTES>()?;
    let end = u64::from_be_bytes(*end);
    let name = str::from_utf8(name).ok()?;

    let (key, signed) = signed_text(users, name, end)?;
    hmac::verify(&key, signed.as_bytes(), signature).ok()?;
    let user = users.users.get(name)?.id(name);
    locked(used).extend(user, signature, end, now, ttl).then_some(user)
}

/// Returns the token of a request.
fn token_of(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get("token").or_else(|| headers.get("authorization"))?.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

/// Returns `true` if the client wants an error from a member that has no leader.
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    // The second name is that of the JSON gateway.
    let is_set = |name: &&str| headers.get(*name).is_some_and(|value| value == "true");
    ["hasleader", "grpc-metadata-hasleader"].iter().any(is_set)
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
        self.knows_users.load(Ordering::Relaxed) || Box::pin(self.learn_users()).await
    }

    async fn learn_users(&self) -> bool {
        let knows = self.wait_until_current().await && self.state_has_users().await;
        self.knows_users.fetch_or(knows, Ordering::Relaxed) || knows
    }

    /// Like [`Self::wait_for_users`], but without a leader the users on the disk of a voter will do. They are as new as
    /// those of a member that is cut off.
    async fn has_stored_users(&self) -> bool {
        if self.knows_users.load(Ordering::Relaxed) || self.is_serving() {
            return self.wait_for_users().await;
        }
        let Ok(status) = self.own_status().await else { return false };
        // A server that has joined gets its vote only when it has caught up.
        let is_voter = status.members.iter().any(|member| member.voter && member.id == status.id);
        let has_replayed = status.commit_index.0 > 0 && status.applied_index >= status.commit_index;
        is_voter && has_replayed && !status.is_out_of_service() && self.state_has_users().await
    }

    /// The users of a standby are those of its source. Until it has them, anybody could add a member, for example.
    async fn state_has_users(&self) -> bool {
        let own = self.own.with_timeout(USERS_TIMEOUT);
        let lacks_import =
            own.read_inline_for_any_user(Consistency::Local, Store::awaits_import).await;
        self.requires_logins() || matches!(lacks_import, Ok(false))
    }

    /// Returns `true` if this node has all changes of users up to now. What it shows of other members needs that: they
    /// go on while this one is cut off, or removed without knowing it.
    pub async fn has_latest_users(&self) -> bool {
        // With a leader, the answer comes, however slow the cluster is.
        let limit = if self.is_serving() { REQUEST_TIMEOUT } else { USERS_TIMEOUT };
        self.own.with_timeout(limit).ready().await.is_ok()
    }

    /// Waits for a limited time until this node has applied all that was committed before its start.
    pub async fn wait_until_current(&self) -> bool {
        if self.is_current.load(Ordering::Relaxed) {
            return true;
        }
        let is_current = Box::pin(self.has_latest_users()).await;
        self.is_current.fetch_or(is_current, Ordering::Relaxed) || is_current
    }

    /// Returns the user of a call, if that user may make it, and `true` if the client has proved to be a user.
    pub(crate) async fn find_user(
        &self,
        call: Method,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<(UserId, bool), Status> {
        let knows_users = match call {
            // These also serve an operator who looks for the reason why there is no leader.
            Method::Connect | Method::Send => Box::pin(self.has_stored_users()).await,
            // These two save the data of a survivor. `etcdctl` leaves a login no time for a second wait.
            Method::Authenticate => {
                Box::pin(self.has_stored_users()).await || self.wait_for_users().await
            }
            Method::Snapshot => {
                self.wait_for_users().await || Box::pin(self.has_stored_users()).await
            }
            _ => self.wait_for_users().await,
        };
        if !knows_users {
            // An operator needs the reports while there is no leader, and they show no data.
            if call.is_report() && !matches!(client, Client::Untrusted(_)) {
                return Ok((UserId::ANONYMOUS, false));
            }
            return Err(if needs_leader(headers) {
                Status::no_leader()
            } else {
                Status::starting()
            });
        }

        let user = match (self.requires_logins(), token_of(headers)) {
            (true, token) if call.row().callers == Callers::Everybody => {
                let user = token.and_then(|token| self.use_token(token));
                return Ok((user.unwrap_or(UserId::ANONYMOUS), user.is_some()));
            }
            (true, Some(token)) => self.log_in_with_token(token).await?,
            _ => self.user_of(client)?,
        };
        self.authorize(user, call)?;
        Ok((user, true))
    }

    /// Returns the user of a request that is no call.
    pub(crate) async fn find_login(
        &self,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<UserId, Status> {
        match token_of(headers).filter(|_| self.requires_logins()) {
            Some(token) => self.log_in_with_token(token).await,
            None => self.user_of(client),
        }
    }

    /// Returns `true` if a request that began earlier would still be that of an administrator.
    #[must_use]
    pub fn is_administrator(&self, headers: &HeaderMap, client: &Client) -> bool {
        let user = match token_of(headers).filter(|_| self.requires_logins()) {
            Some(token) => self.use_token(token),
            None => self.user_of(client).ok(),
        };
        user.is_some_and(|user| self.check_administrator(user).is_ok())
    }

    /// Returns the name of a user. A client that needs no login has none.
    #[must_use]
    pub fn name_of(&self, id: UserId) -> Option<String> {
        let users = self.node.users();
        let found = users.whole_view().users.iter().find(|(name, user)| user.id(name) == id);
        found.map(|(name, _)| name.clone()).or_else(|| id.is_root().then(|| ROOT_ROLE.into()))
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
            Client::TrustedAs(_) if !requires_logins => Ok(UserId::ANONYMOUS),
            Client::Untrusted(why) if requires_logins => Err(no_user(why)),
            Client::Untrusted(why) => Err(Status::refusal(Code::PermissionDenied, why)),
            Client::Certificate(name) | Client::TrustedAs(name) if name == ROOT_ROLE => {
                Ok(UserId::ROOT)
            }
            Client::Certificate(name) | Client::TrustedAs(name) => {
                match users.whole_view().users.get(name) {
                    Some(user) => Ok(user.id(name)),
                    None => Err(unknown_certificate(name, requires_logins)),
                }
            }
        }
    }

    /// Returns a token for a user who has proved the password; `None` if there is no such user.
    pub(super) async fn issue_token(
        &self,
        users: Arc<Users>,
        name: String,
    ) -> Result<Option<String>, Status> {
        let Some(keys) = self.options.jwt.clone() else {
            let ttl = self.options.token_ttl.as_secs();
            return Ok(create_token(&self.with_usable_key(users.whole_view()), &name, ttl));
        };
        let signed = spawn_blocking(move || keys.create_token(&users, &name)).await;
        signed.map_err(|error| Status::refusal(Code::Internal, error))?.map(Some)
    }

    fn use_token(&self, token: &str) -> Option<UserId> {
        let users = self.node.users();
        let ttl = self.options.token_ttl.as_secs();
        match &self.options.jwt {
            Some(keys) => keys.user_of(&users, token),
            None => use_token(
                &self.with_usable_key(users.whole_view()),
                &self.used_tokens,
                token,
                now(),
                ttl,
            ),
        }
    }

    async fn log_in_with_token(&self, token: &str) -> Result<UserId, Status> {
        let find = || self.use_token(token);
        if let Some(user) = find() {
            return Ok(user);
        }
        // Another member may know a change of the user that this one does not know yet.
        self.node.as_user(UserId::ROOT).ready().await?;
        let why = "the token has expired, or its user or the members have changed; log in again";
        find().ok_or_else(|| Status::new(Code::Unauthenticated, "invalid auth token").because(why))
    }

    /// Checks that a user exists, and may make this kind of call.
    pub(crate) fn authorize(&self, user: UserId, call: Method) -> Result<(), Status> {
        let is_for_users = |_: &_| call.row().callers != Callers::Administrators;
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
         raft auth user set '{quoted}' --role root --endpoints HOST:PORT"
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
    use raftwright_protocol::fill;

    use super::*;

    const VALID: u64 = TOKEN_TTL.as_secs();

    fn alice_and_bob() -> UsersView {
        let mut users = fill!(UsersView { token_key: Some("key".into()) });
        let alice = fill!(User { number: 7, password_hash: "$hash".into() });
        users.users.insert("alice".into(), alice.clone());
        users.users.insert("bob".into(), alice);
        users
    }

    #[test]
    fn a_token_stays_valid_at_the_member_where_it_is_in_use() {
        let users = alice_and_bob();
        let start = now();
        let token = create_token(&users, "alice", VALID).unwrap();
        let is_valid = |member, time| use_token(&users, member, &token, time, VALID).is_some();
        let member = Mutex::default();
        let other = Mutex::default();
        let mut time = start;
        for _ in 0..100 {
            time += VALID - 1;
            assert!(is_valid(&member, time), "after {} s", time - start);
        }
        assert!(!is_valid(&other, time), "another member has not seen the uses");
        assert!(!is_valid(&member, time + VALID), "not used for too long");
        assert!(!is_valid(&member, time + VALID + 1), "a refused call is no use");
        assert!(!is_valid(&other, start - 2 * VALID), "valid for too long");
    }

    #[test]
    fn a_token_has_the_chosen_validity() {
        let users = alice_and_bob();
        for ttl in [30, 86_400] {
            let start = now();
            let token = create_token(&users, "alice", ttl).unwrap();
            let is_valid = |member, time| use_token(&users, member, &token, time, ttl).is_some();
            let (member, other) = (Mutex::default(), Mutex::default());
            assert!(!is_valid(&other, now() + ttl));
            assert!(is_valid(&member, start) && is_valid(&member, start + ttl - 1));
            assert!(is_valid(&member, start + 2 * ttl - 2), "extended");
            assert!(!is_valid(&member, start + 3 * ttl - 2));
        }
    }

    #[test]
    fn too_many_tokens_of_a_user_displace_no_others() {
        let [greedy, polite] = [1, 2].map(UserId::of_number);
        let mut used = UsedTokens::default();
        let mut is_valid = |user, number: usize, end, time| {
            let mut signature = [0; SIGNATURE_BYTES];
            signature[..8].copy_from_slice(&(number as u64).to_be_bytes());
            used.extend(user, &signature, end, time, VALID)
        };
        assert!((0..=USED_TOKENS_MAX).all(|number| is_valid(greedy, number, VALID, 1)));
        assert!(is_valid(polite, 0, VALID, 1));
        assert!((0..USED_TOKENS_MAX).all(|number| is_valid(greedy, number, VALID, VALID)));
        assert!(!is_valid(greedy, USED_TOKENS_MAX, VALID, VALID), "it was not extended");
        assert!(is_valid(polite, 0, VALID, VALID));
        assert!(is_valid(greedy, 0, VALID, 2 * VALID - 1), "extended although the table is full");

        assert!(is_valid(polite, 1, 4 * VALID, 3 * VALID));
        let sizes: Vec<_> = used.last_uses.values().map(BTreeMap::len).collect();
        assert_eq!(sizes, [1], "all other tokens are forgotten");
    }

    #[test]
    fn a_token_ends_with_any_change_of_its_user() {
        let users = alice_and_bob();
        let used = Mutex::default();
        let token = create_token(&users, "alice", VALID).unwrap();
        let user = |users: &UsersView| use_token(users, &used, &token, now(), VALID);
        assert_eq!(user(&users), Some(UserId::of_number(7)));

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
        let without_key = fill!(UsersView { token_key: Some("".into()), ..users.clone() });
        assert_eq!(
            create_token(&without_key, "alice", VALID),
            None,
            "everybody knows the empty key"
        );
        let mut forged = BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap();
        forged.truncate(SIGNATURE_BYTES + END_BYTES);
        let forged = BASE64_URL_SAFE_NO_PAD.encode([&forged[..], b"bob"].concat());
        assert_eq!(use_token(&users, &used, &forged, now(), VALID), None, "another name");
    }
}
