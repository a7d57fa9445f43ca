//! Kinds and frequency of the faults in a run. They are drawn from the seed, so that some runs have
//! one kind of fault only, and others have all of them together.

pub(crate) mod disk;
mod limits;
pub(crate) mod unknown_peer;
mod wrong_state;

use raftwright_core::Random;
use raftwright_protocol::fill;
use raftwright_server::replica::SnapshotLimits;

use crate::network::Delays;
use crate::plan::{EVENTS_MIN, Plan, Reach, Storage};
use crate::schedule::{PartitionShape, Schedule};
use crate::world::random::{pick, random_stream};

/// Election timeout T on a local network, in milliseconds.
pub(crate) const T: u64 = 1000;

/// Election timeouts on a wide-area network, in milliseconds.
const WIDE: [u64; 3] = [2000, 3000, 5000];

/// One run in this many has a wide-area network, unless the plan chooses the network.
const WIDE_ONE_IN: u64 = 8;

/// Smallest size of a log segment, in bytes.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 32 * 1024;

/// One run in this many of [`Schedule::Random`] has more damage than a cluster survives, unless the
/// plan chooses the damage.
const EXCEEDED_ONE_IN: u64 = 16;

/// One run in this many has writes with idempotency keys.
const KEYS_ONE_IN: u64 = 5;

/// One run in this many has leases.
const LEASES_ONE_IN: u64 = 4;

/// One run in this many has clients that compact the history.
const COMPACTIONS_ONE_IN: u64 = 8;

/// One run in this many has a user with limited rights.
const USERS_ONE_IN: u64 = 6;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// A process is killed, and started again later.
    Kill,
    /// A process is asked to stop. It transfers leadership first, if it can.
    Retire,
    /// A machine loses power.
    PowerCut,
    /// All machines lose power at once.
    Blackout,
    /// A process or its machine stops in the middle of a disk operation.
    TornWrite,
    /// A server is killed, and stops again during its next start or soon after.
    CrashLoop,
    /// A disk operation fails.
    DiskError,
    /// A disk hangs: its syncs do not end for a while.
    DiskHang,
    /// One read from a disk fails.
    ReadError,
    /// One read fails on each disk.
    AllReadErrors,
    /// A disk is slow for a while.
    SlowDisk,
    /// A disk is full for a while.
    DiskFull,
    /// All disks are full for a while.
    AllDisksFull,
    /// The disks of all servers but one hang for a while.
    MostDisksHang,
    /// A bit flips on a disk that may be damaged.
    Rot,
    /// A page of such a disk returns an older version of itself.
    Stale,
    /// A write to such a disk goes to a wrong place.
    Misdirected,
    /// A machine loses power, and a bit flips in a state file that its snapshots share.
    SharedRot,
    /// A bit flips in a file of the store.
    StateRot,
    /// A machine loses power, and a segment file of its log is missing afterwards.
    SegmentGone,
    /// A machine loses power, and a segment file of its log is replaced by another one.
    SegmentReplaced,
    /// A process is suspended for a while, without notice.
    Pause,
    /// A machine's clock jumps ahead, as after a suspend.
    ClockJump,
    /// Some servers or clients cannot reach others.
    Partition(PartitionShape),
    /// A partition that is cut and restored in quick succession.
    Flap(PartitionShape),
    /// A partition in which no connection is closed.
    HalfOpen(PartitionShape),
    /// Some connections are slow.
    SlowLink(PartitionShape),
    /// A server cannot be dialled for a while, and restarts.
    WrongName,
    /// Single consensus messages are lost, duplicated or reordered.
    Loose,
    /// A bit flips in a frame on its way.
    Corrupt,
    /// A connection breaks.
    Snap,
    /// A socket is full for a while.
    Stall,
    /// A client ends, and another one takes its place.
    ClientEnds,
    /// A server that does not belong to the cluster dials a member.
    UnknownPeer,
    /// A server that is being added dies for good.
    NewcomerDies,
    /// A member that is being removed becomes the leader.
    LeaverLeads,
    /// A follower receives a snapshot that ends within its log.
    Overlap,
    /// One read of a snapshot fails, mostly while other snapshots are removed.
    SnapshotUnread,
    /// A follower loses the end of its log, and restarts under the same leader.
    CommitForgotten,
    /// A follower is offered a newer snapshot while it still works on the one before.
    NewerSnapshot,
    /// A leader hands leadership over, is cut off before it learns of its successor, and receives
    /// reads.
    OldLeaderRead,
    /// The state of a member changes without a log entry.
    WrongState,
}

