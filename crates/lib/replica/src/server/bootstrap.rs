//! Bootstrap: how the initial members agree to form a new cluster.
//!
//! The initial members must all start from the same configuration, but there is no log yet to agree
//! on one. So each initial member sends its list to all the others. The list contains the
//! configured addresses and, for each address, the *incarnation* (the ID of the data directory) of
//! the server found there. Each change to the list increments its *revision*.
//!
//! A server forms the cluster when **every** other server in its list has reported exactly the same
//! list on a live connection, and has echoed this server's current revision. Once a server has
//! formed a cluster, its list never changes, so it cannot go on to agree to a different list. Two
//! initial members therefore cannot form clusters with different lists. The echoed revision
//! (`seen`) guards against outdated reports that cross in transit.
//!
//! # Example
//!
//! Servers A and B have the incarnations 7 and 9, and both are started with the list `A,B`.
//!
//! ```text
//! A starts         list {A: 7, B: ?}, revision 1
//! A connects to B  list {A: 7, B: 9}, revision 2   (B does the same)
//! A -> B           {A: 7, B: 9}, revision 2, seen 0
//! B -> A           {A: 7, B: 9}, revision 2, seen 0
//! A -> B           {A: 7, B: 9}, revision 2, seen 2   B forms the cluster
//! B -> A           {A: 7, B: 9}, revision 2, seen 2   A forms the cluster
//! ```
//!
//! # Backups
//!
//! A server with a backup target agrees to no list while that target may contain a backup
//! (`backup_gate.rs`). Its reports say so, and a change counts as a new revision of its list.
//!
//! # Misconfigured servers
//!
//! If two servers have different lists or the same address, neither can tell which of them is
//! wrong. Both log the conflict and keep waiting, so the cluster forms as soon as the operator has
//! restarted the wrong one.
//!
//! # Late and unlisted servers
//!
//! A server that has formed the cluster notifies the other initial members. If a server learns of a
//! formed cluster that lists its own address and incarnation, it adopts that cluster. If it is not
//! listed, it does not vote, and waits to be added. This includes an initial member that has lost
//! its data directory, because its votes were lost with the directory.
//!
//! This module does no I/O. Its inputs are connections and reports, and it returns [`Output`]s.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::Index;
use raftwright_protocol::bootstrap::{AddressUse, Formed, InitialMember, Report, View};

use crate::notice::{Notice, Remedy};
use crate::server::ConnectionId;

pub use crate::cluster_id::cluster_id;

/// An action that the caller of [`Bootstrap`] must execute. Actions must be executed in order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// The cluster has been formed and includes this server. Persist this before executing any
    /// later action.
    Formed(Formed),
    /// Send this report.
    Send(ConnectionId, Report),
    /// Show this obstacle to the operator. Each obstacle is reported only once.
    Obstacle(Obstacle),
}

/// A reason why the initial members cannot form a cluster, or why this server cannot be part of it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Obstacle {
    /// Another initial member was started with a different list.
    #[error(
        "the lists of initial members differ: {peer} was started with {} and this server with {}",
        .theirs.join(","), .ours.join(",")
    )]
    DifferentLists {
        /// Address of the other initial member.
        peer: String,
        /// This server's list.
        ours: Vec<String>,
        /// The other initial member's list.
        theirs: Vec<String>,
    },
    /// The cluster already has a member at this server's address, but with a different incarnation.
    /// This server does not have that member's data directory.
    #[error(
        "the cluster of {member} already has a member at {address}, but this server does not \
         have that member's data directory and will not vote"
    )]
    Replaced {
        /// Address of this server.
        address: String,
        /// Address of the member that reported the cluster.
        member: String,
    },
    /// The cluster already exists and currently has no member at this server's address.
    #[error("this server is not a member of the cluster of {member}")]
    NotMember {
        /// Address of this server.
        address: String,
        /// Address of the member that reported the cluster.
        member: String,
    },
    /// Another server has the same address as this one.
    #[error("another server is also using this server's address {address}")]
    AddressClash {
        /// The address that both servers use.
        address: String,
    },
    /// A member reported a cluster ID that does not match its initial members, so its report cannot
    /// be trusted.
    #[error(
        "{member} reported a cluster ID that does not match its initial members; its data \
         directory is corrupt or was written by a different application"
    )]
    WrongHash {
        /// Address of the member that sent the report.
        member: String,
    },
}

