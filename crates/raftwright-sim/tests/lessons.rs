//! Tests of the stories: each lesson reaches the events that it explains.

use raftwright_sim::story::{Action, LESSONS, Lesson, Recording, Rule, story_of};
use raftwright_sim::{Plan, run};

fn lesson(name: &str) -> Lesson {
    LESSONS.into_iter().find(|lesson| lesson.name == name).expect("a lesson")
}

/// Checks that the rules act in this order after the replay begins. Others may act in between.
fn assert_rules(recording: &Recording, expected: &[Rule]) {
    let shown = recording.sentences.iter().filter(|(at, _)| *at >= recording.begin);
    let mut rules = shown.filter_map(|(_, sentence)| sentence.rule);
    for rule in expected {
        assert!(rules.any(|seen| seen == *rule), "{rule:?} is missing: {:#?}", recording.sentences);
    }
}

/// Checks the rules of a lesson, and that its actions alone give the same run.
fn assert_lesson(name: &str, branches: usize, expected: &[Rule]) {
    let recorded = lesson(name).record().expect("a recording");
    assert_rules(&recorded.main, expected);
    assert_eq!(recorded.branches.len(), branches);
    let again = lesson(name).run(recorded.seed, &recorded.main.actions).expect("a run");
    let length = again.states.len().min(recorded.main.states.len());
    assert_eq!(again.states[..length], recorded.main.states[..length]);
}

#[test]
fn an_election() {
    use Rule::{Answer, Append, Campaign, Commit, Majority, Persistence, Timeout, Vote};
    assert_lesson(
        "election",
        1,
        &[Append, Commit, Answer, Timeout, Campaign, Vote, Majority, Persistence],
    );
}

#[test]
fn a_split_vote() {
    use Rule::{Campaign, Majority, OneVote, SplitVote};
    assert_lesson("split-vote", 1, &[Campaign, OneVote, SplitVote, Campaign, Majority]);
}

#[test]
fn a_leader_that_is_cut_off() {
    assert_lesson(
        "cut-off",
        2,
        &[Rule::LostEntry, Rule::CheckQuorum, Rule::Majority, Rule::Repair],
    );
}

#[test]
fn figure_7() {
    assert_lesson(
        "figure-7",
        1,
        &[Rule::UpToDate, Rule::Majority, Rule::LogMatching, Rule::Repair],
    );
}

#[test]
fn figure_8() {
    assert_lesson("figure-8", 1, &[Rule::OldTerm, Rule::Repair, Rule::Commit]);
}

#[test]
fn a_change_of_members() {
    assert_lesson("members", 1, &[Rule::Learner, Rule::Joint, Rule::NewConfiguration]);
}

/// A person may do anything at any moment, also before the cluster exists.
#[test]
fn any_actions_give_a_run() {
    let verbs = [
        "kill", "restart", "timeout", "isolate", "command", "cut", "slow", "repair", "add",
        "remove",
    ];
    for seed in 0..40 {
        let mut random = raftwright_core::Random::new(seed);
        let lesson = lesson(if seed % 2 == 0 { "members" } else { "split-vote" });
        let (mut at, mut actions) = (0, vec![]);
        for step in 0..20 {
            at += [0, 3, 100, 900][random.below(4) as usize];
            let verb = verbs[random.below(verbs.len() as u64) as usize];
            let [one, other] = [(); 2].map(|()| 1 + random.below(lesson.servers() as u64));
            let texts = [format!("{verb} {one}"), format!("{verb} {one} {other}")];
            let action =
                texts.iter().find_map(|text| text.parse::<Action>().ok()).expect("an action");
            assert!(texts.contains(&action.to_string()));
            actions.push((at, if step == 5 { Action::Register(1) } else { action }));
        }
        assert_eq!(lesson.run(seed, &actions).err(), None, "seed {seed}: {actions:?}");
    }
}

#[test]
fn wrong_actions_are_refused() {
    let error = |actions: &[(u64, Action)]| LESSONS[0].run(0, actions).expect_err("refused");
    assert_eq!(error(&[(1, Action::Kill(0))]), "\"kill 0\": the servers are 1 to 3");
    assert!(error(&[(9, Action::Heal), (1, Action::Heal)]).contains("order"));
    assert!(error(&[(u64::MAX, Action::Heal)]).contains("at most"));
}

#[test]
fn stories_of_random_runs_have_all_kinds_of_events() {
    let mut missing = vec![
        Rule::Vote,
        Rule::UpToDate,
        Rule::LostEntry,
        Rule::Repair,
        Rule::Snapshot,
        Rule::Joint,
    ];
    for seed in 0..200 {
        let report = run(&Plan::of_seed(seed), true).expect("no violation");
        let story = story_of(&report.trace);
        missing.retain(|rule| story.iter().all(|(_, sentence)| sentence.rule != Some(*rule)));
        if missing.is_empty() {
            return;
        }
    }
    panic!("no story has {missing:?}");
}

#[test]
fn the_table_is_in_the_order_of_the_rules() {
    assert!(Rule::all().enumerate().all(|(place, rule)| rule as usize == place));
}
