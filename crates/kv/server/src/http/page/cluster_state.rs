//! Combines the reports of all members into the cluster state that the console displays.

use std::collections::{BTreeSet, VecDeque};

use raftwright_protocol::health::{Finding, NoAnswer, Observation, diagnose};
use raftwright_protocol::report::incident::{self, Incident};
use raftwright_protocol::report::{TailEntry, TailKind};
use raftwright_protocol::{MemberRow, MembersView, NodeStatus, ServerReport};
use serde_json::{Value, json};

/// Maximum number of events that a new page receives.
const EVENTS_MAX: usize = 300;

/// Number of entries at the end of each log that the page receives. This is more than the page
/// displays, because it hides session entries. A load test ends with one such entry per client, so
/// a shorter tail could leave nothing to display.
pub(super) const TAIL: u32 = 128;

/// New data for the console: the list of members, or one member's report.
pub(super) enum StateUpdate {
    /// List of the members, from the leader.
    Members(MembersView),
    /// A member's report, or the reason why the request failed.
    Member { address: String, answer: Result<Box<ServerReport>, NoAnswer> },
}

/// State of the cluster that the console shows, combined from the reports of all members.
#[derive(Default)]
pub(super) struct ClusterState {
    /// Address of the server that serves the page. `None` if the page is not served by a member, as
    /// with `raft dev`.
    own: Option<String>,
    view: Option<MembersView>,
    members: Vec<ObservedMember>,
    /// Latest events, and the number of new ones among them.
    events: VecDeque<Value>,
    new_events: usize,
}

#[derive(Default)]
struct ObservedMember {
    address: String,
    row: Option<MemberRow>,
    status: Option<NodeStatus>,
    /// Estimated start time in milliseconds since 1970.
    started: Option<i64>,
    /// Error of the last request, if it failed.
    error: Option<NoAnswer>,
    /// When the last request finished, in milliseconds since 1970.
    observed_at: i64,
    incidents: Vec<Incident>,
    tail: Vec<TailEntry>,
    tail_is_new: bool,
}

impl ClusterState {
    /// Creates the console's state, without any data except for these addresses.
    pub(super) fn new(own: Option<String>, known: &[String]) -> Self {
        let mut cluster = Self { own: own.clone(), ..Self::default() };
        for address in known.iter().chain(&own) {
            cluster.add_member(address);
        }
        cluster
    }

    /// Returns the addresses of all servers whose status the console shows.
    pub(super) fn addresses(&self) -> BTreeSet<String> {
        self.members.iter().map(|member| member.address.clone()).collect()
    }

    /// Applies new data to the console's state. `now` is in milliseconds since 1970.
    pub(super) fn apply_update(&mut self, update: StateUpdate, now: i64) {
        match update {
            StateUpdate::Members(view) => self.apply_members(view),
            StateUpdate::Member { address, answer: Ok(recent) } => {
                self.apply_answer(&address, *recent, now)
            }
            StateUpdate::Member { address, answer: Err(error) } => {
                let Some(member) = self.find_member(&address) else { return };
                member.observed_at = now;
                let text = format!("{address} is not responding: {error}");
                if member.error.replace(error).is_none() {
                    self.add_event(&address, now, "watch", &text);
                }
            }
        }
    }

    fn apply_members(&mut self, view: MembersView) {
        for row in &view.members {
            self.add_member(&row.address);
        }
        self.members.retain_mut(|member| {
            member.row = view.members.iter().find(|row| row.address == member.address).cloned();
            member.row.is_some() || Some(&member.address) == self.own.as_ref()
        });
        // Sort by ID; members without one come last.
        self.members.sort_by_key(|member| member.row.as_ref().map_or(u64::MAX, |row| row.id.0));
        self.view = Some(view);
    }

