//! Bootstrap: the initial members form a cluster.
//!
//! Each initial member sends its list of addresses to all other initial members, with the incarnation that it has met
//! at each address. An initial member forms the cluster when **every** member of its list reports exactly the same
//! list on a live connection, and has seen this member's current revision of the list. So no two initial members can
//! form clusters with different lists: a member that reports one list as its latest has not formed a cluster with
//! another. The echoed revision (`seen`) covers two reports that cross in transit.
//!
//! An initial member that has formed the cluster informs the other initial members. An initial member that meets a
//! member whose list contains its own incarnation and address adopts that list. A server that is missing in the list
//! of a formed cluster never votes: it waits to be added. The same applies to an initial member whose directory was
//! lost, because its votes were lost with it.
//!
//! Sans-I/O: connections and reports go in, reports and obstacles come out.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::Index;
use raftwright_protocol::bootstrap::{AddressUse, Formed, InitialMember, Report, View};

use crate::notice::{Notice, Remedy};
use crate::server::binding::ConnectionId;

pub use crate::cluster_id::cluster_id;

/// An action that the caller of [`Bootstrap`] must carry out, such as to send a report to another
/// initial member. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The cluster is formed and contains this server. Make this durable before any later action.
    Formed(Formed),
    /// Send this report.
    Send(ConnectionId, Report),
    /// Show this obstacle to the user. Each one is reported once.
    Obstacle(Obstacle),
}

/// A reason why the initial members cannot form a cluster, or why this server cannot be part of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    /// An initial member was started with another list.
    #[error(
        "{peer} was started with other initial members ({}) than this server ({})",
        .theirs.join(","), .ours.join(",")
    )]
    DifferentLists {
        /// Address of that initial member.
        peer: String,
        /// List of this server.
        ours: Vec<String>,
        /// List of that initial member.
        theirs: Vec<String>,
    },
    /// The cluster is formed, and its member at this server's address has another incarnation: this
    /// server does not have that member's data directory.
    #[error(
        "the cluster of {member} has a member with another data directory at {address}: \
         this server does not vote, because it does not have the data of that directory"
    )]
    Replaced {
        /// Address of this server.
        address: String,
        /// Address of the member that reported the cluster.
        member: String,
    },
    /// The cluster is formed, and has no member at this server's address. It may have had one.
    #[error("this server is no member of the cluster of {member}")]
    NotMember {
        /// Address of this server.
        address: String,
        /// Address of the member that reported the cluster.
        member: String,
    },
    /// Another server has the same address as this one.
    #[error("another server has the address {address} of this server")]
    AddressClash {
        /// The common address.
        address: String,
    },
    /// The initial members that a member reports do not match its cluster id, so it cannot be
    /// trusted.
    #[error(
        "the initial members that {member} names do not belong to the cluster that it \
         names: its data directory is damaged or from another program"
    )]
    WrongHash {
        /// Address of that member.
        member: String,
    },
}

/// State machine of a bootstrap at one server.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    own: InitialMember,
    /// List of this server. If it does not contain the server itself, the server is no initial
    /// member and waits to be added.
    list: BTreeMap<String, Option<u128>>,
    /// Revision of `list`. It rises whenever an incarnation in the list changes.
    revision: u64,
    links: BTreeMap<ConnectionId, BootstrapConnection>,
    formed: Option<Formed>,
    /// Set if a formed cluster does not contain this server, with the index of the newest
    /// configuration that a member has reported.
    left_out: Option<(Index, Obstacle)>,
    /// Obstacles that were reported already.
    reported: BTreeSet<Obstacle>,
}

/// A live connection to another server, with the state of the agreement on the list of initial
/// members.
#[derive(Clone, Debug)]
struct BootstrapConnection {
    initial_member: InitialMember,
    /// Last revision of the peer's list that arrived on this connection.
    seen: u64,
    /// `true` if the peer's last report equals this server's current list, and has seen its current
    /// revision.
    agrees: bool,
}

impl Bootstrap {
    /// Starts a bootstrap at a new server with the addresses of the initial members. A cluster of
    /// one server is formed at once.
    #[must_use]
    pub fn new(own: InitialMember, list: &[String], out: &mut Vec<Output>) -> Self {
        let mut list: BTreeMap<String, Option<u128>> =
            list.iter().map(|address| (address.clone(), None)).collect();
        if let Some(incarnation) = list.get_mut(&own.address) {
            *incarnation = Some(own.incarnation);
        }
        let mut bootstrap = Self {
            own,
            list,
            revision: 1,
            links: BTreeMap::new(),
            formed: None,
            left_out: None,
            reported: BTreeSet::new(),
        };
        bootstrap.form_if_agreed(out);
        bootstrap
    }

