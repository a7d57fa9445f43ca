//! Follows a member's findings over time, so that its log and `raft why` tell each fault as one [`Incident`].
//!
//! ```text
//! warning: problem began: :9991: slow disk: 3 recent fsyncs took 604 ms on average (since 2027-01-31T14:05:00Z)
//! warning: problem continues: :9991: disk hangs: a write to the log has been in progress for 1.2 s
//! info: problem ended after 41 s: :9991: slow disk, disk hangs (2027-01-31T14:05:00Z to 2027-01-31T14:05:41Z)
//! ```
//!
//! A finding appears some time after its fault, and may outlast it. The times here are those of the fault.

use std::path::Path;
use std::{fs, io};

use jiff::Timestamp;
use raftwright_protocol::health::Finding;
use raftwright_protocol::report::incident::{Incident, Stage};
use raftwright_protocol::{NodeStatus, ProblemKind};
use serde::{Deserialize, Serialize};
use tracing::Level;

/// An incident is reported once it has lasted this long without a break. Starts and elections cause shorter ones.
const BEGINS_AFTER_MS: u64 = 2500;

/// A fault that is found late needs only a second look. The first after a pause of the process is misleading.
const CONFIRMED_AFTER_MS: u64 = 500;

/// An incident has ended once it had no finding for this long, so a fault that comes and goes is one
/// incident. Together with the limited number of kinds, this bounds the rate of lines.
const ENDS_AFTER_MS: u64 = 5000;

/// While an incident is open, the file is written this often, so that it has about the right duration.
const SAVE_EVERY_MS: u64 = 10_000;

/// The number of ended incidents that are kept, and the length of a cause, so that all fit into a report.
const ENDED_MAX: usize = 32;
const CAUSE_BYTES_MAX: usize = 400;

/// The file in the data directory. It only informs, so it is not synced, and may be missing.
const FILE: &str = "incidents.json";

/// The incidents that one member has seen.
#[derive(Debug, Default)]
pub(crate) struct Incidents {
    /// The time of the last update, on a monotonic clock in milliseconds. All ages refer to it.
    now_ms: u64,
    ended: Vec<Incident>,
    open: Vec<Open>,
    /// When the file has to be written next.
    save_at_ms: Option<u64>,
}

#[derive(Debug)]
struct Open {
    incident: Incident,
    /// When it had its first and its latest finding.
    first_seen_ms: u64,
    last_seen_ms: u64,
    /// The number of its stages that are in the log.
    logged: usize,
}

/// The contents of the file. The ages refer to `date_ms`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Saved {
    date_ms: u64,
    incidents: Vec<Incident>,
}

impl Saved {
    pub(crate) fn read(dir: &Path) -> io::Result<Self> {
        Ok(serde_json::from_slice(&fs::read(dir.join(FILE))?)?)
    }

    pub(crate) fn write(&self, dir: &Path) -> io::Result<()> {
        let temporary = dir.join(FILE).with_extension("tmp");
        fs::write(&temporary, serde_json::to_vec(self)?)?;
        fs::rename(temporary, dir.join(FILE))
    }
}

/// Returns `true` if the member that `incident` is about still lacks contact. The diagnosis stops blaming
/// a silent peer when something worse happens, such as the loss of the quorum.
fn still_lacks_contact(incident: &Incident, status: &NodeStatus) -> bool {
    if !incident.includes(&incident.member, ProblemKind::Unreachable) {
        return false;
    }
    let peer = status.members.iter().find(|it| it.address == incident.member).and_then(|it| it.id);
    match status.signals.contacts.iter().find(|it| Some(it.id) == peer) {
        Some(contact) => !contact.connected || contact.silent_ms > status.signals.delay_ms_max(),
        None => incident.member == status.address && status.leader.is_none(),
    }
}

impl Incidents {
    /// Starts with the incidents of an earlier run. The open ones are cut off, because this member does not
    /// know what has happened while it was stopped. The monotonic clock starts at 0.
    pub(crate) fn resume(saved: Saved, date_ms: u64) -> Self {
        let mut ended = saved.incidents;
        for incident in &mut ended {
            incident.ended_ms =
                incident.ended_ms.saturating_add(date_ms.saturating_sub(saved.date_ms));
            incident.is_cut_off |= std::mem::take(&mut incident.is_open);
        }
        Self { ended, ..Self::default() }
    }