/// Kinds of damage to disks that may be damaged.
const DAMAGE_KINDS: [FaultKind; 3] = [FaultKind::Rot, FaultKind::Stale, FaultKind::Misdirected];

/// Kinds of damage that make a disk useless. Only runs with [`Storage::Exceeded`] have them.
const SEGMENT_DAMAGE_KINDS: [FaultKind; 2] = [FaultKind::SegmentGone, FaultKind::SegmentReplaced];

/// Faults from which [`Schedule::Random`] draws. One that is listed twice is more frequent.
const FAULTS: [FaultKind; 35] = [
    FaultKind::Kill,
    FaultKind::Retire,
    FaultKind::PowerCut,
    FaultKind::Blackout,
    FaultKind::TornWrite,
    FaultKind::TornWrite,
    FaultKind::CrashLoop,
    FaultKind::DiskError,
    FaultKind::DiskHang,
    FaultKind::ReadError,
    FaultKind::SlowDisk,
    FaultKind::DiskFull,
    FaultKind::Rot,
    FaultKind::Stale,
    FaultKind::Misdirected,
    FaultKind::Pause,
    FaultKind::ClockJump,
    FaultKind::Partition(PartitionShape::Halves),
    FaultKind::Partition(PartitionShape::Alone),
    FaultKind::Partition(PartitionShape::OneWay),
    FaultKind::Partition(PartitionShape::Deaf),
    FaultKind::Partition(PartitionShape::Bridge),
    FaultKind::Partition(PartitionShape::Ring),
    FaultKind::Partition(PartitionShape::MajorityRing),
    FaultKind::Flap(PartitionShape::OneWay),
    FaultKind::Flap(PartitionShape::Alone),
    FaultKind::HalfOpen(PartitionShape::OneWay),
    FaultKind::HalfOpen(PartitionShape::Alone),
    FaultKind::SlowLink(PartitionShape::Alone),
    FaultKind::WrongName,
    FaultKind::Loose,
    FaultKind::Corrupt,
    FaultKind::Snap,
    FaultKind::Stall,
    FaultKind::ClientEnds,
];

impl FaultKind {
    /// Returns the name under which the fault is counted and printed.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill",
            Self::Retire => "retire",
            Self::PowerCut => "power cut",
            Self::Blackout => "blackout",
            Self::TornWrite => "torn write",
            Self::CrashLoop => "crash loop",
            Self::DiskError => "disk error",
            Self::DiskHang => "disk hang",
            Self::ReadError => "read error",
            Self::AllReadErrors => "all read errors",
            Self::SlowDisk => "slow disk",
            Self::DiskFull => "disk full",
            Self::AllDisksFull => "all disks full",
            Self::MostDisksHang => "most disks hang",
            Self::Rot => "bit turned",
            Self::Stale => "page stale",
            Self::Misdirected => "write misdirected",
            Self::SharedRot => "state file rots while off",
            Self::StateRot => "state file rots",
            Self::SegmentGone => "segment gone",
            Self::SegmentReplaced => "segment replaced",
            Self::Pause => "pause",
            Self::ClockJump => "clock jump",
            Self::Partition(shape) => match shape {
                PartitionShape::Halves => "partition: halves",
                PartitionShape::Alone => "partition: one alone",
                PartitionShape::OneWay => "partition: one way",
                PartitionShape::Deaf => "partition: one deaf",
                PartitionShape::Bridge => "partition: bridge",
                PartitionShape::Ring => "partition: ring",
                PartitionShape::MajorityRing => "partition: majority ring",
            },
            Self::Flap(_) => "flap",
            Self::HalfOpen(_) => "half-open",
            Self::SlowLink(_) => "slow link",
            Self::WrongName => "wrong name",
            Self::Loose => "loose messages",
            Self::Corrupt => "corruption",
            Self::Snap => "connection breaks",
            Self::Stall => "socket full",
            Self::ClientEnds => "client ends",
            Self::UnknownPeer => "unknown peer",
            Self::NewcomerDies => "newcomer dies",
            Self::LeaverLeads => "leaver leads",
            Self::Overlap => "snapshot overlaps",
            Self::SnapshotUnread => "snapshot unread",
            Self::CommitForgotten => "commit forgotten",
            Self::NewerSnapshot => "newer snapshot",
            Self::OldLeaderRead => "old leader read",
            Self::WrongState => "wrong state",
        }
    }
}

