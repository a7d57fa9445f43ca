//! Authentication: determines the user of each call from a token or a client certificate.
//!
//! A client exchanges its user name and password for a token, which is the base64 encoding of:
//!
//! ```text
//! HMAC-SHA256 signature (32 bytes) | expiry time (8 bytes) | user name
//! ```
//!
//! The signature covers the expiry time, the name, and the user's number, password hash and roles.
//! The signing key is part of the replicated state, so every member can verify the token, even
//! after a restart. The token becomes invalid when the user changes, or when a member is removed,
//! because a removal deletes the key.
//!
//! Some clients never authenticate a second time. As in etcd, each use of a token therefore extends
//! its lifetime, but only on the member that handles the call. For example, with the default TTL of
//! 10 minutes:
//!
//! 1. At 12:00, a client gets a token that expires at 12:10.
//! 2. At 12:08, the client uses the token on member A, which now accepts it until 12:18.
//! 3. At 12:12, member A still accepts the token. Member B has not seen it in use, and rejects it.
//!
//! A server that is configured with keys for [JSON Web Tokens](super::jwt) uses JWTs instead.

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
use raftwright_protocol::health::NoAnswer;
use raftwright_protocol::{Consistency, UserId};
use raftwright_store::{Keys, Store, StoreStatus};
use tokio::task::spawn_blocking;

use crate::locked;
use crate::method::{Callers, Method};
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// How long a token stays valid by default after it was issued or last used. Some clients fetch a
/// new token every five minutes.
pub(crate) const TOKEN_TTL: Duration = Duration::from_secs(600);

/// How far the clock of the member that issued a token may be ahead of the local clock, in seconds.
const CLOCK_SKEW: u64 = 600;

/// Maximum number of tokens per user whose lifetime a member extends. A user who authenticates
/// several times within one second gets the same token each time.
const USED_TOKENS_MAX: usize = 4096;

/// How often idle tokens are removed from [`UsedTokens`].
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);

/// How long a call waits after startup for this member to load the users.
const USERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Sizes of the two fields that precede the user name in a token.
const SIGNATURE_BYTES: usize = 32;
const EXPIRY_BYTES: usize = 8;

/// What the connection itself establishes about a client's identity, before any token is checked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Client {
    /// The client has full access as long as authentication is disabled, for example because it
    /// runs as root on this machine.
    Trusted,
    /// The client presented a valid certificate for the named user.
    Certificate(String),
    /// The client has full access while authentication is disabled. Once authentication is enabled,
    /// it acts as the named user.
    TrustedAs(String),
    /// The client has to authenticate with a password. The string explains why it has no access
    /// otherwise, and how to get access.
    Untrusted(String),
}

/// Tracks when each token was last used on this member. Times are in seconds since the Unix epoch.
#[derive(Default)]
pub(crate) struct UsedTokens {
    /// The time of last use, by user and token signature. The size limit applies per user, so one
    /// user cannot crowd out another user's tokens.
    last_uses: BTreeMap<UserId, BTreeMap<[u8; SIGNATURE_BYTES], u64>>,
    last_sweep: u64,
}

impl UsedTokens {
    /// Returns `true` if a token is still valid, and if so, records the use to extend its lifetime.
    /// The caller has already verified the signature.
    fn extend(
        &mut self,
        user: UserId,
        signature: &[u8; SIGNATURE_BYTES],
        expiry: u64,
        now: u64,
        ttl: u64,
    ) -> bool {
        // Use the absolute difference, because the clock may have been set back.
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
        let is_unexpired = now < expiry && expiry <= now + ttl + CLOCK_SKEW;
        let is_valid = is_unexpired || last_use.is_some_and(is_recent);
        if is_valid && (last_use.is_some() || tokens.len() < USED_TOKENS_MAX) {
            tokens.insert(*signature, now);
        }
        is_valid
    }
}

/// Returns the signing key and the text that a token's signature covers. Returns `None` if the
/// cluster has no signing key or the user does not exist.
fn signed_text(users: &UsersView, name: &str, expiry: u64) -> Option<(hmac::Key, String)> {
    let secret = users.token_key.as_ref().filter(|key| !key.is_empty())?;
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let user = users.users.get(name)?;
    // No field contains a line break, so the joined text is unambiguous.
    let mut signed = format!("{expiry}\n{name}\n{}\n{}", user.number, user.password_hash);
    for role in &user.roles {
        signed = format!("{signed}\n{role}");
    }
    Some((key, signed))
}

/// Returns the current time in seconds since the Unix epoch.
fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
}

