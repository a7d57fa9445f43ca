//! The commands of the golden scripts.

use super::parse::{At, Id, Ids, Terms};

/// A command of a script. The other options of `cluster` are fields of `Config`.
#[derive(Clone, Debug, goldenscript::Command)]
pub(crate) enum Command {
    /// Creates a cluster of n1 to nN. The members run and are connected, unless `stopped` is given.
    /// `leader=n1` elects this member and waits until all messages are processed. With
    /// `apply=manual`, the script applies the entries.
    Cluster {
        word: Option<String>,
        #[arg(key)]
        n: u64,
        #[arg(key)]
        learners: Option<u64>,
        #[arg(key)]
        leader: Option<Id>,
        #[arg(key)]
        apply: Option<String>,
        #[arg(key)]
        seed: Option<u64>,
        #[arg(key)]
        append_bytes_max: Option<u64>,
        #[arg(key)]
        inflight_bytes_max: Option<u64>,
        #[arg(key)]
        inflight_appends_max: Option<usize>,
        #[arg(key)]
        tail_bytes_max: Option<u64>,
        #[arg(key)]
        join_timeout: Option<u64>,
    },
    /// Sets the data on the disk of a stopped member: `disk n1 term=3 vote=n2 log="1 1 2x5"`.
    Disk {
        id: Id,
        /// The log may have reached this far before it was damaged.
        #[arg(key)]
        lost: Option<At>,
        #[arg(key)]
        term: Option<u64>,
        #[arg(key)]
        vote: Option<Id>,
        #[arg(key)]
        log: Option<Terms>,
        #[arg(key)]
        commit: Option<u64>,
    },
    /// Starts stopped members from their disks. Without names, it starts all of them.
    Restart(#[arg(pos, many, optional)] Vec<Id>),
    /// Starts a member that was added later, with an empty disk.
    Join(Id),
    /// Kills a member. Unfinished writes are lost, and its connections close. With `kept=2`, the
    /// two oldest unfinished writes have reached the disk. With `silent`, the other members do not
    /// notice the crash.
    Crash {
        id: Id,
        word: Option<String>,
        #[arg(key)]
        kept: Option<usize>,
    },
    /// Advances the time and fires every deadline on the way. No messages are delivered, and no
    /// writes end.
    Tick(u64),
    /// Advances the time while messages and writes take no time. The output is a summary without
    /// messages and writes.
    Run(u64),
    /// Advances the time to the deadline of a member, and fires it.
    Timeout(Id),
    /// Delivers messages in flight: those to a member, those from a member, the oldest `n`, or only
    /// the one at position `nth` (from 0). With `copy`, the messages remain in flight.
    Deliver {
        to: Option<Id>,
        word: Option<String>,
        #[arg(key)]
        from: Option<Id>,
        #[arg(key)]
        n: Option<usize>,
        #[arg(key)]
        nth: Option<usize>,
    },
    /// Drops messages in flight. They are selected as in `deliver`.
    Drop {
        to: Option<Id>,
        #[arg(key)]
        from: Option<Id>,
        #[arg(key)]
        n: Option<usize>,
        #[arg(key)]
        nth: Option<usize>,
    },
    /// Prints the messages in flight.
    Flight,
    /// Separates each group from the others and from all members that are not named:
    /// `partition n1,n2`.
    Partition(Vec<Ids>),
    /// Cuts one direction only.
    Cut(Id, Id),
    /// Ends all partitions. The connections are still the same.
    Heal,
    /// Completes writes: all, those up to a write id, or the oldest `n`.
    Persist {
        id: Option<Id>,
        #[arg(key)]
        upto: Option<u64>,
        #[arg(key)]
        n: Option<usize>,
    },
    /// The writes of these members end only with `persist` and their name.
    Hang(Vec<Id>),
    /// Like `hang`, and their answers do not show the unwritten entries, as if those had not arrived.
    Starve(Vec<Id>),
    /// The process of a member continues after all have stood still for this time.
    Resume(Id, u64),
    /// The disks of these members work again.
    Unhang(Vec<Id>),
    /// Delivers messages and completes writes and reads until none are left, for these members or
    /// for all.
    Stabilize(#[arg(pos, many, optional)] Vec<Id>),
    /// Opens or closes the connection that the first member established to the second: `up` or
    /// `down`.
    Link(Id, Id, String),
    /// The second member refused a connection from the first.
    Refused(Id, Id),
    /// The socket from the first member to the second accepts data: `yes` or `no`.
    Writable(Id, Id, String),
    /// The first member has received a part of a message from the second.
    Arriving(Id, Id),
    /// The socket from the first member to the second has accepted entries.
    Sent {
        id: Id,
        peer: Id,
        #[arg(key)]
        through: u64,
        #[arg(key)]
        bytes: Option<u64>,
    },
    /// Proposes commands. The default is one command of 100 bytes.
    Propose {
        id: Id,
        #[arg(key)]
        count: Option<usize>,
        #[arg(key)]
        size: Option<u32>,
    },
    /// Starts reads at a member. They are numbered automatically.
    Read {
        id: Id,
        #[arg(key)]
        count: Option<u64>,
    },
    /// Writes a snapshot at an index, and compacts all entries up to it except the last `keep`.
    Compact {
        id: Id,
        at: u64,
        #[arg(key)]
        keep: Option<u64>,
    },
    /// Completes the transfer of a snapshot from the first member to the second: the newest one or
    /// that at `at`, in the term of the first member or in `term`.
    Install {
        from: Id,
        to: Id,
        #[arg(key)]
        at: Option<u64>,
        #[arg(key)]
        term: Option<u64>,
    },
    /// Informs the first member about the result of its snapshot: `snapshot n1 n3 sent through=5`,
    /// `failed` or `taken`.
    Snapshot {
        id: Id,
        peer: Id,
        word: String,
        #[arg(key)]
        through: Option<u64>,
    },
    /// The state machine has applied all entries up to this index.
    Applied(Id, u64),
    /// Reports again that all writes up to a write id are durable.
    Persisted(Id, u64),
    /// Answers the oldest read of the member's log, with at most `n` entries, or with `wrong` ones.
    #[command(name = "read-log")]
    ReadLog {
        id: Id,
        word: Option<String>,
        #[arg(key)]
        n: Option<usize>,
    },
    /// Requests to add a member: `add n1 9994 request=1`.
    Add {
        id: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Requests to remove a member.
    Remove {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Requests to make a voter a learner.
    Demote {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Requests to replace a member with the server at an address.
    Replace {
        id: Id,
        peer: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Requests to change the address of a member. Its incarnation stays the same.
    Update {
        id: Id,
        peer: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Requests a new id for the server of a damaged member.
    Readmit {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Gives up the lost entries of a member.
    AcceptLoss(Id),
    /// Requests a leadership transfer.
    Transfer(Id, Option<Id>),
    /// Delivers an invented message: `inject n2 n1 append term=2 prev=1@1 entries="2 2" commit=1`.
    Inject {
        from: Id,
        to: Id,
        kind: String,
        word: Option<String>,
        #[arg(key)]
        term: u64,
        #[arg(key)]
        last: Option<At>,
        #[arg(key)]
        prev: Option<At>,
        #[arg(key)]
        entries: Option<Terms>,
        #[arg(key)]
        commit: Option<u64>,
        #[arg(key)]
        index: Option<u64>,
        #[arg(key)]
        round: Option<u64>,
        #[arg(key)]
        request: Option<u64>,
    },
    /// Prints one line for each member.
    Status(#[arg(pos, many, optional)] Vec<Id>),
    /// Prints the log of each member, as in memory.
    Log(#[arg(pos, many, optional)] Vec<Id>),
    /// Prints the data that each member would find after a crash.
    Durable(#[arg(pos, many, optional)] Vec<Id>),
    /// Prints the configuration in force at each member.
    Membership(#[arg(pos, many, optional)] Vec<Id>),
    /// Checks the state of members: `assert n1 n2 role=follower commit=3`. See `assertion.rs`.
    Assert(Vec<Id>, #[arg(key, many)] Vec<(String, String)>),
}