/// One server's state in the bootstrap protocol.
#[derive(Clone, Debug)]
pub struct Bootstrap {
    own: InitialMember,
    /// The address of each initial member, and its incarnation once it is known.
    list: BTreeMap<String, Option<u128>>,
    /// Whether this server takes part in the bootstrap. Otherwise it only listens to the reports.
    takes_part: bool,
    /// `true` while the backup target keeps this server from forming a cluster.
    awaits_backup: bool,
    /// Revision of `list`, incremented whenever an incarnation in it or a flag above changes.
    revision: u64,
    links: BTreeMap<ConnectionId, BootstrapConnection>,
    formed: Option<Formed>,
    /// Set if a cluster was formed without this server. Holds the index of the newest configuration
    /// that any member has reported, and the obstacle that follows from that configuration.
    left_out: Option<(Index, Obstacle)>,
    /// Whether that cluster had an initial member at this server's address.
    was_bootstrapped_here: bool,
    /// Obstacles that have already been reported.
    reported: BTreeSet<Obstacle>,
}

/// A live connection to another server, and whether that server agrees on the list of initial
/// members.
#[derive(Clone, Debug)]
struct BootstrapConnection {
    initial_member: InitialMember,
    /// Last revision of the peer's list that arrived on this connection.
    seen: u64,
    /// `true` if the peer's last report matches this server's current list and echoes this server's
    /// current revision.
    agrees: bool,
    /// `true` if the peer takes part in a bootstrap with the same addresses.
    has_same_addresses: bool,
    /// Whether the peer belongs to a cluster, or `None` if it has not reported yet.
    has_cluster: Option<bool>,
    /// Whether the peer waits for its backup target. `None` unless the peer has reported that it is
    /// an initial member without a cluster.
    awaits_backup: Option<bool>,
}

impl Bootstrap {
    /// Creates the state of a new server, given the addresses of the initial members. The server does
    /// not take part before [`Self::set_part`] says so.
    #[must_use]
    pub fn new(own: InitialMember, list: &[String]) -> Self {
        let mut list: BTreeMap<String, Option<u128>> =
            list.iter().map(|address| (address.clone(), None)).collect();
        if let Some(incarnation) = list.get_mut(&own.address) {
            *incarnation = Some(own.incarnation);
        }
        Self {
            own,
            list,
            takes_part: false,
            awaits_backup: false,
            revision: 1,
            links: BTreeMap::new(),
            formed: None,
            left_out: None,
            was_bootstrapped_here: false,
            reported: BTreeSet::new(),
        }
    }

    /// Sets whether this server takes part, and whether its backup target keeps it from forming a
    /// cluster. A server that lists only itself forms the cluster as soon as it may.
    pub fn set_part(&mut self, takes_part: bool, awaits_backup: bool, out: &mut Vec<Output>) {
        let is_same = (self.takes_part, self.awaits_backup) == (takes_part, awaits_backup);
        if self.formed.is_some() || is_same {
            return;
        }
        (self.takes_part, self.awaits_backup) = (takes_part, awaits_backup);
        self.begin_revision(out);
        self.form_if_agreed(out);
    }

    /// Returns `true` if another server takes part in a bootstrap with the same addresses, and none has
    /// reported that the cluster exists already.
    pub(super) fn is_peer_bootstrapping(&self) -> bool {
        self.left_out.is_none() && self.links.values().any(|link| link.has_same_addresses)
    }

    /// Returns why a running cluster has no place for this server, in the cases in which etcd exits.
    pub(super) fn describe_exclusion(&self) -> Option<String> {
        match &self.left_out.as_ref()?.1 {
            taken @ Obstacle::Replaced { .. } => {
                Some(format!("this member has already been bootstrapped: {taken}"))
            }
            // The other server may run on a leftover directory, and take part once that is gone.
            _ if self.takes_part && !self.was_bootstrapped_here => None,
            other => Some(format!("{other}, which has no member at {}", self.own.address)),
        }
    }

    /// Returns `true` if the peer on `connection` has sent a report.
    pub(super) fn has_report(&self, connection: ConnectionId) -> bool {
        self.links.get(&connection).is_some_and(|link| link.has_cluster.is_some())
    }

    /// Returns `true` if this server is an initial member, and all the others are connected and
    /// report that they have no data either.
    pub(super) fn are_all_new(&self) -> bool {
        let is_new = |address| self.links_to(address).any(|link| link.awaits_backup.is_some());
        self.formed.is_none() && self.takes_part && self.addresses_to_dial().all(is_new)
    }

    fn links_to(&self, address: &str) -> impl Iterator<Item = &BootstrapConnection> {
        self.links.values().filter(move |link| link.initial_member.address == address)
    }

