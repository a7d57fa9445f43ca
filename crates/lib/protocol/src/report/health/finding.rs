//! The result of a diagnosis: what is wrong, how serious it is, and what the operator can do.

use std::fmt;

use serde::Serialize;

use crate::report::problem::Period;
use crate::{MemberProblem, ProblemKind};

/// One thing that is wrong with a cluster, or that is not known about it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// How serious the finding is.
    pub severity: Severity,
    /// Kind of the finding, for code to match on.
    pub kind: ProblemKind,
    /// Address of the server concerned, or `None` if the finding is about the whole cluster.
    pub member: Option<String>,
    /// A label of a few words, such as `slow disk`.
    pub summary: String,
    /// What is wrong, with the relevant values.
    pub cause: String,
    /// What the operator can do.
    pub remedy: Remedy,
    /// When the fault was present, as far as that is known.
    #[serde(skip)]
    pub period: Period,
}

/// How serious a [`Finding`] is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, derive_more::Display)]
#[serde(rename_all = "snake_case")]
#[display(rename_all = "snake_case")]
pub enum Severity {
    /// The information that is needed for a verdict is missing or stale.
    Unknown,
    /// The cluster works, but is slower, has less redundancy, or is going to fail.
    Warning,
    /// A member or the cluster cannot serve, or data is at risk.
    Critical,
}

/// What an operator can do about a [`Finding`].
///
/// Remedies that need a command are data, because the command's options depend on how the operator
/// reaches the cluster. `contact` is always the address of a member that accepts the command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "snake_case")]
#[expect(missing_docs, reason = "each variant's comment describes its fields")]
pub enum Remedy {
    /// Follow the advice in `text`, which needs no command.
    Advice { text: &'static str },
    /// Start `servers`, or repair the network connection to them.
    Start { servers: Vec<String> },
    /// Query the server at its member address or client URL.
    CorrectEndpoints,
    /// Provide credentials that the server accepts.
    Authenticate,
    /// Add the server at `address` to the cluster.
    Add { address: String, contact: String },
    /// Replace `member` by the empty server at `address`, if the member's data is lost.
    Replace { member: String, address: String, contact: String },
    /// Make the server, which runs `state_machine`, join the cluster that expects it.
    Join { state_machine: String },
    /// Make the server at `address`, which runs `state_machine`, create a cluster or join one.
    InitOrJoin { address: String, state_machine: String },
    /// Replace the state of the member at `address` by the leader's.
    Resync { address: String, contact: String },
    /// Stop the member at `address` and keep its data, which may be the only copy of some writes.
    Preserve { address: String },
    /// Give up the entries that the member at `address` has lost, unless one of the servers in
    /// `start_first` can be started.
    AcceptLoss { address: String, start_first: Vec<String> },
    /// Start a new cluster from the data of one member.
    Recover(Box<Recovery>),
    /// Stop all other members, and force a new cluster on the member at `address`, which runs
    /// `state_machine`. Its log is the newest, unless one of the servers in `start_first` has a newer
    /// one.
    Force { address: String, state_machine: String, start_first: Vec<String> },
}

/// How to recover from quorum loss. A recovery can lose writes, so it is the last resort.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Recovery {
    /// The voters that do not respond. Try to start them first.
    pub start_first: Vec<String>,
    /// Whether starting those voters could restore the quorum.
    pub can_regain_quorum: bool,
    /// Number of voters whose data is missing or corrupt.
    pub without_data: usize,
    /// The voters with corrupt data. A salvage of one may have more writes than the survivor.
    pub corrupt: Vec<String>,
    /// Address of the available member with the most up-to-date log.
    pub survivor: String,
    /// The survivor's data directory. Empty if unknown.
    pub data_dir: String,
    /// Name of the survivor's state machine.
    pub state_machine: String,
    /// The other voters, which have to be added to the new cluster.
    pub others: Vec<String>,
    /// The target of the continuous backup, which may have more than the survivor. Empty if the
    /// cluster has no backup.
    pub backup: String,
}

impl Finding {
    /// Creates a finding with the usual severity and remedy of its kind.
    pub(super) fn new(kind: ProblemKind, summary: &str, cause: impl Into<String>) -> Self {
        Self {
            severity: kind.row().severity,
            kind,
            member: None,
            summary: summary.into(),
            cause: cause.into(),
            remedy: Remedy::Advice { text: kind.row().advice },
            period: Period::default(),
        }
    }

    pub(super) fn of_problem(problem: &MemberProblem) -> Self {
        Self {
            period: problem.period,
            ..Self::new(problem.kind, &problem.summary, problem.to_string())
        }
    }

    pub(super) fn about(self, address: &str) -> Self {
        Self { member: Some(address.into()), ..self }
    }

    /// Replaces the usual remedy, if there is a more specific one.
    pub(super) fn with_remedy(self, remedy: impl Into<Option<Remedy>>) -> Self {
        Self { remedy: remedy.into().unwrap_or(self.remedy), ..self }
    }
}

/// Formats the finding as its cause, preceded by the address of the server concerned.
impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.member {
            Some(member) => write!(f, "{member}: {}", self.cause),
            None => f.write_str(&self.cause),
        }
    }
}
