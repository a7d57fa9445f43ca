//! The kinds of faults that the simulator can inject ([`FaultKind`]), and the random settings of a
//! run ([`RunSettings`]).
//!
//! Each run draws from its seed which kinds of faults it uses and how often. Some runs therefore
//! concentrate on a single kind, while others combine many.
//!
//! Unrelated settings are drawn from separate, named random streams. Adding a setting with a new
//! stream does not change the other settings of existing seeds, but renaming a stream or reordering
//! the draws from it does.

pub(crate) mod disk;
mod limits;
pub(crate) mod unknown_peer;
mod wrong_state;

use raftwright_core::Random;
use raftwright_protocol::fill;
use raftwright_replica::replica::SnapshotLimits;

use crate::network::Delays;
use crate::plan::{EVENTS_MIN, Plan, Reach, Storage};
use crate::schedule::{PartitionShape, Schedule};
use crate::world::random::{pick, random_stream};

/// Election timeout T on a local network, in milliseconds.
pub(crate) const T: u64 = 1000;

/// The election timeouts that a run on a wide-area network chooses from, in milliseconds.
const WIDE: [u64; 3] = [2000, 3000, 5000];

/// One run in this many uses a wide-area network, unless the plan specifies the network.
const WIDE_ONE_IN: u64 = 8;

/// Smallest size of a log segment, in bytes.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 32 * 1024;

/// With [`Schedule::Random`], one run in this many has more disk corruption than a cluster can
/// survive, unless the plan specifies the amount of corruption.
const EXCEEDED_ONE_IN: u64 = 16;

/// One run in this many has writes with idempotency keys.
const KEYS_ONE_IN: u64 = 5;

/// One run in this many has leases.
const LEASES_ONE_IN: u64 = 4;

/// One run in this many has clients that compact the MVCC history.
const COMPACTIONS_ONE_IN: u64 = 8;

/// Among the runs whose stores use files, one in this many has a work queue.
const QUEUE_ONE_IN: u64 = 3;

/// One run in this many has a user with limited permissions.
const USERS_ONE_IN: u64 = 6;

/// A kind of fault that the simulator can inject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FaultKind {
    /// A process is killed, and started again later.
    Kill,
    /// A process is shut down gracefully. It transfers leadership first, if it can.
    Retire,
    /// A machine loses power.
    PowerCut,
    /// All machines lose power at once.
    Blackout,
    /// A process or its machine crashes in the middle of a disk operation.
    TornWrite,
    /// A server crashes, restarts, and crashes again during startup or soon after.
    CrashLoop,
    /// A disk operation fails.
    DiskError,
    /// A disk hangs: its fsyncs do not complete for a while.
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
    /// A bit flips on a disk (bit rot).
    Rot,
    /// A disk page reverts to older contents.
    Stale,
    /// A write is stored at the wrong location on a disk.
    Misdirected,
    /// A machine loses power, and a bit flips in a state machine file that its snapshots share.
    SharedRot,
    /// A bit flips in a file of the key-value store.
    StateRot,
    /// A machine loses power, and one of its log segments is missing afterwards.
    SegmentGone,
    /// A machine loses power, and one of its log segments is replaced with another segment file.
    SegmentReplaced,
    /// A process is suspended for a while without being notified.
    Pause,
    /// A machine's clock jumps ahead, as after a suspend.
    ClockJump,
    /// Some servers or clients cannot reach others.
    Partition(PartitionShape),
    /// A network partition repeatedly appears and heals in quick succession.
    Flap(PartitionShape),
    /// A network partition silently drops all data, and the connections stay open.
    HalfOpen(PartitionShape),
    /// Some links have very low bandwidth.
    SlowLink(PartitionShape),
    /// A server restarts, and the other servers cannot connect to it for a while, as if its DNS
    /// name were wrong.
    WrongName,
    /// Individual consensus messages are lost, duplicated or reordered.
    UnreliableMessages,
    /// A bit flips in a frame in transit.
    Corrupt,
    /// A connection breaks.
    BrokenConnection,
    /// A socket's send buffer is full for a while.
    Stall,
    /// A client exits and is replaced by a new client.
    ClientEnds,
    /// A server that does not belong to the cluster connects to a member.
    UnknownPeer,
    /// A server fails permanently while it is being added to the cluster.
    NewcomerDies,
    /// The leader admits a new member, but the other voters do not learn that its addition is
    /// committed.
    NewcomerAhead,
    /// A member that is being removed becomes the leader.
    LeaverLeads,
    /// A follower receives a snapshot whose last entry is already in its log.
    Overlap,
    /// One read of a snapshot fails, usually while other snapshots are being removed.
    SnapshotUnread,
    /// A follower loses the end of its log, and restarts under the same leader.
    CommitForgotten,
    /// Like [`Self::CommitForgotten`], but any number of writes vanish without a trace in the log.
    EndLost,
    /// A follower is offered a newer snapshot while it is still processing the previous one.
    NewerSnapshot,
    /// A leader transfers leadership, is partitioned before it learns of its successor, and then
    /// receives reads.
    OldLeaderRead,
    /// A member's state machine changes without a log entry, so that it differs from the other
    /// members.
    WrongState,
}

