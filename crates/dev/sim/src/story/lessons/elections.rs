//! The lessons about split votes and network partitions.

use super::basics::ELECTION;
use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, MessageKind, Rule};
use raftwright_protocol::ServerRole;

pub(super) const SPLIT_VOTE: Lesson =
    Lesson { name: "split-vote", title: "Split votes", members: 5, script: split_vote, ..ELECTION };

pub(super) const CUT_OFF: Lesson =
    Lesson { name: "cut-off", title: "Partitions", script: cut_off, ..ELECTION };

/// Milliseconds after which a message has arrived, but a response to it has not.
const ONE_WAY: u64 = 20;

fn split_vote(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.act(Action::Slow(2, 5));
    stage.wait(100);
    stage.begin();
    stage.say(
        "This cluster has five servers. A majority is always three of them, no matter how many \
         are running.",
    );
    stage.say(
        "The connection between n2 and n5 is slow. In this lesson, their election timers will \
         also expire at the same moment, which rarely happens by chance.",
    );
    // The followers grant votes once the last heartbeat is T old, and no timer expires earlier.
    stage.until_sent(MessageKind::Heartbeat)?;
    stage.wait(ONE_WAY);
    stage.act(Action::Kill(1));
    stage.wait(T - ONE_WAY / 2);
    if stage.branches("What if the timer of n2 expires a little earlier?") {
        stage.elect(2, 2)?;
        stage.wait_for_commit_at(&[3, 4], 3)?;
        stage.say(
            "n2 collected its votes before any other server asked. Randomized timeouts make this \
             the usual case.",
        );
        return Some(());
    }
    stage.act(Action::Timeout(2));
    stage.act(Action::Timeout(5));
    // Both pre-votes have been granted. Now n3 must hear from n2 first, and n4 from n5.
    stage.wait(ONE_WAY);
    stage.act(Action::Slow(2, 4));
    stage.act(Action::Slow(3, 5));
    stage.wait(700);
    let is_split = stage.leader().is_none()
        && [2, 5].iter().all(|server| stage.server(*server).role == Some(ServerRole::Candidate));
    (is_split && stage.has_seen(Rule::OneVote)).then_some(())?;
    stage.say(
        "n2 and n5 have two votes each, and no server may vote twice. This is a *split vote*: \
         term 2 has no leader. It only costs time, because the servers try again after new random \
         timeouts.",
    );
    stage.act(Action::Heal);
    stage.wait(100);
    stage.act(Action::Timeout(2));
    let leader = stage.wait_for_leader(2)?;
    stage.wait_for_commit_at(&[3, 4], 3)?;
    stage.say(&format!(
        "This time one timer expired well before the others, and n{leader} won term 3. This is \
         why election timeouts are randomized."
    ));
    (stage.server(leader).term == 3 && stage.has_seen(Rule::SplitVote)).then_some(())
}

fn cut_off(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.wait(100);
    stage.begin();
    stage.say(
        "n1 is the leader. A *network partition* is about to separate it from the other servers, \
         while a client can still reach it.",
    );
    stage.wait(100);
    stage.act(Action::Isolate(1));
    stage.wait(100);
    stage.command(1, "x=1");
    stage.wait(100);
    stage.command(1, "x=2");
    stage.say(
        "n1 still acts as the leader, but only one of three servers has the new entries. They are \
         not committed, so n1 neither applies them nor acknowledges them to the client.",
    );
    if stage.branches("What if the partition heals in time?") {
        stage.act(Action::Heal);
        stage.wait_for_commit(4)?;
        stage.say(
            "No other leader was elected in the meantime. The entries were only delayed, and are \
             now committed.",
        );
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
        stage
            .say(&format!("The partition has healed, but the new leader, n{leader}, has crashed."));
        stage.act(Action::Timeout(1));
        stage.wait_for_leader(2)?;
        stage.wait_for_commit(4)?;
        stage.say(
            "The longer log lost the election. Voters compare the term of the last entry first, \
             and compare the length only if those terms are equal.",
        );
        return stage.has_seen(Rule::UpToDate).then_some(());
    }
    stage.act(Action::Command(leader, "x=3".into()));
    stage.wait_for_commit_at(&[2, 3], 4)?;
    stage.say(
        "n2 and n3 are a majority, so they continue without n1. The logs now conflict at indexes \
         3 and 4.",
    );
    stage.act(Action::Heal);
    stage.wait_for_commit(4)?;
    stage.say(
        "The leader's entries have overwritten x=1 and x=2. This is safe, because those commands \
         were never acknowledged. The client can send them again.",
    );
    stage.expect_logs(&["1122"; 3])
}
