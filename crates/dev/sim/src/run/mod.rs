//! Executes one simulation run: a fault phase, followed by a recovery phase in which the cluster
//! must become fully available again, and by the final checks.

mod forgetful_disk;
mod health;
pub(crate) mod recovery;
pub(crate) mod shrink;
mod slow_not_down;
mod state_files;
mod stuck_leader;

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::{any::Any, collections::BTreeMap};

use crate::checkers::Violation;
use crate::cluster::Cluster;
use crate::faults::RunSettings;
use crate::plan::{Plan, Reach, Storage};
use crate::schedule::{InjectedFault, Schedule};
use crate::trace::TraceLine;
use crate::world::random::random_stream;

/// The result of a run in which no checker found a violation.
#[derive(Clone, Debug, Default)]
pub struct RunReport {
    /// The fault schedule that was used.
    pub schedule: Schedule,
    /// The amount of disk corruption that was allowed.
    pub storage: Storage,
    /// Kind of network.
    pub reach: Reach,
    /// Number of events: wake-ups of servers and clients, and scheduled events.
    pub events: u64,
    /// Number of initial members.
    pub members: usize,
    /// Number of faults that were due, including skipped ones. All fault numbers are below this
    /// value.
    pub due: u32,
    /// The faults that were injected.
    pub faults: Vec<InjectedFault>,
    /// Number of faults of each kind.
    pub kinds: BTreeMap<&'static str, u64>,
    /// Length of the run, in virtual milliseconds.
    pub time: u64,
    /// Number of committed entries.
    pub committed: usize,
    /// Number of acknowledged writes.
    pub acknowledged: usize,
    /// Recovery time: the milliseconds from the end of all faults until every member had accepted a
    /// write. Zero if the run does not require recovery, for example with [`Storage::Exceeded`].
    pub recovered_after: u64,
    /// How often each probe was reached, by name. A probe is a rare situation that the simulator
    /// counts.
    pub probes: BTreeMap<&'static str, u64>,
    /// Trace of the run, if it was requested.
    pub trace: Vec<TraceLine>,
    /// Hash of all events in the run. Equal plans produce equal hashes.
    pub hash: u128,
}

/// A run that ended with a violation.
#[derive(Clone, Debug)]
pub struct RunFailure {
    /// The violation.
    pub violation: Violation,
    /// Time of the violation, in virtual milliseconds.
    pub time: u64,
    /// Planned length of the fault phase, in virtual milliseconds.
    pub length: u64,
    /// Number of initial members.
    pub members: usize,
    /// The faults that were injected.
    pub faults: Vec<InjectedFault>,
    /// Trace up to the violation, if it was requested.
    pub trace: Vec<TraceLine>,
}

/// Executes the run that `plan` describes, and records its trace if `tracing` is set.
///
/// # Errors
/// Returns the first violation that a checker found. A panic is caught and reported as a violation
/// of the checker `panic`.
pub fn run(plan: &Plan, tracing: bool) -> Result<RunReport, Box<RunFailure>> {
    let mut cluster = Cluster::new(plan, RunSettings::draw(plan), tracing);
    let ran = catch_unwind(AssertUnwindSafe(|| run_cluster(&mut cluster)));
    let recovered_after = ran.unwrap_or_else(|panic| {
        cluster.world.checkers.fail("panic", panic_text(&*panic));
        0
    });

    let world = &mut cluster.world;
    if let Some(violation) = world.checkers.violation().cloned() {
        return Err(Box::new(RunFailure {
            violation,
            time: world.time().0,
            length: world.settings.fault_phase,
            members: world.settings.initial_members,
            faults: std::mem::take(&mut world.injected_faults.done),
            trace: world.checkers.observer.take_trace(),
        }));
    }

    let hash = cluster.trace_hash();
    let world = &mut cluster.world;
    let reached = world.checkers.observer.reached.iter().chain(&world.network.counted);
    let probes = reached
        .map(|(probe, count)| (probe.name(), *count))
        .chain(world.checkers.backups.reached.clone())
        .collect();
    Ok(RunReport {
        schedule: world.settings.schedule,
        storage: world.settings.storage,
        reach: world.settings.reach,
        events: world.events,
        members: world.settings.initial_members,
        due: world.injected_faults.due,
        faults: std::mem::take(&mut world.injected_faults.done),
        kinds: std::mem::take(&mut world.injected_faults.kinds),
        time: world.time().0,
        committed: world.checkers.committed_count(),
        acknowledged: world.checkers.acknowledged_count(),
        recovered_after,
        probes,
        trace: world.checkers.observer.take_trace(),
        hash,
    })
}