    fn apply_answer(&mut self, address: &str, recent: ServerReport, now: i64) {
        let Some(member) = self.find_member(address) else { return };
        member.observed_at = now;
        let known = recent.status.members.clone();
        let has_restarted = member
            .status
            .as_ref()
            .is_some_and(|before| before.stats.uptime_ms > recent.status.stats.uptime_ms);
        // Each report gives an estimate of the start time, which is too late by the response's
        // latency. The earliest estimate is therefore the most accurate, so keep that one.
        let started = now - i64::try_from(recent.status.stats.uptime_ms).unwrap_or(0);
        let known_start = member.started.filter(|_| !has_restarted);
        let started = known_start.map_or(started, |known| known.min(started));
        member.started = Some(started);
        let is_back = member.error.take().is_some() && member.status.is_some() && !has_restarted;
        let overwritten = member.describe_overwritten(&recent);
        if member.tail != recent.tail {
            member.tail = recent.tail;
            member.tail_is_new = true;
        }
        (member.status, member.incidents) = (Some(recent.status), recent.past);
        if has_restarted {
            self.add_event(address, now, "watch", &format!("{address} has restarted"));
        } else if is_back {
            self.add_event(address, now, "watch", &format!("{address} is responding again"));
        }
        if let Some(text) = overwritten {
            self.add_event(address, now, "log", &text);
        }
        // Without a leader, the other members' addresses come from this report.
        if self.view.is_none() {
            for other in &known {
                self.add_member(&other.address);
            }
        }
        for event in recent.events {
            let at = started + i64::try_from(event.at_ms).unwrap_or(0);
            self.add_event(address, at.min(now), &event.kind, &event.text);
            if let (Some(id), Some(last)) = (event.voted_for, self.events.back_mut()) {
                last["vote"] = json!({ "for": id, "term": event.vote_term });
            }
        }
    }

    fn add_event(&mut self, member: &str, time: i64, kind: &str, text: &str) {
        self.events.push_back(json!({
            "member": member, "time": time, "kind": kind, "text": text,
        }));
        self.new_events += 1;
        if self.events.len() > EVENTS_MAX {
            self.events.pop_front();
        }
    }

    fn find_member(&mut self, address: &str) -> Option<&mut ObservedMember> {
        self.members.iter_mut().find(|member| member.address == address)
    }

    fn add_member(&mut self, address: &str) {
        if self.find_member(address).is_none() {
            self.members.push(ObservedMember { address: address.into(), ..Default::default() });
        }
    }

    /// Returns the console's whole state as JSON, for a page that was just opened.
    pub(super) fn render_whole_state(&self, now: i64) -> String {
        let members = self.members.iter().map(|member| member.object(self.own.as_deref(), true));
        self.render_document(now, members.collect(), self.events.iter().cloned().collect())
    }

    /// Returns the changes of the console's state since the last call as JSON: all statistics, and
    /// logs and events if there are new ones.
    pub(super) fn render_changes(&mut self, now: i64) -> String {
        let object =
            |member: &ObservedMember| member.object(self.own.as_deref(), member.tail_is_new);
        let members = self.members.iter().map(object).collect();
        let new = self.new_events.min(self.events.len());
        let events = self.events.iter().skip(self.events.len() - new).cloned().collect();
        let text = self.render_document(now, members, events);
        self.new_events = 0;
        self.members.iter_mut().for_each(|member| member.tail_is_new = false);
        text
    }

    /// Diagnoses the cluster from the latest report of each member.
    fn findings(&self, now: i64) -> Vec<Finding> {
        diagnose(self.members.iter().map(|it| it.observation(now)).collect())
            .findings()
            .cloned()
            .collect()
    }

    /// Returns the incidents that the responding members have seen, each once.
    fn incidents(&self, now: i64) -> Vec<Value> {
        let responding = self.members.iter().filter(|it| it.error.is_none());
        let object = |(it, witnesses): (Incident, _)| {
            let (time, lasted_ms) =
                (now.saturating_sub_unsigned(it.began_ms()), (!it.is_open).then_some(it.lasted_ms));
            json!({ "time": time, "lasted_ms": lasted_ms, "text": it.text, "members": witnesses })
        };
        incident::merge(responding.map(|it| (&*it.address, &*it.incidents)))
            .into_iter()
            .map(object)
            .collect()
    }

    fn render_document(&self, now: i64, members: Vec<Value>, events: Vec<Value>) -> String {
        let view = self.view.as_ref();
        json!({
            "v": 1,
            "time": now,
            "own": self.own,
            "tail_max": TAIL,
            "joint": view.is_some_and(|view| view.joint),
            "job": view.and_then(|view| view.job.as_deref()),
            "findings": self.findings(now),
            "incidents": self.incidents(now),
            "members": members,
            "events": events,
        })
        .to_string()
    }
}

impl ObservedMember {
    fn observation(&self, now: i64) -> Observation {
        let age_ms = u64::try_from(now - self.observed_at).unwrap_or(0);
        let (answer, age_ms) = match (&self.error, &self.status) {
            (Some(error), _) => (Err(error.clone()), age_ms),
            (None, Some(status)) => (Ok(status.clone()), age_ms),
            (None, None) => (Err(NoAnswer::unknown("no report yet")), 0),
        };
        Observation { address: self.address.clone(), answer, age_ms }
    }

