//! Lessons about elections.

use super::{Lesson, Script};
use crate::faults::T;
use crate::story::{Action, Rule};
use raftwright_protocol::ServerRole;

pub(super) const ELECTION: Lesson = Lesson {
    name: "election",
    title: "An election",
    members: 3,
    joiners: 0,
    latency: 12,
    sends_single_entries: false,
    script: election,
};

pub(super) const SPLIT_VOTE: Lesson = Lesson {
    name: "split-vote",
    title: "A split vote",
    members: 5,
    script: split_vote,
    ..ELECTION
};

pub(super) const CUT_OFF: Lesson =
    Lesson { name: "cut-off", title: "A leader cut off", script: cut_off, ..ELECTION };

fn election(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.wait(100);
    script.begin();
    script.say(
        "Raft keeps a service running when some of its servers crash. Each server has a log: a list of the commands that \
         programs (clients) have sent. All servers carry out (apply) the same commands in the same order.",
    );
    script.say(
        "One server is the leader, here n1, and the others follow. Time is divided into numbered terms, each with at most \
         one leader. The logs have two entries so far: every leader begins with an empty one, and a client has connected.",
    );
    script.wait(100);
    script.act(Action::Command(1, "x=1".into()));
    script.wait_for_commit(3)?;
    script.say(
        "Entry 3 is committed: it will never be lost or changed. The leader now sends only heartbeats. Each one resets \
         the follower's election timer (the arc around it) to a random time between 1 and 2 seconds.",
    );
    script.wait(600);
    if script.branches("What if two of the three servers crash?") {
        script.act(Action::Kill(1));
        script.act(Action::Kill(2));
        script.wait(3 * T);
        script.say("One of three is no majority. n3 cannot win, and nothing is committed until a second server is back.");
        script.act(Action::Restart(2));
        script.wait_for_leader(1)?;
        return script.wait_for_commit(4);
    }
    script.act(Action::Kill(1));
    script.wait(50);
    script.say(
        "The heartbeats have stopped. Watch the two timers: the one that runs out first decides.",
    );
    let leader = script.wait_for_leader(1)?;
    script.wait_for_commit(4)?;
    script.say(&format!(
        "n{leader} is no better than the other follower. It won because its random timer ran out first, its log was \
         not behind, and two of three are a majority."
    ));
    script.wait(300);
    script.act(Action::Restart(1));
    script.wait_for_commit(4)?;
    script.say("n1 has learned of term 2 from the new leader, follows it, and has the entry that it missed.");
    (script.server(1).term == 2).then_some(())
}

fn split_vote(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.act(Action::Slow(2, 5));
    script.wait(100);
    script.begin();
    script.say(
        "There are five servers, so a majority is three, however many are running. The connection between n2 and n5 \
         is slow. In this story their timers run out at the same moment, which is rare by chance.",
    );
    script.act(Action::Kill(1));
    script.wait(T + 20);
    if script.branches("What if the timer of n2 runs out a little earlier?") {
        script.elect(2, 2)?;
        script.wait_for_commit(3)?;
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
        "n2 and n5 have two votes each, and nobody may vote twice. Term 2 has no leader. That does no harm: all wait \
         for their timers, which are random again.",
    );
    let leader = script.wait_for_leader(2)?;
    script.wait_for_commit(3)?;
    script.say(&format!(
        "This time one timer ran out well before the others, and n{leader} won term 3. Messages on the slow connection came late, and changed nothing."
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
        script.act(Action::Kill(leader));
        script.act(Action::Heal);
        script.wait(T + 20);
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
