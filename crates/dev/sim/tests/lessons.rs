//! Checks that each lesson of `raft learn` produces the events that it explains, and that its
//! recording matches a real run.

use raftwright_sim::story::{Action, Flight, Idea, LESSONS, Lesson, Recording, Rule};

fn lesson(name: &str) -> Lesson {
    LESSONS.into_iter().find(|lesson| lesson.name == name).expect("a lesson")
}

/// Checks that the replay mentions the expected rules in this order. Other rules may appear between
/// them.
fn assert_rules(recording: &Recording, expected: &[Rule]) {
    let shown = recording.sentences.iter().filter(|(at, _)| *at >= recording.begin);
    let mut rules = shown.filter_map(|(_, sentence)| sentence.rule);
    for rule in expected {
        assert!(rules.any(|seen| seen == *rule), "{rule:?} is missing: {:#?}", recording.sentences);
    }
}

/// Checks the rules that a lesson mentions, and that its recorded actions are enough to reproduce
/// the run.
fn assert_lesson(name: &str, branches: usize, expected: &[Rule]) {
    let recorded = lesson(name).record().expect("a recording");
    assert_rules(&recorded.main, expected);
    assert_eq!(recorded.branches.len(), branches);
    let again = lesson(name).run(recorded.seed, &recorded.main.actions).expect("a run");
    let length = again.states.len().min(recorded.main.states.len());
    assert_eq!(again.states[..length], recorded.main.states[..length]);
}

#[test]
fn the_replication_lesson_shows_its_rules() {
    assert_lesson("replication", 1, &[Rule::Answer]);
    // The cluster consists of a single server until the lesson adds the others.
    let run = lesson("replication").record().expect("a recording").main;
    let (added, _) = run.ideas.iter().find(|(_, idea)| *idea == Idea::Cluster).expect("the idea");
    assert!(
        run.states.iter().all(|(at, host, state)| at > added || *host == 0 || state.log.is_empty())
    );
    let outcomes = run.calls.iter().map(|call| call.end.map(|(_, is_confirmed)| is_confirmed));
    assert_eq!(outcomes.collect::<Vec<_>>(), [true, true, false, true, true].map(Some));
}

#[test]
fn the_election_lesson_shows_its_rules() {
    use Rule::{Answer, Campaign, Majority, Persistence, Vote};
    assert_lesson("election", 1, &[Campaign, Vote, Majority, Answer, Persistence]);
}

#[test]
fn the_first_lessons_introduce_all_ideas_in_order() {
    let ideas =
        LESSONS[..2].iter().flat_map(|lesson| lesson.record().expect("a recording").main.ideas);
    let mut numbers: Vec<_> = ideas.map(|(_, idea)| idea as usize).collect();
    numbers.dedup();
    assert_eq!(numbers, Vec::from_iter(0..=Idea::Progress as usize));
}

#[test]
fn only_the_lesson_on_snapshots_compacts_the_log() {
    for lesson in LESSONS {
        let run = lesson.record().expect("a recording").main;
        let is_compacted = run.states.iter().any(|(_, _, state)| state.compacted > 0);
        assert_eq!(is_compacted, lesson.name == "snapshots", "{}", lesson.name);
    }
}

#[test]
fn the_split_vote_lesson_shows_its_rules() {
    use Rule::{Campaign, Majority, OneVote, SplitVote};
    assert_lesson("split-vote", 1, &[Campaign, OneVote, SplitVote, Campaign, Majority]);
}

#[test]
fn the_partitioned_leader_lesson_shows_its_rules() {
    assert_lesson(
        "cut-off",
        2,
        &[Rule::LostEntry, Rule::CheckQuorum, Rule::Majority, Rule::Repair],
    );
}

#[test]
fn the_figure_7_lesson_shows_its_rules() {
    assert_lesson(
        "figure-7",
        1,
        &[Rule::UpToDate, Rule::Majority, Rule::LogMatching, Rule::Repair],
    );
}

#[test]
fn the_figure_8_lesson_shows_its_rules() {
    assert_lesson("figure-8", 1, &[Rule::OldTerm, Rule::Repair, Rule::Commit]);
}

