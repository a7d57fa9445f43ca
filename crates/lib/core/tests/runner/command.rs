//! The commands of the golden scripts.

use super::parse::{At, Id, Ids, Terms};

/// A command in a golden script. A command in parentheses runs without printing its output.
#[derive(Clone, Debug, goldenscript::Command)]
pub(crate) enum Command {
    /// Creates a cluster with the members n1 to nN, which are running and connected unless
    /// `stopped` is given.
    ///
    /// `leader=n1` elects n1 and processes all resulting messages. With `apply=manual`, the script
    /// must report applied entries with `applied`. The options from `append_bytes_max` on set the
    /// `Config` fields of the same name.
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
    /// Sets the contents of a stopped member's disk: `disk n1 term=3 vote=n2 log="1 1 2x5"`. The
    /// log lists the term of each entry, and `2x5` stands for five entries of term 2.
    Disk {
        id: Id,
        /// The last entry that the log may have contained before corruption shortened it.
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
    /// Starts stopped members from their disks. Without arguments, it starts all stopped members.
    Restart(#[arg(pos, many, optional)] Vec<Id>),
    /// Starts a new member with an empty disk.
    Join(Id),
    /// Kills a member. Its unfinished writes are lost and its connections close.
    ///
    /// With `kept=2`, the two oldest unfinished writes reach the disk. With `silent`, the other
    /// members do not notice the crash.
    Crash {
        id: Id,
        word: Option<String>,
        #[arg(key)]
        kept: Option<usize>,
    },
    /// Advances the clock by this many milliseconds and fires the timers that become due. No
    /// messages are delivered and no writes complete.
    Tick(u64),
    /// Advances the clock by this many milliseconds, delivering messages and completing writes
    /// instantly. The output is a summary that omits messages and writes.
    Run(u64),
    /// Advances the clock to a member's next deadline and fires that member's timer.
    Timeout(Id),
    /// Delivers messages that are in flight. The arguments select the messages to a member, those
    /// `from` a member, the oldest `n`, or the one at position `nth` (counted from 0). With `copy`,
    /// the messages also remain in flight.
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
    /// Partitions the network. Each group is isolated from the other groups and from all members
    /// that are not listed: `partition n1,n2`.
    Partition(Vec<Ids>),
    /// Drops all messages from the first member to the second, but not those in the other
    /// direction.
    Cut(Id, Id),
    /// Heals all partitions. Connections are not reset.
    Heal,
    /// Completes disk writes: all of them, those up to the write ID `upto`, or the oldest `n`.
    Persist {
        id: Option<Id>,
        #[arg(key)]
        upto: Option<u64>,
        #[arg(key)]
        n: Option<usize>,
    },
    /// Makes the disks of these members hang. Their writes complete only through a `persist`
    /// command that names the member.
    Hang(Vec<Id>),
    /// Like `hang`, but the members' responses also hide their unwritten entries, as if the entries
    /// had not arrived.
    Starve(Vec<Id>),
    /// Stalls all processes for this many milliseconds, and then resumes the given member.
    Resume(Id, u64),
    /// Makes the disks of these members work again.
    Unhang(Vec<Id>),
    /// Delivers messages and completes disk writes and log reads until none are left. It applies to
    /// the given members, or to all members.
    Stabilize(#[arg(pos, many, optional)] Vec<Id>),
    /// Opens (`up`) or closes (`down`) the connection from the first member to the second.
    Link(Id, Id, String),
    /// Tells the first member that its attempt to connect to the second was refused.
    Refused(Id, Id),
    /// Sets whether the socket from the first member to the second is writable: `yes` or `no`.
    Writable(Id, Id, String),
    /// Tells the first member that the disk of the second is full.
    Full(Id, Id),
    /// Tells the first member that part of a message from the second has arrived.
    Arriving(Id, Id),
    /// Tells the first member that its socket to the second has accepted entries.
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
    /// Starts linearizable reads at a member. The reads are numbered automatically.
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
    /// Delivers a snapshot from the first member to the second. By default, this is the sender's
    /// newest snapshot, sent in its current term. `at` and `term` override that.
    Install {
        from: Id,
        to: Id,
        #[arg(key)]
        at: Option<u64>,
        #[arg(key)]
        term: Option<u64>,
    },
    /// Reports the state of a snapshot transfer to its sender: `snapshot n1 n3 sent through=5`,
    /// `failed`, `failed term=5` if the peer has that term, or `taken` if it has received more bytes.
    Snapshot {
        id: Id,
        peer: Id,
        word: String,
        #[arg(key)]
        through: Option<u64>,
        #[arg(key)]
        term: Option<u64>,
    },
    /// Reports that a member's state machine has applied all entries up to this index.
    Applied(Id, u64),
    /// Reports for a second time that all writes up to this write ID are durable.
    Persisted(Id, u64),
    /// Responds to a member's oldest `ReadLog` request with at most `n` entries. With `wrong`, the
    /// entries have incorrect terms.
    #[command(name = "read-log")]
    ReadLog {
        id: Id,
        word: Option<String>,
        #[arg(key)]
        n: Option<usize>,
    },
    /// Asks a member to add a server: `add n1 9994 request=1`.
    Add {
        id: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Asks the first member to remove the second.
    Remove {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Asks the first member to demote the second to a learner.
    Demote {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Asks the first member to replace the second with the server at an address.
    Replace {
        id: Id,
        peer: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Asks the first member to change the address of the second. The incarnation stays the same
    /// unless one is given.
    Update {
        id: Id,
        peer: Id,
        address: String,
        #[arg(key)]
        request: u128,
        #[arg(key)]
        incarnation: Option<u128>,
    },
    /// Asks the first member to give a new ID to the server of the second, whose log is corrupt.
    Readmit {
        id: Id,
        peer: Id,
        #[arg(key)]
        request: u128,
    },
    /// Accepts the loss of a member's corrupt entries, as an operator would.
    AcceptLoss(Id),
    /// Asks the first member to transfer leadership to the second, or to the best successor.
    Transfer(Id, Option<Id>),
    /// Delivers a forged message: `inject n2 n1 append term=2 prev=1@1 entries="2 2" commit=1`.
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
    /// Prints the in-memory log of each member.
    Log(#[arg(pos, many, optional)] Vec<Id>),
    /// Prints the data that each member would find after a crash.
    Durable(#[arg(pos, many, optional)] Vec<Id>),
    /// Prints the current configuration of each member.
    Membership(#[arg(pos, many, optional)] Vec<Id>),
    /// Checks the state of members: `assert n1 n2 role=follower commit=3`. See `assertion.rs`.
    Assert(Vec<Id>, #[arg(key, many)] Vec<(String, String)>),
}