/// Random settings of a simulation run: its network, times, faults and number of servers.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunSettings {
    /// Kind of network.
    pub reach: Reach,
    /// Election timeout T, in milliseconds.
    pub t: u64,
    /// Fault schedule.
    pub schedule: Schedule,
    /// Worst disk damage.
    pub storage: Storage,
    /// Number of servers that create the cluster.
    pub initial_members: usize,
    /// Number of servers that may be added.
    pub joiners: usize,
    /// Number of clients that write.
    pub clients: usize,
    /// Average milliseconds between two operations of a client.
    pub think_every: u64,
    /// Number of clients that change the membership, or transfer leadership.
    pub admins: usize,
    /// Milliseconds within which all servers are started.
    pub starts_within: u64,
    /// `true` if an initial member dies during the bootstrap.
    pub initial_member_dies: bool,
    /// Time with faults, in milliseconds.
    pub fault_phase: u64,
    /// Minimum number of events in the fault phase, which lasts longer if necessary.
    pub events_min: u64,
    /// Average milliseconds between two faults.
    pub fault_every: u64,
    /// Faults to draw from. One that is listed several times is more frequent.
    pub faults: Vec<FaultKind>,
    /// One fault in this many is replaced by a rare one; none if zero.
    pub rare_one_in: u64,
    /// One fault in this many is replaced by [`FaultKind::Overlap`]; none if zero.
    pub overlap_one_in: u64,
    /// One fault in this many is replaced by [`FaultKind::SharedRot`]; none if zero.
    pub shared_rot_one_in: u64,
    /// Servers that the faults hit.
    pub victims: Victims,
    /// Average milliseconds between two changes of membership or leadership; none if zero.
    pub change_every: u64,
    /// Network delays.
    pub delays: Delays,
    /// Time after which a dial without an answer fails, in milliseconds.
    pub dial_timeout: u64,
    /// Longest duration of a usual sync, in milliseconds.
    pub sync: u64,
    /// Milliseconds that every sync takes in addition.
    pub sync_min: u64,
    /// Milliseconds that each name lookup of a server takes.
    pub lookup_time: u64,
    /// One sync in this many takes up to three election timeouts; none if zero.
    pub sync_hangs_one_in: u64,
    /// Heartbeat interval, in milliseconds.
    pub heartbeat: u64,
    /// `true` if many limits are small, such as `window`.
    pub tight: bool,
    /// Limits if `tight` is set: bytes of an append, bytes in memory, and appends in flight.
    pub window: (u64, u64, usize),
    /// Largest size of a log segment, in bytes.
    pub segment_bytes_max: u64,
    /// `true` if servers keep so few sessions that they evict some.
    pub few_sessions: bool,
    /// Size limit of the text log on most members, in bytes, if it is lower than usual.
    pub text_bytes_max: Option<u64>,
    /// Limits for snapshots. If `None`, the defaults apply, which no run reaches.
    pub snapshots: Option<SnapshotLimits>,
    /// Milliseconds between two commits, if the store runs as a state machine on disk.
    pub commit_interval: Option<u64>,
    /// `true` if the stores keep their maps in files, once the format of the cluster allows that.
    pub has_files: bool,
    /// `true` if the file systems report no size, as ramfs does. Servers then learn of a full disk only from a failed write.
    pub hides_disk_size: bool,
    /// Size of the pieces in which snapshots are sent, in bytes.
    pub chunk_bytes: usize,
    /// `true` if a snapshot may take longer to restore than a leader waits for progress.
    pub slow_restore: bool,
    /// Longest time that the state machine takes for some of its work, in milliseconds.
    pub machine_delay_max: u64,
    /// Longest delay before a server handles its inputs, all together, in milliseconds.
    pub input_delay_max: u64,
    /// Largest deviation of a clock, in thousandths.
    pub skew: u64,
    /// Index of a host whose member sends false messages now and then.
    pub byzantine: Option<usize>,
    /// `true` if only a majority comes back after the fault phase.
    pub minority_stays_dead: bool,
    /// `true` if all power is cut once more after the cluster has recovered.
    pub last_blackout: bool,
    /// `true` if some servers start with an older program, until the upgrade is finished.
    pub mixed_versions: bool,
    /// `true` if one client belongs to a user with limited rights, which administrators change.
    pub has_users: bool,
    /// `true` if clients give writes idempotency keys, and repeat the writes of other clients.
    pub has_keys: bool,
    /// `true` if clients use leases.
    pub has_leases: bool,
    /// `true` if clients compact the history of the map.
    pub has_compactions: bool,
    /// `true` if administrators also add learners, and invite servers.
    pub has_invitations: bool,
    /// Milliseconds between two comparisons of the members' states, if there are any.
    pub verify_interval: Option<u64>,
    /// `true` if some faults are replaced by [`FaultKind::WrongState`].
    pub has_wrong_states: bool,
}