    /// Returns the addresses of all other initial members, which this server must dial.
    pub fn addresses_to_dial(&self) -> impl Iterator<Item = &str> {
        self.list.keys().map(String::as_str).filter(|address| *address != self.own.address)
    }

    /// Returns the addresses of the initial members without a connection to this server; if all
    /// have one, of those that do not agree on the list yet.
    fn unfinished_initial_members(&self) -> Vec<&str> {
        let links = |at| self.links.values().filter(move |link| link.initial_member.address == at);
        let absent: Vec<_> =
            self.addresses_to_dial().filter(|at| links(*at).count() == 0).collect();
        let unsure = self.addresses_to_dial().filter(|at| !links(*at).any(|link| link.agrees));
        if absent.is_empty() { unsure.collect() } else { absent }
    }

    /// Returns a notice about what this server waits for: other initial members, or to be added to
    /// a cluster. Returns `None` for a member.
    #[must_use]
    pub fn waiting_notice(&self) -> Option<Notice> {
        if self.formed.is_some() {
            return None;
        }
        if let Some((_, obstacle)) = &self.left_out
            && let Some(remedy) = obstacle.suggested_membership_change()
        {
            let done =
                if matches!(obstacle, Obstacle::Replaced { .. }) { "replaced" } else { "added" };
            return Some(Notice::ChangeNeeded { text: format!("waiting to be {done}"), remedy });
        }
        if !self.list.contains_key(&self.own.address) {
            let list: Vec<&str> = self.list.keys().map(String::as_str).collect();
            let members = if list.is_empty() { "ADDRESS".into() } else { list.join(",") };
            let remedy = Remedy::add(&self.own.address, &members);
            return Some(Notice::ChangeNeeded { text: "waiting to be added".into(), remedy });
        }
        let count = self.list.len();
        let majority = count / 2 + 1;
        Some(Notice::Fact(format!(
            "waiting for {} (a new cluster needs all of its members once; later any {majority} \
             of {count} will do)",
            self.unfinished_initial_members().join(", ")
        )))
    }

    /// Handles a new connection to another server, which the handshake identified as `peer`.
    pub fn handle_connection(
        &mut self,
        connection: ConnectionId,
        peer: InitialMember,
        out: &mut Vec<Output>,
    ) {
        if peer.address == self.own.address {
            self.report_obstacle(Obstacle::AddressClash { address: peer.address }, out);
            return;
        }
        let met = self.list.get_mut(&peer.address).filter(|_| self.formed.is_none());
        let is_new = met.is_some_and(|met| met.replace(peer.incarnation) != Some(peer.incarnation));
        let link = BootstrapConnection { initial_member: peer, seen: 0, agrees: false };
        self.links.insert(connection, link);
        if is_new {
            self.revision += 1;
            for link in self.links.values_mut() {
                link.agrees = false;
            }
            self.send_report_to_all(out);
        } else {
            self.send_report(connection, out);
        }
    }

    /// Handles another server's report about its list of initial members.
    pub fn handle_report(
        &mut self,
        connection: ConnectionId,
        report: Report,
        out: &mut Vec<Output>,
    ) {
        let Some(link) = self.links.get_mut(&connection) else {
            return;
        };
        let Report { address, incarnation, view } = report;
        if link.initial_member != (InitialMember { address, incarnation }) || self.formed.is_some()
        {
            return;
        }
        let peer = link.initial_member.address.clone();
        match view {
            View::Gathering { revision, seen, initial_members } => {
                let is_new = link.seen != revision;
                link.seen = revision;
                link.agrees = initial_members == self.list && seen == self.revision;
                if !initial_members.keys().eq(self.list.keys()) {
                    let ours = self.list.keys().cloned().collect();
                    let theirs = initial_members.into_keys().collect();
                    self.report_obstacle(Obstacle::DifferentLists { peer, ours, theirs }, out);
                }
                if is_new {
                    self.send_report(connection, out);
                }
                self.form_if_agreed(out);
            }
            View::Formed(formed, address_use) => {
                self.adopt_formed_cluster(peer, formed, address_use, out)
            }
            View::Joining => {}
        }
    }

