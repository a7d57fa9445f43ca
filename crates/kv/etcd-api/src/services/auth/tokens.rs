//! The server's own auth tokens.
//!
//! A token is the base64 encoding of 32 random bytes and a user name. The replicated state holds
//! only its *digest*, a hash that also covers the user's number and password hash. Every member can
//! therefore verify a token, but no member has a key with which it could forge one. A member that
//! was removed cannot write to the log, so its new tokens do not work anywhere else.
//!
//! Some clients never authenticate a second time. As in etcd, each use of a token therefore extends
//! its lifetime. To keep the log small, a member works in *periods* of one tenth of the TTL. It
//! gives all logins of a user within a period the same token, and replicates the extensions once
//! per period. For example, with the default TTL of 10 minutes:
//!
//! 1. At 12:00, 500 clients of one user log in on member A. One log entry makes all members accept
//!    their token until 12:10.
//! 2. At 12:08, a client uses the token on member B, which now accepts it until 12:18.
//! 3. By 12:09, B has replicated the new expiry. The token now also survives a restart of B.
//!
//! A client that only watches makes no calls, so an open stream counts as a use in every period.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use raftwright_handlers::REQUEST_TIMEOUT;
use raftwright_handlers::status::Status;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::users::{AdminCommand, Tokens, UsersView};
use raftwright_protocol::{Reason, UserId};
use sha2::{Digest as _, Sha256};
use tokio::time::timeout;

use crate::services::Etcd;
use crate::{date_ms, locked};

/// How long a token stays valid by default after it was issued or last used. Some clients fetch a
/// new token every five minutes.
pub(crate) const TOKEN_TTL: Duration = Duration::from_secs(600);

/// How far the clock of the member that replicated an expiry may be ahead of the local clock, in
/// seconds.
const CLOCK_SKEW: u64 = 600;

/// Number of random bytes that precede the user name in a token.
const SECRET_BYTES: usize = 32;

/// Maximum number of tokens in one log entry, which keeps it below the size limit.
const BATCH_MAX: usize = 10_000;

type Digest = [u8; 16];

/// The tokens that this member has issued or seen in use. Times are in seconds since the Unix epoch.
pub(crate) struct LocalTokens {
    ttl: u64,
    known: Mutex<Known>,
    /// Held while this member replicates tokens. The logins that wait share the next log entry.
    replicating: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    last_uses: HashMap<Digest, u64>,
    /// The tokens of open streams. Each stream has a clone of the `Arc`.
    held: HashMap<Digest, Arc<()>>,
    /// The token that each user was given in the current period.
    newest: BTreeMap<UserId, Token>,
    period_start: u64,
}

#[derive(Clone)]
struct Token {
    text: String,
    digest: Digest,
}

fn now() -> u64 {
    date_ms() / 1000
}

/// Returns the user that a token names, and the digest that it has for the user's current password.
fn identify(users: &UsersView, token: &str) -> Option<(UserId, Digest)> {
    let token = BASE64_URL_SAFE_NO_PAD.decode(token).ok()?;
    let (secret, name) = token.split_first_chunk::<SECRET_BYTES>()?;
    let name = str::from_utf8(name).ok()?;
    let user = users.users.get(name)?;
    // No field contains a line break, so the joined text is unambiguous.
    let enabled_at = users.auth_enabled_at?;
    let context = format!("{enabled_at}\n{name}\n{}\n{}", user.number, user.password_hash);
    let hash = Sha256::new().chain_update(secret).chain_update(context).finalize();
    Some((user.id(name), *hash.first_chunk()?))
}

impl LocalTokens {
    pub(crate) fn new(ttl: Duration) -> Self {
        Self { ttl: ttl.as_secs(), known: Mutex::default(), replicating: Default::default() }
    }

    fn period(&self) -> u64 {
        (self.ttl / 10).max(1)
    }

    /// Creates a token that only this member accepts so far. Returns `None` if the user does not
    /// exist, or if authentication is disabled.
    fn create(&self, users: &UsersView, name: &str, now: u64) -> Option<Token> {
        let secret: [u8; SECRET_BYTES] = rand::random();
        let text = BASE64_URL_SAFE_NO_PAD.encode([&secret, name.as_bytes()].concat());
        let (_, digest) = identify(users, &text)?;
        locked(&self.known).last_uses.insert(digest, now);
        Some(Token { text, digest })
    }

    /// Returns the user's token of the current period, and creates it if necessary.
    fn issue(&self, users: &UsersView, name: &str, now: u64) -> Option<Token> {
        let user = users.users.get(name)?.id(name);
        let newest = locked(&self.known).newest.get(&user).cloned();
        if let Some(token) = newest
            && identify(users, &token.text) == Some((user, token.digest))
            && self.accept(users, &token.text, now).is_some()
        {
            return Some(token);
        }
        let token = self.create(users, name, now)?;
        locked(&self.known).newest.insert(user, token.clone());
        Some(token)
    }