    /// Compares the current `findings` of a member with the earlier ones, and returns the lines to log.
    pub(crate) fn update(
        &mut self,
        (now_ms, date_ms): (u64, u64),
        status: &NodeStatus,
        findings: Vec<Finding>,
    ) -> Vec<(Level, String)> {
        let passed_ms = now_ms - std::mem::replace(&mut self.now_ms, now_ms);
        for incident in self.ended.iter_mut().chain(self.open.iter_mut().map(|it| &mut it.incident))
        {
            incident.ended_ms = incident.ended_ms.saturating_add(passed_ms);
            incident.is_open = false;
        }
        for Finding { kind, member, summary, mut cause, period, .. } in findings {
            let member = member.unwrap_or_default();
            let at = self.open.iter().position(|it| it.incident.includes(&member, kind));
            let at = at.unwrap_or_else(|| {
                let incident =
                    Incident { member, ended_ms: period.began_ms, ..Incident::default() };
                self.open.push(Open {
                    incident,
                    first_seen_ms: now_ms,
                    last_seen_ms: now_ms,
                    logged: 0,
                });
                self.open.len() - 1
            });
            cause.truncate(cause.floor_char_boundary(CAUSE_BYTES_MAX));
            // The first and the last seconds of a partition look like lost packets.
            let Open { incident, logged, .. } = &mut self.open[at];
            let is_cut = |kind| matches!(kind, ProblemKind::Unreachable | ProblemKind::NoLeader);
            if kind == ProblemKind::BadLink && incident.stages.iter().any(|it| is_cut(it.kind)) {
                continue;
            }
            if is_cut(kind) && *logged == 0 {
                incident.stages.retain(|it| it.kind != ProblemKind::BadLink);
            }
            incident.add(Stage { kind, summary, cause });
            self.open[at].extend(now_ms, period.ended_ms);
        }

        let date = |age_ms: u64| {
            Timestamp::from_second((date_ms.saturating_sub(age_ms) / 1000).cast_signed())
                .unwrap_or_default()
        };
        let mut lines = Vec::new();
        for mut open in std::mem::take(&mut self.open) {
            if open.logged > 0
                && !open.incident.is_open
                && still_lacks_contact(&open.incident, status)
            {
                open.extend(now_ms, 0);
            }
            let incident @ Incident { member, stages, .. } = &open.incident;
            let began = date(incident.began_ms());
            if open.logged > 0 {
                let continues = |it: &Stage| format!("problem continues: {member}: {}", it.cause);
                lines.extend(stages[open.logged..].iter().map(|it| (Level::WARN, continues(it))));
                open.logged = stages.len();
            } else if !incident.is_open {
                // Two short elections are no long outage.
                continue;
            } else if let seen_ms = now_ms - open.first_seen_ms
                && (seen_ms >= BEGINS_AFTER_MS
                    || seen_ms >= CONFIRMED_AFTER_MS && incident.lasted_ms >= BEGINS_AFTER_MS)
            {
                lines.push((
                    Level::WARN,
                    format!("problem began: {} (since {began})", incident.text),
                ));
                open.logged = stages.len();
            }
            if now_ms - open.last_seen_ms < ENDS_AFTER_MS {
                self.open.push(open);
            } else if open.logged > 0 {
                let what = Vec::from_iter(stages.iter().map(|it| &*it.summary)).join(", ");
                let (seconds, ended) = (incident.lasted_ms / 1000, date(incident.ended_ms));
                let text = format!(
                    "problem ended after {seconds} s: {member}: {what} ({began} to {ended})"
                );
                lines.push((Level::INFO, text));
                self.ended.push(open.incident);
            }
        }
        self.ended.drain(..self.ended.len().saturating_sub(ENDED_MAX));
        if !lines.is_empty() {
            self.save_at_ms = Some(now_ms);
        }
        lines
    }

    /// Returns the incidents that are worth reporting, oldest first.
    pub(crate) fn list(&self) -> Vec<Incident> {
        let open = self.open.iter().filter(|it| it.logged > 0).map(|it| &it.incident);
        self.ended.iter().chain(open).cloned().collect()
    }

    /// Returns the new contents of the file, if it is due to be written.
    pub(crate) fn take_unsaved(&mut self, date_ms: u64) -> Option<Saved> {
        self.save_at_ms.take_if(|at| *at <= self.now_ms)?;
        self.save_at_ms = (!self.open.is_empty()).then_some(self.now_ms + SAVE_EVERY_MS);
        Some(Saved { date_ms, incidents: self.list() })
    }
}

impl Open {
    /// Notes that the incident has a finding now, whose evidence is `ended_ms` old.
    fn extend(&mut self, now_ms: u64, ended_ms: u64) {
        let incident = &mut self.incident;
        let newer_ms = incident.ended_ms.saturating_sub(ended_ms);
        incident.lasted_ms = incident.lasted_ms.saturating_add(newer_ms);
        incident.ended_ms -= newer_ms;
        (incident.is_open, self.last_seen_ms) = (true, now_ms);
    }
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::health::{Remedy, Severity};
    use raftwright_protocol::report::problem::Period;
    use raftwright_protocol::report::signals::Contact;
    use raftwright_protocol::{KnownMember, NodeId, fill};

