//! `raft auth user`, `role`, `enable` and `audit`: manage users and their permissions, and show the
//! audit log.

use std::io::{self, BufRead as _};

use clap::{Args, Subcommand};
use jiff::Timestamp;
use jiff::tz::TimeZone;
use raftwright::users::{
    AdminCommand, AuditRecord, CERTIFICATE_PREFIX, Permission, Permissions, ROOT_ROLE, Scope, User,
    Users, UsersView,
};
use raftwright_etcd::hash_password;
use raftwright_protocol::Consistency;
use raftwright_store::standby::Phase;
use serde_json::json;

use crate::client::{self, ClientArgs, ClientConfig};
use crate::commands::standby::read_standby;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::text::format_timestamp;
use crate::output::{Printer, Table};
use crate::route::Route;

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum UserCommand {
    /// List the users and their roles
    List(ClientArgs),
    /// Create a user, or replace the roles of an existing one
    Set {
        /// Name of the user; for a client that authenticates with a certificate, `cert:` followed
        /// by the name in the certificate
        name: String,
        /// Role to grant; can be repeated. The role `root` grants all permissions
        #[arg(long = "role", value_name = "ROLE")]
        roles: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set the password that a user gives to etcd clients; it is read from standard input
    Passwd {
        /// Name of the user
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a user and invalidate the user's credentials
    Delete {
        /// Name of the user
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum RoleCommand {
    /// List the roles and their permissions
    List(ClientArgs),
    /// Create a role, or replace the permissions of an existing one
    Set {
        /// Name of the role
        name: String,
        /// Grant read access to one key (KEY), all keys with a prefix (PREFIX*) or the message log
        /// (log); can be repeated
        #[arg(long = "read", value_name = "KEYS")]
        reads: Vec<Scope>,
        /// Grant write access, with the same syntax as --read
        #[arg(long = "write", value_name = "KEYS")]
        writes: Vec<Scope>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Remove a role, and revoke it from all users
    Delete {
        /// Name of the role
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct AuditArgs {
    /// Number of recent changes to show; the cluster keeps the last 10000
    #[arg(long, value_name = "N", default_value_t = 20)]
    last: u32,
    #[command(flatten)]
    client: ClientArgs,
}

impl UserCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        let (command, client) = match self {
            Self::List(client) => {
                return list_users(&view(&client.load(context)?, 0, output)?, output);
            }
            Self::Set { name, roles, client } => {
                (AdminCommand::SetUser { name, roles: roles.into_iter().collect() }, client)
            }
            Self::Passwd { name, client } => {
                let hash = hash_password(&read_password()?)
                    .map_err(|why| Problem::usage(why).hint("use a shorter password"))?;
                let config = client.load(context)?;
                return change(&config, password_command(&config, name, hash, output)?, output);
            }
            Self::Delete { name, client } => (AdminCommand::RemoveUser { name }, client),
        };
        change(&client.load(context)?, command, output)
    }
}

impl RoleCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let output = &context.output;
        let (command, client) = match self {
            Self::List(client) => {
                return list_roles(&view(&client.load(context)?, 0, output)?, output);
            }
            Self::Set { name, reads, writes, client } => {
                (AdminCommand::SetRole { name, permissions: permissions(&reads, writes) }, client)
            }
            Self::Delete { name, client } => (AdminCommand::RemoveRole { name }, client),
        };
        change(&client.load(context)?, command, output)
    }
}

pub(super) fn enable_authentication(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    change(&client.load(context)?, AdminCommand::SetAuthEnabled(true), &context.output)
}

impl AuditArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = &self.client.load(context)?;
        let output = &context.output;
        list_audit_records(&view(config, self.last, output)?.audit_records, output)
    }
}

/// Merges the `--read` and `--write` arguments into one permission per scope.
fn permissions(reads: &[Scope], writes: Vec<Scope>) -> Vec<Permission> {
    let mut scopes: Vec<Scope> = reads.iter().cloned().chain(writes.iter().cloned()).collect();
    scopes.sort();
    scopes.dedup();
    let permission = |scope: Scope| {
        let read = reads.contains(&scope);
        let write = writes.contains(&scope);
        Permission { scope, read, write }
    };
    scopes.into_iter().map(permission).collect()
}

/// Returns the command that sets a user's password.
///
/// The user `root` always exists, but is not stored in the user table until it is first changed. If
/// `root` is not stored yet, the returned command also adds it.
fn password_command(
    config: &ClientConfig,
    name: String,
    hash: String,
    output: &Printer,
) -> Result<AdminCommand, Problem> {
    let command = AdminCommand::SetPassword { name: name.clone(), hash };
    if name != ROOT_ROLE {
        return Ok(command);
    }
    let users = view(config, u32::MAX, output)?;
    if users.users.contains_key(&name) {
        return Ok(command);
    }
    let add = AdminCommand::SetUser { roles: [name.clone()].into(), name };
    let since = Users::checked(users).map_err(Problem::usage)?.last_change();
    Ok(AdminCommand::IfUnchanged { since, commands: vec![add, command] })
}

/// Reads a password from the first line of standard input.
fn read_password() -> Result<String, Problem> {
    let mut password = String::new();
    let read = io::stdin().lock().read_line(&mut password);
    read.map_err(|error| Problem::new(Exit::Io, format!("cannot read the password: {error}")))?;
    match password.trim_end_matches(['\r', '\n']) {
        "" => Err(Problem::usage("the password is empty")
            .hint("pass the password on standard input: raft auth user passwd NAME <FILE")),
        password => Ok(password.to_owned()),
    }
}

/// Fetches the cluster's users and roles, and up to `audit_records` of the most recent audit
/// records.
pub(crate) fn view(
    config: &ClientConfig,
    audit_records: u32,
    output: &Printer,
) -> Result<UsersView, Problem> {
    config.wait(config.client(output)?.list_users(audit_records), READ)
}

/// Submits a change to users or roles, and prints the result.
fn change(config: &ClientConfig, command: AdminCommand, output: &Printer) -> Result<(), Problem> {
    let text = command.to_string();
    let next = next_step(&command, &config.route);
    let client = config.client(output)?;
    let (result, served) = config.wait(client.administer(command), "changed")?;
    client::note_forwarded(&served, output);
    result.map_err(|why| {
        Problem::new(Exit::Refused, format!("nothing was changed: {why}"))
            .hint("to list the users and roles: raft auth user list, raft auth role list")
    })?;

    output.write_line(&format!("done: {text}"), json!({ "done": text }))?;
    if let Some(next) = next {
        output.write_note(&next);
    }
    // The change is done, so a failure of this extra check must not fail the command.
    if let Ok(Some(standby)) = read_standby(config, output, Consistency::Local)
        && standby.phase != Phase::Promoted
    {
        output.write_note(
            "warning: this cluster is a standby, so this change will be overwritten with the \
             source's users and roles",
        );
    }
    Ok(())
}

/// Returns a note about the usual next step after `command`, if there is one.
fn next_step(command: &AdminCommand, route: &Route) -> Option<String> {
    match command {
        AdminCommand::SetUser { name, .. } => Some(match name.strip_prefix(CERTIFICATE_PREFIX) {
            Some(name) => format!("clients with a certificate for {name} now have these roles"),
            None if route.uses_client_urls() => {
                format!("to let {name} log in, set a password: raft auth user passwd '{name}'")
            }
            None => format!(
                "to let {name} log in, create a join token on a server: raft member join-token \
                 --user '{name}'; for etcd clients, set a password: raft auth user passwd '{name}'"
            ),
        }),
        AdminCommand::SetRole { name, .. } => {
            Some(format!("to grant the role to a user: raft auth user set USER --role '{name}'"))
        }
        _ => None,
    }
}

fn list_users(view: &UsersView, output: &Printer) -> Result<(), Problem> {
    let mut table = Table::new(&["user", "roles"]);
    let mut objects = Vec::new();
    for (name, User { roles, .. }) in &view.users {
        table.add_row(vec![name.clone(), or_dash(&Vec::from_iter(roles.clone()))]);
        objects.push(json!({ "user": name, "roles": roles }));
    }
    output.write_table(&table, "users", objects, json!({}))
}

fn list_roles(view: &UsersView, output: &Printer) -> Result<(), Problem> {
    let mut table = Table::new(&["role", "read", "write"]);
    let mut objects = Vec::new();
    for (name, Permissions(permissions)) in &view.roles {
        let texts = |allows: fn(&Permission) -> bool| -> Vec<String> {
            let granted = permissions.iter().filter(|permission| allows(permission));
            granted.map(|permission| permission.scope.to_string()).collect()
        };
        let read = texts(|permission| permission.read);
        let write = texts(|permission| permission.write);
        table.add_row(vec![name.clone(), or_dash(&read), or_dash(&write)]);
        objects.push(json!({ "role": name, "read": read, "write": write }));
    }
    output.write_table(&table, "roles", objects, json!({}))
}

fn list_audit_records(audit_records: &[AuditRecord], output: &Printer) -> Result<(), Problem> {
    let mut table = Table::new(&["date", "index", "user", "change"]);
    let mut objects = Vec::new();
    for AuditRecord { at, date_ms, user, command, .. } in audit_records {
        let date = i64::try_from(*date_ms).ok().and_then(|ms| Timestamp::from_millisecond(ms).ok());
        let local = date.map(|date| format_timestamp(&date.to_zoned(TimeZone::system())));
        let what = command.to_string();
        let index = at.0.to_string();
        table.add_row(vec![local.unwrap_or("-".into()), index, user.clone(), what.clone()]);
        objects.push(json!({ "date_ms": date_ms, "index": at.0, "user": user, "change": what }));
    }
    output.write_table(&table, "changes", objects, json!({}))
}

fn or_dash(texts: &[String]) -> String {
    if texts.is_empty() { "-".into() } else { texts.join(", ") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_permission_for_each_scope() {
        let scope = |text: &str| -> Scope { text.parse().expect("a scope") };
        let made = permissions(&[scope("a"), scope("log")], vec![scope("b*"), scope("a")]);
        let texts: Vec<String> = made.iter().map(ToString::to_string).collect();
        assert_eq!(texts, ["read log", "read and write a", "write b*"]);
    }
}
