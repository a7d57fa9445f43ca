//! The classic syntax: the flags of the original `raft` program, which has no subcommands.
//!
//! These flags are a stable interface. This module translates them into the equivalent subcommand:
//!
//! ```text
//! raft -c LIST -p ADDRESS                  raft server --cluster LIST --listen ADDRESS
//! raft -C clientcommand -m TEXT -S LIST    raft log append TEXT --endpoints LIST
//! raft -C addserver -m ADDRESS -S LIST     raft member add ADDRESS --endpoints LIST
//! raft -C removeserver -m ADDRESS -S LIST  raft member remove ADDRESS --endpoints LIST
//! ```

use std::ffi::OsString;
use std::time::Duration;

use clap::Args;
use raftwright_protocol::MemberName;

use crate::client::{ClientArgs, EndpointArgs};
use crate::commands::log::LogCommand;
use crate::commands::log::append::AppendArgs;
use crate::commands::member::{ChangeArgs, MemberCommand};
use crate::commands::server::args::{ServerArgs, ServerOptions};
use crate::commands::{Command, MoreCommands};
use crate::endpoints::{CredentialArgs, parse_endpoints};
use crate::errors::Problem;
use crate::host::environment::or_variable;
use crate::host::select::CLASSIC;
use crate::usage::{CLASSIC_COMMANDS, closest_classic_command};
use crate::values::{address, addresses, duration, named};

/// The classic flags, and the long options that can be combined with them.
#[derive(Debug, Default, PartialEq, Args)]
#[command(next_help_heading = "Classic flags")]
pub(crate) struct Classic {
    /// Server: addresses of all members, including this server
    #[arg(short = 'c', alias = "c", value_name = "ADDRESSES")]
    cluster: Option<String>,
    /// Server: address of this server; if it is not in -c, the server waits until it is added
    #[arg(short = 'p', alias = "p", value_name = "ADDRESS")]
    listen: Option<String>,
    /// Client: request to send: clientcommand, addserver or removeserver
    #[arg(short = 'C', alias = "C", value_name = "COMMAND")]
    command: Option<String>,
    /// Client: message to append (`count` and `print` are commands), or address of the server to
    /// add or remove
    #[arg(short = 'm', alias = "m", value_name = "TEXT", allow_hyphen_values = true)]
    message: Option<OsString>,
    /// Client: addresses of one or more members to contact [default: the same as for --endpoints]
    #[arg(short = 'S', alias = "S", value_name = "ADDRESSES")]
    endpoints: Option<String>,
    #[command(flatten)]
    options: ServerOptions,
    /// Client: request timeout [default: 5s] [env: RAFT_TIMEOUT=]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    timeout: Option<Duration>,
    /// Print help. The original program also accepts this spelling
    #[arg(long = "h", hide = true, action = clap::ArgAction::Help)]
    spelled_h: Option<bool>,
}

impl Classic {
    pub(crate) const fn starts_server(&self) -> bool {
        self.listen.is_some()
    }

    /// Returns the subcommand that is equivalent to these flags.
    pub(crate) fn into_command<More: MoreCommands>(self) -> Result<Command<More>, Problem> {
        match (&self.command, &self.listen, &self.cluster) {
            (None, _, Some(command)) if CLASSIC_COMMANDS.contains(&command.as_str()) => {
                Err(Problem::usage(format!("-c takes the addresses of the members, not {command}"))
                    .hint(format!("did you mean -C {command}, with a capital C?")))
            }
            (Some(_), None, None) => client_command(self),
            (Some(_), _, _) => Err(Problem::usage("-C cannot be used with -c or -p")
                .hint("-c and -p start a server; use -S to say where to send a request")),
            (None, Some(_), _) => server_args(self).map(Box::new).map(Command::Server),
            (None, None, Some(cluster)) => {
                let first = addresses(cluster).ok().and_then(|list| list.into_iter().next());
                let example = first.map_or("9990".into(), |first| first.to_string());
                Err(Problem::usage("-p is missing: it is the address of this server")
                    .hint(format!("raft -c '{cluster}' -p {example}")))
            }
            (None, None, None) => {
                Err(Problem::usage("neither -p (run a server) nor -C (send a request) given")
                    .hint("for usage, run: raft -h"))
            }
        }
    }
}

/// Builds the arguments of `raft server` from `-c` and `-p`.
fn server_args(classic: Classic) -> Result<ServerArgs, Problem> {
    let client_flags = [
        ("-m", classic.message.is_some()),
        ("-S", classic.endpoints.is_some()),
        ("--timeout", classic.timeout.is_some()),
    ];
    if let Some((flag, _)) = client_flags.iter().find(|(_, given)| *given) {
        return Err(Problem::usage(format!("{flag} cannot be used with -p, only with -C")));
    }
    Ok(ServerArgs {
        listen: named("-p", address)(&classic.listen.unwrap_or_default())?,
        cluster: classic.cluster.as_deref().map(named("-c", addresses)).transpose()?,
        join: None,
        options: classic.options,
        until_stdin_closes: false,
        flags: CLASSIC,
        is_classic: true,
    })
}

/// Builds the client command that `-C` selects.
fn client_command<More: MoreCommands>(classic: Classic) -> Result<Command<More>, Problem> {
    let command = classic.command.unwrap_or_default();
    if !CLASSIC_COMMANDS.contains(&command.as_str()) {
        let choices = "-C takes clientcommand, addserver or removeserver";
        let hint = match closest_classic_command(&command) {
            Some(name) => format!("did you mean {name}? {choices}"),
            None => choices.to_owned(),
        };
        return Err(Problem::usage(format!("-C: unknown command '{command}'")).hint(hint));
    }
    let (meaning, example) = match command.as_str() {
        "addserver" => ("the address of the server to add", ":9993"),
        "removeserver" => ("the address of the server to remove", ":9993"),
        _ => ("the message to append", "'I like beer.'"),
    };
    let Some(message) = classic.message else {
        return Err(Problem::usage(format!("-m is missing: {meaning}"))
            .hint(format!("raft -C {command} -m {example} -S :9990")));
    };
    if classic.options != Default::default() {
        let what = "server options, such as --data-dir and --insecure, cannot be used with -C";
        return Err(Problem::usage(what));
    }

    let endpoints = classic.endpoints.as_deref().map(named("-S", parse_endpoints)).transpose()?;
    let servers = EndpointArgs {
        endpoints: or_variable(endpoints, "RAFT_ENDPOINTS", parse_endpoints)?,
        timeout: or_variable(classic.timeout, "RAFT_TIMEOUT", duration)?,
    };
    let client = ClientArgs { servers, credentials: CredentialArgs::default() };
    if command == "clientcommand" {
        return Ok(Command::Log(LogCommand::Append(AppendArgs::literal(message, client))));
    }
    let address = named("-m", address)(&message.to_string_lossy())?;
    let how = ChangeArgs { dry_run: false, client };
    Ok(Command::Member(match command.as_str() {
        "addserver" => MemberCommand::Add { address, how },
        _ => MemberCommand::Remove { member: MemberName::Address(address.to_string()), how },
    }))
}
