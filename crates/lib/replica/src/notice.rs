//! Log messages for the operator. The server logic returns them as values, and the runtime writes
//! them to its log.

use std::borrow::Cow;

use raftwright_core::{Index, NodeId};
use raftwright_protocol::LostEntries;
use raftwright_protocol::hello::ExpectedIdentity;
use raftwright_protocol::rejected::{HelloReason, HelloRejected};

/// A log message for the operator. It is displayed as a single line.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Notice {
    /// General information, such as the data directory, this member's identity, or the state found
    /// at startup.
    #[display("{_0}")]
    Fact(String),
    /// A problem that the server handles by itself, for example a rejected connection.
    #[display("{_0}")]
    Warning(String),
    /// This server was started in order to be added to a cluster, and is waiting for that
    /// membership change.
    #[display("waiting to be added")]
    AwaitsAddition(Remedy),
    /// A problem that the operator can fix with a membership change.
    #[display("{text}")]
    ChangeNeeded {
        /// Description of the problem.
        text: String,
        /// The membership change that fixes the problem.
        remedy: Remedy,
    },
    /// The other members expect this member at a different address.
    #[display("{text}")]
    OtherAddress {
        /// Description of the problem.
        text: String,
        /// ID of this member.
        member: NodeId,
        /// The address that this server was started with.
        address: String,
    },
    /// This server does not belong to a cluster yet. It is waiting for a request to create or join
    /// one.
    #[display(
        "this server does not belong to a cluster and will not serve clients until it creates \
         or joins one"
    )]
    AwaitsInit {
        /// Address of this server.
        address: String,
    },
    /// This server does not belong to a cluster, but a member of an existing cluster has tried to
    /// connect to it. That cluster uses a different cluster secret than this server.
    #[display(
        "a cluster already exists: {by} expects a member of its cluster at this address, but \
         this server has neither that member's data nor the cluster secret"
    )]
    LacksSecret {
        /// IP address of the member that tried to connect.
        by: String,
    },
    /// This member's log contradicts the leader's log at a committed index.
    #[display(
        "this member has stopped serving because its log diverged from the leader's at committed \
         index {at}; keep its data directory, which may hold the only copy of acknowledged \
         writes; then start the server with an empty data directory and replace the member"
    )]
    Diverged {
        /// The committed index at which the two logs differ.
        at: Index,
        /// The membership change that replaces this member.
        remedy: Remedy,
    },
    /// This member's log or snapshots are corrupt. The string describes the corruption.
    #[display(
        "{_0}; this member will not serve requests, vote or modify its files until a leader \
         repairs it"
    )]
    Corrupt(String),
    /// This member's last log write is corrupt, and it may have contained entries that the member
    /// acknowledged.
    #[display(
        "this member's last log write is corrupt, and the member may have acknowledged {_0}; it \
         will only vote for candidates whose log reaches at least that far"
    )]
    LostEntries(LostEntries),
    /// This member's state hash differs from the hash that a majority of the members computed.
    #[display(
        "this member has stopped serving because its state hash at index {at} differs from the \
         majority's; copy its data directory if you want to investigate, then resync the member"
    )]
    HashMismatch {
        /// The log index at which the hashes were compared.
        at: Index,
        /// Address of this member.
        address: String,
    },
    /// Another member cannot reach this server, because the server's host name resolves to a
    /// loopback address.
    #[display(
        "{member} cannot reach this server: the host name {host} resolves to a loopback address \
         on this machine; fix /etc/hosts or listen on another address"
    )]
    Unreachable {
        /// Address of the other member.
        member: String,
        /// Host name of this server.
        host: String,
        /// The address to listen on instead.
        bind: String,
    },
    /// This member has learned who the leader is.
    #[display("{} is the leader in term {term}", if *own { "this server" } else { address })]
    Leads {
        /// Address of the leader.
        address: String,
        /// Term of the leader.
        term: u64,
        /// `true` if this member is the leader.
        own: bool,
    },
    /// This member does not know of a current leader.
    #[display("no leader in term {term}; writes wait until a majority of the voters elects one")]
    NoLeader {
        /// Current term.
        term: u64,
    },
    /// The disk is full, so writes are blocked until space is freed.
    #[display("{what}")]
    NoSpace {
        /// Human-readable text with the path, the number of bytes needed, and advice.
        what: String,
    },
}

