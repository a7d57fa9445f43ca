//! Prints the trace of a single simulation run as a list of all events (`--trace`), as explanatory
//! sentences (`--story`), or as a sequence diagram (`--diagram`, `--mermaid`).

use raftwright_cli::errors::Problem;
use raftwright_cli::output::Printer;
use raftwright_sim::diagram::{self, Period};
use raftwright_sim::story::{Rule, Sentence, story_of};
use raftwright_sim::trace::TraceLine;
use serde_json::{Map, Value, json};

use super::args::SimArgs;

/// The views that the command line requests, and the time range that they cover.
pub(super) struct Views {
    trace: bool,
    story: bool,
    diagram: bool,
    mermaid: bool,
    period: Period,
}

impl Views {
    /// Returns the requested views, or `None` if there are none or `--seed` is not set. `--from` or
    /// `--to` without any view implies `--diagram`.
    pub(super) fn of(args: &SimArgs) -> Result<Option<Self>, Problem> {
        let SimArgs { trace, story, mermaid, from, to, .. } = *args;
        if let (Some(from), Some(to)) = (from, to)
            && from > to
        {
            return Err(Problem::usage(format!("--from {from} is after --to {to}")));
        }
        let period = Period { from, to };
        let has_other_view = trace || story || mermaid;
        let diagram = args.diagram || (period != Period::default() && !has_other_view);
        let is_wanted = args.seed.is_some() && (diagram || has_other_view);
        Ok(is_wanted.then_some(Self { trace, story, diagram, mermaid, period }))
    }

    pub(super) const fn is_only_mermaid(&self) -> bool {
        self.mermaid && !self.trace && !self.story && !self.diagram
    }

    /// Prints the views as text. In the JSON formats, prints nothing and returns the views as
    /// fields to add to the summary.
    pub(super) fn show(
        &self,
        trace: &[TraceLine],
        has_passed: bool,
        output: &Printer,
    ) -> Result<Map<String, Value>, Problem> {
        let mut views: Vec<(&str, Value, String)> = Vec::new();
        if self.trace {
            let lines = trace.iter().filter(|line| self.period.contains(line.at.0));
            let lines: Vec<String> = lines.map(ToString::to_string).collect();
            let text = lines.iter().flat_map(|line| [line, "\n"]).collect();
            views.push(("trace", lines.into(), text));
        }
        if self.story {
            let mut story = story_of(trace);
            story.retain(|(time, _)| self.period.contains(*time));
            let objects = story.iter().map(sentence_object).collect();
            views.push(("story", objects, story.iter().map(sentence_line).collect()));
        }
        if self.diagram {
            let text = diagram::draw_text(trace, self.period);
            views.push(("diagram", text.clone().into(), text));
        }
        // If the run failed, the text output shows the Mermaid diagram of the shrunk run instead.
        if self.mermaid && (has_passed || output.format.is_json()) {
            let text = diagram::draw_mermaid(trace, self.period);
            views.push(("mermaid", text.clone().into(), text));
        }
        if output.format.is_json() {
            return Ok(views.into_iter().map(|(name, value, _)| (name.into(), value)).collect());
        }
        for (_, _, text) in &views {
            output.write_text(text)?;
        }
        Ok(Map::new())
    }
}

fn sentence_line((time, sentence): &(u64, Sentence)) -> String {
    let rule = sentence.rule.map(Rule::text);
    let source = rule.map(|rule| format!("  [{}, {}]", rule.section, rule.function));
    format!("{time:>7}  {}{}\n", sentence.text, source.unwrap_or_default())
}

fn sentence_object((time, sentence): &(u64, Sentence)) -> Value {
    let rule = sentence.rule.map(Rule::text);
    json!({
        "ms": time,
        "text": sentence.text,
        "section": rule.as_ref().map(|rule| rule.section),
        "function": rule.as_ref().map(|rule| rule.function),
    })
}
