//! The lessons, and the steps that their scripts share.
//!
//! A script waits for each event that it explains. The servers' timers are random, so with some
//! seeds an event does not happen. The script then returns `None`, and the lesson tries the next
//! seed.

mod basics;
mod elections;
mod figures;
mod members;
mod reads;
mod snapshots;

use raftwright_protocol::ServerRole;

use super::stage::{ACTIONS_MAX, Stage, TIME_MAX};
use super::{Action, Idea, Recording, Rule, Sentence, Sketch};
use crate::faults::T;

/// Number of seeds that a lesson tries.
const SEEDS_MAX: u64 = 300;

/// Milliseconds for which a run continues after the reader's last action.
const WHAT_IF_MS: u64 = 5000;

/// All lessons, in the order in which they build on each other.
pub const LESSONS: [Lesson; 9] = [
    basics::REPLICATION,
    basics::ELECTION,
    elections::SPLIT_VOTE,
    elections::CUT_OFF,
    figures::FIGURE_7,
    figures::FIGURE_8,
    members::MEMBERS,
    snapshots::SNAPSHOTS,
    reads::READS,
];

/// A lesson: a simulated cluster, and a script that injects faults and explains what happens.
#[derive(Clone, Copy, Debug)]
pub struct Lesson {
    /// The name in URLs, such as `split-vote`.
    pub name: &'static str,
    /// Short title.
    pub title: &'static str,
    /// Number of initial members.
    pub(super) members: usize,
    /// Number of servers that wait to be added.
    pub(super) joiners: usize,
    /// The minimum delay of a message in milliseconds.
    pub(super) latency: u64,
    /// Whether a leader sends only one entry at a time.
    pub(super) sends_single_entries: bool,
    /// Whether snapshots shorten the log. The log deletes only whole segment files, so the lesson
    /// pads each command until it needs a segment of its own.
    pub(super) compacts_log: bool,
    script: fn(&mut Stage) -> Option<()>,
}

/// The runs of a lesson.
#[derive(Clone, Debug)]
pub struct RecordedLesson {
    /// Seed of the runs.
    pub seed: u64,
    /// The run that follows the lesson's main path.
    pub main: Recording,
    /// Alternative runs, each with its "What if" question. Each begins where it leaves the main run.
    pub branches: Vec<(&'static str, Recording)>,
}

impl Lesson {
    /// Returns the number of servers.
    #[must_use]
    pub const fn servers(&self) -> usize {
        self.members + self.joiners
    }

    /// Records the lesson and its branches, with the first seed that reaches all their events.
    ///
    /// # Errors
    /// No seed reaches all events, or the simulator has found a violation.
    pub fn record(&self) -> Result<RecordedLesson, String> {
        let recorded = (0..SEEDS_MAX).find_map(|seed| self.record_with(seed).transpose());
        recorded.unwrap_or_else(|| {
            Err(format!("no seed reaches the events of the lesson {}", self.name))
        })
    }

    /// Runs the lesson's cluster with arbitrary actions, until five seconds after the last one. A
    /// prefix of a recording's actions reproduces that recording up to the same point.
    ///
    /// # Errors
    /// The actions are not in order, name an unknown server, or exceed [`ACTIONS_MAX`] or [`TIME_MAX`]. Or the
    /// simulator has found a violation.
    pub fn run(&self, seed: u64, actions: &[(u64, Action)]) -> Result<Recording, String> {
        if actions.len() > ACTIONS_MAX || actions.iter().any(|(at, _)| *at > TIME_MAX) {
            return Err(format!(
                "a run is limited to at most {ACTIONS_MAX} actions and {} seconds",
                TIME_MAX / 1000
            ));
        }
        let mut stage = Stage::new(self, seed);
        for (at, action) in actions {
            if !action.servers().iter().all(|server| (1..=self.servers()).contains(server)) {
                return Err(format!("\"{action}\": the servers are 1 to {}", self.servers()));
            }
            stage.wait(
                at.checked_sub(stage.now()).ok_or("the actions are not in chronological order")?,
            );
            stage.begin();
            stage.act(action.clone());
        }
        stage.wait(WHAT_IF_MS);
        stage.finish()
    }

    fn record_with(&self, seed: u64) -> Result<Option<RecordedLesson>, String> {
        let Some((main, questions)) = self.follow_script(seed, None)? else { return Ok(None) };
        let mut branches = Vec::new();
        for question in questions {
            let Some((branch, _)) = self.follow_script(seed, Some(question))? else {
                return Ok(None);
            };
            branches.push((question, branch));
        }
        Ok(Some(RecordedLesson { seed, main, branches }))
    }

    /// Returns a run and the questions of its branches, if it has reached all events.
    fn follow_script(
        &self,
        seed: u64,
        branch: Option<&'static str>,
    ) -> Result<Option<(Recording, Vec<&'static str>)>, String> {
        let mut stage = Stage::new(self, seed);
        stage.branch = branch;
        let is_complete = (self.script)(&mut stage).is_some();
        let questions = std::mem::take(&mut stage.questions);
        Ok(is_complete.then_some((stage.finish()?, questions)))
    }
}

impl Stage {
    /// Begins the replay, and omits all of the narrator's sentences.
    fn begin_in_own_words(&mut self) {
        self.begin();
        self.skipped.push(0..usize::MAX);
    }

