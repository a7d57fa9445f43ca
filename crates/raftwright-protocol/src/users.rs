//! Users and roles: who may read and write which data of a cluster.
//!
//! A user has roles, and a role has permissions for ranges of keys, as in etcd. The user of the cluster's
//! secret is `root`, and may do everything.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use raftwright_core::Index;

use crate::session::short_hash;

/// Role that allows everything, including the administration of the cluster. It always exists.
pub const ROOT_ROLE: &str = "root";

/// Longest name of a user or a role, in bytes.
pub const NAME_BYTES_MAX: usize = 256;

/// Prefix that separates these hashes from other hashes and from other versions.
const CERTIFICATE_DOMAIN: &[u8] = b"raft user with a certificate, version 1\0";

/// Text before the data of a user's number: separates this use of the hash from others.
const NUMBER_DOMAIN: &[u8] = b"raft number of a user, version 1\0";

/// Bit that distinguishes users with certificates from those with numbers.
const CERTIFICATE_BIT: u128 = 1 << 127;

/// First part of the name of a user who logs in with a certificate. The name in the certificate follows.
pub const CERTIFICATE_PREFIX: &str = "cert:";

/// Identifies the user of a connection, and of the requests on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u128);

impl UserId {
    /// User of the cluster's secret, and the one who runs the server.
    pub const ROOT: Self = Self(0);

    /// A client of a front end without a login. It may do everything until logins are required, and then nothing.
    pub const ANONYMOUS: Self = Self(1 << 64);

    /// A server that may act as a member, but not as a client: it may only ask for the status.
    pub const PEER: Self = Self(2 << 64);

    /// Returns the id of a user with this number.
    #[must_use]
    pub fn of_number(number: u64) -> Self {
        Self(number.into())
    }

    /// Returns the number of a new user, from the index and the date of the log entry that creates it. No two
    /// users have the same, even if one was removed or belongs to another cluster with the same secret. So old
    /// logins stay invalid.
    #[must_use]
    pub fn new_number(index: u64, date_ms: u64, name: &str) -> u64 {
        let parts = [NUMBER_DOMAIN, &index.to_be_bytes(), &date_ms.to_be_bytes(), name.as_bytes()];
        u64::from_be_bytes(short_hash(&parts)).max(1)
    }

    /// Returns the id of a user with a certificate for this name.
    #[must_use]
    pub fn of_certificate(name: &str) -> Self {
        let half = short_hash(&[CERTIFICATE_DOMAIN, name.as_bytes()]);
        Self(u128::from_be_bytes(half) | CERTIFICATE_BIT)
    }

    /// Returns the number of the user; `None` for a user with a certificate.
    #[must_use]
    pub fn number(self) -> Option<u64> {
        u64::try_from(self.0).ok()
    }

    /// Returns `true` for [`Self::ROOT`].
    #[must_use]
    pub const fn is_root(self) -> bool {
        self.0 == 0
    }
}

/// Writes `root`, the number of the user, or the hash of the name in the certificate.
impl fmt::Display for UserId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.number() {
            Some(0) => f.write_str("root"),
            Some(number) => write!(f, "{number}"),
            None => write!(f, "{:032x}", self.0),
        }
    }
}

/// Kind of access to data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reading.
    Read,
    /// Writing.
    Write,
}

/// Data that a permission allows to use.
///
/// As text: `log` for the messages, `/app/*` for all keys that begin with `/app/`, and any other word
/// for one key. `key:log` is the key `log`, and `key:a*` the key `a*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Scope {
    /// The messages.
    Log,
    /// The keys from the first (included) to the second (excluded) in byte order, or to the end.
    Keys(Bytes, Option<Bytes>),
}

/// Permission to read or write some data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Permission {
    /// The data.
    pub scope: Scope,
    /// Reading is allowed.
    pub read: bool,
    /// Writing is allowed.
    pub write: bool,
}

/// All permissions of a user or a role.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Permissions(pub Vec<Permission>);

/// Change of the users and roles, or a note about another administrative change. Carried out once, as
/// an entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum AdminCommand {
    /// Creates a user with these roles, or gives them to an existing one instead of the roles before.
    #[display("set user {name}, roles: {}", join_or_none(roles))]
    SetUser {
        /// Name of the user. For one with a certificate, [`CERTIFICATE_PREFIX`] and the name in it.
        name: String,
        /// Names of the roles.
        roles: BTreeSet<String>,
    },
    /// Removes a user.
    #[display("remove user {name}")]
    RemoveUser {
        /// Name of the user.
        name: String,
    },
    /// Creates a role with these permissions, or gives them to an existing one instead of those before.
    #[display("set role {name}, may {}", join_or_none(permissions))]
    SetRole {
        /// Name of the role.
        name: String,
        /// The permissions.
        permissions: Vec<Permission>,
    },
    /// Stands for [`Self::SetRole`] in an audit record, if the difference is shorter. It is refused as a command.
    #[display(
        "change role {name}, granted: {}; revoked: {}",
        join_or_none(granted),
        join_or_none(revoked)
    )]
    ChangeRole {
        /// Name of the role.
        name: String,
        /// Permissions that the role has got.
        granted: Vec<Permission>,
        /// Permissions that it has lost.
        revoked: Vec<Permission>,
    },
    /// Removes a role, also from all users who have it.
    #[display("remove role {name}")]
    RemoveRole {
        /// Name of the role.
        name: String,
    },
    /// Adds an audit record, such as a membership change.
    #[display("{_0}")]
    Note(String),
    /// Carries out several commands, unless users or roles have changed since the entry at this index. Only here,
    /// the user `root` can get a password and roles. Ends at the first command that is refused.
    #[display("{}", commands.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    IfUnchanged {
        /// Index of the last change that the administrator knows.
        since: Index,
        /// The commands.
        commands: Vec<Self>,
    },
    /// Sets the password of a user.
    #[display("set the password of user {name}")]
    SetPassword {
        /// Name of the user.
        name: String,
        /// Salted hash of the password. Empty in the list of audit records.
        hash: String,
    },
    /// Requires a login at the front end, or ends that.
    #[display("require {}logins for etcd's API", if token_key.is_some() { "" } else { "no " })]
    RequireLogins {
        /// New random key for the tokens of clients that have logged in; `None` if no login is required. Empty in
        /// the list of audit records.
        token_key: Option<Bytes>,
    },
    /// Ends all tokens by deleting their key. The cluster does this itself when a member leaves.
    #[display("end all tokens, because a member has left")]
    RevokeTokens,
    /// Sets a new random key for tokens, if logins are required. Empty in the list of audit records.
    #[display("create a new key for tokens")]
    SetTokenKey(Bytes),
}

