//! The result and progress reports of a search.

use std::fmt;

use super::Bounds;

/// The result of a search.
#[derive(Clone, Debug, Default)]
pub(crate) struct Closure {
    /// Number of distinct states.
    pub(crate) states: u64,
    /// Number of events that led from one state to another.
    pub(crate) transitions: u64,
    /// The depth of the search: the number of events on the shortest path to the most distant
    /// state.
    pub(crate) deepest: u32,
    /// `true` if the search visited every state within the bounds.
    pub(crate) closed: bool,
    /// Number of distinct states of a single member. The core ran once for each combination of such
    /// a state and an event.
    pub(crate) member_states: u64,
    /// Number of distinct messages.
    pub(crate) messages: u64,
    /// Approximate memory use at the end, in bytes.
    pub(crate) bytes: u64,
    /// The first violation, if any.
    pub(crate) violation: Option<RuleViolation>,
}

/// A violated rule, with the events that led to it.
#[derive(Clone, Debug)]
pub(crate) struct RuleViolation {
    /// A description of the violation.
    pub(crate) what: String,
    /// Number of events that led to the violation. There is no shorter sequence.
    pub(crate) events: usize,
    /// The events, as a golden script for the core's tests.
    pub(crate) script: Vec<String>,
}

/// Progress of a search.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchProgress {
    /// Number of events between the initial state and the states being visited.
    pub(crate) depth: u32,
    /// Number of distinct states so far.
    pub(crate) states: u64,
}

impl fmt::Display for Bounds {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { members, terms, campaigns, .. } = self;
        write!(f, "members={members} terms={terms} campaigns={campaigns}")?;
        let counts = [
            ("proposals", self.proposals),
            ("crashes", self.crashes),
            ("corruptions", self.corruptions),
            ("reconnects", self.reconnects),
            ("removals", self.removals),
        ];
        for (what, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
            write!(f, " {what}={count}")?;
        }
        let switches = [
            (" heartbeats", self.heartbeats),
            (" pre-votes", self.pre_votes),
            (" one entry a message", self.one_entry_a_message),
            (" slow reads", self.slow_reads),
            (" whole messages", self.whole_messages),
        ];
        switches.iter().filter(|(_, on)| *on).try_for_each(|(what, _)| f.write_str(what))?;
        self.fault.map_or(Ok(()), |fault| write!(f, " fault={fault:?}"))
    }
}

impl fmt::Display for Closure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { states, transitions, deepest, member_states, messages, bytes, .. } = self;
        let end = if self.closed { "closed" } else { "not closed" };
        write!(f, "{states} states, {transitions} transitions, {deepest} deep, {end}; ")?;
        write!(f, "{member_states} member states, {messages} messages, ")?;
        write!(f, "{} bytes a state", bytes / (*states).max(1))
    }
}

impl fmt::Display for RuleViolation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, after {} events:", self.what, self.events)?;
        self.script.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}
