//! Encoding of users, roles and the audit records, in frames, log entries and snapshots.

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::Index;

use super::body::Empty;
use crate::users::{AdminCommand, AuditRecord, Permission, Permissions, Scope, User, UsersView};

/// Maximum bytes of an encoded [`AdminCommand`]. Decoded, it may take forty times as many.
pub const ADMIN_COMMAND_BYTES_MAX: usize = 512 * 1024;

#[derive(Clone, PartialEq, prost::Message)]
struct AdminCommandBody {
    #[prost(oneof = "AdminCommandVariant", tags = "1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12")]
    command: Option<AdminCommandVariant>,
}

#[derive(Clone, PartialEq, prost::Oneof)]
enum AdminCommandVariant {
    #[prost(message, tag = "1")]
    SetUser(UserBody),
    #[prost(string, tag = "2")]
    RemoveUser(String),
    #[prost(message, tag = "3")]
    SetRole(RoleBody),
    #[prost(string, tag = "4")]
    RemoveRole(String),
    #[prost(string, tag = "5")]
    Note(String),
    #[prost(message, tag = "6")]
    IfUnchanged(IfUnchangedBody),
    #[prost(message, tag = "7")]
    SetPassword(SetPasswordBody),
    #[prost(message, tag = "8")]
    RequireLogins(RequireLoginsBody),
    #[prost(message, tag = "9")]
    Invite(InvitationBody),
    #[prost(string, tag = "10")]
    EndInvitation(String),
    #[prost(message, tag = "11")]
    RevokeTokens(Empty),
    #[prost(bytes = "bytes", tag = "12")]
    SetTokenKey(Bytes),
}

