//! Flags of the original program, without a verb. They are a permanent interface, and run the same
//! commands as the verbs.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use raftwright_protocol::Address;

use crate::args::{Classic, address, addresses};
use crate::commands::{Ask, InputSource, MemberJob, ParsedCommand, ServerOptions, Target};
use crate::environment;
use crate::errors::Problem;
use crate::select::{CLASSIC, join_addresses};
use crate::usage::{CLASSIC_COMMANDS, closest_classic_command};

/// Returns the command that the classic flags (`-c`, `-C` and so on) ask for, or `None` if none of
/// them are given.
pub(crate) fn parse_classic_flags(classic: Classic) -> Result<Option<ParsedCommand>, Problem> {
    if classic == Classic::default() {
        return Ok(None);
    }
    let command = match (&classic.command, &classic.listen, &classic.cluster) {
        (Some(_), None, None) => client_command(classic)?,
        (Some(_), _, _) => {
            return Err(Problem::usage("-C cannot be used with -c or -p")
                .hint("-c and -p run a server; -S is the server that receives the request"));
        }
        (None, Some(_), _) => server_command(classic)?,
        (None, None, Some(cluster)) => {
            return Err(Problem::usage("-p is missing: it is the address of this server")
                .hint(format!("raft -c '{cluster}' -p {}", example_port(cluster))));
        }
        (None, None, None) => {
            return Err(Problem::usage("neither -p (run a server) nor -C (send a request) given")
                .hint("for the usage: raft -h"));
        }
    };
    Ok(Some(command))
}

fn server_command(classic: Classic) -> Result<ParsedCommand, Problem> {
    let client_flags = [
        ("-m", classic.message.is_some()),
        ("-S", classic.endpoints.is_some()),
        ("--timeout", classic.timeout.is_some()),
    ];
    if let Some((flag, _)) = client_flags.iter().find(|(_, given)| *given) {
        return Err(Problem::usage(format!("{flag} cannot be used with -p, only with -C")));
    }
    let listen = parse_address("-p", &classic.listen.unwrap_or_default())?;
    let cluster = classic.cluster.map(|text| parse_addresses("-c", &text)).transpose()?;
    Ok(ParsedCommand::Server(Box::new(ServerOptions {
        flags: CLASSIC,
        listen,
        cluster,
        tuning: environment::options_from_environment(classic.tuning)?,
        join: None,
        secret_file: None,
        until_stdin_closes: false,
    })))
}

fn client_command(classic: Classic) -> Result<ParsedCommand, Problem> {
    let command = classic.command.unwrap_or_default();
    if !CLASSIC_COMMANDS.contains(&command.as_str()) {
        let meant = closest_classic_command(&command).map(|name| format!("did you mean {name}? "));
        let takes = "-C takes clientcommand, addserver or removeserver";
        return Err(Problem::usage(format!("-C '{command}' is not known"))
            .hint(meant.unwrap_or_default() + takes));
    }
    let example = if command == "clientcommand" { "'I like beer.'" } else { ":9993" };
    let Some(message) = classic.message else {
        return Err(Problem::usage(format!("-m is missing: {}", describe_message_flag(&command)))
            .hint(format!("raft -C {command} -m {example} -S :9990")));
    };
    if classic.tuning != Default::default() {
        let what = "options of a server, such as --data-dir and --insecure, cannot be used with -C";
        return Err(Problem::usage(what));
    }
    let ask = Ask {
        endpoints: match classic.endpoints {
            Some(endpoints) => parse_addresses("-S", &endpoints)?,
            None => environment::endpoints_from_environment()?,
        },
        timeout: classic
            .timeout
            .map_or_else(environment::timeout_from_environment, |timeout| Ok(Some(timeout)))?,
    };
    Ok(match command.as_str() {
        "addserver" => {
            membership_change_command(ask, MemberJob::Add(parse_server_in_message(&message)?))
        }
        "removeserver" => membership_change_command(
            ask,
            MemberJob::Remove(Target::Address(parse_server_in_message(&message)?)),
        ),
        _ => ParsedCommand::Append {
            ask,
            message: InputSource::Given { by: "-m", bytes: message.into_vec() },
        },
    })
}

const fn membership_change_command(ask: Ask, job: MemberJob) -> ParsedCommand {
    ParsedCommand::ChangeMembers { ask, job, dry_run: false }
}

/// Describes the value that `-m` must have for a classic command.
fn describe_message_flag(command: &str) -> &'static str {
    match command {
        "addserver" => "the address of the server to add",
        "removeserver" => "the address of the server to remove",
        _ => "the message to append",
    }
}

/// Returns the server's address from `-m`, for the classic commands `addserver` and `removeserver`.
fn parse_server_in_message(message: &OsString) -> Result<Address, Problem> {
    parse_address("-m", &message.to_string_lossy())
}

fn parse_address(flag: &str, text: &str) -> Result<Address, Problem> {
    address(text).map_err(|why| Problem::usage(format!("{flag}: {why}")))
}

fn parse_addresses(flag: &str, text: &str) -> Result<Vec<Address>, Problem> {
    addresses(text).map_err(|why| Problem::usage(format!("{flag}: {why}")))
}

/// Returns a port for the example in an error message: the first one in the list of servers.
fn example_port(cluster: &str) -> String {
    let list = addresses(cluster).unwrap_or_default();
    list.first().map_or("9990".into(), |first| join_addresses(std::slice::from_ref(first)))
}
