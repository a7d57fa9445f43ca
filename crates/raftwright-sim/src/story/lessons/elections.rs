//! Lessons about elections.

use super::basics::ELECTION;
use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Rule};
use raftwright_protocol::ServerRole;

pub(super) const SPLIT_VOTE: Lesson = Lesson {
    name: "split-vote",
    title: "A split vote",
    members: 5,
    script: split_vote,
    ..ELECTION
};

pub(super) const CUT_OFF: Lesson =
    Lesson { name: "cut-off", title: "A leader cut off", script: cut_off, ..ELECTION };

fn split_vote(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.act(Action::Slow(2, 5));
    stage.wait(100);
    stage.begin();
    stage.say(
        "This cluster has five servers. So a majority is three, however many of them are running.",
    );
    stage.say(
        "The connection between n2 and n5 is slow. And in this story their timers will run out at the same moment, \
         which is rare by chance.",
    );
    stage.act(Action::Kill(1));
    stage.wait(T + 20);
    if stage.branches("What if the timer of n2 runs out a little earlier?") {
        stage.elect(2, 2)?;
        stage.wait_for_commit_at(&[3, 4], 3)?;
        stage.say(
            "n2 had its votes before anybody else asked. Random timers make this the usual case.",
        );
        return Some(());
    }
    stage.act(Action::Timeout(2));
    stage.act(Action::Timeout(5));
    stage.wait(500);
    let is_split = stage.leader().is_none()
        && [2, 5].iter().all(|server| stage.server(*server).role == Some(ServerRole::Candidate));
    (is_split && stage.has_seen(Rule::OneVote)).then_some(())?;
    stage.say(
        "n2 and n5 have two votes each, and nobody may vote twice: a *split vote*. Term 2 has no leader. That does no harm: all wait \
         for their timers, which are random again.",
    );
    let leader = stage.wait_for_leader(2)?;
    stage.wait_for_commit_at(&[3, 4], 3)?;
    stage.say(&format!(
        "This time one timer ran out well before the others, and n{leader} won term 3. That is why the timers are random."
    ));
    (stage.server(leader).term == 3 && stage.has_seen(Rule::SplitVote)).then_some(())
}

fn cut_off(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.wait(100);
    stage.begin();
    stage.say("n1 is the leader. The network is about to fail around it, while a client can still reach it.");
    stage.wait(100);
    stage.act(Action::Isolate(1));
    stage.wait(100);
    stage.command(1, "x=1");
    stage.wait(100);
    stage.command(1, "x=2");
    stage.say(
        "n1 still acts as the leader, but its entries are on one disk of three. They are not committed, so n1 does not \
         apply them and does not confirm them to the client.",
    );
    if stage.branches("What if the network recovers in time?") {
        stage.act(Action::Heal);
        stage.wait_for_commit(4)?;
        stage.say("No other leader was elected meanwhile. So the entries were only late, and are committed now.");
        return (stage.server(1).term == 1).then_some(());
    }
    let leader = stage.wait_for_leader(1)?;
    stage.wait_for_commit_at(&[2, 3], 3)?;
    if stage.branches("What if n1 campaigns with its longer log?") {
        stage.skip(|stage| {
            stage.act(Action::Kill(leader));
            stage.act(Action::Heal);
            stage.wait(T + 20);
            Some(())
        })?;
        stage.say(&format!("The network works again, but the new leader, n{leader}, has crashed."));
        stage.act(Action::Timeout(1));
        stage.wait_for_leader(2)?;
        stage.wait_for_commit(4)?;
        stage.say("The longer log lost. The term of the last entry counts first, and the length only if that is equal.");
        return stage.has_seen(Rule::UpToDate).then_some(());
    }
    stage.act(Action::Command(leader, "x=3".into()));
    stage.wait_for_commit_at(&[2, 3], 4)?;
    stage.say(
        "n2 and n3 are a majority, and go on without n1. The logs now differ at entries 3 and 4.",
    );
    stage.act(Action::Heal);
    stage.wait_for_commit(4)?;
    stage.say(
        "The leader's log wins. x=1 and x=2 are gone, and no promise was broken, because they were never confirmed. \
         The client can send them again.",
    );
    stage.expect_logs(&["1122"; 3])
}
