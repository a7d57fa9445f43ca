//! An incident is one fault from its beginning to its end, with all problems that it has caused.
//!
//! Each member reports the incidents that it has seen, in itself or in a peer. [`merge`] combines their
//! reports. For example, these three become one incident of `:9992`, which lasted from 70 s to 30 s ago:
//!
//! ```text
//! seen by :9990   :9992: unreachable   70 s to 31 s ago
//! seen by :9991   :9992: unreachable   70 s to 31 s ago
//! seen by :9992   :9992: no leader     69 s to 30 s ago
//! ```

use serde::{Deserialize, Serialize};

use super::kinds::ProblemKind;

/// Problems of one member that begin within this many milliseconds have one cause.
const TOGETHER_MS: u64 = 5_000;

/// One fault, with times as ages, because the members' clocks may differ.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Incident {
    /// The address of the member concerned, followed by the causes of its stages.
    pub text: String,
    /// The address of the member concerned.
    pub member: String,
    /// Its problems in the order of their appearance, with one for each kind.
    pub stages: Vec<Stage>,
    /// How long it has lasted, in milliseconds.
    pub lasted_ms: u64,
    /// Milliseconds since its latest evidence.
    pub ended_ms: u64,
    /// Whether it is still going on.
    pub is_open: bool,
    /// Whether it may have lasted longer, because the reporting member stopped before its end.
    pub is_cut_off: bool,
}

/// One problem of an [`Incident`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    /// Kind of the problem.
    pub kind: ProblemKind,
    /// A label of a few words, such as `slow disk`.
    pub summary: String,
    /// What was wrong, with the relevant values.
    pub cause: String,
}

impl Incident {
    /// Returns `true` if a problem of this `kind` at `member` would be a stage of this incident.
    #[must_use]
    pub fn includes(&self, member: &str, kind: ProblemKind) -> bool {
        self.member == member
            && self.stages.iter().any(|it| it.kind.row().family == kind.row().family)
    }

    /// Adds a stage. For a known kind, keeps the longer cause, because a fault's last moments often
    /// have fewer details.
    pub fn add(&mut self, stage: Stage) {
        match self.stages.iter_mut().find(|it| it.kind == stage.kind) {
            Some(known) if known.cause.len() > stage.cause.len() => return,
            Some(known) => *known = stage,
            None => self.stages.push(stage),
        }
        let causes: Vec<&str> = self.stages.iter().map(|it| &*it.cause).collect();
        self.text = format!("{}: {}", self.member, causes.join("; also "));
    }

    /// Returns the milliseconds since its beginning.
    #[must_use]
    pub const fn began_ms(&self) -> u64 {
        self.ended_ms.saturating_add(self.lasted_ms)
    }

    /// Returns a copy, which is about the whole cluster if every member has the same problem.
    fn with_true_subject(&self) -> Self {
        use ProblemKind::{
            Alarm, Fenced, HistoryShortened, StateDiffers, StateNearlyFull, WritesRejected,
        };
        let is_shared = |it: &Stage| {
            matches!(it.kind, Alarm | Fenced | HistoryShortened | StateDiffers | StateNearlyFull)
        };
        let mut own = self.stages.iter().filter(|it| !is_shared(it));
        if !self.stages.iter().any(is_shared) || own.any(|it| it.kind != WritesRejected) {
            return self.clone();
        }
        let mut shared = Self { member: "the cluster".into(), stages: Vec::new(), ..self.clone() };
        self.stages.iter().for_each(|stage| shared.add(stage.clone()));
        shared
    }

    /// Returns `true` if `later`, which did not begin before this incident, has the same fault.
    fn is_continued_by(&self, later: &Self) -> bool {
        let is_same = later.stages.iter().any(|it| self.includes(&later.member, it.kind));
        let began_together = self.began_ms() - later.began_ms() <= TOGETHER_MS;
        let overlap = self.is_open || self.ended_ms <= later.began_ms();
        !self.stages.is_empty()
            && overlap
            && self.member == later.member
            && (is_same || began_together)
    }
}

/// Combines the incidents that each address reports. Returns them with their witnesses, oldest first.
pub fn merge<'a>(
    reports: impl Iterator<Item = (&'a str, &'a [Incident])>,
) -> Vec<(Incident, Vec<&'a str>)> {
    let mut all = Vec::from_iter(
        reports.flat_map(|(by, all)| all.iter().map(move |it| (it.with_true_subject(), by))),
    );
    all.sort_by_key(|(it, _)| std::cmp::Reverse(it.began_ms()));
    let mut merged: Vec<(Incident, Vec<&str>)> = Vec::new();
    for (incident, by) in all {
        let Some((known, witnesses)) =
            merged.iter_mut().rfind(|it| it.0.is_continued_by(&incident))
        else {
            merged.push((incident, vec![by]));
            continue;
        };
        if incident.ended_ms <= known.ended_ms {
            known.lasted_ms += known.ended_ms - incident.ended_ms;
            known.ended_ms = incident.ended_ms;
        }
        known.is_open |= incident.is_open;
        known.is_cut_off &= incident.is_cut_off;
        incident.stages.iter().for_each(|stage| known.add(stage.clone()));
        if let Err(at) = witnesses.binary_search(&by) {
            witnesses.insert(at, by);
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;
    use ProblemKind::{Behind, DiskFilling, NoLeader, SlowDisk, StateNearlyFull, Unreachable};

    /// Merges incidents that are given as witness, member, kind, and the ages of both ends in seconds.
    fn merged(seen: &[(&str, &str, ProblemKind, u64, u64)]) -> Vec<String> {
        let incident = |&(by, member, kind, began, ended): &(_, &str, ProblemKind, u64, u64)| {
            let (lasted_ms, ended_ms) = ((began - ended) * 1000, ended * 1000);
            let mut it =
                Incident { member: member.into(), lasted_ms, ended_ms, ..Incident::default() };
            it.add(Stage { kind, summary: String::new(), cause: kind.to_string() });
            (by, [it])
        };
        let reports: Vec<(&str, _)> = seen.iter().map(incident).collect();
        let all = merge(reports.iter().map(|(by, it)| (*by, &it[..])));
        all.iter().map(|(it, by)| format!("{} {} s {by:?}", it.text, it.lasted_ms / 1000)).collect()
    }

    #[test]
    fn the_reports_of_one_partition_are_one_incident() {
        let seen = [
            ("a", "c", Unreachable, 70, 31),
            ("c", "c", NoLeader, 69, 30),
            ("b", "c", Unreachable, 70, 31),
            ("a", "c", Unreachable, 20, 10),
        ];
        let expected = [
            r#"c: unreachable; also no_leader 40 s ["a", "b", "c"]"#,
            r#"c: unreachable 10 s ["a"]"#,
        ];
        assert_eq!(merged(&seen), expected);
    }

    #[test]
    fn a_full_store_is_one_incident_of_the_cluster() {
        let seen = ["a", "b"].map(|member| (member, member, StateNearlyFull, 70, 30));
        assert_eq!(merged(&seen), [r#"the cluster: state_nearly_full 40 s ["a", "b"]"#]);
    }

    #[test]
    fn different_problems_are_one_incident_only_if_they_begin_together() {
        let seen = [
            ("c", "c", DiskFilling, 900, 1),
            ("c", "c", SlowDisk, 60, 30),
            ("a", "c", Behind, 57, 29),
            ("a", "b", Behind, 57, 29),
        ];
        let texts = merged(&seen);
        assert_eq!(texts.len(), 3, "{texts:?}");
        assert!(texts[1].starts_with("c: slow_disk; also behind 31 s"), "{texts:?}");
    }
}
