//! Changes of the leader, reported once although each server reports them.

use raftwright_protocol::Address;

/// Leader of the local cluster, as far as known from the lines that its servers write.
#[derive(Debug, Default)]
pub(super) struct LeaderTracker {
    leader: Option<String>,
    /// Latest term whose leader was reported. A term has no second leader.
    term: u64,
}

/// Meaning of a line that a server wrote, for the display of leader changes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum LeaderChange {
    /// The line is not about the leader.
    Other,
    /// Already reported, or out of date.
    Old,
    /// Change of the leader, in one line.
    Change(String),
}

impl LeaderTracker {
    /// Returns the local cluster's leader, if its server still runs.
    pub(super) fn leader(&self) -> Option<&str> {
        self.leader.as_deref()
    }

    /// Records that a server of the local cluster has ended.
    pub(super) fn record_server_exit(&mut self, address: &Address) {
        if self.leader.as_deref() == Some(&*address.to_string()) {
            self.leader = None;
        }
    }

    /// Interprets a line that a server wrote to standard error.
    pub(super) fn interpret_line(&mut self, from: &Address, line: &str) -> LeaderChange {
        let from = from.to_string();
        let Some((subject, term)) = line.rsplit_once(" in term ") else {
            return LeaderChange::Other;
        };
        let Ok(term) = term.parse::<u64>() else { return LeaderChange::Other };
        let leader = match subject {
            "no leader" => None,
            "this server leads" => Some(from.as_str()),
            other => match other.strip_suffix(" leads") {
                Some(address) if !address.contains(' ') => Some(address),
                _ => return LeaderChange::Other,
            },
        };
        match leader {
            Some(leader) if term > self.term => {
                self.term = term;
                self.leader = Some(leader.to_owned());
                LeaderChange::Change(format!("{leader} leads in term {term}"))
            }
            // A server that starts, or is cut off, knows no leader, but the others may still have
            // one.
            None if self.leader.is_some() && (term > self.term || self.leader() == Some(&from)) => {
                self.leader = None;
                LeaderChange::Change(format!("no leader in term {term}"))
            }
            _ => LeaderChange::Old,
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright_server::notice::Notice;

    use super::*;

    #[test]
    fn every_change_is_told_once() {
        let leads = |address: &str, term, own| {
            Notice::Leads { address: address.into(), term, own }.to_string()
        };
        let none = |term| Notice::NoLeader { term }.to_string();
        let change = |text: &str| LeaderChange::Change(text.into());
        let steps = [
            (9990, none(1), LeaderChange::Old),
            (9991, leads(":9991", 1, true), change(":9991 leads in term 1")),
            (9990, leads(":9991", 1, false), LeaderChange::Old),
            (9992, none(1), LeaderChange::Old),
            (9992, leads(":9991", 1, false), LeaderChange::Old),
            (9992, none(2), change("no leader in term 2")),
            (9990, none(2), LeaderChange::Old),
            (9990, leads(":9992", 2, false), change(":9992 leads in term 2")),
            (9992, leads(":9992", 2, true), LeaderChange::Old),
            (9992, none(2), change("no leader in term 2")),
            (9990, leads(":9990", 4, true), change(":9990 leads in term 4")),
            (9991, leads(":9992", 2, false), LeaderChange::Old),
            (9991, "listening at :9991".into(), LeaderChange::Other),
            (9991, "what leads in term deposits".into(), LeaderChange::Other),
        ];
        let mut leader_tracker = LeaderTracker::default();
        for (port, line, expected) in steps {
            assert_eq!(
                leader_tracker.interpret_line(&Address::local(port), &line),
                expected,
                ":{port} {line}"
            );
        }
        assert_eq!(leader_tracker.leader(), Some(":9990"));
        leader_tracker.record_server_exit(&Address::local(9991));
        assert_eq!(leader_tracker.leader(), Some(":9990"));
        leader_tracker.record_server_exit(&Address::local(9990));
        assert_eq!(leader_tracker.leader(), None);
        let late = leads(":9990", 4, false);
        assert_eq!(leader_tracker.interpret_line(&Address::local(9991), &late), LeaderChange::Old);
    }
}