/// Returns the message of a caught panic.
fn panic_text(panic: &dyn Any) -> String {
    if let Some(text) = panic.downcast_ref::<String>() {
        text.clone()
    } else if let Some(text) = panic.downcast_ref::<&str>() {
        (*text).to_owned()
    } else {
        "panic without a message".to_owned()
    }
}

/// Runs the fault phase. Extends the phase beyond its planned length if the run has not had its
/// minimum number of events yet.
fn run_with_faults(cluster: &mut Cluster) {
    let (begin, t) = (cluster.world.time(), cluster.world.settings.t);
    // Stop extending the phase at this length, no matter how few events there were.
    let fault_phase_max = 60 * t;
    cluster.copy_cluster_sometimes();
    cluster.run_until(cluster.world.time().max(begin + cluster.world.settings.fault_phase));
    while cluster.world.events < cluster.world.settings.events_min
        && cluster.world.settings.fault_phase < fault_phase_max
        && cluster.world.checkers.violation().is_none()
    {
        cluster.world.settings.fault_phase += t / 10;
        cluster.run_until(begin + cluster.world.settings.fault_phase);
    }
}

/// Runs the fault phase, the recovery phase and the final checks. Returns the recovery time in
/// milliseconds, or 0 if the run does not require recovery.
fn run_cluster(cluster: &mut Cluster) -> u64 {
    match cluster.world.settings.schedule {
        Schedule::SlowNotDown if cluster.world.settings.storage == Storage::Tolerated => {
            cluster.run_slowly()
        }
        _ => run_with_faults(cluster),
    }

    cluster.end_all_faults();
    if cluster.world.settings.storage == Storage::Exceeded {
        cluster.run_without_recovery_check();
        return 0;
    }
    // In a short run, the regular clients stop sending requests here. The final writes through all
    // members prove recovery just as well without them, and finish sooner.
    cluster.resting |= cluster.world.plan.short;
    if cluster.had_wrong_state() && !cluster.resync_wrong_states() {
        cluster.run_without_recovery_check();
        return 0;
    }

    let recovery_start = cluster.world.time();
    let time_limit = cluster.recovery_timeout();
    let until = cluster.wait_for_agreement(time_limit);
    cluster.write_through_all_members(until);
    let recovered_after = cluster.world.time() - recovery_start;

    cluster.finish_and_compare_members();
    if cluster.world.settings.last_blackout {
        cluster.test_last_power_cut();
    }
    cluster.check_past_of_members();
    cluster.wait_for_end_of_leases();
    cluster.test_stuck_leader();
    cluster.check_backup();
    cluster.test_corruption_on_all_members();
    cluster.check_no_file_leaks();
    cluster.inspect_disks();
    // Each of these tests needs an intact cluster, and only the test of health leaves one behind.
    let forgets = random_stream(cluster.world.plan.seed, "forgetful disk", 0).below(2) == 1;
    if forgets && let Some(roles) = cluster.choose_forgetful_roles() {
        cluster.test_forgetful_disk(roles);
    } else {
        cluster.test_health();
        if let Some([_, follower, _]) = cluster.choose_forgetful_roles() {
            cluster.test_rolled_back_disk(follower);
        }
    }
    recovered_after
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::faults::{SEGMENT_BYTES_MIN, T};
    use crate::network::Delays;

    /// Returns the settings for three members without faults.
    fn quiet_settings() -> RunSettings {
        RunSettings {
            t: T,
            heartbeat: T / 10,
            dial_timeout: T,
            initial_members: 3,
            starts_within: 1,
            clients: 4,
            think_every: T / 5,
            fault_every: T,
            delays: Delays::WITHOUT_FAULTS,
            sync: 3,
            segment_bytes_max: SEGMENT_BYTES_MIN,
            window: (300, 5000, 1),
            ..RunSettings::default()
        }
    }

    /// Returns how many milliseconds a cluster with slow event loops needs to recover after one
    /// member has missed 500 entries.
    fn catch_up(seed: u64, has_small_window: bool) -> u64 {
        let settings =
            RunSettings { input_delay_max: 50, tight: has_small_window, ..quiet_settings() };
        let mut cluster = Cluster::new(&Plan::of_seed(seed), settings, false);
        while cluster.world.checkers.committed_count() < 10 && cluster.run_briefly() {}
        cluster.dead.insert(0);
        cluster.stop_server(0, false);
        while cluster.world.checkers.committed_count() < 510 && cluster.run_briefly() {}
        cluster.dead.clear();
        let recovered_after = run_cluster(&mut cluster);
        assert_eq!(cluster.world.checkers.violation(), None, "seed {seed}");
        recovered_after
    }

    fn cluster_with_checkpoints(seed: u64) -> Cluster {
        let settings = RunSettings { has_files: true, chunk_bytes: 4096, ..quiet_settings() };
        let mut cluster = Cluster::new(&Plan::of_seed(seed), settings, false);
        while cluster.world.checkers.committed_count() < 100 && cluster.run_briefly() {}
        // The members need to agree only once no more faults are injected.
        cluster.end_all_faults();
        for host in 0..3 {
            cluster.write_checkpoint(host);
        }
        cluster
    }

    /// Two of three members find a corrupt file at the same time. If they stopped voting to wait
    /// for a snapshot, no quorum would be left to send one.
    #[test]
    fn a_majority_with_corrupt_files_repairs_them() {
        let mut repairs = 0;
        for seed in 0..2 {
            let mut cluster = cluster_with_checkpoints(seed);
            for host in 0..2 {
                let random = &mut random_stream(seed, "rot", host as u64);
                let record = cluster.corrupt_any_file(host, 0, random).expect("a value-log file");
                cluster.world.checkers.disk_corrupted(host, record);
            }
            cluster.wait_for_intact_disks(&[0, 1]);
            cluster.end_all_faults();
            cluster.finish_and_compare_members();
            assert_eq!(cluster.world.checkers.violation(), None, "seed {seed}");
            repairs += cluster.world.checkers.corruption_count();
        }
        assert!(repairs >= 2, "only {repairs} members have found their corrupt file");
    }

    /// Returns every other case, or all cases with `RAFT_TEST_FULL`.
    fn sample<T>(cases: impl IntoIterator<Item = T>) -> impl Iterator<Item = T> {
        cases.into_iter().step_by(if std::env::var_os("RAFT_TEST_FULL").is_some() { 1 } else { 2 })
    }

    #[test]
    fn files_that_all_running_members_lose_are_recreated() {
        use super::state_files::Loss;
        let losses = [(1, Loss::StateFiles), (2, Loss::Directory), (4, Loss::Ends)];
        let cases = [false, true].into_iter().flat_map(|is_idle| losses.map(|it| (it, is_idle)));
        for ((seed, loss), is_idle) in sample(cases) {
            let mut cluster = cluster_with_checkpoints(seed);
            if is_idle {
                // Without writes, no checkpoint replaces the files by chance.
                cluster.finish_and_compare_members();
            }
            cluster.lose_files_everywhere(&[0, 1, 2], loss);
            cluster.end_all_faults();
            cluster.wait_for_agreement(cluster.recovery_timeout());
            cluster.finish_and_compare_members();
            assert_eq!(cluster.world.checkers.violation(), None, "{loss:?}");
            let (found, expected) =
                (cluster.world.checkers.corruption_count(), 2 + u64::from(is_idle));
            assert!(found >= expected || matches!(loss, Loss::Directory), "{loss:?}: {found}");
        }
    }

    #[test]
    fn members_with_different_corruption_repair_each_other() {
        for seed in sample([0, 8]) {
            let mut cluster = cluster_with_checkpoints(seed);
            // As in a whole run, this test follows the comparison of the members.
            cluster.finish_and_compare_members();
            let random = &mut random_stream(seed, "rot", 0);
            cluster.corrupt_files_everywhere(&[0, 1, 2], random);
            cluster.end_all_faults();
            cluster.wait_for_agreement(cluster.recovery_timeout());
            cluster.finish_and_compare_members();
            assert_eq!(cluster.world.checkers.violation(), None, "seed {seed}");
        }
    }

    #[test]
    fn only_a_small_window_makes_a_long_backlog_slow() {
        for seed in sample(0..2) {
            let usual = catch_up(seed, false);
            assert!(usual < 5 * T, "seed {seed}: {usual} ms");
            let small = catch_up(seed, true);
            assert!(small > 10 * T, "seed {seed}: {small} ms");
        }
    }
}