/// Servers that the injected faults hit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Victims {
    /// Any server; the leader more often.
    #[default]
    Any,
    /// The leader.
    Leader,
    /// Any server except the leader.
    Follower,
}

impl RunSettings {
    /// Draws the settings of a simulation run from its seed, except those that the plan fixes.
    pub(crate) fn draw(plan: &Plan) -> Self {
        let mut random = random_stream(plan.seed, "schedule", 0);
        // Half of the runs, and some of the others, use `Schedule::Random`, which is the first one.
        let any = if random.below(2) == 0 { 0 } else { random.below(Schedule::ALL.len() as u64) };
        let schedule = plan.schedule.unwrap_or(Schedule::ALL[any as usize]);
        let far = &mut random_stream(plan.seed, "network", 0);
        let is_wide = far.below(WIDE_ONE_IN) == 0;
        let drawn = if is_wide { Reach::Wide } else { Reach::Local };
        let reach = plan.network.unwrap_or(drawn);
        let t = if reach == Reach::Wide { pick(far, WIDE) } else { T };
        let random = &mut random_stream(plan.seed, "settings", 0);
        let mut settings = Self::random_settings(random, schedule, reach, t);
        settings.mixed_versions = random_stream(plan.seed, "versions", 0).below(5) == 0;
        settings.adapt_to_schedule(random);
        if plan.short && plan.length.is_none() {
            settings.shorten_fault_phase();
        }
        settings.fault_phase += settings.first_fault_time();
        settings.draw_snapshot_limits(&mut random_stream(plan.seed, "snapshots", 0));
        settings.slow_restore = random_stream(plan.seed, "restore", 0).below(8) == 0;
        let random = &mut random_stream(plan.seed, "text", 0);
        let little = random.below(6) == 0;
        settings.text_bytes_max = little.then(|| pick(random, [300, 3000, 20_000]));
        if reach == Reach::Wide {
            settings.adapt_to_wide_network(&mut random_stream(plan.seed, "wide", 0));
        }
        let rots = random_stream(plan.seed, "shared rot", 0).below(4) == 0;
        let snapshots = settings.snapshots.as_mut();
        if let Some(snapshots) = snapshots.filter(|_| schedule == Schedule::Random && rots) {
            snapshots.entries = snapshots.entries.min(20);
            settings.shared_rot_one_in = 3;
        }
        settings.draw_database(plan);
        settings.draw_files(plan.seed);
        settings.hides_disk_size = random_stream(plan.seed, "disk size", 0).below(10) == 0;
        settings.draw_machine_delay(plan.seed);
        settings.limit_to_rare_combination(plan.seed);
        settings.limit_to_file_faults(plan.seed);
        settings.initial_members = plan.members.unwrap_or(settings.initial_members);
        settings.fault_phase = plan.length.unwrap_or(settings.fault_phase);
        settings.storage = plan.storage.unwrap_or_else(|| settings.draw_worst_damage(plan.seed));
        let allowed = settings.initial_members > 2 && settings.storage == Storage::Tolerated;
        settings.byzantine = settings.byzantine.filter(|_| allowed);
        let has_users = random_stream(plan.seed, "users", 0).below(USERS_ONE_IN) == 0;
        settings.has_users = has_users && settings.clients > 1;
        settings.has_keys = random_stream(plan.seed, "keys", 0).below(KEYS_ONE_IN) == 0;
        // Leases and compactions need version 1 of the commands. Until the upgrade, they are refused.
        settings.has_leases = random_stream(plan.seed, "leases", 0).below(LEASES_ONE_IN) == 0;
        settings.slow_down_machine_for_leases(plan.seed);
        let compacts = random_stream(plan.seed, "compactions", 0).below(COMPACTIONS_ONE_IN) == 0;
        settings.has_compactions = compacts || settings.mixed_versions;
        settings.has_invitations = random_stream(plan.seed, "invitations", 0).below(4) == 0;
        let random = &mut random_stream(plan.seed, "verify", 0);
        settings.verify_interval = pick(random, [None, None, None, None, Some(t / 4), Some(2 * t)]);
        settings.draw_wrong_states(plan.seed);
        if settings.storage == Storage::Exceeded {
            // Every other fault is damage. A missing or replaced file is certain to be noticed only on a
            // disk without other damage.
            let whole = random_stream(plan.seed, "storage", 1).below(3) == 0;
            let damage_kinds: &[FaultKind] =
                if whole { &SEGMENT_DAMAGE_KINDS } else { &DAMAGE_KINDS };
            let often = 1 + settings.faults.len() / damage_kinds.len();
            settings.faults.extend(std::iter::repeat_n(damage_kinds, often).flatten());
        }
        settings
    }

