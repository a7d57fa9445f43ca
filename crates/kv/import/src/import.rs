//! The protocol by which the members of a stopped etcd cluster agree on the data to import.
//!
//! Each member has its own etcd log, and some are more recent than others. The new cluster must start
//! from a log that has every acknowledged write, and it must never serve while etcd still can. Raft
//! cannot make this decision, because the members need their initial state before they have a log.
//!
//! The protocol is a two-phase commit without a coordinator. Each member repeatedly polls the
//! [`Status`] of all the others and passes the responses to [`next_step`]. A member makes each
//! [`Stage`] durable before reporting it.
//!
//! 1. Each member publishes an [`Offer`], which describes its etcd files. The most up-to-date log
//!    wins, as in an election (section 5.4.1 of the Raft paper). The resulting [`Plan`] includes every
//!    voter that the winner's log lists. Learners are left out.
//! 2. Each member of the plan *prepares*: it imports the winner's database and log into a directory
//!    next to etcd's. etcd could still be restarted.
//! 3. Once all have prepared, each one *moves* etcd's files away. etcd can no longer start on that
//!    member.
//! 4. Once all have moved, each one starts serving.
//!
//! A directory that `etcdutl` has restored needs none of this, because all members have the same data,
//! and etcd has never served it. Each member imports it alone ([`Plan::restored`]).
//!
//! A plan lists the offers of its members, and an offer that has changed never returns. So once one
//! offer has changed, the plan is *dead*, and it is safe to abandon it. A member that wants to leave a
//! live plan first *withdraws*, which changes its offer.
//!
//! # Example
//!
//! ```text
//! member   database up to   log up to
//! A        index 41         index 42 of term 3
//! B        index 40         index 44 of term 3
//! C        index 38         index 45 of term 2
//! ```
//!
//! B's log wins. A and C download B's database and entries 41 to 44, and all three prepare.
//!
//! Suppose that A then moves, but the operator restarts etcd on B and C, and etcd accepts more
//! writes. That changes the offers of B and C, so the plan is dead. When B and C rejoin the import, A
//! sees their new offers and moves etcd's files back. All three then agree on a new plan.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use raftwright::Address;
use serde::{Deserialize, Serialize};

/// A member's description of its etcd data directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The etcd cluster ID.
    pub cluster: u64,
    /// The etcd member ID.
    pub member: u64,
    /// The member's address in the new cluster.
    pub address: String,
    /// A random number, which the member keeps across restarts only while it has prepared a plan.
    pub attempt: u64,
    /// Index of the last log entry that etcd applied to the database.
    pub consistent_index: u64,
    /// Term of the last log entry.
    pub last_term: u64,
    /// Index of the last log entry.
    pub last_index: u64,
    /// Hash of the data in the database.
    pub content: u128,
    /// Hash of the log entries after `consistent_index`.
    pub tail: u128,
    /// Whether the directory was created by a snapshot restore and etcd has not run on it since.
    pub is_restored: bool,
    /// Whether the `CORRUPT` alarm is active at the end of the log.
    pub has_corrupt_alarm: bool,
    /// The cluster members at the end of the log, by member ID.
    pub members: BTreeMap<u64, Listed>,
}

/// An entry in etcd's member list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Listed {
    /// The addresses from the member's peer URLs.
    pub addresses: Vec<String>,
    /// Whether the member is a learner (a non-voting member).
    pub is_learner: bool,
}

/// The decision on which the members must agree: whose data to import, and who takes part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The offer whose database and log every member imports.
    pub winner: Offer,
    /// The offers of the new cluster's initial members, sorted by member ID.
    pub offers: Vec<Offer>,
    /// Whether revision numbers continue where etcd stopped. This is true only if no write can be
    /// missing. Otherwise the revision jumps ahead, as after a restore.
    pub keeps_revisions: bool,
}

/// A member's progress through the protocol.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// The member has only read etcd's files.
    Offered,
    /// The member has written all files for the new cluster, next to etcd's files.
    Prepared(Plan),
    /// The member has swapped etcd's files for the new ones.
    Moved(Plan),
}

/// The status that a member reports to the other members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The description of the member's etcd files.
    pub offer: Offer,
    /// The member's progress.
    pub stage: Stage,
}

/// What a member has learned in one round of polling. The round must have started after the member
/// reached its current status.
#[derive(Clone, Debug, Default)]
pub struct Round {
    /// The statuses of the other members that have responded.
    pub statuses: Vec<Status>,
    /// Whether a server is already running as a member of the cluster that this member has prepared.
    pub peer_is_serving: bool,
}