#[derive(Clone, PartialEq, prost::Message)]
struct InvitationBody {
    #[prost(string, tag = "1")]
    address: String,
    #[prost(bool, tag = "2")]
    is_learner: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct IfUnchangedBody {
    #[prost(uint64, tag = "1")]
    since: u64,
    #[prost(message, repeated, tag = "2")]
    commands: Vec<AdminCommandBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct SetPasswordBody {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    hash: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RequireLoginsBody {
    #[prost(bytes = "bytes", optional, tag = "1")]
    token_key: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UserBody {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, repeated, tag = "2")]
    roles: Vec<String>,
    /// Index of the entry that created the user; zero in a command.
    #[prost(uint64, tag = "3")]
    number: u64,
    #[prost(string, tag = "4")]
    password_hash: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RoleBody {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<PermissionBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct PermissionBody {
    #[prost(bool, tag = "1")]
    read: bool,
    #[prost(bool, tag = "2")]
    write: bool,
    /// First key, unless the permission is for the messages.
    #[prost(bytes = "bytes", optional, tag = "3")]
    from: Option<Bytes>,
    /// First key after the range, if it has an end.
    #[prost(bytes = "bytes", optional, tag = "4")]
    until: Option<Bytes>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct AuditRecordBody {
    #[prost(uint64, tag = "1")]
    at: u64,
    #[prost(uint64, tag = "2")]
    date_ms: u64,
    #[prost(string, tag = "3")]
    user: String,
    #[prost(message, optional, tag = "4")]
    command: Option<AdminCommandBody>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct UsersBody {
    #[prost(message, repeated, tag = "1")]
    users: Vec<UserBody>,
    #[prost(message, repeated, tag = "2")]
    roles: Vec<RoleBody>,
    #[prost(message, repeated, tag = "3")]
    audit_records: Vec<AuditRecordBody>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    token_key: Option<Bytes>,
    #[prost(message, repeated, tag = "5")]
    invitations: Vec<InvitationBody>,
}

/// Encodes a change of the users and roles.
#[must_use]
pub fn encode_admin_command(command: &AdminCommand) -> Bytes {
    AdminCommandBody::from(command).encode_to_vec().into()
}

/// Decodes a change of the users and roles. Returns `None` if its form is unknown, or if it has more than
/// [`ADMIN_COMMAND_BYTES_MAX`].
#[must_use]
pub fn decode_admin_command(bytes: &Bytes) -> Option<AdminCommand> {
    if bytes.len() > ADMIN_COMMAND_BYTES_MAX {
        return None;
    }
    AdminCommandBody::decode(bytes.clone()).ok()?.into_command()
}

/// Encodes users, roles and audit records.
#[must_use]
pub fn encode_users(view: &UsersView) -> Bytes {
    UsersBody::from(view).encode_to_vec().into()
}

/// Decodes users, roles and audit records. Returns `None` if their form is unknown.
#[must_use]
pub fn decode_users(bytes: &Bytes) -> Option<UsersView> {
    UsersBody::decode(bytes.clone()).ok()?.into_view()
}

impl From<&AdminCommand> for AdminCommandBody {
    fn from(command: &AdminCommand) -> Self {
        let command = match command {
            AdminCommand::SetUser { name, roles } => {
                let (name, roles) = (name.clone(), roles.iter().cloned().collect());
                AdminCommandVariant::SetUser(UserBody { name, roles, ..UserBody::default() })
            }
            AdminCommand::RemoveUser { name } => AdminCommandVariant::RemoveUser(name.clone()),
            AdminCommand::SetRole { name, permissions } => {
                AdminCommandVariant::SetRole(RoleBody::of(name, permissions))
            }
            AdminCommand::RemoveRole { name } => AdminCommandVariant::RemoveRole(name.clone()),
            AdminCommand::RevokeTokens => AdminCommandVariant::RevokeTokens(Empty {}),
            AdminCommand::SetTokenKey(key) => AdminCommandVariant::SetTokenKey(key.clone()),
            AdminCommand::Note(what) => AdminCommandVariant::Note(what.clone()),
            AdminCommand::IfUnchanged { since, commands } => {
                let (since, commands) = (since.0, commands.iter().map(Self::from).collect());
                AdminCommandVariant::IfUnchanged(IfUnchangedBody { since, commands })
            }
            AdminCommand::SetPassword { name, hash } => {
                let (name, hash) = (name.clone(), hash.clone());
                AdminCommandVariant::SetPassword(SetPasswordBody { name, hash })
            }
            AdminCommand::RequireLogins { token_key } => {
                let token_key = token_key.clone();
                AdminCommandVariant::RequireLogins(RequireLoginsBody { token_key })
            }
            AdminCommand::Invite { address, is_learner } => {
                AdminCommandVariant::Invite(InvitationBody::of((address, is_learner)))
            }
            AdminCommand::EndInvitation(address) => {
                AdminCommandVariant::EndInvitation(address.clone())
            }
        };
        Self { command: Some(command) }
    }
}

impl AdminCommandBody {
    fn into_command(self) -> Option<AdminCommand> {
        Some(match self.command? {
            AdminCommandVariant::SetUser(UserBody { name, roles, .. }) => {
                AdminCommand::SetUser { name, roles: roles.into_iter().collect() }
            }
            AdminCommandVariant::RemoveUser(name) => AdminCommand::RemoveUser { name },
            AdminCommandVariant::SetRole(role) => {
                let (name, Permissions(permissions)) = role.into_role();
                AdminCommand::SetRole { name, permissions }
            }
            AdminCommandVariant::RemoveRole(name) => AdminCommand::RemoveRole { name },
            AdminCommandVariant::RevokeTokens(Empty {}) => AdminCommand::RevokeTokens,
            AdminCommandVariant::SetTokenKey(key) => AdminCommand::SetTokenKey(key),
            AdminCommandVariant::Note(what) => AdminCommand::Note(what),
            AdminCommandVariant::IfUnchanged(IfUnchangedBody { since, commands }) => {
                let commands = commands.into_iter().map(Self::into_command);
                let commands = commands.collect::<Option<_>>()?;
                AdminCommand::IfUnchanged { since: Index(since), commands }
            }
            AdminCommandVariant::SetPassword(SetPasswordBody { name, hash }) => {
                AdminCommand::SetPassword { name, hash }
            }
            AdminCommandVariant::RequireLogins(RequireLoginsBody { token_key }) => {
                AdminCommand::RequireLogins { token_key }
            }
            AdminCommandVariant::Invite(InvitationBody { address, is_learner }) => {
                AdminCommand::Invite { address, is_learner }
            }
            AdminCommandVariant::EndInvitation(address) => AdminCommand::EndInvitation(address),
        })
    }
}

impl InvitationBody {
    fn of((address, is_learner): (&String, &bool)) -> Self {
        Self { address: address.clone(), is_learner: *is_learner }
    }
}

impl RoleBody {
    fn of(name: &str, permissions: &[Permission]) -> Self {
        let body = |Permission { scope, read, write }: &Permission| {
            let (from, until) = match scope {
                Scope::Log => (None, None),
                Scope::Keys(from, until) => (Some(from.clone()), until.clone()),
            };
            PermissionBody { read: *read, write: *write, from, until }
        };
        Self { name: name.to_owned(), permissions: permissions.iter().map(body).collect() }
    }

    fn into_role(self) -> (String, Permissions) {
        let permission = |PermissionBody { read, write, from, until }| {
            let scope = from.map_or(Scope::Log, |from| Scope::Keys(from, until));
            Permission { scope, read, write }
        };
        (self.name, Permissions(self.permissions.into_iter().map(permission).collect()))
    }
}

impl From<&UsersView> for UsersBody {
    fn from(view: &UsersView) -> Self {
        let user = |(name, user): (&String, &User)| UserBody {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            number: user.number,
            password_hash: user.password_hash.clone(),
        };
        let record = |AuditRecord { at, date_ms, user, command }: &AuditRecord| AuditRecordBody {
            at: at.0,
            date_ms: *date_ms,
            user: user.clone(),
            command: Some(command.into()),
        };
        Self {
            users: view.users.iter().map(user).collect(),
            roles: view.roles.iter().map(|(name, role)| RoleBody::of(name, &role.0)).collect(),
            audit_records: view.audit_records.iter().map(record).collect(),
            token_key: view.token_key.clone(),
            invitations: view.invitations.iter().map(InvitationBody::of).collect(),
        }
    }
}

impl UsersBody {
    fn into_view(self) -> Option<UsersView> {
        let user = |UserBody { name, roles, number, password_hash }| {
            (name, User { number, roles: roles.into_iter().collect(), password_hash })
        };
        let record = |AuditRecordBody { at, date_ms, user, command }| {
            Some(AuditRecord { at: Index(at), date_ms, user, command: command?.into_command()? })
        };
        let invitation = |InvitationBody { address, is_learner }| (address, is_learner);
        Some(UsersView {
            users: self.users.into_iter().map(user).collect(),
            roles: self.roles.into_iter().map(RoleBody::into_role).collect(),
            audit_records: self.audit_records.into_iter().map(record).collect::<Option<_>>()?,
            token_key: self.token_key,
            invitations: self.invitations.into_iter().map(invitation).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invitations_keep_their_encoding() {
        let invite = AdminCommand::Invite { address: ":9".into(), is_learner: true };
        let end = AdminCommand::EndInvitation(":9".into());
        for (command, bytes) in [(invite, &b"\x4a\x06\x0a\x02:9\x10\x01"[..]), (end, b"\x52\x02:9")]
        {
            assert_eq!(encode_admin_command(&command), bytes);
            assert_eq!(decode_admin_command(&Bytes::from_static(bytes)), Some(command));
        }
        let view = UsersView { invitations: [(":9".into(), true)].into(), ..UsersView::default() };
        assert_eq!(&encode_users(&view)[..], b"\x2a\x06\x0a\x02:9\x10\x01");
        assert_eq!(decode_users(&encode_users(&view)), Some(view));
    }

    #[test]
    fn a_long_command_is_not_decoded() {
        let note = |bytes| encode_admin_command(&AdminCommand::Note("x".repeat(bytes)));
        assert!(decode_admin_command(&note(ADMIN_COMMAND_BYTES_MAX - 4)).is_some());
        assert!(decode_admin_command(&note(ADMIN_COMMAND_BYTES_MAX - 3)).is_none());
    }

    #[test]
    fn users_without_passwords_need_no_fields_for_them() {
        let bytes = b"\x0a\x0c\x0a\x05alice\x12\x01r\x18\x09";
        let view = decode_users(&Bytes::from_static(bytes)).unwrap();
        let alice = User { number: 9, roles: ["r".into()].into(), password_hash: String::new() };
        assert_eq!(view.users, [("alice".into(), alice)].into());
        assert_eq!(view.token_key, None);
        assert_eq!(&encode_users(&view)[..], bytes);
    }
}