impl Notice {
    /// Builds a notice that explains why a connection between two servers was rejected and, where
    /// possible, how to fix the problem.
    #[must_use]
    pub fn for_rejected_connection(rejection: &HelloRejected) -> Self {
        let HelloRejected { reason, rejecter, rejected } = rejection;
        let name = match rejected.id {
            Some(id) => id.to_string(),
            None => rejected.address.clone(),
        };
        let replace = Some(Remedy::replace(&name, &rejected.address, &rejecter.address));

        let (advice, remedy) = match reason {
            HelloReason::Unsupported { .. } => ("upgrade the server with the older version", None),
            HelloReason::OtherStateMachine => {
                ("fix the address or run the same application on both servers", None)
            }
            HelloReason::WrongCluster => ("check the address and the data directory", None),
            HelloReason::WrongNode { believed: ExpectedIdentity { id: Some(id), address, .. } }
                if rejecter.id.is_none() && rejecter.cluster.is_none() =>
            {
                let remedy = Remedy::replace(&id.to_string(), address, &rejected.address);
                ("if the original data directory is lost, replace the member", Some(remedy))
            }
            HelloReason::WrongNode { .. } if rejection.is_between_clusters() => {
                ("both clusters go on; run `raft why` to compare them", None)
            }
            HelloReason::WrongNode { .. } => ("check which server listens on that address", None),
            HelloReason::Itself => ("give every member its own address", None),
            HelloReason::Removed { .. } => {
                ("it can be added again", Some(Remedy::add(&rejected.address, &rejecter.address)))
            }
            HelloReason::IncarnationMismatch { .. } => (
                "start the server with the member's original data directory, or start it with an \
                 empty data directory and replace the member",
                replace,
            ),
            // Several members may have been rolled back, so this one may still have the newest data.
            HelloReason::RolledBack { .. } => ("keep that directory, and run `raft why`", None),
            HelloReason::NotAtAddress(_) => (
                "stop the server if it is a clone; otherwise check DNS and the firewall, or, if it \
                 has moved, run raft member update",
                None,
            ),
            HelloReason::NoKey => ("start the server with its own data directory", None),
            HelloReason::Replaced { .. }
            | HelloReason::Denied(_)
            | HelloReason::New
            | HelloReason::AcceptorRemoved { .. }
            | HelloReason::Invalid(_) => return Self::Warning(rejection.to_string()),
        };

        let text = format!("{rejection}; {advice}");
        match remedy {
            Some(remedy) => Self::ChangeNeeded { text, remedy },
            None => Self::Warning(text),
        }
    }
}

/// A membership change that fixes a problem. The application turns it into instructions for the
/// operator, such as a command to run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// Address of the server that should become a member.
    pub server: String,
    /// ID or address of the member that `server` replaces, or `None` if `server` is simply added.
    pub replaces: Option<String>,
    /// Comma-separated addresses of the members to which the change can be sent.
    pub contact: String,
}

impl Remedy {
    /// Returns a remedy that adds `server` to the cluster.
    #[must_use]
    pub fn add(server: &str, contact: &str) -> Self {
        Self { server: server.into(), replaces: None, contact: contact.into() }
    }

    /// Returns a remedy that replaces the member `old` with `server`.
    #[must_use]
    pub fn replace(old: &str, server: &str, contact: &str) -> Self {
        Self { replaces: Some(old.into()), ..Self::add(server, contact) }
    }
}

/// Escapes the control characters in untrusted text before it is written to a terminal or a log.
/// This prevents the text from forging extra log lines or changing how the surrounding text is
/// displayed.
#[must_use]
pub fn escaped(text: &str) -> Cow<'_, str> {
    // Unicode bidirectional controls are escaped too, because they can visually reorder a line.
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_control) {
        return text.into();
    }

    let mut result = String::new();
    for c in text.chars() {
        if is_control(c) {
            result.extend(c.escape_default());
        } else {
            result.push(c);
        }
    }
    result.into()
}