/// Issues a token that is valid for `ttl` seconds, for a user whose password has been verified.
/// Returns `None` if the cluster has no signing key or the user does not exist.
fn create_token(users: &UsersView, name: &str, ttl: u64) -> Option<String> {
    let expiry = now() + ttl;
    let (key, signed) = signed_text(users, name, expiry)?;
    let signature = hmac::sign(&key, signed.as_bytes());
    let token = [signature.as_ref(), &expiry.to_be_bytes(), name.as_bytes()].concat();
    Some(BASE64_URL_SAFE_NO_PAD.encode(token))
}

/// Verifies a token, extends its lifetime and returns its user. Returns `None` if the token is not
/// valid at the time `now`.
fn use_token(
    users: &UsersView,
    used: &Mutex<UsedTokens>,
    token: &str,
    now: u64,
    ttl: u64,
) -> Option<UserId> {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (signature, rest) = token.split_first_chunk::<SIGNATURE_BYTES>()?;
    let (expiry, name) = rest.split_first_chunk::<EXPIRY_BYTES>()?;
    let expiry = u64::from_be_bytes(*expiry);
    let name = str::from_utf8(name).ok()?;

    let (key, signed) = signed_text(users, name, expiry)?;
    hmac::verify(&key, signed.as_bytes(), signature).ok()?;
    let user = users.users.get(name)?.id(name);
    locked(used).extend(user, signature, expiry, now, ttl).then_some(user)
}

/// Extracts the token from a request's headers.
fn token_of(headers: &HeaderMap) -> Option<&str> {
    let token = headers.get("token").or_else(|| headers.get("authorization"))?.to_str().ok()?;
    Some(token.strip_prefix("Bearer ").unwrap_or(token))
}

/// Returns `true` if the client wants the call to fail when this member has no leader (etcd's
/// `hasleader` metadata).
pub(crate) fn needs_leader(headers: &HeaderMap) -> bool {
    // The JSON gateway uses the second header name.
    let is_set = |name: &&str| headers.get(*name).is_some_and(|value| value == "true");
    ["hasleader", "grpc-metadata-hasleader"].iter().any(is_set)
}

impl Etcd {
    /// Returns `true` if authentication is enabled.
    #[must_use]
    pub fn requires_logins(&self) -> bool {
        self.node.users().whole_view().token_key.is_some()
    }

    /// Waits until this member has loaded the current users after startup. Returns `false` if it
    /// has not. The wait is short, because the cluster may have no leader.
    pub async fn wait_for_users(&self) -> bool {
        self.knows_users.load(Ordering::Relaxed) || Box::pin(self.learn_users()).await
    }

    /// Runs the slow path of [`Self::wait_for_users`], and caches a positive result.
    async fn learn_users(&self) -> bool {
        let knows = self.wait_until_current().await && self.state_has_users().await;
        self.knows_users.fetch_or(knows, Ordering::Relaxed) || knows
    }

    /// Like [`Self::wait_for_users`], but a voter that has no leader may rely on the users stored
    /// on its disk. The risk of stale users is the same as on a running member that becomes
    /// partitioned.
    async fn has_stored_users(&self) -> bool {
        if self.knows_users.load(Ordering::Relaxed) || self.is_serving() {
            return self.wait_for_users().await;
        }
        let Ok(status) = self.own_status().await else { return false };
        // A server that joins becomes a voter only after it has caught up, so a voter has received
        // the users.
        let is_voter = status.members.iter().any(|member| member.voter && member.id == status.id);
        let has_replayed = status.commit_index.0 > 0 && status.applied_index >= status.commit_index;
        // A member that has lost its files has a correct state, which an operator needs to save.
        let is_usable = status.lost_files.is_some() || has_replayed && !status.is_out_of_service();
        // A store that has data of its own awaits no import. The status shows that without a read,
        // which a restored member rejects until it has had a leader.
        let has_own_data = StoreStatus::decode(&status.stats.usage)
            .is_some_and(|store| !store.is_standby && store.map.bytes > 0);
        is_voter && is_usable && (has_own_data || self.state_has_users().await)
    }

    /// Returns why this server cannot load its users, if it is corrupt or has diverged.
    async fn out_of_service_reason(&self) -> Option<String> {
        // A server that does not report its status is refused without this reason.
        let Ok(status) = self.own_status().await else { return None };
        NoAnswer::refusal_for(&status)
    }

    /// Returns `false` if this member is a standby that has not yet imported the users of its
    /// source cluster. Until the import, authentication appears to be disabled, which would let
    /// anyone add a member, for example.
    async fn state_has_users(&self) -> bool {
        let own = self.own.with_timeout(USERS_TIMEOUT);
        let lacks_import =
            own.read_inline_for_any_user(Consistency::Local, Store::awaits_import).await;
        self.requires_logins() || matches!(lacks_import, Ok(false))
    }

