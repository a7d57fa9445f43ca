//! Commands of the program, one file each. Both syntaxes of the command line use them.

mod append;
pub(crate) mod ask;
mod bench;
mod dev;
mod init;
mod input;
mod join_token;
mod learn;
mod log;
mod manual;
mod map;
mod member;
mod new_data_dir;
mod progress_line;
mod recover;
mod result;
mod secret;
mod server;
mod sim;
mod snapshot;
mod status;
mod transfer;
mod upgrade;
mod users;
mod why;

use std::path::{Path, PathBuf};

use raftwright_protocol::RequestToken;

use crate::args::Shell;
use crate::errors::Problem;
use crate::output::Printer;
use crate::secret::load as load_secret;

pub(crate) use ask::{Ask, Target};
pub(crate) use bench::BenchOptions;
pub(crate) use dev::{DevJob, DevOptions, DevRemote, ServerName};
pub(crate) use input::InputSource;
pub(crate) use join_token::{JOIN_TOKEN_VALID, JoinToken, JoinTokenOptions};
pub(crate) use learn::LearnOptions;
pub(crate) use log::{LogJob, LogOptions};
pub(crate) use map::{Get, MapJob};
pub(crate) use member::MemberJob;
pub(crate) use recover::RecoverOptions;
pub(crate) use server::ServerOptions;
pub(crate) use sim::SimOptions;
pub(crate) use snapshot::{RestoreOptions, SnapshotFileJob};
pub(crate) use status::StatusOptions;
pub(crate) use users::{UserJob, permissions};

/// Command of the program with its parsed options.
#[derive(Debug, PartialEq)]
pub(crate) enum ParsedCommand {
    Server(Box<ServerOptions>),
    Init { ask: Ask },
    Append { ask: Ask, message: InputSource },
    Map { ask: Ask, job: MapJob },
    Members { ask: Ask },
    ChangeMembers { ask: Ask, job: MemberJob, dry_run: bool },
    Transfer { ask: Ask, to: Option<Target> },
    Snapshot { ask: Ask },
    SnapshotFile(SnapshotFileJob),
    Recover(RecoverOptions),
    Status(StatusOptions),
    Why { ask: Ask },
    FinishUpgrade { ask: Ask },
    Result { ask: Ask, request: RequestToken },
    Log(LogOptions),
    Users { ask: Ask, job: UserJob },
    Secret,
    JoinToken(JoinTokenOptions),
    Login { join_token: String },
    Dev(DevOptions),
    DevRemote(DevRemote),
    Learn(LearnOptions),
    Bench(BenchOptions),
    Sim(SimOptions),
    Completions(Shell),
    Man { dir: Option<PathBuf> },
}

impl ParsedCommand {
    /// Runs the command. `secret_file` contains the secret of the cluster, if it is given.
    pub(crate) fn run(
        mut self,
        secret_file: Option<&Path>,
        output: &Printer,
    ) -> Result<(), Problem> {
        if self.ask_mut().is_some() {
            load_secret(secret_file)?;
        }
        if let Self::Server(options) = &mut self {
            options.secret_file = secret_file.map(Path::to_owned);
        }
        if let Some(ask) = self.ask_mut().filter(|ask| ask.endpoints.is_empty()) {
            ask.endpoints = dev::default_endpoints(secret_file);
        }
        match self {
            Self::Server(options) => server::run(*options, output),
            Self::Init { ask } => init::run(&ask, output),
            Self::Append { ask, message } => append::run(&ask, message, output),
            Self::Map { ask, job } => map::run(&ask, job, output),
            Self::Members { ask } => member::list_members(&ask, output),
            Self::ChangeMembers { ask, job, dry_run } => member::run(&ask, &job, dry_run, output),
            Self::Transfer { ask, to } => transfer::run(&ask, to.as_ref(), output),
            Self::Snapshot { ask } => snapshot::take_snapshot(&ask, output),
            Self::SnapshotFile(job) => snapshot::run(&job, output),
            Self::Recover(options) => recover::run(&options, output),
            Self::Status(options) => status::run(&options, output),
            Self::Result { ask, request } => result::run(&ask, request, output),
            Self::Why { ask } => why::run(&ask, output),
            Self::FinishUpgrade { ask } => upgrade::finish_upgrade(&ask, output),
            Self::Users { ask, job } => users::run(&ask, job, output),
            Self::Secret => secret::run(secret_file, output),
            Self::JoinToken(options) => join_token::create(&options, output),
            Self::Login { join_token } => join_token::log_in(&join_token, secret_file, output),
            Self::Dev(options) => dev::run(&options, output),
            Self::Learn(options) => learn::run(&options, output),
            Self::Bench(options) => bench::run(&options, output),
            Self::Sim(options) => sim::run(&options, output),
            Self::Completions(shell) => manual::write_completions(shell, output),
            Self::Man { dir } => manual::write_man_pages(dir.as_deref(), output),
            Self::Log(options) => log::run(&options, output),
            Self::DevRemote(remote) => dev::ask(&remote, output),
        }
    }

    /// Returns the servers that the command contacts, if it sends requests to a cluster.
    const fn ask_mut(&mut self) -> Option<&mut Ask> {
        match self {
            Self::Append { ask, .. }
            | Self::Map { ask, .. }
            | Self::Init { ask }
            | Self::Members { ask }
            | Self::ChangeMembers { ask, .. }
            | Self::Transfer { ask, .. }
            | Self::Snapshot { ask }
            | Self::Status(StatusOptions { ask, .. })
            | Self::Why { ask }
            | Self::FinishUpgrade { ask }
            | Self::Result { ask, .. }
            | Self::Users { ask, .. }
            | Self::JoinToken(JoinTokenOptions { ask, .. })
            | Self::Bench(BenchOptions { ask, .. }) => Some(ask),
            Self::Server(_)
            | Self::SnapshotFile(_)
            | Self::Recover(_)
            | Self::Log(_)
            | Self::Secret
            | Self::Login { .. }
            | Self::Dev(_)
            | Self::DevRemote(_)
            | Self::Learn(_)
            | Self::Sim(_)
            | Self::Completions(_)
            | Self::Man { .. } => None,
        }
    }
}