/// The kinds of corruption within a file.
const CORRUPTION_KINDS: [FaultKind; 3] = [FaultKind::Rot, FaultKind::Stale, FaultKind::Misdirected];

/// The kinds of corruption that affect a whole log segment and make the disk unusable. Only runs
/// with [`Storage::Exceeded`] use them.
const SEGMENT_CORRUPTION_KINDS: [FaultKind; 2] =
    [FaultKind::SegmentGone, FaultKind::SegmentReplaced];

/// The faults that [`Schedule::Random`] draws from. Listing a fault twice makes it more frequent.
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
    FaultKind::UnreliableMessages,
    FaultKind::Corrupt,
    FaultKind::BrokenConnection,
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
            Self::UnreliableMessages => "loose messages",
            Self::Corrupt => "corruption",
            Self::BrokenConnection => "connection breaks",
            Self::Stall => "socket full",
            Self::ClientEnds => "client ends",
            Self::UnknownPeer => "unknown peer",
            Self::NewcomerDies => "newcomer dies",
            Self::NewcomerAhead => "newcomer ahead",
            Self::LeaverLeads => "leaver leads",
            Self::Overlap => "snapshot overlaps",
            Self::SnapshotUnread => "snapshot unread",
            Self::CommitForgotten => "commit forgotten",
            Self::EndLost => "end of log lost",
            Self::NewerSnapshot => "newer snapshot",
            Self::OldLeaderRead => "old leader read",
            Self::WrongState => "wrong state",
        }
    }
}

