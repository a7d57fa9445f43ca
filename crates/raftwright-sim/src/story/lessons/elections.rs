//! Lessons about elections.

use super::basics::ELECTION;
use super::{Lesson, Script};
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

fn split_vote(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.act(Action::Slow(2, 5));
    script.wait(100);
    script.begin();
    script.say(
        "This cluster has five servers. So a majority is three, however many of them are running.",
    );
    script.say(
        "The connection between n2 and n5 is slow. And in this story their timers will run out at the same moment, \
         which is rare by chance.",
    );
    script.act(Action::Kill(1));
    script.wait(T + 20);
    if script.branches("What if the timer of n2 runs out a little earlier?") {
        script.elect(2, 2)?;
        script.wait_for_commit_at(&[3, 4], 3)?;
        script.say(
            "n2 had its votes before anybody else asked. Random timers make this the usual case.",
        );
        return Some(());
    }
    script.act(Action::Timeout(2));
    script.act(Action::Timeout(5));
    script.wait(500);
    let is_split = script.leader().is_none()
        && [2, 5].iter().all(|server| script.server(*server).role == Some(ServerRole::Candidate));
    (is_split && script.has_seen(Rule::OneVote)).then_some(())?;
    script.say(
        "n2 and n5 have two votes each, and nobody may vote twice: a *split vote*. Term 2 has no leader. That does no harm: all wait \
         for their timers, which are random again.",
    );
    let leader = script.wait_for_leader(2)?;
    script.wait_for_commit_at(&[3, 4], 3)?;
    script.say(&format!(
        "This time one timer ran out well before the others, and n{leader} won term 3. That is why the timers are random."
    ));
    (script.server(leader).term == 3 && script.has_seen(Rule::SplitVote)).then_some(())
}

fn cut_off(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.wait(100);
    script.begin();
    script.say("n1 is the leader. The network is about to fail around it, while a client can still reach it.");
    script.wait(100);
    script.act(Action::Isolate(1));
    script.wait(100);
    script.command(1, "x=1");
    script.wait(100);
    script.command(1, "x=2");
    script.say(
        "n1 still acts as the leader, but its entries are on one disk of three. They are not committed, so n1 does not \
         apply them and does not confirm them to the client.",
    );
    if script.branches("What if the network recovers in time?") {
        script.act(Action::Heal);
        script.wait_for_commit(4)?;
        script.say("No other leader was elected meanwhile. So the entries were only late, and are committed now.");
        return (script.server(1).term == 1).then_some(());
    }
    let leader = script.wait_for_leader(1)?;
    script.wait_for_commit_at(&[2, 3], 3)?;
    if script.branches("What if n1 campaigns with its longer log?") {
        script.skip(|script| {
            script.act(Action::Kill(leader));
            script.act(Action::Heal);
            script.wait(T + 20);
            Some(())
        })?;
        script
            .say(&format!("The network works again, but the new leader, n{leader}, has crashed."));
        script.act(Action::Timeout(1));
        script.wait_for_leader(2)?;
        script.wait_for_commit(4)?;
        script.say("The longer log lost. The term of the last entry counts first, and the length only if that is equal.");
        return script.has_seen(Rule::UpToDate).then_some(());
    }
    script.act(Action::Command(leader, "x=3".into()));
    script.wait_for_commit_at(&[2, 3], 4)?;
    script.say(
        "n2 and n3 are a majority, and go on without n1. The logs now differ at entries 3 and 4.",
    );
    script.act(Action::Heal);
    script.wait_for_commit(4)?;
    script.say(
        "The leader's log wins. x=1 and x=2 are gone, and no promise was broken, because they were never confirmed. \
         The client can send them again.",
    );
    script.expect_logs(&["1122"; 3])
}
