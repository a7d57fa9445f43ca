//! Conversion of the verbs' arguments into commands.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use bytes::Bytes;
use raftwright::users::AdminCommand;
use raftwright_store::{Keys, Only, Range};

use crate::args::{
    AuditArgs, BenchArgs, CasArgs, ChangeArgs, ClientArgs, DelArgs, DevArgs, DevVerb, GetArgs,
    JoinTokenArgs, LogArgs, LogVerb, MemberVerb, PutArgs, RestoreArgs, ResultArgs, RoleVerb,
    ServerArgs, SnapshotVerb, TxnArgs, UpgradeVerb, UserVerb, Verb, WatchArgs, address, addresses,
};
use crate::commands::{
    Ask, BenchOptions, DevJob, DevOptions, DevRemote, Get, InputSource, JOIN_TOKEN_VALID,
    JoinTokenOptions, LearnOptions, LogJob, LogOptions, MapJob, MemberJob, ParsedCommand,
    RecoverOptions, RestoreOptions, ServerName, ServerOptions, SimOptions, SnapshotFileJob,
    StatusOptions, Target, UserJob, permissions,
};
use crate::environment;
use crate::errors::Problem;
use crate::select::MODERN;

/// Returns the command with its options for a parsed verb of the command line.
pub(crate) fn command_for_verb(verb: Verb) -> Result<ParsedCommand, Problem> {
    Ok(match verb {
        Verb::Server(args) => ParsedCommand::Server(Box::new(server_options(*args)?)),
        Verb::Init(client) => ParsedCommand::Init { ask: request_options(&client)? },
        Verb::Append(args) => {
            let message = input_source("TEXT", args.text, args.file);
            ParsedCommand::Append { ask: request_options(&args.client)?, message }
        }
        Verb::Count(client) => append_command(&client, raftwright_store::COUNT)?,
        Verb::Print(client) => append_command(&client, raftwright_store::PRINT)?,
        Verb::Put(PutArgs { key, value, file, client }) => {
            let (key, value) = (nonempty_key(key)?, input_source("VALUE", value, file));
            ParsedCommand::Map { ask: request_options(&client)?, job: MapJob::Put { key, value } }
        }
        Verb::Get(args) => {
            ParsedCommand::Map { ask: request_options(&args.client)?, job: get_options(args)? }
        }
        Verb::Del(DelArgs { key, prefix, client }) => ParsedCommand::Map {
            ask: request_options(&client)?,
            job: MapJob::Delete(key_or_prefix(key, prefix)?),
        },
        Verb::Cas(CasArgs { key, old, new, client }) => {
            let (key, old, new) =
                (nonempty_key(key)?, bytes_of_argument(old), input_source("NEW", Some(new), None));
            let job = MapJob::Cas { key, old, new };
            ParsedCommand::Map { ask: request_options(&client)?, job }
        }
        Verb::Txn(TxnArgs { file, client }) => {
            ParsedCommand::Map { ask: request_options(&client)?, job: MapJob::Txn(file) }
        }
        Verb::Watch(WatchArgs { key, prefix, from, client }) => {
            let job = MapJob::Watch { keys: key_or_prefix(key, prefix)?, from };
            ParsedCommand::Map { ask: request_options(&client)?, job }
        }
        Verb::Member(verb) => member_command(verb)?,
        Verb::Transfer(args) => {
            let to = args.to.as_deref().map(Target::parse).transpose()?;
            ParsedCommand::Transfer { ask: request_options(&args.client)?, to }
        }
        Verb::Snapshot(verb) => snapshot_command(verb)?,
        Verb::Recover(args) => ParsedCommand::Recover(RecoverOptions {
            dir: args.dir,
            yes: args.yes,
            revisions: args.revisions.into(),
        }),
        Verb::Status(args) => ParsedCommand::Status(StatusOptions {
            ask: request_options(&args.client)?,
            watch: args.watch,
        }),
        Verb::Result(args) => result_command(&args)?,
        Verb::Why(client) => ParsedCommand::Why { ask: request_options(&client)? },
        Verb::Upgrade(UpgradeVerb::Finish(client)) => {
            ParsedCommand::FinishUpgrade { ask: request_options(&client)? }
        }
        Verb::User(verb) => user_command(verb)?,
        Verb::Role(verb) => role_command(verb)?,
        Verb::Audit(AuditArgs { last, client }) => {
            ParsedCommand::Users { ask: request_options(&client)?, job: UserJob::Audit(last) }
        }
        Verb::Secret => ParsedCommand::Secret,
        Verb::JoinToken(args) => ParsedCommand::JoinToken(join_token_options(&args)?),
        Verb::Login { join_token } => ParsedCommand::Login { join_token },
        Verb::Completions { shell } => ParsedCommand::Completions(shell),
        Verb::Man { dir } => ParsedCommand::Man { dir },
        Verb::Log(verb) => ParsedCommand::Log(log_options(verb)?),
        Verb::Dev(args) => dev_command(args)?,
        Verb::Bench(args) => ParsedCommand::Bench(bench_options(args)?),
        Verb::Learn { write } => ParsedCommand::Learn(LearnOptions { write }),
        Verb::Sim(args) => ParsedCommand::Sim(SimOptions { args }),
    })
}