    /// Draws the worst disk damage of a simulation run. It exceeds what a cluster survives only
    /// with [`Schedule::Random`], because the other schedules test something else.
    fn draw_worst_damage(&self, seed: u64) -> Storage {
        let exceeds = self.schedule == Schedule::Random
            && random_stream(seed, "storage", 0).below(EXCEEDED_ONE_IN) == 0;
        if exceeds { Storage::Exceeded } else { Storage::Tolerated }
    }

    /// Draws settings that suit every fault schedule. Some schedules then change some of them.
    fn random_settings(random: &mut Random, schedule: Schedule, reach: Reach, t: u64) -> Self {
        let faults: Vec<FaultKind> = FAULTS
            .into_iter()
            .flat_map(|fault| std::iter::repeat_n(fault, pick(random, [0, 0, 1, 3])))
            .collect();
        let initial_members = pick(random, [1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let byzantine = random.below(initial_members as u64) as usize;
        // Times that grow with the election timeout.
        let scaled = |time: u64| time * t / T;
        Self {
            reach,
            t,
            schedule,
            initial_members,
            joiners: pick(random, [0, 1, 1, 2]),
            clients: pick(random, [1, 2, 3, 4]),
            think_every: scaled(pick(random, [30, 80, 200, 500])),
            admins: 1,
            // Mostly soon; sometimes in the fault phase.
            starts_within: pick(random, [t / 10, t / 10, t / 10, 2 * t]),
            initial_member_dies: random.below(2) == 0,
            fault_phase: 3 * t + pick(random, [0, 3 * t, 12 * t]) * random.below(100) / 100,
            fault_every: scaled(pick(random, [40, 150, 400, 1000])),
            faults,
            change_every: scaled(pick(random, [0, 300, 1000, 2000])),
            delays: Delays {
                usual: pick(random, [3, 15, 60]),
                slow_one_in: pick(random, [0, 50, 400]),
                slow: t / 2,
            },
            dial_timeout: t,
            sync: pick(random, [3, 10, 60]),
            sync_hangs_one_in: pick(random, [0, 0, 200, 1000]),
            heartbeat: pick(random, [t / 20, t / 10, t / 10, t / 5]),
            tight: random.below(3) > 0,
            window: pick(random, [(1, 1, 16), (300, 500, 4), (300, 5000, 1), (2000, 500, 4)]),
            segment_bytes_max: pick(random, [1, 1, 2, 4]) * SEGMENT_BYTES_MIN,
            few_sessions: random.below(4) == 0,
            input_delay_max: pick(random, [0, 0, 5, 50]),
            skew: pick(random, [0, 0, 10, 50]),
            byzantine: (random.below(8) == 0).then_some(byzantine),
            minority_stays_dead: random.below(3) == 0,
            last_blackout: random.below(2) == 0,
            ..Self::default()
        }
    }

    /// Shortens the fault phase. It still lasts long enough for the faults of the schedule.
    fn shorten_fault_phase(&mut self) {
        let hangs = matches!(self.schedule, Schedule::SlowLeaderDisk | Schedule::FullWindow);
        self.fault_phase = if hangs { 4 * self.t } else { self.t };
        self.events_min = EVENTS_MIN;
    }

    /// Draws if the store is a state machine on disk. Such runs keep little log, and their faults last longer, so
    /// that some hit a member that installs a snapshot.
    fn draw_database(&mut self, plan: &Plan) {
        let random = &mut random_stream(plan.seed, "database", 0);
        // Servers with a database are killed while they fill it, whatever the schedule says.
        if random.below(5) > 0 || self.schedule == Schedule::SlowNotDown {
            return;
        }
        self.commit_interval = Some(pick(random, [30, 200, 1000]));
        self.snapshots.iter_mut().for_each(|snapshots| snapshots.keep_bytes = 0);
        self.fault_phase += if plan.short { 0 } else { 6 * self.t };
    }

    /// Draws if the stores use files. Such a store asks for snapshots, so it needs a run that has some.
    fn draw_files(&mut self, seed: u64) {
        let is_possible = self.snapshots.is_some() && self.commit_interval.is_none();
        self.has_files = is_possible && random_stream(seed, "files", 0).below(5) < 3;
        if !self.has_files {
            self.shared_rot_one_in = 0;
        }
    }

    /// Draws the limits that decide when servers take snapshots, which some runs never do.
    fn draw_snapshot_limits(&mut self, random: &mut Random) {
        // Entries that are written while a snapshot is on its way must fit into the log.
        let slow = (pick(random, [4096, 16 * 1024, 64 * 1024]), pick(random, [200_000, 1_000_000]));
        let fast = (512 * 1024, 1 << 30);
        let (segments, (chunk_bytes, rate)) =
            pick(random, [(2, fast), (8, fast), (8, slow), (1024, slow), (1024, slow)]);
        let limits = fill!(SnapshotLimits {
            bytes: pick(random, [2000, 20_000, 200_000, u64::MAX]),
            entries: pick(random, [5, 20, 60, 200]),
            keep_bytes: pick(random, [0, 0, 1, 2]) * SEGMENT_BYTES_MIN,
            log_bytes_max: segments * SEGMENT_BYTES_MIN,
            rate,
        });
        self.chunk_bytes = chunk_bytes;
        // Without snapshots no segment is reused, so the checker knows which writes are torn.
        let none_one_in = if self.schedule == Schedule::CrashAll { 2 } else { 5 };
        self.snapshots = (random.below(none_one_in) > 0).then_some(limits);
    }
}
