//! The concepts that the first two lessons introduce one at a time, and the sketches that highlight
//! groups of servers.

/// A concept of Raft. The page hides everything that belongs to a concept until a lesson has
/// introduced it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Idea {
    /// One server, and its client.
    Client,
    /// The commands in the log.
    Log,
    /// The other servers.
    Cluster,
    /// The roles of the servers.
    Leader,
    /// Entries that are not committed.
    Pending,
    /// Messages with entries.
    Replication,
    /// Acknowledgments of entries.
    Ack,
    /// Committed entries.
    Commit,
    /// Heartbeats, and their acknowledgments.
    Heartbeat,
    /// Election timers, and the clock.
    Timer,
    /// Terms and their colors.
    Term,
    /// Requests for votes.
    VoteRequest,
    /// Votes.
    Vote,
    /// The empty entry of a new leader.
    NoOp,
    /// The entry that opens the session of a client.
    Session,
    /// Log indexes. From here on, the page shows every entry.
    Index,
    /// The leader's `nextIndex` and `matchIndex`. This is the last idea, so nothing is hidden.
    Progress,
}

/// An annotation that the page draws over the cluster. Servers are identified by their numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sketch {
    /// Groups of servers that are neighbors in the ring, each with a label, which may be empty.
    pub groups: &'static [(&'static str, &'static [usize])],
    /// Lists of voters, each with its name. The page shows which group has a majority in each.
    pub lists: &'static [(&'static str, &'static [usize])],
}

impl Sketch {
    /// Returns a sketch without voter lists.
    pub(super) const fn of(groups: &'static [(&'static str, &'static [usize])]) -> Self {
        Self { groups, lists: &[] }
    }
}