fn result_command(args: &ResultArgs) -> Result<ParsedCommand, Problem> {
    let request = args.request.parse();
    let request = request.map_err(|why| Problem::usage(format!("REQUEST: {why}")))?;
    Ok(ParsedCommand::Result { ask: request_options(&args.client)?, request })
}

fn user_command(verb: UserVerb) -> Result<ParsedCommand, Problem> {
    let (job, client) = match verb {
        UserVerb::List(client) => (UserJob::ListUsers, client),
        UserVerb::Set { name, roles, client } => {
            let roles = roles.into_iter().collect();
            (UserJob::Change(AdminCommand::SetUser { name, roles }), client)
        }
        UserVerb::Password { name, client } => (UserJob::SetPassword(name), client),
        UserVerb::Remove { name, client } => {
            (UserJob::Change(AdminCommand::RemoveUser { name }), client)
        }
    };
    Ok(ParsedCommand::Users { ask: request_options(&client)?, job })
}

fn role_command(verb: RoleVerb) -> Result<ParsedCommand, Problem> {
    let (job, client) = match verb {
        RoleVerb::List(client) => (UserJob::ListRoles, client),
        RoleVerb::Set { name, reads, writes, client } => {
            let permissions = permissions(&reads, writes);
            (UserJob::Change(AdminCommand::SetRole { name, permissions }), client)
        }
        RoleVerb::Remove { name, client } => {
            (UserJob::Change(AdminCommand::RemoveRole { name }), client)
        }
    };
    Ok(ParsedCommand::Users { ask: request_options(&client)?, job })
}

fn join_token_options(args: &JoinTokenArgs) -> Result<JoinTokenOptions, Problem> {
    let (ask, valid) = (request_options(&args.client)?, args.valid.unwrap_or(JOIN_TOKEN_VALID));
    Ok(JoinTokenOptions { ask, user: args.user.clone(), uses: args.uses, valid })
}

fn bench_options(args: BenchArgs) -> Result<BenchOptions, Problem> {
    let (ask, local, dir) = (request_options(&args.client)?, args.local, args.dir);
    Ok(BenchOptions { ask, local, dir, load: args.load })
}

fn member_command(verb: MemberVerb) -> Result<ParsedCommand, Problem> {
    let one =
        |name, text: &str| address(text).map_err(|why| Problem::usage(format!("{name}: {why}")));
    let (job, how) = match verb {
        MemberVerb::List(client) => {
            return Ok(ParsedCommand::Members { ask: request_options(&client)? });
        }
        MemberVerb::Add { address, how } => (MemberJob::Add(one("ADDRESS", &address)?), how),
        MemberVerb::Remove { member, how } => (MemberJob::Remove(Target::parse(&member)?), how),
        MemberVerb::Demote { member, how } => (MemberJob::Demote(Target::parse(&member)?), how),
        MemberVerb::Replace { old, new, how } => {
            (MemberJob::Replace { old: Target::parse(&old)?, new: one("NEW", &new)? }, how)
        }
        MemberVerb::Update { member, address, client } => {
            let (member, address) = (Target::parse(&member)?, one("ADDRESS", &address)?);
            let how = ChangeArgs { dry_run: false, client };
            (MemberJob::Update { member, address }, how)
        }
    };
    Ok(ParsedCommand::ChangeMembers {
        ask: request_options(&how.client)?,
        job,
        dry_run: how.dry_run,
    })
}

fn server_options(args: ServerArgs) -> Result<ServerOptions, Problem> {
    let listen = address(&args.listen).map_err(|why| Problem::usage(format!("--listen: {why}")))?;
    let cluster = args.cluster.filter(|text| !text.is_empty());
    let cluster = cluster.map(|text| addresses(&text)).transpose();
    Ok(ServerOptions {
        flags: MODERN,
        listen,
        cluster: cluster.map_err(|why| Problem::usage(format!("--cluster: {why}")))?,
        tuning: environment::options_from_environment(args.tuning)?,
        join: args.join,
        secret_file: None,
        until_stdin_closes: args.until_stdin_closes,
    })
}

