//! Runs as stories: a sentence for each event, with the rule of Raft that caused it.
//!
//! The trace of every run has these sentences. A [`Lesson`] is a run without random
//! faults, in which a script kills servers, cuts connections and sends commands. Its [`Recording`] has
//! the state of all servers over time, so that a page can replay it.

mod action;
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
pub use flights::{Flight, MessageKind};
pub use idea::{Idea, Sketch};
pub use lessons::{LESSONS, Lesson, RecordedLesson};
pub(crate) use narrator::Narrator;
pub use recording::{Call, LogEntry, Recording, ServerState};
pub use rule::{Rule, RuleText};
pub use stage::{ACTIONS_MAX, TIME_MAX};

use crate::host::address;
use crate::trace::{TraceEvent, TraceLine};

/// An event of a run as a sentence.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sentence {
    /// Index of the host that acts, if it is a single one.
    pub host: Option<usize>,
    /// Rule that caused the event; `None` for faults, and for the explanations of a lesson.
    pub rule: Option<Rule>,
    /// The text.
    pub text: String,
}

/// Returns the events of a trace that matter for its story, with their times in milliseconds. Entries that are
/// appended and committed as usual are left out.
#[must_use]
pub fn story_of(trace: &[TraceLine]) -> Vec<(u64, Sentence)> {
    let (mut story, mut names, mut now) = (Vec::new(), BTreeMap::new(), 0);
    for line in trace {
        // A paused server handles its inputs later, and the trace has the times at which they came.
        now = line.at.0.max(now);
        match &line.what {
            TraceEvent::Started { host, id } => drop(names.insert(address(*host), id.to_string())),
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