/// The settings of a simulation run, such as its network, timing, faults and number of servers.
/// They are drawn from the seed.
#[derive(Clone, Debug, Default)]
pub(crate) struct RunSettings {
    /// Kind of network.
    pub reach: Reach,
    /// Election timeout T, in milliseconds.
    pub t: u64,
    /// Fault schedule.
    pub schedule: Schedule,
    /// Amount of disk corruption.
    pub storage: Storage,
    /// Number of servers that bootstrap the cluster.
    pub initial_members: usize,
    /// Number of additional servers that can be added to the cluster.
    pub joiners: usize,
    /// Number of clients that write.
    pub clients: usize,
    /// Average time between two operations of a client, in milliseconds.
    pub think_every: u64,
    /// Number of clients that change the membership, or transfer leadership.
    pub admins: usize,
    /// Each server starts at a random time within this many milliseconds.
    pub starts_within: u64,
    /// Whether an initial member crashes during the bootstrap.
    pub initial_member_dies: bool,
    /// Length of the fault phase, in milliseconds.
    pub fault_phase: u64,
    /// The fault phase is extended until the run has had this many events.
    pub events_min: u64,
    /// Average time between two faults, in milliseconds.
    pub fault_every: u64,
    /// The faults to draw from. Listing a fault several times makes it more frequent.
    pub faults: Vec<FaultKind>,
    /// One fault in this many is replaced by a rare fault. 0 disables rare faults.
    pub rare_one_in: u64,
    /// One fault in this many is replaced by [`FaultKind::Overlap`]. 0 means never.
    pub overlap_one_in: u64,
    /// One fault in this many is replaced by [`FaultKind::SharedRot`]. 0 means never.
    pub shared_rot_one_in: u64,
    /// Which servers the faults target.
    pub victims: Victims,
    /// Average time between two membership changes or leadership transfers, in milliseconds. 0
    /// disables them.
    pub change_every: u64,
    /// Network delays.
    pub delays: Delays,
    /// Timeout of a connection attempt, in milliseconds.
    pub dial_timeout: u64,
    /// Maximum duration of a normal fsync, in milliseconds.
    pub sync: u64,
    /// Fixed delay that is added to every fsync, in milliseconds.
    pub sync_min: u64,
    /// Duration of each DNS lookup by a server, in milliseconds.
    pub lookup_time: u64,
    /// One fsync in this many takes up to three election timeouts. 0 means never.
    pub sync_hangs_one_in: u64,
    /// Heartbeat interval, in milliseconds.
    pub heartbeat: u64,
    /// Whether the servers use very small limits, including those in `window`.
    pub tight: bool,
    /// The replication limits if `tight` is set: bytes per `AppendEntries`, bytes of entries in
    /// memory, and number of `AppendEntries` in flight.
    pub window: (u64, u64, usize),
    /// Largest size of a log segment, in bytes.
    pub segment_bytes_max: u64,
    /// Whether the session table is so small that sessions get evicted.
    pub few_sessions: bool,
    /// A lowered size limit for the message log on most members, in bytes.
    pub text_bytes_max: Option<u64>,
    /// The thresholds for taking snapshots. If `None`, the defaults apply, which no run reaches.
    pub snapshots: Option<SnapshotLimits>,
    /// If set, the store runs as an on-disk state machine (a *database*) that commits at this
    /// interval, in milliseconds.
    pub commit_interval: Option<u64>,
    /// Whether the key-value stores keep their data in files, once the cluster's format version
    /// allows it.
    pub has_files: bool,
    /// How many of the store's files a server may keep open, or `None` for all of them.
    pub open_files_max: Option<usize>,
    /// Whether the file systems report no size, like ramfs. Servers then detect a full disk only
    /// when a write fails.
    pub hides_disk_size: bool,
    /// Size of the chunks in which snapshots are sent, in bytes.
    pub chunk_bytes: usize,
    /// Whether restoring a snapshot may take longer than a leader waits for progress.
    pub slow_restore: bool,
    /// Maximum duration of a slow state machine job, in milliseconds.
    pub machine_delay_max: u64,
    /// Maximum delay before a server processes its pending inputs as one batch, in milliseconds.
    /// This simulates a slow event loop.
    pub input_delay_max: u64,
    /// Maximum clock drift, in thousandths.
    pub skew: u64,
    /// Whether the wall clocks of all hosts agree.
    pub has_true_dates: bool,
    /// Index of a host whose member occasionally sends false messages.
    pub byzantine: Option<usize>,
    /// Whether a minority of the servers stays down after the fault phase.
    pub minority_stays_dead: bool,
    /// Whether all servers lose power once more after the cluster has recovered.
    pub last_blackout: bool,
    /// Whether some servers run an older version until the upgrade is finished.
    pub mixed_versions: bool,
    /// Whether one client acts as a user with limited permissions, which administrators change
    /// during the run.
    pub has_users: bool,
    /// Whether clients add idempotency keys to writes, and repeat the writes of other clients.
    pub has_keys: bool,
    /// Whether clients use leases.
    pub has_leases: bool,
    /// Whether clients use a work queue, with large revisions and values of extreme sizes.
    pub has_queue: bool,
    /// Whether clients compact the MVCC history.
    pub has_compactions: bool,
    /// Whether clients send the commands and queries of `raft revert`.
    pub has_reverts: bool,
    /// Whether members run the handlers of etcd's API, and have clients that use them.
    pub has_etcd_clients: bool,
    /// Whether administrators also add learners and invite servers.
    pub has_invitations: bool,
    /// Interval at which the members' state hashes are compared, in milliseconds. `None` disables
    /// periodic comparisons.
    pub verify_interval: Option<u64>,
    /// Whether some faults are replaced by [`FaultKind::WrongState`].
    pub has_wrong_states: bool,
    /// Whether servers without credentials can reach the members, which therefore record a keyring.
    pub has_open_ports: bool,
    /// Whether the leader compares the states after a member has copied one.
    pub compares_copies: bool,
}

/// Which servers the injected faults target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub(crate) enum Victims {
    /// Any server, with a bias towards the leader.
    #[default]
    Any,
    /// The leader.
    Leader,
    /// Any server except the leader.
    Follower,
}