fn dev_command(args: DevArgs) -> Result<ParsedCommand, Problem> {
    let Some(verb) = args.verb else {
        return Ok(ParsedCommand::Dev(DevOptions {
            nodes: args.nodes.into(),
            dir: args.dir,
            election_timeout: args.election_timeout,
        }));
    };
    let (which, job) = match verb {
        DevVerb::Ls(which) => (which, DevJob::Ls),
        DevVerb::Add(which) => (which, DevJob::Add),
        DevVerb::Kill(server) => (server.which, DevJob::Kill(ServerName::parse(&server.server)?)),
        DevVerb::Restart(server) => {
            (server.which, DevJob::Restart(ServerName::parse(&server.server)?))
        }
        DevVerb::Pause(server) => (server.which, DevJob::Pause(ServerName::parse(&server.server)?)),
        DevVerb::Cut(server) => (server.which, DevJob::Cut(ServerName::parse(&server.server)?)),
        DevVerb::Heal(which) => (which, DevJob::Heal),
        DevVerb::Slow { off, which } => (which, DevJob::Slow { is_on: !off }),
        DevVerb::Logs(server) => (server.which, DevJob::Logs(ServerName::parse(&server.server)?)),
    };
    Ok(ParsedCommand::DevRemote(DevRemote { dir: which.dir, job }))
}

fn log_options(verb: LogVerb) -> Result<LogOptions, Problem> {
    let (dir, job) = match verb {
        LogVerb::Stat(LogArgs { dir }) => (dir, LogJob::Stat),
        LogVerb::Verify(LogArgs { dir }) => (dir, LogJob::Verify),
        LogVerb::Dump { log: LogArgs { dir }, from, to, blocks } => {
            if from > to {
                return Err(Problem::usage(format!("--from {from} is greater than --to {to}")));
            }
            (dir, LogJob::Dump { from, to, blocks })
        }
    };
    Ok(LogOptions { dir, job })
}

fn snapshot_command(verb: SnapshotVerb) -> Result<ParsedCommand, Problem> {
    Ok(ParsedCommand::SnapshotFile(match verb {
        SnapshotVerb::Now(client) => {
            return Ok(ParsedCommand::Snapshot { ask: request_options(&client)? });
        }
        SnapshotVerb::Ls { dir } => SnapshotFileJob::Ls { dir },
        SnapshotVerb::Save { dir, file, force } => SnapshotFileJob::Save { dir, file, force },
        SnapshotVerb::Inspect { path } => SnapshotFileJob::Inspect { path },
        SnapshotVerb::Restore(args) => SnapshotFileJob::Restore(restore_options(args)?),
    }))
}

fn restore_options(args: RestoreArgs) -> Result<RestoreOptions, Problem> {
    let cluster = args.cluster.map(|text| addresses(&text)).transpose();
    Ok(RestoreOptions {
        file: args.file,
        dir: args.data_dir,
        revisions: args.revisions.into(),
        listen: args.listen,
        cluster: cluster.map_err(|why| Problem::usage(format!("--cluster: {why}")))?,
        token: args.token,
    })
}

fn get_options(args: GetArgs) -> Result<MapJob, Problem> {
    let range = Range {
        keys: key_or_prefix(args.key, args.prefix)?,
        revision: args.rev.unwrap_or(0),
        limit: args.limit.unwrap_or(0),
        only: if args.keys_only { Only::Keys } else { Only::All },
    };
    Ok(MapJob::Get(Get { range, consistency: args.consistency, file: args.file }))
}

/// Returns the source of a message or value: the word on the command line, or a file. `-` is
/// standard input in both cases.
fn input_source(by: &'static str, word: Option<OsString>, file: Option<PathBuf>) -> InputSource {
    match word {
        Some(word) if word != "-" => InputSource::Given { by, bytes: word.into_vec() },
        Some(word) => InputSource::File(word.into()),
        None => InputSource::File(file.unwrap_or_default()),
    }
}

fn bytes_of_argument(word: OsString) -> Bytes {
    word.into_vec().into()
}

fn nonempty_key(key: OsString) -> Result<Bytes, Problem> {
    let key = bytes_of_argument(key);
    if key.is_empty() { Err(Problem::usage("KEY is empty")) } else { Ok(key) }
}

fn key_or_prefix(key: OsString, prefix: bool) -> Result<Keys, Problem> {
    if prefix { Ok(Keys::prefix(bytes_of_argument(key))) } else { nonempty_key(key).map(Keys::One) }
}

fn append_command(client: &ClientArgs, word: &[u8]) -> Result<ParsedCommand, Problem> {
    let message = InputSource::Given { by: "", bytes: word.to_vec() };
    Ok(ParsedCommand::Append { ask: request_options(client)?, message })
}

fn request_options(client: &ClientArgs) -> Result<Ask, Problem> {
    let endpoints = client.endpoints.as_deref().map(addresses).transpose();
    let endpoints = endpoints.map_err(|why| Problem::usage(format!("--endpoints: {why}")))?;
    Ok(Ask { endpoints: endpoints.unwrap_or_default(), timeout: client.timeout })
}
