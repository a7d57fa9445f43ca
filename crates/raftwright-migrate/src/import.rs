//! The protocol by which the members of a stopped etcd cluster agree on the database to import.
//!
//! Each member has its own etcd database, and some may be more recent than others. All members must
//! start the new cluster from the most recent one, and the new cluster must never serve while etcd
//! still can. Raft cannot make this decision, because the members need their initial state before
//! they have a log.
//!
//! The protocol is a two-phase commit without a coordinator. Each member repeatedly polls the
//! [`Status`] of all the others and passes the responses to [`next_step`]. A member makes each
//! [`Stage`] durable before reporting it.
//!
//! 1. Each member publishes an [`Offer`], which describes its etcd files. From all the offers,
//!    every member computes the same [`Plan`]. It then *prepares*: it imports the chosen database
//!    into a directory next to etcd's. etcd could still be restarted.
//! 2. Once all members have prepared, each one *moves* etcd's files away. etcd can no longer start
//!    on that member.
//! 3. Once all members have moved, each one starts serving.
//!
//! # Example
//!
//! ```text
//! member   consistent_index   last_change
//! A        41                 42
//! B        42                 42
//! C        40                 40
//! ```
//!
//! B's database is the most recent, and no WAL contains a change beyond index 42. A and C therefore
//! download B's database, and all three prepare.
//!
//! Suppose that A then moves, but the operator restarts etcd on B and C, and etcd accepts more
//! writes. That permanently changes the offers of B and C, so the old plan can never complete. When
//! B and C rejoin the import, A sees their new offers and moves etcd's files back. All three then
//! agree on a new plan.

use std::cmp::Reverse;
use std::collections::BTreeMap;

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
    /// Modification time of the database, in nanoseconds since the Unix epoch. It distinguishes two
    /// restores of the same snapshot.
    pub written_at: u64,
    /// Index of the last log entry that etcd applied to the database.
    pub consistent_index: u64,
    /// Index of the last WAL entry that may change data or membership, whether or not it is
    /// committed. `u64::MAX` if the WAL cannot be read to its end.
    pub last_change: u64,
    /// Index of the last entry in the WAL.
    pub last_index: u64,
    /// Hash of the data in the database.
    pub content: u128,
    /// Whether the directory was created by a snapshot restore and etcd has not run on it since.
    pub is_restored: bool,
    /// Whether the `CORRUPT` alarm is active in the database.
    pub has_corrupt_alarm: bool,
    /// The cluster members according to the database, by member ID.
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

/// The decision on which all members must agree: which database to import, and who takes part.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The offer whose database every member imports.
    pub winner: Offer,
    /// The offers of all members, sorted by member ID.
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

/// The next action for a member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Poll again, because these members have not responded or have not reached the required stage.
    Wait(BTreeMap<u64, Listed>),
    /// Enter [`Stage::Prepared`].
    Prepare(Box<Plan>),
    /// Enter [`Stage::Moved`].
    Move,
    /// Move etcd's files back and start over.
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
        "etcd's WAL on {0} contains changes that are not in any member's database, or it ends in a \
         torn write"
    )]
    LaterChange(String),
    #[error("{restored} was restored from a snapshot, but {other} has older or newer etcd data")]
    PartlyRestored { restored: String, other: String },
    #[error(
        "{0} has applied log entries that no majority of the members has, so it may have missed a \
         restore"
    )]
    OtherHistory(String),
    #[error("{0} and {1} were restored from different snapshots")]
    DifferentSnapshots(String, String),
    #[error(
        "etcd's database on {0} has an active CORRUPT alarm: either the data of etcd's members \
         differs, or a cutover to a standby has fenced this cluster"
    )]
    Corrupt(String),
    #[error("etcd member {0:x} is a learner, and the import would make it a voter")]
    Learner(u64),
    #[error("this member is not in the member list of the newest database")]
    Removed,
}

/// Decides the next action for the member whose status is `own`.
///
/// `answers` are the statuses from one polling round, which must have started after the member
/// reached the status `own`. `peer_is_serving` is true if some server is already running as a
/// member of the cluster that this member has prepared.
///
/// # Errors
/// Returns a [`Conflict`] if the directories cannot be imported as they are. In that case, this
/// member's etcd files are still in their original location.
pub fn next_step(
    own: &Status,
    answers: &[Status],
    peer_is_serving: bool,
) -> Result<Step, Conflict> {
    let same_cluster = answers.iter().filter(|other| other.offer.cluster == own.offer.cluster);
    let all: BTreeMap<u64, &Status> =
        same_cluster.chain([own]).map(|status| (status.offer.member, status)).collect();
    if let Stage::Moved(plan) = &own.stage {
        return Ok(step_after_move(plan, &all, peer_is_serving));
    }

    // The only member of a cluster cannot be behind. If other servers claim to be members, their
    // data dates from before a `--force-new-cluster`, so ignore their offers.
    let is_alone = own.offer.members.keys().eq([&own.offer.member]);
    let candidates = all
        .values()
        .map(|status| &status.offer)
        .filter(|offer| !is_alone || offer.member == own.offer.member);
    // A database that does not list its own member dates from before the member was added or after
    // it was removed, so it cannot win.
    let listed = candidates.filter(|offer| offer.members.contains_key(&offer.member));
    // The most recent database wins, and the lowest member ID breaks ties. The winner's member list
    // determines who must take part.
    let winner = listed.max_by_key(|offer| (offer.consistent_index, Reverse(offer.member)));
    let Some(winner) = winner else { return Ok(Step::Wait(own.offer.members.clone())) };
    if let Some(wait) = wait_for(winner, &all, |_| true) {
        return Ok(wait);
    }

    if !winner.members.contains_key(&own.offer.member) {
        return Err(Conflict::Removed);
    }
    let offers = winner.members.keys().map(|id| all[id].offer.clone()).collect();
    let plan = Plan { winner: winner.clone(), offers, keeps_revisions: !winner.is_restored };
    plan.check()?;
    let is_prepared =
        |stage: &Stage| matches!(stage, Stage::Prepared(it) | Stage::Moved(it) if *it == plan);
    if !is_prepared(&own.stage) {
        return Ok(Step::Prepare(Box::new(plan)));
    }
    Ok(wait_for(winner, &all, is_prepared).unwrap_or(Step::Move))
}