    /// Adds an explanation. Words between asterisks are emphasized.
    fn say(&mut self, text: &str) {
        self.tell(Sentence { host: None, rule: None, text: text.into() });
    }

    /// Adds an explanation that cites a rule.
    fn say_with(&mut self, rule: Rule, text: &str) {
        self.tell(Sentence { host: None, rule: Some(rule), text: text.into() });
    }

    /// Adds an explanation of the moment that lies some milliseconds in the past.
    fn say_earlier(&mut self, milliseconds: u64, text: &str) {
        self.tell_at(
            self.now() - milliseconds,
            Sentence { host: None, rule: None, text: text.into() },
        );
    }

    /// Waits until a rule applies, and describes the event with this text instead of the narrator's.
    fn say_at(&mut self, rule: Rule, text: &str) -> Option<()> {
        let event = self.until_rule(rule)?;
        self.tell(Sentence { text: text.into(), ..event });
        Some(())
    }

    /// Explains an idea. From now on, the page shows this idea and all earlier ones.
    fn introduce(&mut self, idea: Idea, text: &str) {
        self.recording.ideas.push((self.now(), idea));
        self.say(text);
    }

    /// Replaces the sketch that the page draws.
    fn draw(&mut self, sketch: Sketch) {
        self.recording.sketches.push((self.now(), sketch));
    }

    /// Runs steps without narrating them. The script summarizes them afterwards.
    fn skip(&mut self, steps: impl FnOnce(&mut Self) -> Option<()>) -> Option<()> {
        let first = self.trace_length();
        steps(self)?;
        self.skipped.push(first..self.trace_length());
        Some(())
    }

    /// Offers a branch at this moment. Returns `true` if this run takes it.
    fn branches(&mut self, question: &'static str) -> bool {
        self.questions.push(question);
        let takes_it = self.branch == Some(question);
        if takes_it {
            self.begin();
            self.say(question);
        }
        takes_it
    }

    /// Returns the number of the leader with the highest term.
    fn leader(&self) -> Option<usize> {
        let leads = |server: &usize| self.server(*server).role == Some(ServerRole::Leader);
        (1..=self.server_count()).filter(leads).max_by_key(|server| self.server(*server).term)
    }

    /// Waits until a server is the leader of a term after `term`. Returns its number.
    fn wait_for_leader(&mut self, term: u64) -> Option<usize> {
        self.until(4 * T, |stage| {
            stage.leader().is_some_and(|leader| stage.server(leader).term > term)
        })?;
        self.leader()
    }

    /// Lets a server win the first election, and opens the session of the client.
    fn start_with(&mut self, leader: usize) -> Option<()> {
        self.until(T, |stage| stage.raft(leader).is_some())?;
        self.elect(leader, 1)?;
        self.act(Action::Register(leader));
        self.wait_for_commit(2)
    }

    /// Expires a server's election timer so that the server wins `term`.
    fn elect(&mut self, server: usize, term: u64) -> Option<()> {
        // The first attempt may fail because the server has yet to learn the current term.
        for _ in 0..2 {
            self.act(Action::Timeout(server));
            self.wait(1);
            self.until(T / 2, |stage| {
                matches!(stage.server(server).role, Some(ServerRole::Leader | ServerRole::Follower))
            })?;
            if self.server(server).role == Some(ServerRole::Leader) {
                return (self.server(server).term == term).then_some(());
            }
            // Wait for the remaining rejections.
            self.wait(10);
        }
        None
    }

    /// Sends a command to a server, and waits long enough for reachable followers to store it.
    fn command(&mut self, server: usize, text: &str) {
        self.act(Action::Command(server, text.into()));
        self.wait(20);
    }

    /// Waits until all running members know that an entry is committed.
    fn wait_for_commit(&mut self, index: u64) -> Option<()> {
        self.wait_for_commit_at(&(1..=self.server_count()).collect::<Vec<_>>(), index)
    }

    /// Waits until the running members among some servers know that an entry is committed.
    fn wait_for_commit_at(&mut self, servers: &[usize], index: u64) -> Option<()> {
        let knows = |stage: &Self, server| {
            stage.raft(server).is_none() || stage.server(server).commit >= index
        };
        self.until(4 * T, |stage| servers.iter().all(|server| knows(stage, *server)))
    }

    /// Returns `Some` if the entries in the logs of all servers have these terms, one digit each.
    fn expect_logs(&self, logs: &[&str]) -> Option<()> {
        let terms = |server| {
            self.server(server).log.iter().map(|entry| entry.term.to_string()).collect::<String>()
        };
        (1..=self.server_count()).map(terms).eq(logs.iter().copied()).then_some(())
    }
}
