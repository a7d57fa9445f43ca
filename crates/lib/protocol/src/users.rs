//! Users, roles and permissions, which determine who may read and write which data in a cluster.
//!
//! As in etcd, a user has roles, and a role has permissions for ranges of keys. A client that
//! presents the cluster secret is the user `root`, who may do everything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;
use raftwright_core::Index;

use crate::session::short_hash;

/// The built-in role that allows everything, including cluster administration. It always exists.
pub const ROOT_ROLE: &str = "root";

/// Maximum length of a user name or role name, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// Domain separation prefix for the hash of a certificate's name.
const CERTIFICATE_DOMAIN: &[u8] = b"raft user with a certificate, version 1\0";

/// Domain separation prefix for the hash from which a user's number is derived.
const NUMBER_DOMAIN: &[u8] = b"raft number of a user, version 1\0";

/// The bit that is set in the ID of every user who authenticates with a certificate.
const CERTIFICATE_BIT: u128 = 1 << 127;

/// The bits of an ID that hold the stamp of a token.
const STAMP_BITS: u128 = (u32::MAX as u128) << STAMP_SHIFT;
const STAMP_SHIFT: u32 = 80;

/// The name prefix of users who authenticate with a certificate. The rest of the user name is the
/// name in the certificate.
pub const CERTIFICATE_PREFIX: &str = "cert:";

/// Identifies the user of a connection, and of the requests sent on that connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u128);

impl UserId {
    /// The user with full access. A client acts as this user if it presents the cluster secret, or
    /// is exempt from presenting it.
    pub const ROOT: Self = Self(0);

    /// An unauthenticated client of a front end, such as the etcd API. It may do everything while
    /// authentication is disabled, and nothing once authentication is enabled.
    pub const ANONYMOUS: Self = Self(1 << 64);

    /// A server that may act as a member. As a client, it may only request the status.
    pub const PEER: Self = Self(2 << 64);

    /// Returns the ID of the user with this number.
    #[must_use]
    pub fn of_number(number: u64) -> Self {
        Self(number.into())
    }

    /// Derives the number of a new user from its name, and from the index and timestamp of the log
    /// entry that creates it.
    ///
    /// Two users with the same name thus get different numbers. Credentials are therefore not valid
    /// for a user that was removed and created again, or in another cluster with the same secret.
    #[must_use]
    pub fn new_number(index: u64, date_ms: u64, name: &str) -> u64 {
        let parts = [NUMBER_DOMAIN, &index.to_be_bytes(), &date_ms.to_be_bytes(), name.as_bytes()];
        u64::from_be_bytes(short_hash(&parts)).max(1)
    }

    /// Returns the ID of the user whose certificate contains this name.
    #[must_use]
    pub fn of_certificate(name: &str) -> Self {
        let half = short_hash(&[CERTIFICATE_DOMAIN, name.as_bytes()]);
        Self((u128::from_be_bytes(half) | CERTIFICATE_BIT) & !STAMP_BITS)
    }

    /// Returns the user's number. Returns `None` for a user who authenticates with a certificate,
    /// and for [`Self::ANONYMOUS`] and [`Self::PEER`].
    #[must_use]
    pub fn number(self) -> Option<u64> {
        u64::try_from(self.0).ok()
    }

    /// Adds a *stamp*, which identifies the password that the user's auth token was issued for.
    ///
    /// A member verifies a token against its own copy of the users, which may be stale. The stamp
    /// travels with the user's writes, so that they are rejected wherever the password has changed.
    /// [`Self::ROOT`], [`Self::ANONYMOUS`] and [`Self::PEER`] have no password, and get no stamp.
    #[must_use]
    pub fn with_stamp(self, stamp: u32) -> Self {
        if self.is_built_in() {
            return self;
        }
        Self(self.0 | u128::from(stamp.max(1)) << STAMP_SHIFT)
    }

    /// Returns the plain ID of the user, without any [stamp](Self::with_stamp).
    #[must_use]
    pub const fn without_stamp(self) -> Self {
        if self.is_built_in() {
            return self;
        }
        Self(self.0 & !STAMP_BITS)
    }

    /// Returns `true` for the range of IDs that holds [`Self::ROOT`], [`Self::ANONYMOUS`] and
    /// [`Self::PEER`].
    const fn is_built_in(self) -> bool {
        self.0 as u64 == 0
    }

    /// Returns `true` for [`Self::ROOT`].
    #[must_use]
    pub const fn is_root(self) -> bool {
        self.0 == 0
    }
}

/// Formats the ID as `root`, as the user's number, or as the hash of the name in the certificate.
impl fmt::Display for UserId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.without_stamp().number() {
            Some(0) => f.write_str("root"),
            Some(number) => write!(f, "{number}"),
            None => write!(f, "{:032x}", self.without_stamp().0),
        }
    }
}

/// A kind of access to data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading.
    Read,
    /// Writing.
    Write,
}