    /// Describes the uncommitted entries that a leader has overwritten since this member's previous
    /// report, if there are any.
    ///
    /// An entry was overwritten if its index now holds an entry of another term. A follower then
    /// deletes all later entries too (section 5.3 of the paper).
    fn describe_overwritten(&self, report: &ServerReport) -> Option<String> {
        // A different cluster at the same address has an unrelated log.
        if self.status.as_ref()?.cluster != report.status.cluster {
            return None;
        }
        let (old, new) = self.tail.iter().find_map(|old| {
            let position = report.tail.binary_search_by_key(&old.index, |new| new.index).ok()?;
            let new = &report.tail[position];
            (new.term != old.term).then_some((old, new))
        })?;

        let content = match entry_text(old) {
            text if text.is_empty() => String::new(),
            text => format!(" ({text})"),
        };
        let later = match self.tail.iter().filter(|entry| entry.index > old.index).count() {
            0 => String::new(),
            1 => ", and deleted the entry after it".into(),
            count => format!(", and deleted the {count} entries after it"),
        };
        Some(format!(
            "{} overwrote its uncommitted entry {}{content} from term {} with the leader's entry \
             from term {}{later}",
            self.address, old.index, old.term, new.term
        ))
    }

    fn object(&self, own: Option<&str>, with_tail: bool) -> Value {
        let row = self.row.as_ref();
        let mut object = json!({
            "address": self.address,
            "own": Some(&*self.address) == own,
            "error": self.error.as_ref().map(|error| &error.what),
            "voter": row.is_none_or(|row| row.voter || row.outgoing),
            "leaving": row.is_some_and(|row| row.outgoing && !row.voter),
            "id": row.map(|row| row.id),
        });
        if let Some(status) = &self.status {
            object["status"] = json!(status);
            let own = status.members.iter().find(|member| member.id == status.id);
            object["name"] = json!(own.and_then(|own| own.data.get(crate::http::MEMBER_NAME)));
            // The document already lists the members.
            object["status"]["members"] = json!([]);
        }
        if with_tail {
            object["tail"] = self.tail.iter().map(log_entry_object).collect();
        }
        object
    }
}

/// Returns the index, term, kind, text and size of a log entry as JSON.
fn log_entry_object(entry: &TailEntry) -> Value {
    json!([entry.index, entry.term, entry.kind, entry_text(entry), entry.size])
}

