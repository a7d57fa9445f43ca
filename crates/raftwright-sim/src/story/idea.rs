//! The ideas that the first stories introduce one at a time, and sketches that explain a moment.

/// An idea of Raft. A page shows nothing that belongs to an idea before a story has introduced it.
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
    /// Their acknowledgements.
    Ack,
    /// Committed entries.
    Commit,
    /// Heartbeats, and their acknowledgements.
    Heartbeat,
    /// Election timers, and the clock.
    Timer,
    /// Terms and their colours.
    Term,
    /// Requests for votes.
    VoteRequest,
    /// Votes.
    Vote,
    /// The empty entry of a new leader.
    NoOp,
    /// The entry that opens the session of a client.
    Session,
    /// The numbers of entries. This is the last idea: the page now shows everything.
    Index,
}

/// Something that a page draws over the cluster. Servers are named by their numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sketch {
    /// Groups of servers that are neighbours in the ring, each with a label, which may be empty.
    pub groups: &'static [(&'static str, &'static [usize])],
    /// Lists of voters, each with its name. The page shows which group has a majority in each.
    pub lists: &'static [(&'static str, &'static [usize])],
}

impl Sketch {
    /// Returns a sketch of groups alone.
    pub(super) const fn of(groups: &'static [(&'static str, &'static [usize])]) -> Self {
        Self { groups, lists: &[] }
    }
}
