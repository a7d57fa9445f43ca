//! Checks the lines that servers show. Every server shows the same line for the same entry, once
//! and in order. After a kill at most one line is missing and none repeats; after a power cut
//! recent ones may repeat.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_core::Index;

use super::CheckResult;

/// Checks that every server prints the same line for an entry, once and in order.
#[derive(Debug, Default)]
pub(super) struct PrintedLineChecker {
    /// The line that servers printed for each log entry.
    pub(super) lines: BTreeMap<Index, Vec<u8>>,
    servers: BTreeMap<usize, ServerLines>,
}

/// Log entries for which one server has printed its lines.
#[derive(Debug, Default)]
struct ServerLines {
    shown: BTreeSet<Index>,
    last: Index,
    /// Index up to which missing lines are allowed.
    forgiven: Index,
    /// Entries whose lines this server never makes, because a snapshot replaces them: after the
    /// first index, up to the second.
    skipped: Vec<(Index, Index)>,
    /// Number of stops. Each may have lost one line.
    stops: usize,
    was_dark: bool,
}

impl PrintedLineChecker {
    /// Records that a server's process ended, which may lose one line; `dark` if its machine lost
    /// its power.
    pub(super) fn process_stopped(&mut self, host: usize, dark: bool) {
        let server = self.servers.entry(host).or_default();
        server.stops += 1;
        server.was_dark |= dark;
    }

    /// Records that a server starts an empty state machine. After a power cut, lines after `mark`
    /// may be printed again.
    pub(super) fn machine_started(&mut self, host: usize, mark: Index, lost: bool) {
        let server = self.servers.entry(host).or_default();
        if lost {
            server.forgiven = server.forgiven.max(mark);
        }
        if std::mem::take(&mut server.was_dark) {
            server.last = mark;
        }
    }

    /// Records that a server prints no lines for the entries after one index up to another, because
    /// a snapshot replaces them.
    pub(super) fn skip_lines(&mut self, host: usize, after: Index, through: Index) {
        let server = self.servers.entry(host).or_default();
        server.skipped.push((after, through));
        server.last = server.last.max(through);
    }

    /// Records that a server drops the lines of these entries, because they come from a state that is outvoted.
    pub(super) fn withhold_lines(&mut self, host: usize, after: Index, through: Index) {
        self.servers.entry(host).or_default().skipped.push((after, through));
    }

    /// Checks a line that a server prints: it is the same as on other servers, and not a
    /// repetition.
    pub(super) fn check_line(
        &mut self,
        host: usize,
        index: Index,
        text: Vec<u8>,
        may_repeat: bool,
    ) -> CheckResult {
        let server = self.servers.entry(host).or_default();
        if index <= server.last && !may_repeat {
            return Err(format!("host {host} shows entry {index} after {}", server.last));
        }
        server.last = index;
        server.shown.insert(index);
        let known = self.lines.entry(index).or_insert_with(|| text.clone());
        if *known != text {
            return Err(format!("host {host} shows other lines for entry {index} than others"));
        }
        Ok(())
    }

    /// Checks that a server has printed every line up to its applied index, except one for each
    /// time that it stopped.
    pub(super) fn check_all_printed(&self, host: usize, applied: Index) -> CheckResult {
        let Some(server) = self.servers.get(&host) else { return Ok(()) };
        let skipped =
            |at: Index| server.skipped.iter().any(|(after, through)| *after < at && at <= *through);
        let due = self.lines.keys().filter(|at| **at <= applied && **at > server.forgiven);
        let due = due.filter(|at| !skipped(**at));
        let missing: Vec<_> = due.filter(|at| !server.shown.contains(at)).collect();
        if missing.len() > server.stops {
            return Err(format!(
                "host {host} never showed the lines of entries {missing:?}, after {} stops",
                server.stops
            ));
        }
        Ok(())
    }
}
