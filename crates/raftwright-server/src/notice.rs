//! Notices for the operator, one line each.

use std::borrow::Cow;

use raftwright_core::{Index, NodeId};
use raftwright_protocol::LostEntries;
use raftwright_protocol::hello::ExpectedIdentity;
use raftwright_protocol::refused::{HelloReason, HelloRefused};

/// A message for the operator. Its text is one line.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Notice {
    /// General information, such as the data directory, this member's identity, or the state found
    /// at start.
    #[display("{_0}")]
    Fact(String),
    /// A problem that the server handles, for example a refused connection.
    #[display("{_0}")]
    Warning(String),
    /// A server needs a change of the membership.
    #[display("{text}")]
    ChangeNeeded {
        /// Description of the problem.
        text: String,
        /// The change.
        remedy: Remedy,
    },
    /// The configuration may have another address for this member than the one at which it listens.
    #[display("{text}")]
    OtherAddress {
        /// Description of the problem.
        text: String,
        /// Id of this member.
        member: NodeId,
        /// Address that this server was started with, if the configuration has another one.
        address: Option<String>,
    },
    /// This server has no cluster. It creates one on request, or joins one.
    #[display(
        "this server belongs to no cluster, and serves no client until it creates or joins one"
    )]
    AwaitsInit {
        /// Address of this server.
        address: String,
    },
    /// This server has no cluster, and a member of a cluster with another secret has dialled its address.
    #[display(
        "a cluster exists already: {by} looks for one of its members at this address, but \
         this server has neither the data of that member nor the secret of the cluster"
    )]
    LacksSecret {
        /// IP address of a server of that cluster.
        by: String,
    },
    /// This member's log differs from the leader's.
    #[display(
        "this member's log differs from the leader's at committed index {at}: two \
         histories exist, and this member serves no more requests; keep its data directory, \
         which may have the only copy of acknowledged writes; then start it with an empty one, and replace the member"
    )]
    Diverged {
        /// Committed index at which they differ.
        at: Index,
        /// The replacement of this member.
        remedy: Remedy,
    },
    /// This member's log or snapshots are damaged. The text describes the damage.
    #[display(
        "{_0}; this member neither serves nor votes, and changes nothing until a leader repairs it"
    )]
    Damaged(String),
    /// This member's last log write is damaged, and may have contained entries that the member acknowledged.
    #[display(
        "the last write of this member is damaged, and it may have acknowledged {_0}: it votes only for \
         a log that reaches so far"
    )]
    LostEntries(LostEntries),
    /// This member's state differs from that of a majority.
    #[display(
        "a majority has another state than this member at index {at}, so it serves no more \
         requests; copy its data directory if you want to find the cause, and resync it"
    )]
    Outvoted {
        /// Index at which they differ.
        at: Index,
        /// Address of this member.
        address: String,
    },
    /// The node's host name resolves to a loopback address, and another member cannot reach it.
    #[display(
        "{member} cannot reach this server: the host name {host} leads to loopback on this \
         machine; correct /etc/hosts, or listen at another address"
    )]
    Unreachable {
        /// Address of the other member.
        member: String,
        /// Host name of this node.
        host: String,
        /// Address to listen at instead.
        bind: String,
    },
    /// A leader is known.
    #[display("{} leads in term {term}", if *own { "this server" } else { address })]
    Leads {
        /// Address of the leader.
        address: String,
        /// Term of the leader.
        term: u64,
        /// `true` if this member is the leader.
        own: bool,
    },
    /// This member knows no leader.
    #[display("no leader in term {term}")]
    NoLeader {
        /// Current term.
        term: u64,
    },
    /// The disk is full, and writes wait.
    #[display("{what}")]
    NoSpace {
        /// Path, bytes needed, and advice, as text for people.
        what: String,
    },
}

impl Notice {
    /// Returns the notice that tells the operator why a connection was refused, with advice.
    #[must_use]
    pub fn for_refused_connection(refusal: &HelloRefused) -> Self {
        let HelloRefused { reason, refuser, refused } = refusal;
        let name = refused.id.map_or_else(|| refused.address.clone(), |id| id.to_string());
        let replace = Some(Remedy::replace(&name, &refused.address, &refuser.address));
        let (advice, remedy) = match reason {
            HelloReason::Unsupported { .. } => ("upgrade the older one", None),
            HelloReason::OtherStateMachine => {
                ("correct the address, or start the same program on both", None)
            }
            HelloReason::WrongCluster => ("correct the address, or the data directory", None),
            HelloReason::WrongNode { believed: ExpectedIdentity { id: Some(id), address, .. } }
                if refuser.id.is_none() && refuser.cluster.is_none() =>
            {
                let remedy = Remedy::replace(&id.to_string(), address, &refused.address);
                ("if that is lost, replace the member", Some(remedy))
            }
            HelloReason::WrongNode { .. } if refusal.is_between_clusters() => {
                ("stop the servers of one of these clusters", None)
            }
            HelloReason::WrongNode { .. } => ("find out which of them listens there", None),
            HelloReason::Itself => ("give every member its own address", None),
            HelloReason::Removed { .. } => {
                ("it can be added again", Some(Remedy::add(&refused.address, &refuser.address)))
            }
            HelloReason::IncarnationMismatch { .. } => (
                "start it with the member's directory, or with an empty one and replace the member",
                replace,
            ),
            HelloReason::EpochRegressed { .. } | HelloReason::Copied { .. } => {
                ("stop it, start it with an empty directory, and replace the member", replace)
            }
            HelloReason::DuplicateIdentity { .. } => {
                ("stop the process that runs on a copy of the data directory", None)
            }
            HelloReason::NoKey => ("start it with its own data directory", None),
            HelloReason::StartNotNamed { .. }
            | HelloReason::Denied(_)
            | HelloReason::New
            | HelloReason::AcceptorRemoved { .. }
            | HelloReason::Invalid(_) => return Self::Warning(refusal.to_string()),
        };
        let text = format!("{refusal}; {advice}");
        match remedy {
            Some(remedy) => Self::ChangeNeeded { text, remedy },
            None => Self::Warning(text),
        }
    }
}

/// A membership change that solves a problem. The program turns it into instructions for its operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// Address of the server that is to become a member.
    pub server: String,
    /// Id or address of the member that `server` replaces; `None` if it replaces no member.
    pub replaces: Option<String>,
    /// Addresses of members that can make the change, with commas between them.
    pub contact: String,
}

impl Remedy {
    /// Adds a server.
    #[must_use]
    pub fn add(server: &str, contact: &str) -> Self {
        Self { server: server.into(), replaces: None, contact: contact.into() }
    }

    /// Replaces the member `old` by a server.
    #[must_use]
    pub fn replace(old: &str, server: &str, contact: &str) -> Self {
        Self { replaces: Some(old.into()), ..Self::add(server, contact) }
    }
}

/// Escapes control characters in a text of foreign origin, for a terminal or a log. The text then
/// stays within its line and has no effect on the text around it.
#[must_use]
pub fn escaped(text: &str) -> Cow<'_, str> {
    // Characters that change the direction of text can make a line look like another one.
    let is_control =
        |c: char| c.is_control() || matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    if !text.contains(is_control) {
        return text.into();
    }
    let shown =
        |c: char| if is_control(c) { c.escape_default().collect() } else { String::from(c) };
    text.chars().map(shown).collect::<String>().into()
}