impl RunSettings {
    /// Draws the settings of a run from its seed. Values that the plan specifies take precedence.
    pub(crate) fn draw(plan: &Plan) -> Self {
        let mut random = random_stream(plan.seed, "schedule", 0);
        // Half of the runs use `Schedule::Random` (index 0). The other half choose among all
        // schedules, including `Random`.
        let any = if random.below(2) == 0 { 0 } else { random.below(Schedule::ALL.len() as u64) };
        let schedule = plan.schedule.unwrap_or(Schedule::ALL[any as usize]);
        let far = &mut random_stream(plan.seed, "network", 0);
        let is_wide = far.below(WIDE_ONE_IN) == 0;
        let drawn = if is_wide { Reach::Wide } else { Reach::Local };
        let reach = plan.network.unwrap_or(drawn);
        let t = if reach == Reach::Wide { pick(far, WIDE) } else { T };

        // Draw the general settings, then let the schedule adjust them.
        let random = &mut random_stream(plan.seed, "settings", 0);
        let mut settings = Self::random_settings(random, schedule, reach, t);
        settings.mixed_versions = random_stream(plan.seed, "versions", 0).below(5) == 0;
        settings.has_true_dates = random_stream(plan.seed, "dates", 0).below(3) == 0;
        settings.adapt_to_schedule(random);
        if plan.short && plan.length.is_none() {
            settings.shorten_fault_phase();
        }
        settings.fault_phase += settings.first_fault_time();

        // Draw the settings for snapshots, storage and the state machine.
        settings.draw_snapshot_limits(&mut random_stream(plan.seed, "snapshots", 0));
        settings.slow_restore = random_stream(plan.seed, "restore", 0).below(8) == 0;
        let random = &mut random_stream(plan.seed, "text", 0);
        if random.below(6) == 0 {
            settings.text_bytes_max = Some(pick(random, [300, 3000, 20_000]));
        }
        if reach == Reach::Wide {
            settings.adapt_to_wide_network(&mut random_stream(plan.seed, "wide", 0));
        }
        let rots = random_stream(plan.seed, "shared rot", 0).below(4) == 0;
        if rots
            && schedule == Schedule::Random
            && let Some(snapshots) = &mut settings.snapshots
        {
            snapshots.entries = snapshots.entries.min(20);
            settings.shared_rot_one_in = 3;
        }
        settings.draw_database(plan);
        settings.draw_files(plan.seed);
        settings.hides_disk_size = random_stream(plan.seed, "disk size", 0).below(10) == 0;
        settings.draw_machine_delay(plan.seed);
        settings.limit_to_rare_combination(plan.seed);
        settings.limit_to_file_faults(plan.seed);

        // Apply the values that the plan specifies.
        settings.initial_members = plan.members.unwrap_or(settings.initial_members);
        settings.fault_phase = plan.length.unwrap_or(settings.fault_phase);
        settings.storage =
            plan.storage.unwrap_or_else(|| settings.draw_worst_corruption(plan.seed));
        if settings.initial_members <= 2 || settings.storage != Storage::Tolerated {
            settings.byzantine = None;
        }

        // Draw the features that the clients and the leader use. The handlers of etcd's API have much to
        // do with users and compactions, so runs with both are more frequent.
        settings.has_etcd_clients = schedule == Schedule::Random
            && settings.clients > 0
            && random_stream(plan.seed, "etcd", 0).below(2) == 0;
        let has = |name, one_in: u64| {
            let one_in = if settings.has_etcd_clients { one_in.min(3) } else { one_in };
            random_stream(plan.seed, name, 0).below(one_in) == 0
        };
        let (has_users, compacts) =
            (has("users", USERS_ONE_IN), has("compactions", COMPACTIONS_ONE_IN));
        settings.has_users = has_users && settings.clients > 1;
        settings.has_keys = random_stream(plan.seed, "keys", 0).below(KEYS_ONE_IN) == 0;
        // Leases and compactions need version 1 of the commands, so they are rejected until the
        // upgrade.
        settings.has_leases = random_stream(plan.seed, "leases", 0).below(LEASES_ONE_IN) == 0;
        settings.slow_down_machine_for_leases(plan.seed);
        settings.has_compactions = compacts || settings.mixed_versions;
        settings.has_reverts = random_stream(plan.seed, "reverts", 0).below(3) == 0;
        settings.has_invitations = random_stream(plan.seed, "invitations", 0).below(4) == 0;
        let random = &mut random_stream(plan.seed, "verify", 0);
        settings.verify_interval = pick(random, [None, None, None, None, Some(t / 4), Some(2 * t)]);
        settings.draw_wrong_states(plan.seed);
        settings.compares_copies = true;
        settings.has_open_ports = random_stream(plan.seed, "open ports", 0).below(3) == 0;

        if settings.storage == Storage::Exceeded {
            // Make about half of the faults corruption. A run corrupts either whole segments or
            // data within files, because a server is guaranteed to detect a missing or replaced
            // segment only if its disk has no other corruption.
            let whole = random_stream(plan.seed, "storage", 1).below(3) == 0;
            let corruption_kinds: &[FaultKind] =
                if whole { &SEGMENT_CORRUPTION_KINDS } else { &CORRUPTION_KINDS };
            let often = 1 + settings.faults.len() / corruption_kinds.len();
            settings.faults.extend(std::iter::repeat_n(corruption_kinds, often).flatten());
        }
        settings
    }