#[test]
fn the_membership_lesson_shows_its_rules() {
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

/// Returns the fields of a message as one line, such as `term=1 voteGranted=true`.
fn fields_of(flight: &Flight) -> String {
    let fields = flight.fields.iter().map(|(name, value)| format!("{name}={value}"));
    fields.collect::<Vec<_>>().join(" ")
}

fn assert_message(run: &Recording, name: &str, fields: &str) {
    let all: Vec<_> = run.flights.iter().filter(|it| it.name == name).map(fields_of).collect();
    assert!(all.iter().any(|it| it.starts_with(fields)), "no {name} has {fields}: {all:#?}");
}

#[test]
fn messages_have_the_fields_of_the_paper() {
    let run = lesson("election").record().expect("a recording").main;
    assert_message(&run, "RequestVote", "term=2 candidateId=n2 lastLogIndex=3 lastLogTerm=1");
    assert_message(&run, "RequestVote response", "term=2 voteGranted=true");
    let append =
        "term=2 leaderId=n2 prevLogIndex=4 prevLogTerm=2 entries=5: x=2 (term 2) leaderCommit=4";
    assert_message(&run, "AppendEntries", append);
    assert_message(&run, "AppendEntries response", "term=2 success=true matchIndex=5");
}

#[test]
fn the_leader_lowers_next_index_until_the_logs_match() {
    let run = lesson("figure-7").record().expect("a recording").main;
    assert_message(&run, "AppendEntries response", "term=8 success=false rejectedIndex=10");
    let leader = run.states.iter().filter(|(_, host, state)| *host == 0 && state.term == 8);
    let followers = leader.flat_map(|(.., state)| &state.followers);
    let of_n7: Vec<_> =
        followers.filter(|it| it.server == 7).map(|it| (it.next_index, it.match_index)).collect();
    assert_eq!((of_n7[0].1, of_n7.last()), (0, Some(&(12, 11))), "{of_n7:?}");
    assert!(of_n7.iter().any(|(next, _)| *next < of_n7[0].0), "{of_n7:?}");

    // The table agrees with the narration at the moment of each sentence.
    let table_at = |words: &str| {
        let (told, _) = run.sentences.iter().find(|(_, it)| it.text.contains(words)).expect(words);
        let state = run.states.iter().rfind(|(at, host, _)| at <= told && *host == 0);
        &state.expect("a state").2.followers
    };
    assert!(table_at("nextIndex is 12").iter().all(|it| it.next_index == 12));
    assert!(table_at("for n7 to 4").iter().any(|it| (it.server, it.next_index) == (7, 4)));
    assert!(table_at("All logs are identical").iter().all(|it| it.match_index == 11));
}

#[test]
fn a_lagging_follower_gets_a_snapshot() {
    assert_lesson("snapshots", 1, &[Rule::Compaction, Rule::Snapshot]);
    let run = lesson("snapshots").record().expect("a recording").main;
    let offer = "term=1 leaderId=n1 lastIncludedIndex=5 lastIncludedTerm=1";
    assert_message(&run, "InstallSnapshot offer", offer);
    assert_message(&run, "InstallSnapshot chunk", "offset=0");
    assert_message(&run, "InstallSnapshot response", "result=installed");
    let mut to_n3 = run.flights.iter().filter(|flight| flight.hosts.1 == 2).map(fields_of);
    assert!(!to_n3.any(|fields| fields.contains(": x=2")), "n3 received a compacted entry");
    let (.., n3) = run.states.iter().rfind(|(_, host, _)| *host == 2).expect("a state");
    assert_eq!((n3.compacted, n3.commit, &*n3.log[4].text), (5, 6, "x=3"));
    assert!(run.sentences.is_sorted_by_key(|(at, _)| *at));
}

#[test]
fn only_an_unchecked_read_is_stale() {
    assert_lesson("reads", 2, &[Rule::ReadIndex, Rule::Read, Rule::Answer, Rule::CheckQuorum]);
    let recorded = lesson("reads").record().expect("a recording");
    let reads = |run: &Recording| -> Vec<String> {
        let calls = run.calls.iter().filter(|call| call.text == "read x");
        calls
            .map(|call| format!("n{} {}", call.server, call.value.as_deref().unwrap_or("fails")))
            .collect()
    };
    assert_eq!(reads(&recorded.main), ["n1 x=1", "n1 fails", "n2 x=2"]);
    let [(_, at_follower), (_, unchecked)] = &recorded.branches[..] else { panic!("two branches") };
    assert_eq!(reads(at_follower), ["n1 x=1", "n3 x=1"]);
    assert!(at_follower.flights.iter().any(|flight| fields_of(flight).ends_with("readIndex=3")));
    assert_eq!(reads(unchecked), ["n1 x=1", "n1 x=1"]);
}

/// A user may trigger any action at any moment, even before the cluster exists.
#[test]
fn lessons_tolerate_random_user_actions() {
    let verbs = [
        "kill",
        "restart",
        "timeout",
        "isolate",
        "command",
        "cut",
        "slow",
        "repair",
        "add",
        "remove",
        "replace",
        "read",
        "local-read",
        "snapshot",
    ];
    for seed in 0..45 {
        let mut random = raftwright_core::Random::new(seed);
        let lesson = lesson(["members", "split-vote", "snapshots"][seed as usize % 3]);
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
fn wrong_actions_are_rejected() {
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
