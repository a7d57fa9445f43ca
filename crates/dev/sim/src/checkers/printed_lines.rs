//! Checks the lines of state machine output that servers print.
//!
//! Every server must print the same line for the same log entry, once and in log order. A server
//! that is killed may miss at most one line, and must not repeat any. After a power loss, it may
//! repeat recent lines.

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
    /// Lines up to this index may be missing, because the server lost track of what it had printed.
    excused_through: Index,
    /// Ranges of entries, as `(after, through)`, for which this server prints nothing. Either a
    /// snapshot replaced them, or their output was discarded after a state hash mismatch.
    skipped: Vec<(Index, Index)>,
    /// How often the process has stopped. Each stop may lose one line.
    stops: usize,
    /// Whether the machine has lost power since the state machine was last started.
    lost_power: bool,
}

impl PrintedLineChecker {
    /// Records that a server's process has stopped, and whether its machine lost power.
    pub(super) fn process_stopped(&mut self, host: usize, lost_power: bool) {
        let server = self.servers.entry(host).or_default();
        server.stops += 1;
        server.lost_power |= lost_power;
    }

    /// Records that a server starts with an empty state machine.
    ///
    /// `mark` is the index up to which the server believes it has printed output, and `lost` is
    /// `true` if it has lost that index. After a power loss, the lines after `mark` may be printed
    /// again.
    pub(super) fn machine_started(&mut self, host: usize, mark: Index, lost: bool) {
        let server = self.servers.entry(host).or_default();
        if lost {
            server.excused_through = server.excused_through.max(mark);
        }
        if std::mem::take(&mut server.lost_power) {
            server.last = mark;
        }
    }

    /// Records that a snapshot replaces the entries after `after`, up to and including `through`,
    /// so that the server prints nothing for them.
    pub(super) fn skip_lines(&mut self, host: usize, after: Index, through: Index) {
        let server = self.servers.entry(host).or_default();
        server.skipped.push((after, through));
        server.last = server.last.max(through);
    }

    /// Records that a server discards the output of these entries, because its state hash differs
    /// from the majority's.
    pub(super) fn withhold_lines(&mut self, host: usize, after: Index, through: Index) {
        self.servers.entry(host).or_default().skipped.push((after, through));
    }

    /// Records that a startup may continue from a snapshot at `through`, which is ahead of the log.
    pub(super) fn may_skip_lines(&mut self, host: usize, through: Index) {
        let server = self.servers.entry(host).or_default();
        server.skipped.push((server.last, through));
    }

    /// Checks that a printed line is the same as on the other servers and is not a repeat.
    pub(super) fn check_line(
        &mut self,
        host: usize,
        index: Index,
        text: Vec<u8>,
        may_repeat: bool,
    ) -> CheckResult {
        let server = self.servers.entry(host).or_default();
        if index <= server.last && !may_repeat {
            return Err(format!("host {host} printed entry {index} after entry {}", server.last));
        }
        server.last = index;
        server.shown.insert(index);
        let known = self.lines.entry(index).or_insert_with(|| text.clone());
        if *known != text {
            return Err(format!(
                "the output of host {host} for entry {index} differs from that of other hosts"
            ));
        }
        Ok(())
    }

    /// Checks that a server has printed every line up to its applied index, except for at most one
    /// line per stop.
    pub(super) fn check_all_printed(&self, host: usize, applied: Index) -> CheckResult {
        let Some(server) = self.servers.get(&host) else { return Ok(()) };
        let skipped =
            |at: Index| server.skipped.iter().any(|(after, through)| *after < at && at <= *through);
        let expected =
            self.lines.keys().filter(|at| **at <= applied && **at > server.excused_through);
        let expected = expected.filter(|at| !skipped(**at));
        let missing: Vec<_> = expected.filter(|at| !server.shown.contains(at)).collect();
        if missing.len() > server.stops {
            return Err(format!(
                "host {host} never printed entries {missing:?}, but stopped only {} times",
                server.stops
            ));
        }
        Ok(())
    }
}