/// The data that a permission applies to.
///
/// In the audit log, `log` is the message log, `/app/*` is all keys that start with `/app/`, and
/// any other word is a single key. The prefix `key:` marks a literal key: `key:log` is the key
/// `log`, and `key:a*` is the key `a*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The message log. Only version 0.5.0 could grant this scope. Roles from that version keep it,
    /// because replaying a message checks the permissions of its sender.
    Log,
    /// A range of keys in byte order. The start is inclusive and the end is exclusive. If the end
    /// is `None`, the range is unbounded.
    Keys(Bytes, Option<Bytes>),
}

/// Permission to read or write some data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permission {
    /// The data that the permission applies to.
    pub scope: Scope,
    /// Whether reading is allowed.
    pub read: bool,
    /// Whether writing is allowed.
    pub write: bool,
}

/// The data that a user may read and write. Collect it from the user's [`Permission`]s.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions {
    read: Vec<Scope>,
    write: Vec<Scope>,
}

/// A change to users and roles, or an audit note about another administrative change. Each command
/// is a log entry, and is applied exactly once.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum AdminCommand {
    /// Creates a user with these roles, or replaces the roles of an existing user.
    #[display("set user {name}, roles: {}", join_or_none(roles))]
    SetUser {
        /// Name of the user. For a user with a certificate, this is [`CERTIFICATE_PREFIX`] followed
        /// by the name in the certificate.
        name: String,
        /// Names of the roles.
        roles: BTreeSet<String>,
    },
    /// Creates a user without roles. Fails if the user exists.
    #[display("add user {name}")]
    AddUser {
        /// Name of the user.
        name: String,
        /// See [`User::password_hash`].
        hash: String,
    },
    /// Grants and revokes some of a user's roles. Fails if the user lacks a role to revoke.
    #[display(
        "change user {name}, granted: {}; revoked: {}",
        join_or_none(granted),
        join_or_none(revoked)
    )]
    ChangeUser {
        /// Name of the user.
        name: String,
        /// Names of the roles to grant.
        granted: Vec<String>,
        /// Names of the roles to revoke.
        revoked: Vec<String>,
    },
    /// Removes a user.
    #[display("remove user {name}")]
    RemoveUser {
        /// Name of the user.
        name: String,
    },
    /// Creates a role with these permissions, or replaces the permissions of an existing role.
    #[display("set role {name}, permissions: {}", join_or_none(permissions))]
    SetRole {
        /// Name of the role.
        name: String,
        /// The permissions.
        permissions: Vec<Permission>,
    },
    /// Creates a role without permissions. Fails if the role exists.
    #[display("add role {name}")]
    AddRole {
        /// Name of the role.
        name: String,
    },
    /// Grants and revokes some of a role's permissions, which are identified by their scope. Fails
    /// if the role lacks a permission to revoke.
    ///
    /// The audit log also uses this in place of a [`Self::SetRole`] if the difference is shorter
    /// than the full list of permissions.
    #[display(
        "change role {name}, granted: {}; revoked: {}",
        join_or_none(granted),
        join_or_none(revoked)
    )]
    ChangeRole {
        /// Name of the role.
        name: String,
        /// The permissions to add.
        granted: Vec<Permission>,
        /// The permissions to remove.
        revoked: Vec<Permission>,
    },
    /// Removes a role, and revokes it from all users who have it.
    #[display("remove role {name}")]
    RemoveRole {
        /// Name of the role.
        name: String,
    },
    /// Adds an audit record for another change, such as a membership change.
    #[display("{_0}")]
    Note(String),
    /// Executes several commands, unless users or roles have changed after the index `since`.
    /// Execution stops at the first command that is rejected.
    ///
    /// [`Self::SetUser`] and [`Self::SetRole`] accept the name `root` only inside this command.
    #[display("{}", commands.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    IfUnchanged {
        /// Index of the last change that the administrator has seen.
        since: Index,
        /// The commands.
        commands: Vec<Self>,
    },
    /// Sets the password of a user.
    #[display("set the password of user {name}")]
    SetPassword {
        /// Name of the user.
        name: String,
        /// Salted hash of the password. Empty in audit records.
        hash: String,
    },
    /// Enables or disables authentication for the front end (the etcd API).
    #[display("{} authentication for etcd's API", if *_0 { "enable" } else { "disable" })]
    SetAuthEnabled(bool),
    /// Makes all members accept these auth tokens, or extends their lifetime. This leaves no audit
    /// record.
    #[display("add {} auth tokens", _0.len())]
    AddTokens(Tokens),
}

/// The digests of auth tokens, each with the token's expiry in seconds since the Unix epoch.
pub type Tokens = BTreeMap<[u8; 16], u64>;

/// The record of a change that an administrator made.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditRecord {
    /// Index of the log entry that made the change.
    pub at: Index,
    /// The leader's wall-clock time, in milliseconds since the Unix epoch.
    pub date_ms: u64,
    /// Name of the administrator.
    pub user: String,
    /// The change.
    pub command: AdminCommand,
}

impl AuditRecord {
    /// Creates the record of a change that `user` made in the log entry at index `at`.
    #[must_use]
    pub const fn new(at: Index, date_ms: u64, user: String, command: AdminCommand) -> Self {
        Self { at, date_ms, user, command }
    }
}

