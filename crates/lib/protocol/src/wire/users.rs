//! Encodes users, roles and audit records as protobuf. Frames, log entries and snapshots all use
//! this encoding.

use bytes::Bytes;
use prost::Message as _;
use raftwright_core::Index;

use super::pb;
use super::pb::admin_command::Command as AdminCommandVariant;
use crate::users::{AdminCommand, AuditRecord, Permission, Scope, Tokens, User, UsersView};

/// Maximum size of an encoded [`AdminCommand`] in bytes. The decoded command can need forty times
/// as much memory.
pub const ADMIN_COMMAND_BYTES_MAX: usize = 512 * 1024;

/// Encodes a change to users and roles.
#[must_use]
pub fn encode_admin_command(command: &AdminCommand) -> Bytes {
    pb::AdminCommand::from(command.clone()).encode_to_vec().into()
}

/// Decodes a change to users and roles. Returns `None` if the command is malformed, unknown to this
/// version, or larger than [`ADMIN_COMMAND_BYTES_MAX`].
#[must_use]
pub fn decode_admin_command(bytes: &Bytes) -> Option<AdminCommand> {
    if bytes.len() > ADMIN_COMMAND_BYTES_MAX {
        return None;
    }
    pb::AdminCommand::decode(bytes.clone()).ok()?.into_command()
}

/// Encodes users, roles and audit records.
#[must_use]
pub fn encode_users(view: &UsersView) -> Bytes {
    pb::Users::from(view).encode_to_vec().into()
}

/// Decodes users, roles and audit records. Returns `None` if the data is malformed or contains a
/// command that this version does not know.
#[must_use]
pub fn decode_users(bytes: &Bytes) -> Option<UsersView> {
    pb::Users::decode(bytes.clone()).ok()?.into_view()
}

impl From<AdminCommand> for pb::AdminCommand {
    fn from(command: AdminCommand) -> Self {
        let command = match command {
            AdminCommand::SetUser { name, roles } => {
                let roles = roles.into_iter().collect();
                AdminCommandVariant::SetUser(pb::User { name, roles, ..pb::User::default() })
            }
            AdminCommand::RemoveUser { name } => AdminCommandVariant::RemoveUser(name),
            AdminCommand::SetRole { name, permissions } => {
                AdminCommandVariant::SetRole(pb::Role::of(&name, &permissions))
            }
            AdminCommand::ChangeRole { name, granted, revoked } => {
                let [granted, revoked] =
                    [granted, revoked].map(|of| Some(pb::Role::of(&name, &of)));
                AdminCommandVariant::ChangeRole(pb::RoleChange { granted, revoked })
            }
            AdminCommand::RemoveRole { name } => AdminCommandVariant::RemoveRole(name),
            AdminCommand::AddUser { name, hash } => {
                AdminCommandVariant::AddUser(pb::SetPassword { name, hash })
            }
            AdminCommand::ChangeUser { name, granted, revoked } => {
                AdminCommandVariant::ChangeUser(pb::UserChange { name, granted, revoked })
            }
            AdminCommand::AddRole { name } => AdminCommandVariant::AddRole(name),
            AdminCommand::Note(what) => AdminCommandVariant::Note(what),
            AdminCommand::IfUnchanged { since, commands } => {
                let since = since.0;
                let commands = commands.into_iter().map(Self::from).collect();
                AdminCommandVariant::IfUnchanged(pb::IfUnchanged { since, commands })
            }
            AdminCommand::SetPassword { name, hash } => {
                AdminCommandVariant::SetPassword(pb::SetPassword { name, hash })
            }
            AdminCommand::SetAuthEnabled(is_on) => AdminCommandVariant::SetAuthEnabled(is_on),
            AdminCommand::AddTokens(tokens) => {
                AdminCommandVariant::AddTokens(pb::Tokens { tokens: encode_tokens(&tokens) })
            }
        };
        Self { command: Some(command) }
    }
}