/// An audit record: a change that an administrator made.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct AuditRecord {
    /// Index of its log entry.
    pub at: Index,
    /// Date of the leader in milliseconds since 1970.
    pub date_ms: u64,
    /// Name of the administrator.
    pub user: String,
    /// The change.
    pub command: AdminCommand,
}

impl AuditRecord {
    /// Creates the record of a change that `user` made in the entry `at`.
    #[must_use]
    pub const fn new(at: Index, date_ms: u64, user: String, command: AdminCommand) -> Self {
        Self { at, date_ms, user, command }
    }
}

/// A user, as clients see it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct User {
    /// Number of the user, from [`UserId::new_number`].
    pub number: u64,
    /// Names of the roles.
    pub roles: BTreeSet<String>,
    /// Salted hash of the password, which clients never get. Empty if there is no password.
    pub password_hash: String,
}

/// The users and roles of a cluster, and the last audit records.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct UsersView {
    /// Users by name.
    pub users: BTreeMap<String, User>,
    /// Permissions by the name of the role, without [`ROOT_ROLE`].
    pub roles: BTreeMap<String, Permissions>,
    /// Audit records, the oldest first.
    pub audit_records: Vec<AuditRecord>,
    /// Key for the tokens of clients that have logged in, which clients never get. `None` if the front end needs no
    /// login, and empty from [`AdminCommand::RevokeTokens`] until the next login.
    pub token_key: Option<Bytes>,
}

impl User {
    /// Returns the id of the user, who has this name.
    #[must_use]
    pub fn id(&self, name: &str) -> UserId {
        match name.strip_prefix(CERTIFICATE_PREFIX) {
            Some(name) => UserId::of_certificate(name),
            None => UserId::of_number(self.number),
        }
    }
}

impl Scope {
    /// Returns all keys.
    #[must_use]
    pub const fn all_keys() -> Self {
        Self::Keys(Bytes::new(), None)
    }

    /// Returns one key.
    #[must_use]
    pub fn key(key: &[u8]) -> Self {
        Self::Keys(Bytes::copy_from_slice(key), Some([key, b"\0"].concat().into()))
    }

    /// Returns all keys with this prefix.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        Self::Keys(Bytes::copy_from_slice(prefix), end_of_prefix(prefix))
    }
}

/// Returns the lowest key above all keys with this prefix, if there is one.
#[must_use]
pub fn end_of_prefix(prefix: &[u8]) -> Option<Bytes> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    Some(end.into())
}

impl Permission {
    const fn allows(&self, access: Access) -> bool {
        match access {
            Access::Read => self.read,
            Access::Write => self.write,
        }
    }
}

impl Permissions {
    /// Returns `true` if this access to all of the data is allowed. Several permissions can allow it
    /// together.
    #[must_use]
    pub fn allow(&self, access: Access, scope: &Scope) -> bool {
        let scopes = self.0.iter().filter(|one| one.allows(access)).map(|one| &one.scope);
        let Scope::Keys(first, end) = scope else {
            return scopes.into_iter().any(|allowed| allowed == scope);
        };
        let ranges: Vec<(&Bytes, &Option<Bytes>)> = scopes
            .filter_map(|allowed| match allowed {
                Scope::Keys(from, until) => Some((from, until)),
                Scope::Log => None,
            })
            .collect();
        // All keys below `covered` are allowed.
        let mut covered = first;
        loop {
            if end.as_ref().is_some_and(|end| end <= covered) {
                return true;
            }
            let next = ranges.iter().filter(|(from, _)| *from <= covered).map(|(_, until)| *until);
            // No end is above all ends.
            match next.max_by_key(|until| (until.is_none(), until.as_ref())) {
                Some(None) => return true,
                Some(Some(until)) if until > covered => covered = until,
                _ => return false,
            }
        }
    }
}

impl FromStr for Scope {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.strip_prefix("key:") {
            Some("") => Err("a key is empty".into()),
            Some(key) => Ok(Self::key(key.as_bytes())),
            None if text == "log" => Ok(Self::Log),
            None if text.is_empty() => Err("it names no data; * stands for all keys".into()),
            None => {
                let prefix = text.strip_suffix('*');
                if prefix.unwrap_or(text).contains('*') {
                    return Err(
                        "* is only possible at the end; for a key with a *, write key:KEY".into()
                    );
                }
                let key = || Self::key(text.as_bytes());
                Ok(prefix.map_or_else(key, |prefix| Self::prefix(prefix.as_bytes())))
            }
        }
    }
}

impl fmt::Display for Scope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self::Keys(from, until) = self else { return f.write_str("log") };
        let text = String::from_utf8_lossy(from);
        if *self == Self::key(from) && !from.is_empty() {
            let is_plain = text.parse().as_ref() == Ok(self);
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
