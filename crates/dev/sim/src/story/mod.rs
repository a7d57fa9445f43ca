//! Narrates simulation runs: one sentence for each event, with the Raft rule that caused it.
//!
//! The trace of every run contains these sentences, and `raft sim --story` prints them.
//!
//! A [`Lesson`] of `raft learn` is a run without random faults. Instead, a script kills servers,
//! cuts connections and sends commands. The lesson's [`Recording`] contains the state of all servers
//! and their messages over time, so that a web page can replay the run.

mod action;
mod fields;
mod flights;
mod idea;
mod lessons;
mod narrator;
mod recording;
mod rule;
mod sentences;
mod stage;

use std::collections::BTreeMap;

pub use action::Action;
pub use flights::{Fields, Flight, MessageKind};
pub use idea::{Idea, Sketch};
pub use lessons::{LESSONS, Lesson, RecordedLesson};
pub(crate) use narrator::Narrator;
pub use recording::{Call, FollowerProgress, LogEntry, Recording, ServerState};
pub use rule::{Rule, RuleText};
pub use stage::{ACTIONS_MAX, TIME_MAX};

use crate::host::address;
use crate::trace::{TraceEvent, TraceLine};

/// A sentence that describes one event of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentence {
    /// The index of the host that acted, or `None` if the event has no single actor.
    pub host: Option<usize>,
    /// The rule that caused the event; `None` for faults and for most explanations of a lesson.
    pub rule: Option<Rule>,
    /// The text.
    pub text: String,
}

/// Returns the notable events of a trace, with their times in milliseconds. Routine appends and
/// commits are omitted.
#[must_use]
pub fn story_of(trace: &[TraceLine]) -> Vec<(u64, Sentence)> {
    let (mut story, mut names, mut now) = (Vec::new(), BTreeMap::new(), 0);
    for line in trace {
        // A paused server handles its inputs late, but the trace has their arrival times. Keep the
        // times monotonic.
        now = line.at.0.max(now);
        match &line.what {
            TraceEvent::Started { host, id } => {
                names.insert(address(*host), id.to_string());
            }
            TraceEvent::Story(sentence) if !sentence.rule.is_some_and(Rule::is_routine) => {
                story.push((now, sentence.clone()))
            }
            TraceEvent::Fault { .. } | TraceEvent::FaultsEnded | TraceEvent::Violation(_) => {
                let text = names.iter().fold(line.what.to_string(), |text, (address, name)| {
                    text.replace(address, name)
                });
                story.push((now, Sentence { host: None, rule: None, text }));
            }
            _ => {}
        }
    }
    story
}