/// Returns a short description of an entry's content.
fn entry_text(entry: &TailEntry) -> String {
    match entry.kind {
        TailKind::Command => raftwright_store::outline(&entry.text.clone().into()),
        _ => String::from_utf8_lossy(&entry.text).into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use raftwright_protocol::report::RecentEvent;
    use raftwright_protocol::stats::Stats;
    use raftwright_protocol::{
        Index, KnownMember, MembershipState, NodeId, ServerRole, Term, fill,
    };

    use super::*;

    fn answer_with_events(uptime_ms: u64, events: &[&str], tail: &[u64]) -> StateUpdate {
        let event = |text: &&str| {
            fill!(RecentEvent {
                number: 1,
                at_ms: uptime_ms,
                kind: "role".into(),
                text: (*text).into(),
            })
        };
        let entry = |index: &u64| {
            fill!(TailEntry {
                index: Index(*index),
                term: Term(1),
                kind: TailKind::Command,
                // The text ends in the middle of a UTF-8 character.
                text: raftwright_store::message(&"I like caf\u{e9}".as_bytes()[..11]).into(),
                size: 36,
            })
        };
        let status = fill!(NodeStatus {
            id: Some(NodeId(1)),
            address: ":9990".into(),
            cluster: Some(7),
            membership_state: MembershipState::Member,
            role: ServerRole::Leader,
            stats: Box::new(fill!(Stats { uptime_ms }))
        });
        let events = events.iter().map(event).collect();
        let tail = tail.iter().map(entry).collect();
        let answer = Ok(Box::new(fill!(ServerReport { status, events, tail })));
        StateUpdate::Member { address: ":9990".into(), answer }
    }

    fn failed_answer() -> StateUpdate {
        let answer = Err(NoAnswer::silence("connection refused"));
        StateUpdate::Member { address: ":9990".into(), answer }
    }

    fn take_changes(cluster: &mut ClusterState) -> Value {
        serde_json::from_str(&cluster.render_changes(9_000)).expect("JSON")
    }

    fn event_texts(document: &Value) -> Vec<&str> {
        let events = document["events"].as_array().expect("a list");
        events.iter().filter_map(|event| event["text"].as_str()).collect()
    }

    #[test]
    fn changes_are_sent_once() {
        let mut cluster =
            ClusterState::new(Some(":9990".into()), &[":9990".into(), ":9991".into()]);
        cluster.apply_update(answer_with_events(1_000, &["it leads"], &[1, 2]), 9_000);
        let first = take_changes(&mut cluster);
        assert_eq!(event_texts(&first), ["it leads"]);
        assert_eq!(first["members"][0]["tail"][0], json!([1, 1, "command", "I like caf", 36]));
        cluster.apply_update(answer_with_events(1_200, &[], &[1, 2]), 9_200);
        let second = take_changes(&mut cluster);
        assert_eq!(event_texts(&second), Vec::<&str>::new());
        assert_eq!(second["members"][0].get("tail"), None);
        // A page that connects later receives everything.
        let whole: Value = serde_json::from_str(&cluster.render_whole_state(9_200)).expect("JSON");
        assert_eq!(event_texts(&whole), ["it leads"]);
        assert_eq!(whole["members"][0]["tail"].as_array().map(Vec::len), Some(2));
    }

    #[test]
    fn the_page_receives_the_cause_and_a_stale_report_is_unknown() {
        let known = [":9990", ":9991", ":9992"].map(String::from);
        let mut cluster = ClusterState::new(None, &known);
        let cause = |cluster: &ClusterState, now| cluster.findings(now)[0].cause.clone();
        assert!(cause(&cluster, 0).starts_with("the state of the cluster is unknown"));

        let mut update = answer_with_events(1_000, &[], &[]);
        if let StateUpdate::Member { answer: Ok(report), .. } = &mut update {
            let voter = |(address, id): (&String, u64)| {
                fill!(KnownMember { id: Some(NodeId(id)), address: address.clone(), voter: true })
            };
            report.status.members = known.iter().zip(1..).map(voter).collect();
        }
        cluster.apply_update(update, 9_000);
        for address in known[1..].iter().cloned() {
            let answer = Err(NoAnswer::silence("connection refused"));
            cluster.apply_update(StateUpdate::Member { address, answer }, 9_000);
        }
        let sent = take_changes(&mut cluster)["findings"][0]["cause"].to_string();
        assert!(sent.contains("no leader: 2 of 3 voters are needed"), "{sent}");
        assert!(cause(&cluster, 60_000).starts_with("the state of the cluster is unknown"));
    }

    #[test]
    fn an_overwritten_entry_is_reported_once() {
        let after_repair = || {
            let mut update = answer_with_events(2_000, &[], &[1, 2]);
            if let StateUpdate::Member { answer: Ok(report), .. } = &mut update {
                report.tail[1].term = Term(2);
            }
            update
        };
        let mut cluster = ClusterState::new(Some(":9990".into()), &[]);
        cluster.apply_update(answer_with_events(1_000, &[], &[1, 2, 3]), 1_000);
        cluster.apply_update(after_repair(), 2_000);
        cluster.apply_update(after_repair(), 2_200);
        let expected = ":9990 overwrote its uncommitted entry 2 (I like caf) from term 1 with the \
                        leader's entry from term 2, and deleted the entry after it";
        assert_eq!(event_texts(&take_changes(&mut cluster)), [expected]);
    }

    #[test]
    fn timeouts_and_restarts_are_events() {
        let mut cluster = ClusterState::new(Some(":9990".into()), &[]);
        cluster.apply_update(answer_with_events(5_000, &[], &[]), 5_000);
        cluster.apply_update(failed_answer(), 6_000);
        cluster.apply_update(failed_answer(), 7_000);
        cluster.apply_update(answer_with_events(7_500, &[], &[]), 7_500);
        cluster.apply_update(failed_answer(), 8_000);
        cluster.apply_update(answer_with_events(10, &["it follows"], &[]), 9_000);
        let all = take_changes(&mut cluster);
        let silent = ":9990 is not responding: connection refused";
        let expected =
            [silent, ":9990 is responding again", silent, ":9990 has restarted", "it follows"];
        assert_eq!(event_texts(&all), expected);
        assert_eq!(all["events"][4]["time"], 9_000);
    }
}