    /// Handles the end of a connection to another server. Its last report does not count any more.
    pub fn handle_closed_connection(&mut self, connection: ConnectionId) {
        self.links.remove(&connection);
    }

    /// Adopts a formed cluster if this server is one of its initial members.
    fn adopt_formed_cluster(
        &mut self,
        member: String,
        formed: Formed,
        address_use: AddressUse,
        out: &mut Vec<Output>,
    ) {
        if cluster_id(&formed.initial_members) != formed.cluster {
            self.report_obstacle(Obstacle::WrongHash { member }, out);
        } else if formed.initial_members.contains(&self.own) {
            self.form_cluster(formed, out);
        } else if self.left_out.as_ref().is_none_or(|(known, _)| *known < address_use.at) {
            // Members may report different configurations, so only the newest report counts.
            let address = self.own.address.clone();
            let obstacle = if address_use.is_taken {
                Obstacle::Replaced { address, member }
            } else {
                Obstacle::NotMember { address, member }
            };
            self.left_out = Some((address_use.at, obstacle.clone()));
            self.report_obstacle(obstacle, out);
        }
    }

    /// Forms the cluster if every initial member reports, on a live connection, the same list as
    /// this server and has seen that this server holds it.
    fn form_if_agreed(&mut self, out: &mut Vec<Output>) {
        let mut initial_members = Vec::new();
        for (address, incarnation) in &self.list {
            let Some(incarnation) = *incarnation else { return };
            let member = InitialMember { address: address.clone(), incarnation };
            let agrees = |link: &BootstrapConnection| link.agrees && link.initial_member == member;
            if member != self.own && !self.links.values().any(agrees) {
                return;
            }
            initial_members.push(member);
        }
        if initial_members.contains(&self.own) && self.formed.is_none() {
            let cluster = cluster_id(&initial_members);
            self.form_cluster(Formed { cluster, initial_members }, out);
        }
    }

    /// Records that the cluster is formed, and informs the other initial members.
    fn form_cluster(&mut self, formed: Formed, out: &mut Vec<Output>) {
        self.formed = Some(formed.clone());
        out.push(Output::Formed(formed));
        self.send_report_to_all(out);
    }

    /// Sends this server's report on all connections.
    fn send_report_to_all(&self, out: &mut Vec<Output>) {
        for connection in self.links.keys() {
            self.send_report(*connection, out);
        }
    }

    /// Sends this server's report on one connection: its list of initial members, or the formed
    /// cluster.
    fn send_report(&self, connection: ConnectionId, out: &mut Vec<Output>) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        let view = if let Some(formed) = &self.formed {
            let peer = &link.initial_member;
            let mut members = formed.initial_members.iter();
            let is_taken = members.any(|member| member.address == peer.address && member != peer);
            View::Formed(formed.clone(), AddressUse { is_taken, at: Index(0) })
        } else if self.list.contains_key(&self.own.address) {
            let initial_members = self.list.clone();
            View::Gathering { revision: self.revision, seen: link.seen, initial_members }
        } else {
            View::Joining
        };
        let InitialMember { address, incarnation } = self.own.clone();
        out.push(Output::Send(connection, Report { address, incarnation, view }));
    }

    /// Reports an obstacle to the formation of the cluster, once.
    fn report_obstacle(&mut self, obstacle: Obstacle, out: &mut Vec<Output>) {
        if self.reported.insert(obstacle.clone()) {
            out.push(Output::Obstacle(obstacle));
        }
    }
}

impl Obstacle {
    /// Returns the notice that tells the operator about this obstacle to the bootstrap.
    #[must_use]
    pub fn operator_notice(&self) -> Notice {
        let Some(remedy) = self.suggested_membership_change() else {
            return Notice::Warning(self.to_string());
        };
        let text = if matches!(self, Self::Replaced { .. }) {
            format!("{self}; start it with that directory, or, if that is lost, replace the member")
        } else {
            format!("{self}; it waits to be added")
        };
        Notice::ChangeNeeded { text, remedy }
    }

    /// Returns the membership change that adds this server to a cluster that was formed without it.
    fn suggested_membership_change(&self) -> Option<Remedy> {
        match self {
            Self::Replaced { address, member } => Some(Remedy::replace(address, address, member)),
            Self::NotMember { address, member } => Some(Remedy::add(address, member)),
            Self::DifferentLists { .. } | Self::AddressClash { .. } | Self::WrongHash { .. } => {
                None
            }
        }
    }
}