/// The next action for a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Poll again, because these members have not responded or have not reached the required stage.
    /// The list is empty if this member is not a voter, so that the others import without it.
    Wait(BTreeMap<u64, Listed>),
    /// Enter [`Stage::Prepared`].
    Prepare(Box<Plan>),
    /// Durably return to [`Stage::Offered`], with a new [`Offer::attempt`].
    Withdraw,
    /// Enter [`Stage::Moved`].
    Move,
    /// Move etcd's files back, which returns to [`Stage::Prepared`].
    MoveBack,
    /// Start as a member of the new cluster.
    Serve,
}

/// The reason why the members' directories cannot be imported safely. The strings in the variants
/// are member addresses.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages describe the variants")]
pub enum Conflict {
    #[error(
        "{0} has applied log entries that no majority of the members has, so it may have missed a \
         restore"
    )]
    OtherHistory(String),
    #[error(
        "etcd on {0} has an active CORRUPT alarm: either the data of etcd's members differs, or a \
         client has fenced this cluster"
    )]
    Corrupt(String),
}

/// The statuses of this member and of those that have responded, by member ID.
type Statuses<'a> = BTreeMap<u64, &'a Status>;

/// Decides the next action for the member whose status is `own`.
///
/// # Errors
/// Returns a [`Conflict`] if the directories cannot be imported as they are. In that case, this
/// member's etcd files are still in their original location.
pub fn next_step(own: &Status, round: &Round) -> Result<Step, Conflict> {
    // The only voter of a cluster cannot be behind. If other servers claim to be voters, their data
    // dates from before a `--force-new-cluster`, so ignore their offers.
    let is_relevant = |other: &&Status| {
        let Offer { cluster, is_restored, .. } = other.offer;
        // A restore can reuse etcd's IDs, but begins another cluster.
        cluster == own.offer.cluster && !is_restored && !own.offer.is_only_voter()
    };
    let others = round.statuses.iter().filter(is_relevant);
    let all: Statuses<'_> = others.chain([own]).map(|it| (it.offer.member, it)).collect();

    match &own.stage {
        // A serving member no longer reports a status, but it only started serving after it saw that
        // all members had moved.
        Stage::Moved(_) if round.peer_is_serving => Ok(Step::Serve),
        Stage::Moved(plan) => {
            if plan.is_dead(&all) {
                return Ok(Step::MoveBack);
            }
            let has_moved = |stage: &Stage| matches!(stage, Stage::Moved(it) if it == plan);
            Ok(plan.wait_for(&all, has_moved).unwrap_or(Step::Serve))
        }
        Stage::Prepared(plan) if !plan.is_dead(&all) => Ok(step_after_prepare(plan, &all)),
        Stage::Prepared(_) | Stage::Offered => {
            let plan = match elect(&all) {
                Ok(plan) => plan,
                Err(missing) => return Ok(Step::Wait(missing)),
            };
            plan.check()?;
            let is_needed = plan.offers.contains(&own.offer);
            Ok(if is_needed { Step::Prepare(Box::new(plan)) } else { Step::Wait(BTreeMap::new()) })
        }
    }
}

/// Decides the next action for a member that has prepared a live plan.
fn step_after_prepare(plan: &Plan, all: &Statuses<'_>) -> Step {
    // A learner or a removed member can have the winning log, but nobody waits for it. If only some
    // voters saw it, they have prepared different plans, which block each other.
    let mut prepared = plan.offers.iter().filter_map(|it| all.get(&it.member)?.stage.plan());
    if prepared.any(|other| other != plan && !other.is_dead(all)) {
        return Step::Withdraw;
    }
    plan.wait_for(all, |stage| stage.plan() == Some(plan)).unwrap_or(Step::Move)
}

/// Returns the plan for the most up-to-date log, or else the voters that have yet to respond.
///
/// The winner's member list may be outdated, or end with a change that was never committed. That is
/// safe, because etcd changes one member at a time: it cannot have committed an entry that the winner
/// lacks without one of the listed voters, whose log would then have won.
fn elect(all: &Statuses<'_>) -> Result<Plan, BTreeMap<u64, Listed>> {
    // Among equal logs, prefer the one that leaves the fewest entries to apply.
    let rank = |it: &&Offer| (it.last_term, it.last_index, it.consistent_index, Reverse(it.member));
    let winner = all.values().map(|status| &status.offer).max_by_key(rank);
    let winner = winner.expect("the statuses include this member's");

    let mut offers = Vec::new();
    let mut missing = BTreeMap::new();
    for (id, voter) in winner.voters() {
        match all.get(&id) {
            Some(status) => offers.push(status.offer.clone()),
            None => missing.extend([(id, voter.clone())]),
        }
    }
    if offers.is_empty() || !missing.is_empty() {
        return Err(missing);
    }
    Ok(Plan { winner: winner.clone(), offers, keeps_revisions: true })
}