impl pb::AdminCommand {
    fn into_command(self) -> Option<AdminCommand> {
        Some(match self.command? {
            AdminCommandVariant::SetUser(pb::User { name, roles, .. }) => {
                AdminCommand::SetUser { name, roles: roles.into_iter().collect() }
            }
            AdminCommandVariant::RemoveUser(name) => AdminCommand::RemoveUser { name },
            AdminCommandVariant::SetRole(role) => {
                let (name, permissions) = role.into_role();
                AdminCommand::SetRole { name, permissions }
            }
            AdminCommandVariant::ChangeRole(pb::RoleChange { granted, revoked }) => {
                let (name, granted) = granted?.into_role();
                let (_, revoked) = revoked?.into_role();
                AdminCommand::ChangeRole { name, granted, revoked }
            }
            AdminCommandVariant::RemoveRole(name) => AdminCommand::RemoveRole { name },
            AdminCommandVariant::AddUser(pb::SetPassword { name, hash }) => {
                AdminCommand::AddUser { name, hash }
            }
            AdminCommandVariant::ChangeUser(pb::UserChange { name, granted, revoked }) => {
                AdminCommand::ChangeUser { name, granted, revoked }
            }
            AdminCommandVariant::AddRole(name) => AdminCommand::AddRole { name },
            AdminCommandVariant::Note(what) => AdminCommand::Note(what),
            AdminCommandVariant::IfUnchanged(pb::IfUnchanged { since, commands }) => {
                let commands = commands.into_iter().map(Self::into_command);
                let commands = commands.collect::<Option<_>>()?;
                AdminCommand::IfUnchanged { since: Index(since), commands }
            }
            AdminCommandVariant::SetPassword(pb::SetPassword { name, hash }) => {
                AdminCommand::SetPassword { name, hash }
            }
            AdminCommandVariant::SetAuthEnabled(is_on) => AdminCommand::SetAuthEnabled(is_on),
            AdminCommandVariant::AddTokens(pb::Tokens { tokens }) => {
                AdminCommand::AddTokens(decode_tokens(tokens)?)
            }
        })
    }
}

fn encode_tokens(tokens: &Tokens) -> Vec<pb::Token> {
    let encode = |(digest, expiry): (&[u8; 16], &u64)| pb::Token {
        digest: Bytes::copy_from_slice(digest),
        expiry: *expiry,
    };
    tokens.iter().map(encode).collect()
}

fn decode_tokens(tokens: Vec<pb::Token>) -> Option<Tokens> {
    tokens.into_iter().map(|token| Some((*token.digest.as_array()?, token.expiry))).collect()
}

impl pb::Role {
    fn of(name: &str, permissions: &[Permission]) -> Self {
        let body = |Permission { scope, read, write }: &Permission| {
            let (from, until) = match scope {
                Scope::Log => (None, None),
                Scope::Keys(from, until) => (Some(from.clone()), until.clone()),
            };
            pb::Permission { read: *read, write: *write, from, until }
        };
        Self { name: name.to_owned(), permissions: permissions.iter().map(body).collect() }
    }

    fn into_role(self) -> (String, Vec<Permission>) {
        let permission = |pb::Permission { read, write, from, until }| {
            let scope = match from {
                Some(start) => Scope::Keys(start, until),
                None => Scope::Log,
            };
            Permission { scope, read, write }
        };
        (self.name, self.permissions.into_iter().map(permission).collect())
    }
}

impl From<&UsersView> for pb::Users {
    fn from(view: &UsersView) -> Self {
        let user = |(name, user): (&String, &User)| pb::User {
            name: name.clone(),
            roles: user.roles.iter().cloned().collect(),
            number: user.number,
            password_hash: user.password_hash.clone(),
        };
        let record = |AuditRecord { at, date_ms, user, command }: &AuditRecord| pb::AuditRecord {
            at: at.0,
            date_ms: *date_ms,
            user: user.clone(),
            command: Some(command.clone().into()),
        };
        Self {
            users: view.users.iter().map(user).collect(),
            roles: view.roles.iter().map(|(name, role)| pb::Role::of(name, role)).collect(),
            audit_records: view.audit_records.iter().map(record).collect(),
            auth_enabled_at: view.auth_enabled_at.map(|index| index.0),
            tokens: encode_tokens(&view.tokens),
            imported_revision: view.imported_revision,
        }
    }
}

impl pb::Users {
    fn into_view(self) -> Option<UsersView> {
        let user = |pb::User { name, roles, number, password_hash }| {
            (name, User { number, roles: roles.into_iter().collect(), password_hash })
        };
        let record = |pb::AuditRecord { at, date_ms, user, command }| {
            Some(AuditRecord { at: Index(at), date_ms, user, command: command?.into_command()? })
        };
        Some(UsersView {
            users: self.users.into_iter().map(user).collect(),
            roles: self.roles.into_iter().map(pb::Role::into_role).collect(),
            audit_records: self.audit_records.into_iter().map(record).collect::<Option<_>>()?,
            auth_enabled_at: self.auth_enabled_at.map(Index),
            tokens: decode_tokens(self.tokens)?,
            imported_revision: self.imported_revision,
        })
    }
}