    /// Verifies a token, extends its lifetime and returns its user.
    fn accept(&self, users: &UsersView, token: &str, now: u64) -> Option<UserId> {
        let (user, digest) = identify(users, token)?;
        let is_unexpired = |expiry: &u64| (now + 1..=now + self.ttl + CLOCK_SKEW).contains(expiry);
        let Known { last_uses, held, .. } = &mut *locked(&self.known);
        let is_valid = last_uses.get(&digest).is_some_and(|time| self.is_recent(*time, now))
            || held.contains_key(&digest)
            || users.tokens.get(&digest).is_some_and(is_unexpired);
        if !is_valid {
            return None;
        }
        last_uses.insert(digest, now);
        Some(user)
    }

    /// Keeps a valid token from expiring until the result is dropped.
    fn hold(&self, users: &UsersView, token: &str, now: u64) -> Option<Arc<()>> {
        self.accept(users, token, now)?;
        let (_, digest) = identify(users, token)?;
        Some(Arc::clone(locked(&self.known).held.entry(digest).or_default()))
    }

    /// Uses the absolute difference, because the clock may have been set back.
    const fn is_recent(&self, time: u64, now: u64) -> bool {
        now.abs_diff(time) < self.ttl
    }

    /// Starts a new period if the current one is over, and forgets idle tokens. Returns `false` if
    /// the period is not over.
    fn next_period(&self, now: u64) -> bool {
        let mut known = locked(&self.known);
        if now.abs_diff(known.period_start) < self.period() {
            return false;
        }
        known.period_start = now;
        known.newest.clear();
        let Known { last_uses, held, .. } = &mut *known;
        last_uses.extend(held.keys().map(|digest| (*digest, now)));
        held.retain(|_, streams| Arc::strong_count(streams) > 1);
        last_uses.retain(|_, time| self.is_recent(*time, now));
        true
    }

    /// Returns the tokens that this member accepts for at least a period longer than the others do.
    fn unreplicated(&self, users: &UsersView) -> Tokens {
        let known = locked(&self.known);
        let expiries = known.last_uses.iter().map(|(digest, time)| (*digest, time + self.ttl));
        let is_behind = |(digest, expiry): &(Digest, u64)| {
            users.tokens.get(digest).is_none_or(|old| old.saturating_add(self.period()) <= *expiry)
        };
        expiries.filter(is_behind).take(BATCH_MAX).collect()
    }
}

impl Etcd {
    /// Issues a token that all members accept, for a user whose password has been verified. Returns
    /// `None` if the user does not exist.
    pub(super) async fn issue_own_token(
        &self,
        users: &UsersView,
        name: &str,
    ) -> Result<Option<String>, Status> {
        let Some(Token { text, digest }) = self.tokens.issue(users, name, now()) else {
            return Ok(None);
        };
        let is_replicated = || self.node.users().whole_view().tokens.contains_key(&digest);
        if is_replicated() {
            return Ok(Some(text));
        }
        let replicate = async {
            let _guard = self.tokens.replicating.lock().await;
            if is_replicated() { Ok(()) } else { self.replicate_tokens().await }
        };
        match timeout(REQUEST_TIMEOUT, replicate).await.map_err(|_| Status::timed_out())? {
            // With full disks, clients must still be able to read, at least from this member.
            Ok(())
            | Err(ClientError {
                reason: Some(Reason::DiskFull | Reason::CannotApply { .. }),
                ..
            }) => Ok(Some(text)),
            Err(error) => Err(error.into()),
        }
    }

    /// Issues a token without writing to the log. Only this member accepts it until it has a quorum.
    pub(super) fn issue_local_token(&self, users: &UsersView, name: &str) -> Option<String> {
        self.tokens.create(users, name, now()).map(|token| token.text)
    }

    /// Verifies one of the server's own tokens, extends its lifetime and returns its user.
    pub(super) fn accept_own_token(&self, users: &UsersView, token: &str) -> Option<UserId> {
        self.tokens.accept(users, token, now())
    }

    /// Keeps a client's token from expiring until the result is dropped. Returns `None` unless it
    /// is a valid token of the server's own.
    pub(crate) fn hold_token(&self, credentials: &super::login::Credentials) -> Option<Arc<()>> {
        self.tokens.hold(self.node.users().whole_view(), credentials.token.as_ref()?, now())
    }

    /// Once per period, replicates the lifetimes of the tokens in use. Returns immediately.
    pub(crate) fn maintain_tokens(self: &Arc<Self>) {
        if !self.tokens.next_period(now()) {
            return;
        }
        let etcd = Arc::clone(self);
        tokio::spawn(async move {
            // If a login holds the lock, its log entry has the same tokens.
            if let Ok(_guard) = etcd.tokens.replicating.try_lock() {
                // This member keeps accepting the tokens, and tries again in the next period.
                let _replicated = etcd.replicate_tokens().await;
            }
        });
    }