impl Offer {
    /// Returns the voting members, with their IDs.
    pub fn voters(&self) -> impl Iterator<Item = (u64, &Listed)> {
        self.members.iter().filter(|(_, it)| !it.is_learner).map(|(id, it)| (*id, it))
    }

    fn is_only_voter(&self) -> bool {
        self.voters().map(|(id, _)| id).eq([self.member])
    }
}

impl Stage {
    /// Returns the plan that the member has prepared.
    #[must_use]
    pub const fn plan(&self) -> Option<&Plan> {
        match self {
            Self::Offered => None,
            Self::Prepared(plan) | Self::Moved(plan) => Some(plan),
        }
    }
}

impl Plan {
    /// Returns a plan for a new single-member cluster, for use when the other members are lost.
    ///
    /// # Errors
    /// Returns a [`Conflict`] if the member's directory cannot be imported as it is.
    pub fn alone(own: &Offer) -> Result<Self, Conflict> {
        // If there were other voters, they may have had writes that this one lacks.
        let keeps_revisions = !own.is_restored && own.is_only_voter();
        let winner = Offer { members: [(own.member, Listed::default())].into(), ..own.clone() };
        let plan = Self { winner, offers: vec![own.clone()], keeps_revisions };
        plan.check()?;
        Ok(plan)
    }

    /// Returns the plan for a directory that `etcdutl` has restored. It is the same on all members that
    /// were restored from the same snapshot with the same flags, so they need not meet, and a majority
    /// is enough to serve.
    #[must_use]
    pub fn restored(own: &Offer) -> Self {
        let Offer { cluster, content, .. } = *own;
        let common = Offer { cluster, content, is_restored: true, ..Offer::default() };
        let mut offers = Vec::new();
        for (member, listed) in own.voters() {
            let parsed = listed.addresses.iter().filter_map(|address| address.parse().ok());
            // The only member may have another address than etcd had, or a Unix socket.
            let address = match Address::any_of(parsed) {
                Some(address) if !own.is_only_voter() => address.to_string(),
                _ => own.address.clone(),
            };
            offers.push(Offer { member, address, ..common.clone() });
        }
        Self { winner: common, offers, keeps_revisions: false }
    }

    /// Returns `false` for a plan that only a majority of the voters has agreed on, which version
    /// 0.5.0 may have left on disk.
    #[must_use]
    pub fn has_every_voter(&self) -> bool {
        self.offers.len() == self.winner.voters().count()
    }

    /// Returns `true` if one of the plan's offers has changed, so that it can never complete.
    fn is_dead(&self, all: &Statuses<'_>) -> bool {
        self.offers.iter().any(|it| all.get(&it.member).is_some_and(|now| now.offer != *it))
    }

    /// Returns a [`Step::Wait`] for the plan's members that are not ready, or `None` if all are.
    fn wait_for(&self, all: &Statuses<'_>, is_ready: impl Fn(&Stage) -> bool) -> Option<Step> {
        let mut missing = BTreeMap::new();
        for Offer { member, address, .. } in &self.offers {
            if !all.get(member).is_some_and(|status| is_ready(&status.stage)) {
                let addresses = vec![address.clone()];
                missing.insert(*member, Listed { addresses, is_learner: false });
            }
        }
        if missing.is_empty() { None } else { Some(Step::Wait(missing)) }
    }

    /// Checks that importing the winner's data is safe.
    fn check(&self) -> Result<(), Conflict> {
        let winner = &self.winner;
        // Each entry that the winner has applied was committed, so at most half of the voters can
        // lack it, even if that entry changed the members. A restore resets the indexes, so a winner
        // that missed a restore fails this check.
        let lacking = self.offers.iter().filter(|it| it.last_index < winner.consistent_index);
        if 2 * lacking.count() > winner.voters().count() {
            return Err(Conflict::OtherHistory(winner.address.clone()));
        }

        if winner.has_corrupt_alarm && !winner.is_restored {
            return Err(Conflict::Corrupt(winner.address.clone()));
        }
        Ok(())
    }
}