/// A user's number, roles and password hash. The name is the key in [`UsersView::users`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// The user's number, from [`UserId::new_number`].
    pub number: u64,
    /// Names of the roles.
    pub roles: BTreeSet<String>,
    /// Salted hash of the password, [`Self::NO_PASSWORD`], or empty if the user has no password
    /// yet. It is never sent to clients.
    pub password_hash: String,
}

/// The users and roles of a cluster, and its most recent audit records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsersView {
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// The permissions of each role, by name. [`ROOT_ROLE`] is not included.
    pub roles: BTreeMap<String, Vec<Permission>>,
    /// Audit records, oldest first.
    pub audit_records: Vec<AuditRecord>,
    /// The log index at which authentication was enabled, or `None` if it is disabled. It is never
    /// sent to clients.
    pub auth_enabled_at: Option<Index>,
    /// The auth tokens that all members accept. They are never sent to clients.
    pub tokens: Tokens,
    /// etcd's auth revision at the time when the users were imported, or 0.
    pub imported_revision: u64,
}

impl User {
    /// The password hash of a user who was created with `--no-password`. It matches no password,
    /// and cannot be replaced.
    pub const NO_PASSWORD: &str = "!no-password";

    /// Returns the ID of this user, given the user's name.
    #[must_use]
    pub fn id(&self, name: &str) -> UserId {
        match name.strip_prefix(CERTIFICATE_PREFIX) {
            Some(name) => UserId::of_certificate(name),
            None => UserId::of_number(self.number),
        }
    }
}

impl Scope {
    /// Returns the scope of all keys.
    #[must_use]
    pub const fn all_keys() -> Self {
        Self::Keys(Bytes::new(), None)
    }

    /// Returns the scope of a single key.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        Self::Keys(Bytes::copy_from_slice(key), Some([key, b"\0"].concat().into()))
    }

    /// Returns the scope of all keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        Self::Keys(Bytes::copy_from_slice(prefix), end_of_prefix(prefix))
    }
}

/// Returns the lowest key that is greater than all keys with this prefix. Returns `None` if there
/// is no such key, because the prefix is empty or consists only of `0xff` bytes.
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

impl FromIterator<Permission> for Permissions {
    fn from_iter<I: IntoIterator<Item = Permission>>(permissions: I) -> Self {
        let mut all = Self::default();
        for Permission { scope, read, write } in BTreeSet::from_iter(permissions) {
            for (scopes, is_allowed) in [(&mut all.read, read), (&mut all.write, write)] {
                match (scopes.last_mut(), &scope) {
                    _ if !is_allowed => {}
                    (Some(Scope::Keys(_, end)), Scope::Keys(from, until))
                        if end.as_ref().is_none_or(|end| from <= end) =>
                    {
                        // The union is unbounded if either range is.
                        *end = end.take().zip(until.clone()).map(|(end, until)| end.max(until));
                    }
                    _ => scopes.push(scope.clone()),
                }
            }
        }
        all
    }
}

impl Permissions {
    /// Returns the scopes that allow `access`, in order. Ranges that touch or overlap are merged.
    #[must_use]
    pub fn scopes(&self, access: Access) -> &[Scope] {
        match access {
            Access::Read => &self.read,
            Access::Write => &self.write,
        }
    }

    /// Returns `true` if these permissions allow `access` to the whole of `scope`. As in etcd, an
    /// empty range needs a permission for its start.
    ///
    /// Several permissions can cover a range together. For example, permissions for `a..f` and
    /// `d..m` allow access to `b..k`.
    #[must_use]
    pub fn allow(&self, access: Access, scope: &Scope) -> bool {
        let scopes = self.scopes(access);
        let Scope::Keys(first, end) = scope else { return scopes.first() == Some(scope) };
        let is_later = |it: &Scope| matches!(it, Scope::Keys(from, _) if from > first);
        match scopes[..scopes.partition_point(|it| !is_later(it))].last() {
            Some(Scope::Keys(_, None)) => true,
            Some(Scope::Keys(_, Some(until))) => {
                first < until && end.as_ref().is_some_and(|end| end <= until)
            }
            Some(Scope::Log) | None => false,
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Keys(from, until) = self else { return f.write_str("log") };
        let text = String::from_utf8_lossy(from);
        if *self == Self::key(from) && !from.is_empty() {
            let is_plain = text != "log" && !text.starts_with("key:") && !text.contains('*');
            return write!(f, "{}{text}", if is_plain { "" } else { "key:" });
        }
        if *until == end_of_prefix(from) {
            return write!(f, "{text}*");
        }
        let until = until.as_deref().map(String::from_utf8_lossy).unwrap_or_default();
        write!(f, "{text}..{until}")
    }
}

impl fmt::Display for Permission {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let access = match (self.read, self.write) {
            (true, true) => "read and write",
            (true, false) => "read",
            (false, true) => "write",
            (false, false) => "not use",
        };
        write!(f, "{access} {}", self.scope)
    }
}

fn join_or_none(items: impl IntoIterator<Item: ToString>) -> String {
    let texts: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    if texts.is_empty() { "none".into() } else { texts.join(", ") }
}
