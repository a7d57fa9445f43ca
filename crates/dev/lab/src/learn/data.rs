//! Converts lessons and their runs to JSON for the page. Items of long lists are arrays instead of
//! objects, which keeps the page small.

use std::collections::BTreeMap;

use raftwright_sim::story::{
    Call, Fields, Flight, Idea, LESSONS, Lesson, LogEntry, MessageKind, Recording, Rule, Sentence,
    ServerState, Sketch,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::source::function_source;

/// The page's request to simulate a lesson with the reader's actions.
#[derive(Deserialize)]
struct RunRequest {
    lesson: String,
    seed: u64,
    actions: Vec<(u64, String)>,
}

/// Returns all lessons and rules. `can_run` tells the page that a server is available to simulate
/// further runs.
pub(super) fn lessons(can_run: bool) -> Result<Value, String> {
    let lessons = LESSONS.iter().map(lesson_object).collect::<Result<Vec<_>, _>>()?;
    Ok(
        json!({ "can_run": can_run, "lessons": lessons, "rules": Rule::all().map(rule_object).collect::<Value>() }),
    )
}

/// Simulates the run that a [`RunRequest`] in JSON describes.
pub(super) fn run(request: &[u8]) -> Result<Value, String> {
    let request: RunRequest =
        serde_json::from_slice(request).map_err(|error| format!("invalid request: {error}"))?;
    let lesson =
        LESSONS.iter().find(|lesson| lesson.name == request.lesson).ok_or("unknown lesson")?;
    let actions = request.actions.iter().map(|(at, action)| Ok((*at, action.parse()?)));
    let actions = actions.collect::<Result<Vec<_>, String>>()?;
    Ok(run_object(&lesson.run(request.seed, &actions)?))
}

fn lesson_object(lesson: &Lesson) -> Result<Value, String> {
    let recorded = lesson.record()?;
    let branch = |(question, run): &(&str, Recording)| json!({ "question": question, "run": run_object(run) });
    Ok(json!({
        "name": lesson.name,
        "title": lesson.title,
        "servers": lesson.servers(),
        "seed": recorded.seed,
        "run": run_object(&recorded.main),
        "ideas": recorded.main.ideas.iter().map(|(_, idea)| format!("{idea:?}")).collect::<Value>(),
        "branches": recorded.branches.iter().map(branch).collect::<Value>(),
    }))
}

fn rule_object(rule: Rule) -> Value {
    let text = rule.text();
    let (line, source) = function_source(text.file, text.function).unwrap_or_default();
    json!({
        "statement": text.statement,
        "section": text.section,
        "function": text.function,
        "place": format!("crates/lib/core/src/{}:{line}", text.file),
        "source": source,
    })
}

fn run_object(run: &Recording) -> Value {
    // Most state changes leave the log unchanged, so each distinct log is stored only once.
    let mut logs: BTreeMap<&[LogEntry], usize> =
        run.states.iter().map(|(.., state)| (&*state.log, 0)).collect();
    logs.values_mut().enumerate().for_each(|(place, number)| *number = place);
    let log = |log: &&[LogEntry]| {
        log.iter().map(|entry| json!([entry.term, entry.kind, entry.text])).collect::<Value>()
    };
    let state = |(at, host, state): &(u64, usize, ServerState)| {
        let followers = state.followers.iter();
        let followers: Value =
            followers.map(|it| json!([it.server, it.next_index, it.match_index])).collect();
        json!([
            at,
            host,
            state.role.map_or_else(|| "down".into(), |role| role.to_string()),
            state.term,
            state.commit,
            state.timeout,
            logs.get(&*state.log),
            state.compacted,
            followers,
        ])
    };
    let event = |(at, Sentence { host, rule, text }): &(u64, Sentence)| {
        let idea = in_force(&run.ideas, *at).unwrap_or(Idea::Progress);
        let Sketch { groups, lists } = in_force(&run.sketches, *at).unwrap_or_default();
        json!({
            "at": at, "host": host, "rule": rule.map(|rule| rule as usize), "text": text,
            "idea": format!("{idea:?}"), "groups": groups, "lists": lists,
        })
    };
    let call =
        |Call { server, text, value, sent, end }: &Call| json!([sent, server, text, end, value]);

    // Heartbeats repeat, so each distinct message content is stored only once too.
    let mut contents: Vec<(&str, &Fields)> =
        run.flights.iter().map(|flight| (flight.name, &flight.fields)).collect();
    contents.sort_unstable();
    contents.dedup();
    let message = |flight: &Flight| {
        message_array(flight, contents.partition_point(|it| *it < (flight.name, &flight.fields)))
    };
    json!({
        "begin": run.begin,
        "end": run.end,
        "actions": run.actions.iter().map(|(at, action)| json!([at, action.to_string()])).collect::<Value>(),
        "events": run.sentences.iter().map(event).collect::<Value>(),
        "calls": run.calls.iter().map(call).collect::<Value>(),
        "states": run.states.iter().map(state).collect::<Value>(),
        "logs": logs.keys().map(log).collect::<Value>(),
        "messages": run.flights.iter().map(message).collect::<Value>(),
        "contents": contents,
    })
}

/// Returns the last value that was set at or before `time`.
fn in_force<T: Copy>(changes: &[(u64, T)], time: u64) -> Option<T> {
    changes.iter().rfind(|(at, _)| *at <= time).map(|(_, value)| *value)
}

/// Encodes a message. `content` is the position of its name and fields in the run's `contents`.
fn message_array(flight: &Flight, content: usize) -> Value {
    let kind = match flight.kind {
        MessageKind::VoteRequest => "ask",
        MessageKind::Vote => "vote",
        MessageKind::Heartbeat => "beat",
        MessageKind::Entries => "entry",
        MessageKind::Ack => "ack",
        MessageKind::Rejection => "no",
        MessageKind::Snapshot => "snapshot",
        MessageKind::Read => "read",
    };
    json!([
        flight.sent.0,
        flight.arrived.0,
        flight.hosts.0,
        flight.hosts.1,
        kind,
        flight.term.0,
        content
    ])
}
