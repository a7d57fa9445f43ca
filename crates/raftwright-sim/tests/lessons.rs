//! Tests of the stories: each lesson reaches the events that it explains.

use raftwright_sim::story::{Action, Idea, LESSONS, Lesson, Recording, Rule};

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
fn copying_a_log() {
    assert_lesson("replication", 1, &[Rule::Answer]);
    // One server is the whole cluster until the story adds the others.
    let run = lesson("replication").record().expect("a recording").main;
    let (added, _) = run.ideas.iter().find(|(_, idea)| *idea == Idea::Cluster).expect("the idea");
    assert!(
        run.states.iter().all(|(at, host, state)| at > added || *host == 0 || state.log.is_empty())
    );
    let fates = run.calls.iter().map(|call| call.end.map(|(_, is_confirmed)| is_confirmed));
    assert_eq!(fates.collect::<Vec<_>>(), [true, true, false, true, true].map(Some));
}

#[test]
fn an_election() {
    use Rule::{Answer, Campaign, Majority, Persistence, Vote};
    assert_lesson("election", 1, &[Campaign, Vote, Majority, Answer, Persistence]);
}

#[test]
fn the_first_lessons_introduce_all_ideas_in_order() {
    let ideas =
        LESSONS[..2].iter().flat_map(|lesson| lesson.record().expect("a recording").main.ideas);
    let mut numbers: Vec<_> = ideas.map(|(_, idea)| idea as usize).collect();
    numbers.dedup();
    assert_eq!(numbers, Vec::from_iter(0..=Idea::Index as usize));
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
    use Rule::{CheckQuorum, Joint, Learner, Majority, NewConfiguration, Repair};
    assert_lesson(
        "members",
        1,
        &[Learner, Joint, CheckQuorum, Majority, Repair, Joint, NewConfiguration],
    );
}

#[test]
fn of_two_majorities_only_one_commits() {
    let run = lesson("members").record().expect("a recording").main;
    let (_, sketch) =
        run.sketches.iter().find(|(_, sketch)| sketch.groups.len() == 2).expect("two groups");
    let [(_, old), (_, new)] = [sketch.groups[0], sketch.groups[1]];
    assert!(old.iter().all(|server| !new.contains(server)));
    for (group, (_, voters)) in [old, new].into_iter().zip(sketch.lists) {
        assert!(
            group.iter().all(|server| voters.contains(server)) && 2 * group.len() > voters.len()
        );
    }
    let is_confirmed = |group: &[usize]| {
        let call = run.calls.iter().find(|call| group.contains(&call.server)).expect("a command");
        call.end.is_some_and(|(_, is_confirmed)| is_confirmed)
    };
    assert_eq!((is_confirmed(old), is_confirmed(new)), (true, false));
}

/// A person may do anything at any moment, also before the cluster exists.
#[test]
fn any_actions_give_a_run() {
    let verbs = [
        "kill", "restart", "timeout", "isolate", "command", "cut", "slow", "repair", "add",
        "remove", "replace",
    ];
    for seed in 0..40 {
        let mut random = raftwright_core::Random::new(seed);
        let lesson = lesson(if seed % 2 == 0 { "members" } else { "split-vote" });
        let (mut at, mut actions) = (0, vec![]);
        for step in 0..20 {
            at += [0, 3, 100, 900][random.below(4) as usize];
            let verb = verbs[random.below(verbs.len() as u64) as usize];
            let [one, other, third] = [(); 3].map(|()| 1 + random.below(lesson.servers() as u64));
            let texts = [
                format!("{verb} {one}"),
                format!("{verb} {one} {other}"),
                format!("{verb} {one} {other} {third}"),
            ];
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
    let error =
        |actions: &[(u64, Action)]| lesson("election").run(0, actions).expect_err("refused");
    assert_eq!(error(&[(1, Action::Kill(0))]), "\"kill 0\": the servers are 1 to 3");
    assert!(error(&[(9, Action::Heal), (1, Action::Heal)]).contains("order"));
    assert!(error(&[(u64::MAX, Action::Heal)]).contains("at most"));
}

#[test]
fn the_table_is_in_the_order_of_the_rules() {
    assert!(Rule::all().enumerate().all(|(place, rule)| rule as usize == place));
}
