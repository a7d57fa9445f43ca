//! Tracks the leader of the local cluster. Every server reports each leader change, but the user
//! should see it only once.

use raftwright_cli::local_cluster::LeaderNotice;
use raftwright_protocol::Address;

/// The leader of the local cluster, according to the servers' notices.
#[derive(Debug, Default)]
pub(super) struct LeaderTracker {
    leader: Option<String>,
    /// The latest term whose leader was reported. A term has at most one leader.
    term: u64,
}

impl LeaderTracker {
    /// Returns the local cluster's leader, if its server is still running.
    pub(super) fn leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    /// Records that a server of the local cluster has exited.
    pub(super) fn record_server_exit(&mut self, address: &Address) {
        if self.leader.as_deref() == Some(&*address.to_string()) {
            self.leader = None;
        }
    }

    /// Records a server's notice. Returns a line that describes the change, unless the notice is a
    /// duplicate or outdated.
    pub(super) fn record(&mut self, from: &Address, notice: &LeaderNotice) -> Option<String> {
        let (from, term) = (from.to_string(), notice.term);
        match notice.leader.as_deref() {
            Some(leader) if term > self.term => {
                self.term = term;
                self.leader = Some(leader.to_owned());
                Some(format!("{leader} is the leader in term {term}"))
            }
            // A server that is starting or isolated knows no leader, but the other servers may
            // still have one.
            None if self.leader.is_some() && (term > self.term || self.leader() == Some(&from)) => {
                self.leader = None;
                Some(format!("no leader in term {term}"))
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_change_is_reported_once() {
        let none = |term| LeaderNotice { leader: None, term, text: String::new() };
        let leads =
            |address: &str, term| LeaderNotice { leader: Some(address.into()), ..none(term) };
        let change = |text: &str| Some(text.to_owned());
        let steps = [
            (9990, none(1), None),
            (9991, leads(":9991", 1), change(":9991 is the leader in term 1")),
            (9990, leads(":9991", 1), None),
            (9992, none(1), None),
            (9992, leads(":9991", 1), None),
            (9992, none(2), change("no leader in term 2")),
            (9990, none(2), None),
            (9990, leads(":9992", 2), change(":9992 is the leader in term 2")),
            (9992, leads(":9992", 2), None),
            (9992, none(2), change("no leader in term 2")),
            (9990, leads(":9990", 4), change(":9990 is the leader in term 4")),
            (9991, leads(":9992", 2), None),
        ];
        let mut leader_tracker = LeaderTracker::default();
        for (port, notice, expected) in steps {
            assert_eq!(
                leader_tracker.record(&Address::local(port), &notice),
                expected,
                ":{port} {notice:?}"
            );
        }
        assert_eq!(leader_tracker.leader(), Some(":9990"));
        leader_tracker.record_server_exit(&Address::local(9991));
        assert_eq!(leader_tracker.leader(), Some(":9990"));
        leader_tracker.record_server_exit(&Address::local(9990));
        assert_eq!(leader_tracker.leader(), None);
        let late = leads(":9990", 4);
        assert_eq!(leader_tracker.record(&Address::local(9991), &late), None);
    }
}