    use super::*;

    /// Updates once per letter and second. `s` is a slow disk of `b`, `w` is one whose last evidence is 10 s
    /// old, `h` is a hanging disk, and `b` a bad link. `u` means that `b` has been unreachable for 3 s, and `?` that it still
    /// is, but has no finding. Returns the lines, without their dates.
    fn run(incidents: &mut Incidents, seconds: &str) -> Vec<String> {
        let mut lines = Vec::new();
        for (second, letter) in (0..).zip(seconds.chars()) {
            let (mut status, id) = (NodeStatus::default(), NodeId(2));
            status.members.push(fill!(KnownMember { id: Some(id), address: "b".into() }));
            status.signals.contacts.push(fill!(Contact { id, connected: !"u?".contains(letter) }));
            let finding = |kind: ProblemKind, began_ms, ended_ms| Finding {
                severity: Severity::Warning,
                kind,
                member: Some("b".into()),
                summary: kind.to_string(),
                cause: kind.to_string(),
                remedy: Remedy::Authenticate,
                period: Period { began_ms, ended_ms },
            };
            let findings = match letter {
                's' => vec![finding(ProblemKind::SlowDisk, 0, 0)],
                'w' => vec![finding(ProblemKind::SlowDisk, 0, 10_000)],
                'b' => vec![finding(ProblemKind::BadLink, 0, 0)],
                'h' => vec![finding(ProblemKind::DiskHangs, 0, 0)],
                'u' => vec![finding(ProblemKind::Unreachable, 3000, 0)],
                _ => Vec::new(),
            };
            for (_, line) in incidents.update((second * 1000, 0), &status, findings) {
                lines.push(format!("{second}: {}", line.split(" (").next().unwrap()));
            }
        }
        lines
    }

    fn lines_for(seconds: &str) -> Vec<String> {
        run(&mut Incidents::default(), seconds)
    }

    #[test]
    fn a_fault_that_comes_and_goes_has_two_lines_and_a_brief_one_has_none() {
        assert_eq!(lines_for("sss.s.s.ss.s......"), [""; 0]);
        let expected =
            ["3: problem began: b: slow_disk", "15: problem ended after 10 s: b: slow_disk"];
        assert_eq!(lines_for("ssss..s...s......."), expected);
    }

    #[test]
    fn an_incident_has_the_duration_of_its_fault() {
        assert_eq!(lines_for("uu.....")[1], "6: problem ended after 4 s: b: unreachable");
        assert_eq!(lines_for("uuuu.....")[1], "8: problem ended after 6 s: b: unreachable");
        assert_eq!(lines_for("sssswwwwwwww.....")[1], "16: problem ended after 3 s: b: slow_disk");
    }

    #[test]
    fn a_partition_is_not_called_a_bad_link() {
        let expected =
            ["3: problem began: b: unreachable", "10: problem ended after 5 s: b: unreachable"];
        assert_eq!(lines_for("bbuuuubbbbb"), expected);
    }

    #[test]
    fn an_incident_does_not_end_because_something_worse_begins() {
        let expected = [
            "3: problem began: b: slow_disk",
            "4: problem continues: b: disk_hangs",
            "16: problem ended after 11 s: b: slow_disk, disk_hangs",
        ];
        assert_eq!(lines_for("sssshhhhhhhh....."), expected);
        assert_eq!(
            lines_for("uuuu????????.....")[1..],
            ["16: problem ended after 14 s: b: unreachable"]
        );
    }

    #[test]
    fn incidents_survive_a_restart_which_cuts_off_the_open_ones() {
        let dir = tempfile::tempdir().unwrap();
        let mut before = Incidents::default();
        run(&mut before, "ssss.....uuuu");
        before.take_unsaved(1_000_000).unwrap().write(dir.path()).unwrap();
        let after = |stopped_ms: u64, seconds| {
            let mut incidents =
                Incidents::resume(Saved::read(dir.path()).unwrap(), 1_000_000 + stopped_ms);
            run(&mut incidents, seconds);
            Vec::from_iter(incidents.list().iter().map(|it| (it.lasted_ms / 1000, it.is_cut_off)))
        };
        assert_eq!(after(20_000, "?......"), [(3, false), (6, true)]);
        assert_eq!(after(20_000, "uuuu......"), [(3, false), (6, true), (6, false)]);
    }
}