/// Decides the next action for a member that has already moved etcd's files.
fn step_after_move(plan: &Plan, all: &BTreeMap<u64, &Status>, peer_is_serving: bool) -> Step {
    // A serving member no longer reports a status, but it only started serving after it saw that
    // all members had moved.
    if peer_is_serving {
        return Step::Serve;
    }
    // A changed offer means that etcd has run again on that member, so the plan can never complete.
    let has_changed = |offer: &Offer| all.get(&offer.member).is_some_and(|now| now.offer != *offer);
    if plan.offers.iter().any(has_changed) {
        return Step::MoveBack;
    }
    let has_moved = |stage: &Stage| matches!(stage, Stage::Moved(it) if it == plan);
    wait_for(&plan.winner, all, has_moved).unwrap_or(Step::Serve)
}

/// Returns a [`Step::Wait`] for the members in the winner's member list that are not ready, or
/// `None` if all of them are ready.
fn wait_for(
    winner: &Offer,
    all: &BTreeMap<u64, &Status>,
    is_ready: impl Fn(&Stage) -> bool,
) -> Option<Step> {
    let mut missing = winner.members.clone();
    missing.retain(|id, _| !all.get(id).is_some_and(|status| is_ready(&status.stage)));
    if missing.is_empty() { None } else { Some(Step::Wait(missing)) }
}

impl Plan {
    /// Returns a plan for a new single-member cluster, for use when the other members are lost.
    ///
    /// # Errors
    /// Returns a [`Conflict`] if the member's directory cannot be imported as it is.
    pub fn alone(own: &Offer) -> Result<Self, Conflict> {
        // If there were other members, they may have had writes that this one lacks.
        let keeps_revisions = !own.is_restored && own.members.keys().eq([&own.member]);
        let winner = Offer { members: [(own.member, Listed::default())].into(), ..own.clone() };
        let plan = Self { winner, offers: vec![own.clone()], keeps_revisions };
        plan.check()?;
        Ok(plan)
    }

    /// Checks that importing the winner's database is safe.
    fn check(&self) -> Result<(), Conflict> {
        let winner = &self.winner;
        if let Some((id, _)) = winner.members.iter().find(|(_, member)| member.is_learner) {
            return Err(Conflict::Learner(*id));
        }
        for offer in &self.offers {
            let address = offer.address.clone();
            // Either all members or none must have been restored. A restore can reuse the old
            // cluster's IDs, so a member that was not restored could win with its higher index and
            // undo the restore.
            match (offer.is_restored, winner.is_restored) {
                (true, false) => {
                    let other = winner.address.clone();
                    return Err(Conflict::PartlyRestored { restored: address, other });
                }
                (false, true) => {
                    let restored = winner.address.clone();
                    return Err(Conflict::PartlyRestored { restored, other: address });
                }
                (true, true) if offer.content != winner.content => {
                    return Err(Conflict::DifferentSnapshots(winner.address.clone(), address));
                }
                _ => {}
            }
        }

        // No WAL may contain a change that the winner lacks. Even an entry beyond that WAL's commit
        // index may have been acknowledged to a client.
        let is_ahead = |offer: &&Offer| offer.last_change > winner.consistent_index;
        if let Some(offer) = self.offers.iter().find(is_ahead) {
            return Err(Conflict::LaterChange(offer.address.clone()));
        }

        // Each entry that the winner applied was committed, so a majority of the WALs must reach
        // its index. A restore resets the indexes, so a winner that missed a restore fails this
        // check.
        let witnesses = self.offers.iter().filter(|it| it.last_index >= winner.consistent_index);
        if 2 * witnesses.count() <= self.offers.len() {
            return Err(Conflict::OtherHistory(winner.address.clone()));
        }

        match self.offers.iter().find(|offer| offer.has_corrupt_alarm && !offer.is_restored) {
            Some(offer) => Err(Conflict::Corrupt(offer.address.clone())),
            None => Ok(()),
        }
    }
}