    /// Returns `true` if this member has applied every change to the users that has been committed
    /// so far.
    ///
    /// Check this before revealing information about other members. If this member is partitioned,
    /// or has been removed without noticing, the rest of the cluster keeps running. This member's
    /// copy of the users may then be stale.
    pub async fn has_latest_users(&self) -> bool {
        // If there is a leader, even a slow cluster will respond, so allow the full request
        // timeout.
        let limit = if self.is_serving() { REQUEST_TIMEOUT } else { USERS_TIMEOUT };
        self.own.with_timeout(limit).ready().await.is_ok()
    }

    /// Waits for a limited time until this member has applied everything that was committed before
    /// it started. Returns `false` if it has not caught up by then.
    pub async fn wait_until_current(&self) -> bool {
        if self.is_current.load(Ordering::Relaxed) {
            return true;
        }
        let is_current = Box::pin(self.has_latest_users()).await;
        self.is_current.fetch_or(is_current, Ordering::Relaxed) || is_current
    }

    /// Authenticates a call and checks that the user may call the method.
    ///
    /// Returns the user, and whether the client is authenticated. The flag can be `false` because
    /// some methods are open to unauthenticated clients.
    pub(crate) async fn find_user(
        &self,
        call: Method,
        headers: &HeaderMap,
        client: &Client,
    ) -> Result<(UserId, bool), Status> {
        let knows_users = match call {
            // An operator uses these calls to find out why there is no leader.
            Method::Connect | Method::Send => Box::pin(self.has_stored_users()).await,
            // After quorum loss, an operator uses `Authenticate` and `Snapshot` to rescue the data
            // from a surviving member. `Authenticate` tries the stored users first, because
            // `etcdctl` times out too soon to wait for a leader twice.
            Method::Authenticate => {
                Box::pin(self.has_stored_users()).await
                    || Box::pin(self.out_of_service_reason()).await.is_none()
                        && self.wait_for_users().await
            }
            Method::Snapshot => {
                self.wait_for_users().await || Box::pin(self.has_stored_users()).await
            }
            _ => self.wait_for_users().await,
        };
        if !knows_users {
            // An operator needs `Status` and `MemberList` while there is no leader, and they reveal
            // no keys.
            if call.is_report() && !matches!(client, Client::Untrusted(_)) {
                return Ok((UserId::ANONYMOUS, false));
            }
            if !matches!(call, Method::Connect)
                && let Some(error) = Box::pin(self.unrepaired_error()).await
            {
                return Err(error);
            }
            let error =
                if needs_leader(headers) { Status::no_leader() } else { Status::starting() };
            if matches!(call, Method::Connect | Method::Authenticate)
                && let Some(reason) = Box::pin(self.out_of_service_reason()).await
            {
                return Err(error.because(reason));
            }
            return Err(error);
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

    /// Returns the error for a call if this member cannot catch up, because it needs data from a
    /// corrupt file that it fails to repair.
    async fn unrepaired_error(&self) -> Option<Status> {
        // A server that does not report its status is refused without this reason.
        let Ok(status) = self.own_status().await else { return None };
        let signals = &status.signals;
        // After `Unavailable`, clients try again, which helps only if there is another member.
        let code =
            if signals.contacts.is_empty() { Code::FailedPrecondition } else { Code::Unavailable };
        (signals.awaits_repair && signals.cannot_repair).then(|| {
            let text = format!(
                "not applied: this member cannot continue without data from a corrupt file; {}",
                raftwright_protocol::CANNOT_REPAIR_ADVICE
            );
            Status::refusal(code, text)
        })
    }

    /// Authenticates an HTTP request that is not part of the etcd API, and returns its user.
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

    /// Returns `true` if the credentials of a request currently belong to an administrator. A
    /// long-running request uses this to check that it is still authorized.
    #[must_use]
    pub fn is_administrator(&self, headers: &HeaderMap, client: &Client) -> bool {
        let user = match token_of(headers).filter(|_| self.requires_logins()) {
            Some(token) => self.use_token(token),
            // A client that cannot be identified is not an administrator.
            None => self.user_of(client).ok(),
        };
        user.is_some_and(|user| self.check_administrator(user).is_ok())
    }

    /// Returns a user's name, or `None` if the user is anonymous or unknown.
    #[must_use]
    pub fn name_of(&self, id: UserId) -> Option<String> {
        let users = self.node.users();
        let found = users.whole_view().users.iter().find(|(name, user)| user.id(name) == id);
        match found {
            Some((name, _)) => Some(name.clone()),
            None if id.is_root() => Some(ROOT_ROLE.into()),
            None => None,
        }
    }

    /// Returns the user for a client that sent no token.
    ///
    /// # Errors
    /// Fails if the connection alone does not grant the client access.
    pub fn user_of(&self, client: &Client) -> Result<UserId, Status> {
        let users = self.node.users();
        let requires_logins = users.whole_view().token_key.is_some();
        let no_user =
            |why: &str| Status::new(Code::InvalidArgument, "user name is empty").because(why);
        match client {
            Client::Trusted if requires_logins => {
                Err(no_user("authentication is enabled; give the client a user name and password"))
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

    /// Issues a token for a user whose password has been verified. Returns `None` if the user does
    /// not exist.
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

    /// Verifies a token against this member's copy of the users, and returns its user.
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

    /// Verifies a token and returns its user, or fails with etcd's `invalid auth token`.
    async fn log_in_with_token(&self, token: &str) -> Result<UserId, Status> {
        let find = || self.use_token(token);
        if let Some(user) = find() {
            return Ok(user);
        }
        // The token may have been issued by a member that has already applied a newer change to the
        // user. Catch up and try again.
        self.node.as_user(UserId::ROOT).ready().await?;
        let why = "the token has expired, or was invalidated by a change to its user or to the \
                   cluster membership; authenticate again";
        find().ok_or_else(|| Status::new(Code::Unauthenticated, "invalid auth token").because(why))
    }

    /// Checks that `user` exists and may call this method.
    pub(crate) fn authorize(&self, user: UserId, call: Method) -> Result<(), Status> {
        let is_for_users = |_: &_| call.row().callers != Callers::Administrators;
        self.node.users().check(user, is_for_users).map_err(Status::permission_denied)
    }

    /// Checks that `user` is an administrator, and so has every permission.
    ///
    /// # Errors
    /// Fails if the user does not have the `root` role or no longer exists.
    pub fn check_administrator(&self, user: UserId) -> Result<(), Status> {
        self.node.users().check(user, |_| false).map_err(Status::permission_denied)
    }

    /// Checks that the current user may read or write `keys`.
    ///
    /// For a read, call this after reading. Only then is this member guaranteed to have applied
    /// every permission change that preceded the read.
    pub(crate) fn check_access(&self, access: Access, keys: &Keys) -> Result<(), Status> {
        let checked =
            self.node.users().check(self.node.user(), |user| user.allow(access, &keys.scope()));
        checked.map_err(Status::permission_denied)
    }
}

/// Returns the error for a client certificate whose user does not exist. etcd's error text is used
/// only if authentication is enabled, because etcd has no such error otherwise.
fn unknown_certificate(name: &str, requires_logins: bool) -> Status {
    let quoted = name.replace('\'', r"'\''");
    let why = format!(
        "the client certificate is for user {name}, which does not exist; to grant access, run \
         this on a member's machine: raft auth user set '{quoted}' --role root \
         --endpoints HOST:PORT"
    );
    if requires_logins {
        Status::new(Code::PermissionDenied, "permission denied").because(why)
    } else {
        Status::refusal(Code::PermissionDenied, why)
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
        assert!(!is_valid(&other, time), "use extends a token on one member only");
        assert!(!is_valid(&member, time + VALID), "an idle token expires");
        assert!(!is_valid(&member, time + VALID + 1), "a rejected call does not extend the token");
        assert!(!is_valid(&other, start - 2 * VALID), "the expiry is too far in the future");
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
            assert!(is_valid(&member, start + 2 * ttl - 2), "use extends the token");
            assert!(!is_valid(&member, start + 3 * ttl - 2));
        }
    }

    #[test]
    fn a_user_over_the_token_limit_does_not_evict_other_tokens() {
        let [greedy, polite] = [1, 2].map(UserId::of_number);
        let mut used = UsedTokens::default();
        let mut is_valid = |user, number: usize, expiry, time| {
            let mut signature = [0; SIGNATURE_BYTES];
            signature[..8].copy_from_slice(&(number as u64).to_be_bytes());
            used.extend(user, &signature, expiry, time, VALID)
        };
        assert!((0..=USED_TOKENS_MAX).all(|number| is_valid(greedy, number, VALID, 1)));
        assert!(is_valid(polite, 0, VALID, 1));
        assert!((0..USED_TOKENS_MAX).all(|number| is_valid(greedy, number, VALID, VALID)));
        assert!(
            !is_valid(greedy, USED_TOKENS_MAX, VALID, VALID),
            "a token over the limit is not extended"
        );
        assert!(is_valid(polite, 0, VALID, VALID));
        assert!(is_valid(greedy, 0, VALID, 2 * VALID - 1), "extended although the table is full");

        assert!(is_valid(polite, 1, 4 * VALID, 3 * VALID));
        let sizes: Vec<_> = used.last_uses.values().map(BTreeMap::len).collect();
        assert_eq!(sizes, [1], "the sweep removes all idle tokens");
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
            "an empty key must not sign tokens"
        );
        let mut forged = BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap();
        forged.truncate(SIGNATURE_BYTES + EXPIRY_BYTES);
        let forged = BASE64_URL_SAFE_NO_PAD.encode([&forged[..], b"bob"].concat());
        assert_eq!(use_token(&users, &used, &forged, now(), VALID), None, "the name was replaced");
    }
}
