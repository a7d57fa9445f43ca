//! The `raft` subcommands for trying out, testing and learning Raft: `dev`, `sim` and `learn`.
//! None of them is needed to run or operate a cluster.

mod dev;
mod learn;
mod sim;
mod terminal;

use clap::Subcommand;
use raftwright_cli::errors::Problem;
use raftwright_cli::{Context, MoreCommands};

pub use dev::control::{ControlRequest, ServerName};

/// The subcommands of this crate, in the order in which the help lists them.
#[derive(Debug, PartialEq, Subcommand)]
#[expect(private_interfaces, reason = "only the parser creates the arguments")]
pub enum LabCommands {
    /// Run a test cluster on this machine
    Dev(dev::DevArgs),
    /// Learn Raft in a browser: replay simulated runs, with an explanation of each event
    Learn(learn::LearnArgs),
    /// Test simulated clusters with random faults; exits with code 1 if a run fails
    Sim(sim::args::SimArgs),
}

impl MoreCommands for LabCommands {
    fn run(self, context: &Context) -> Result<(), Problem> {
        match self {
            Self::Dev(args) => args.run(context),
            Self::Learn(args) => args.run(context),
            Self::Sim(args) => args.run(context),
        }
    }
}