    /// Returns another initial member whose backup target keeps the cluster from being formed, if
    /// all members are present and this server is ready.
    pub(super) fn peer_awaiting_backup(&self) -> Option<&str> {
        if self.awaits_backup || !self.are_all_new() {
            return None;
        }
        self.addresses_to_dial()
            .find(|peer| self.links_to(peer).any(|link| link.awaits_backup == Some(true)))
    }

    /// Returns a number that identifies the data directories of the initial members.
    pub(super) fn list_fingerprint(&self) -> u64 {
        self.list.values().flatten().fold(0, |sum, incarnation| sum ^ *incarnation as u64)
    }

    /// Returns the addresses of all other initial members, which this server must dial.
    pub fn addresses_to_dial(&self) -> impl Iterator<Item = &str> {
        self.list.keys().map(String::as_str).filter(|address| *address != self.own.address)
    }

    /// Returns the addresses of the initial members that are not connected. If all are connected,
    /// returns those that have not agreed on the list yet.
    fn unfinished_initial_members(&self) -> Vec<&str> {
        let absent: Vec<_> =
            self.addresses_to_dial().filter(|at| self.links_to(at).count() == 0).collect();
        if !absent.is_empty() {
            return absent;
        }
        self.addresses_to_dial().filter(|at| !self.links_to(at).any(|link| link.agrees)).collect()
    }

    /// Returns a notice that says what this server is waiting for: other initial members, or being
    /// added to a cluster. Returns `None` once the server is a member.
    #[must_use]
    pub fn waiting_notice(&self) -> Option<Notice> {
        if self.formed.is_some() {
            return None;
        }
        if let Some((_, obstacle @ Obstacle::NotMember { address, member })) = &self.left_out
            && self.takes_part
            && !self.was_bootstrapped_here
        {
            let text = format!(
                "{obstacle}; if that cluster is left over from an earlier start, stop its server and \
                 move its data directory aside; otherwise this server is waiting to be added"
            );
            return Some(Notice::ChangeNeeded { text, remedy: Remedy::add(address, member) });
        }
        // A server that does not take part was started in order to be added, so it is no
        // surprise that the cluster does not know it.
        if let Some((_, obstacle)) = &self.left_out
            && (self.takes_part || matches!(obstacle, Obstacle::Replaced { .. }))
        {
            return Some(obstacle.operator_notice());
        }
        if !self.takes_part {
            let list: Vec<&str> = self.addresses_to_dial().collect();
            let members = if list.is_empty() { "ADDRESS".into() } else { list.join(",") };
            return Some(Notice::AwaitsAddition(Remedy::add(&self.own.address, &members)));
        }
        if self.awaits_backup && self.are_all_new() {
            return Some(Notice::Fact("checking the backup target for a backup".into()));
        }
        let count = self.list.len();
        let majority = count / 2 + 1;
        let quorum = if count == 2 {
            "a quorum also needs both members".to_owned()
        } else {
            format!("any {majority} of {count} are a quorum")
        };
        Some(Notice::Fact(format!(
            "waiting for {} (bootstrap needs all initial members; after that, {quorum})",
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

        let initial_member = peer.clone();
        let link = BootstrapConnection {
            initial_member,
            seen: 0,
            agrees: false,
            has_same_addresses: false,
            has_cluster: None,
            awaits_backup: None,
        };
        self.links.insert(connection, link);
        if !self.update_list(&peer, out) {
            self.send_report(connection, out);
        }
    }

    /// Lists `peer` as the server at its address. Returns `true` if that changed the list, which has
    /// then been sent to all servers.
    fn update_list(&mut self, peer: &InitialMember, out: &mut Vec<Output>) -> bool {
        let Some(listed) = self.list.get_mut(&peer.address) else { return false };
        if self.formed.is_some() || *listed == Some(peer.incarnation) {
            return false;
        }
        *listed = Some(peer.incarnation);
        self.begin_revision(out);
        true
    }

    /// Announces a change of the list or of `awaits_backup`.
    fn begin_revision(&mut self, out: &mut Vec<Output>) {
        // The peers agreed to the previous revision, so they must all agree again.
        self.revision += 1;
        for link in self.links.values_mut() {
            link.agrees = false;
        }
        self.send_report_to_all(out);
    }

    /// Handles another server's bootstrap report.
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
        (link.awaits_backup, link.agrees, link.has_same_addresses) = (None, false, false);
        link.has_cluster = Some(matches!(view, View::Formed(..)));
        match view {
            View::Gathering { revision, seen, initial_members, awaits_backup } => {
                let is_new = link.seen != revision;
                link.seen = revision;
                link.awaits_backup = Some(awaits_backup);
                link.agrees =
                    initial_members == self.list && !awaits_backup && seen == self.revision;
                link.has_same_addresses = initial_members.keys().eq(self.list.keys());
                if !link.has_same_addresses {
                    let ours = self.list.keys().cloned().collect();
                    let theirs = initial_members.into_keys().collect();
                    self.report_obstacle(Obstacle::DifferentLists { peer, ours, theirs }, out);
                }
                if is_new {
                    // The peer cannot form the cluster until its new revision is echoed.
                    self.send_report(connection, out);
                }
                self.form_if_agreed(out);
            }
            View::Formed(formed, address_use) => {
                self.adopt_formed_cluster(peer, formed, address_use, out)
            }
            View::Joining => {}
        }
        let is_empty = |address| self.links_to(address).any(|it| it.has_cluster == Some(false));
        if self.addresses_to_dial().all(is_empty) && self.addresses_to_dial().next().is_some() {
            self.left_out = None;
        }
    }

    /// Handles a closed connection. The last report on that connection no longer counts as
    /// agreement.
    pub fn handle_closed_connection(&mut self, connection: ConnectionId, out: &mut Vec<Output>) {
        let Some(closed) = self.links.remove(&connection) else { return };
        // A misconfigured server may have claimed the address of one that is still connected.
        let address = closed.initial_member.address;
        let connected = self.links.values().map(|link| &link.initial_member);
        let mut remaining = connected.filter(|member| member.address == address);
        let listed = self.list.get(&address).copied().flatten();
        if !remaining.clone().any(|member| Some(member.incarnation) == listed)
            && let Some(peer) = remaining.next_back().cloned()
        {
            self.update_list(&peer, out);
        }
    }

    /// Adopts a formed cluster if this server is one of its initial members. Otherwise reports why
    /// this server cannot be part of it.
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
            self.was_bootstrapped_here =
                formed.initial_members.iter().any(|it| it.address == self.own.address);
            self.report_obstacle(obstacle, out);
        }
    }