    /// Draws the amount of disk corruption. Only runs with [`Schedule::Random`] can exceed what a
    /// cluster survives, because the other schedules test something else.
    fn draw_worst_corruption(&self, seed: u64) -> Storage {
        let exceeds = self.schedule == Schedule::Random
            && random_stream(seed, "storage", 0).below(EXCEEDED_ONE_IN) == 0;
        if exceeds { Storage::Exceeded } else { Storage::Tolerated }
    }

    /// Draws the general settings of a run, which the fault schedule may then adjust.
    fn random_settings(random: &mut Random, schedule: Schedule, reach: Reach, t: u64) -> Self {
        // Give each fault a random weight. On average, half of the faults get weight 0.
        let faults: Vec<FaultKind> = FAULTS
            .into_iter()
            .flat_map(|fault| std::iter::repeat_n(fault, pick(random, [0, 0, 1, 3])))
            .collect();
        let initial_members = pick(random, [1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 6, 7]);
        let byzantine = random.below(initial_members as u64) as usize;
        // Scales a duration in proportion to the election timeout.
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
            // Servers usually start almost at once, but sometimes only after the faults have begun.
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

    /// Shortens the fault phase for a short run. Schedules with hung disks keep a longer phase,
    /// because their faults need more time.
    fn shorten_fault_phase(&mut self) {
        let hangs = matches!(self.schedule, Schedule::SlowLeaderDisk | Schedule::FullWindow);
        self.fault_phase = if hangs { 4 * self.t } else { self.t };
        self.events_min = EVENTS_MIN;
    }

    /// Decides whether the store runs as an on-disk state machine. Such runs retain little log and
    /// have a longer fault phase, so that some faults hit a member while it installs a snapshot.
    fn draw_database(&mut self, plan: &Plan) {
        let random = &mut random_stream(plan.seed, "database", 0);
        // `SlowNotDown` cannot use a database, because a server with a database may be killed while
        // it installs a snapshot, regardless of the schedule.
        if random.below(5) > 0 || self.schedule == Schedule::SlowNotDown {
            return;
        }
        self.commit_interval = Some(pick(random, [30, 200, 1000]));
        if let Some(snapshots) = &mut self.snapshots {
            snapshots.keep_bytes = 0;
        }
        self.fault_phase += if plan.short { 0 } else { 6 * self.t };
    }

    /// Decides whether the key-value stores use files. A store with files requests snapshots, so
    /// this requires a run with snapshots.
    fn draw_files(&mut self, seed: u64) {
        let is_possible = self.snapshots.is_some() && self.commit_interval.is_none();
        self.has_files = is_possible && random_stream(seed, "files", 0).below(5) < 3;
        self.has_queue = self.has_files && random_stream(seed, "queue", 0).below(QUEUE_ONE_IN) == 0;
        if !self.has_files {
            self.shared_rot_one_in = 0;
        }
        let sizes = [None, None, Some(1), Some(3)];
        self.open_files_max = pick(&mut random_stream(seed, "descriptors", 0), sizes);
    }

    /// Draws the thresholds at which servers take snapshots. Some runs take no snapshots at all.
    fn draw_snapshot_limits(&mut self, random: &mut Random) {
        // The log must have room for the entries that are written during a snapshot transfer, so
        // the smallest log is only combined with fast transfers.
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
        // Without snapshots, no segment is recycled, so the checker can tell which writes are torn.
        // `CrashAll` tears many writes and therefore runs without snapshots more often.
        let none_one_in = if self.schedule == Schedule::CrashAll { 2 } else { 5 };
        self.snapshots = (random.below(none_one_in) > 0).then_some(limits);
    }
}