    async fn replicate_tokens(&self) -> Result<(), ClientError> {
        let tokens = self.tokens.unreplicated(self.node.users().whole_view());
        if tokens.is_empty() || !self.requires_logins() {
            return Ok(());
        }
        let own = self.own.clone().applying_locally();
        // Applying this command never fails.
        let _applied = own.administer(AdminCommand::AddTokens(tokens)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftwright_protocol::users::User;
    use raftwright_protocol::{Index, fill};

    use super::*;

    const TTL: u64 = TOKEN_TTL.as_secs();
    const START: u64 = 1_000_000;

    fn alice_and_bob() -> UsersView {
        let mut users = fill!(UsersView { auth_enabled_at: Some(Index(1)) });
        let alice = fill!(User { number: 7, password_hash: "$hash".into() });
        users.users.insert("alice".into(), alice.clone());
        users.users.insert("bob".into(), alice);
        users
    }

    fn member() -> LocalTokens {
        LocalTokens::new(TOKEN_TTL)
    }

    /// Does what applying the member's next log entry would do. Returns the number of its tokens.
    fn replicate(member: &LocalTokens, users: &mut UsersView) -> usize {
        let tokens = member.unreplicated(users);
        users.tokens.extend(&tokens);
        tokens.len()
    }

    #[test]
    fn other_members_accept_a_token_only_once_it_is_replicated() {
        let (mut users, issuer) = (alice_and_bob(), member());
        let token = issuer.issue(&users, "alice", START).unwrap().text;
        assert!(issuer.accept(&users, &token, START).is_some());
        assert_eq!(member().accept(&users, &token, START), None);
        assert_eq!(replicate(&issuer, &mut users), 1);
        assert!(member().accept(&users, &token, START + TTL - 1).is_some());
        assert_eq!(member().accept(&users, &token, START + TTL), None);
        let too_early = START - 2 * TTL;
        assert_eq!(member().accept(&users, &token, too_early), None, "the expiry is too far away");
    }

    #[test]
    fn a_token_in_use_stays_valid_everywhere_for_one_entry_per_period() {
        let (mut users, used) = (alice_and_bob(), member());
        let token = used.issue(&users, "alice", START).unwrap().text;
        let mut entries = 0;
        let end = START + 10 * TTL;
        for now in START..=end {
            assert!(used.accept(&users, &token, now).is_some());
            if used.next_period(now) {
                entries += replicate(&used, &mut users);
            }
        }
        assert_eq!(entries, 101);
        assert!(member().accept(&users, &token, end + TTL - 1).is_some());
        assert_eq!(used.accept(&users, &token, end + TTL), None, "an idle token expires");
        assert!(used.next_period(end + TTL) && locked(&used.known).last_uses.is_empty());
    }

    #[test]
    fn a_token_stays_valid_everywhere_while_a_stream_holds_it() {
        let (mut users, used) = (alice_and_bob(), member());
        let token = used.issue(&users, "alice", START).unwrap().text;
        let stream = used.hold(&users, &token, START).unwrap();
        let end = START + 10 * TTL;
        for now in START..=end {
            if used.next_period(now) {
                replicate(&used, &mut users);
            }
        }
        assert!(member().accept(&users, &token, end + TTL - 1).is_some());
        drop(stream);
        for now in end..end + 2 * TTL {
            used.next_period(now);
        }
        assert_eq!(used.hold(&users, &token, end + 2 * TTL), None, "it has expired");
    }

    #[test]
    fn logins_share_a_token_only_within_a_period_and_with_the_same_password() {
        let (mut users, member) = (alice_and_bob(), member());
        let issue = |users: &UsersView, now| {
            member.next_period(now);
            member.issue(users, "alice", now).unwrap().text
        };
        let first = issue(&users, START);
        assert_eq!(issue(&users, START + 59), first);
        let second = issue(&users, START + 60);
        assert_ne!(second, first);
        users.users.get_mut("alice").unwrap().password_hash = "$other".into();
        assert_ne!(issue(&users, START + 60), second);
        assert_eq!(member.accept(&users, &second, START + 60), None);
    }

    #[test]
    fn a_token_is_invalidated_by_a_password_change_but_not_by_a_role_change() {
        let (mut users, member) = (alice_and_bob(), member());
        let token = member.issue(&users, "alice", START).unwrap().text;
        replicate(&member, &mut users);
        users.users.get_mut("alice").unwrap().roles = BTreeSet::from(["r".into()]);
        assert_eq!(member.accept(&users, &token, START), Some(UserId::of_number(7)));

        let changes: [fn(&mut UsersView); 5] = [
            |users| users.users.get_mut("alice").unwrap().password_hash = "$other".into(),
            |users| users.users.get_mut("alice").unwrap().number = 8,
            |users| _ = users.users.remove("alice"),
            |users| users.auth_enabled_at = Some(Index(2)),
            |users| users.auth_enabled_at = None,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            let mut changed = users.clone();
            change(&mut changed);
            assert_eq!(member.accept(&changed, &token, START), None, "change {number}");
        }
        let secret = &BASE64_URL_SAFE_NO_PAD.decode(&token).unwrap()[..SECRET_BYTES];
        let forged = BASE64_URL_SAFE_NO_PAD.encode([secret, b"bob"].concat());
        assert_eq!(member.accept(&users, &forged, START), None, "the name was replaced");
    }
}