    /// Forms the cluster if every other initial member has reported the same list as this server on
    /// a live connection, and has echoed this server's current revision.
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
        let may_form = self.takes_part && !self.awaits_backup && self.formed.is_none();
        if may_form && initial_members.contains(&self.own) {
            let cluster = cluster_id(&initial_members);
            self.form_cluster(Formed { cluster, initial_members }, out);
        }
    }

    /// Records that the cluster is formed, and notifies the other initial members.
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

    /// Sends this server's report on one connection. The report contains the formed cluster if
    /// there is one, and otherwise the list of initial members.
    fn send_report(&self, connection: ConnectionId, out: &mut Vec<Output>) {
        let Some(link) = self.links.get(&connection) else {
            return;
        };
        let view = if let Some(formed) = &self.formed {
            let peer = &link.initial_member;
            let mut members = formed.initial_members.iter();
            let is_taken = members.any(|member| member.address == peer.address && member != peer);
            View::Formed(formed.clone(), AddressUse { is_taken, at: Index(0) })
        } else if self.takes_part {
            let (initial_members, awaits_backup) = (self.list.clone(), self.awaits_backup);
            View::Gathering {
                revision: self.revision,
                seen: link.seen,
                initial_members,
                awaits_backup,
            }
        } else {
            View::Joining
        };
        let InitialMember { address, incarnation } = self.own.clone();
        out.push(Output::Send(connection, Report { address, incarnation, view }));
    }

    /// Reports an obstacle, unless it has been reported before.
    fn report_obstacle(&mut self, obstacle: Obstacle, out: &mut Vec<Output>) {
        if self.reported.insert(obstacle.clone()) {
            out.push(Output::Obstacle(obstacle));
        }
    }
}

impl Obstacle {
    /// Returns the notice that explains this obstacle to the operator.
    #[must_use]
    pub fn operator_notice(&self) -> Notice {
        match self {
            Self::DifferentLists { .. } => Notice::Warning(format!(
                "{self}; restart the server that has the wrong list (-c, --cluster or \
                 --initial-cluster); the others keep waiting"
            )),
            Self::AddressClash { .. } => {
                Notice::Warning(format!("{self}; give each server its own address"))
            }
            Self::WrongHash { .. } => Notice::Warning(self.to_string()),
            Self::Replaced { address, member } => Notice::ChangeNeeded {
                text: format!(
                    "{self}; restart with that directory if it still exists; waiting to be replaced"
                ),
                remedy: Remedy::replace(address, address, member),
            },
            Self::NotMember { address, member } => Notice::ChangeNeeded {
                text: format!("{self}; waiting to be added"),
                remedy: Remedy::add(address, member),
            },
        }
    }
}
