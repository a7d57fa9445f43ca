//! The lesson about linearizable reads (section 8 of the paper, and section 6.4 of the thesis).

use raftwright_protocol::ServerRole;

use super::basics::{ELECTION, HALFWAY};
use super::{Lesson, Stage};
use crate::story::{Action, MessageKind, Rule, Sketch};

pub(super) const READS: Lesson =
    Lesson { name: "reads", title: "Reads", script: reads, ..ELECTION };

fn reads(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.command(1, "x=1");
    stage.wait(100);
    stage.begin_in_own_words();
    stage.say(
        "A read must reflect every write that was acknowledged before the read began. Such a read \
         is *linearizable*. Reads change nothing, so Raft serves them without adding log entries.",
    );
    read_at_the_leader(stage)?;
    if stage.branches("What if the client reads from a follower?") {
        return read_at_a_follower(stage);
    }

    depose_the_leader(stage)?;
    if stage.branches("What if n1 answers from its own state?") {
        stage.act(Action::LocalRead(1));
        stage.until_read("x=1")?;
        stage.say(
            "n1 skips the check and answers x=1, although the client already knows that x=2 is \
             committed. This is a *stale read*. Here the client asked for it; by default, every \
             read is checked.",
        );
        return Some(());
    }
    read_at_the_deposed_leader(stage)
}

fn read_at_the_leader(stage: &mut Stage) -> Option<()> {
    (stage.server(1).commit == 3).then_some(())?;
    stage.act(Action::Read(1));
    stage.say_with(
        Rule::ReadIndex,
        "The client asks n1 for x. n1 does not answer yet. First it saves its commit index, 3, as \
         the *read index*: the answer must include all entries up to that index.",
    );
    stage.wait(HALFWAY);
    stage.say(
        "Next, n1 checks that it is still the leader. It sends a new round of heartbeats, and \
         waits for a majority to respond. Responses to earlier heartbeats do not count.",
    );
    stage.until_read("x=1")?;
    stage.say_with(
        Rule::Read,
        "A follower has responded in term 1. With n1, that is a majority, so no newer leader \
         existed when the read began. n1 has applied entry 3, and answers x=1. This protocol is \
         called *ReadIndex*.",
    );
    stage.wait(100);
    Some(())
}

fn read_at_a_follower(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Read(3));
    stage.until_sent(MessageKind::Read)?;
    stage.wait(HALFWAY);
    stage.say(
        "n3 may lag behind the leader, so it cannot answer on its own. It asks the leader for a \
         read index.",
    );
    stage.until_sent(MessageKind::Ack)?;
    stage.wait(HALFWAY);
    stage.say(
        "The leader returns its commit index, 3. In a larger cluster it would first send \
         heartbeats. Here the request itself shows that n3 is still in term 1, and n1 and n3 are \
         a majority.",
    );
    stage.until_read("x=1")?;
    stage.say(
        "n3 has applied entry 3, so it answers x=1 from its own state. This read is linearizable \
         too, and it takes work off the leader.",
    );
    Some(())
}

/// Elects n2 before n1 notices that it is isolated, and commits a write that n1 does not have.
fn depose_the_leader(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Isolate(1));
    stage.say(
        "Why is the check needed? Suppose that a partition isolates n1, and that the clocks of n2 \
         and n3 run fast. Their election timers expire before n1 notices anything.",
    );
    // n2 rejects the pre-vote of n3, because its own timer has not expired yet.
    stage.act(Action::Timeout(3));
    stage.wait(50);
    stage.elect(2, 2)?;
    stage.wait_for_commit_at(&[2, 3], 4)?;
    stage.act(Action::Command(2, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "n2 has won term 2 with the vote of n3. The client writes x=2, and n2 commits and \
         acknowledges the write. From now on, no read may return x=1.",
    )?;
    stage.wait(50);
    stage.draw(Sketch::of(&[("", &[1])]));
    stage.say(
        "n1 has been *deposed*, but does not know it. It still considers itself the leader of \
         term 1, and its state is still x=1. Nothing in its own state shows that it is out of \
         date.",
    );
    stage.draw(Sketch::default());
    (stage.server(1).role == Some(ServerRole::Leader)).then_some(())
}

fn read_at_the_deposed_leader(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Read(1));
    stage.wait(100);
    stage.say_with(
        Rule::Read,
        "The client asks n1 for x. n1 tries to confirm its leadership, but its heartbeats reach \
         nobody. Without a majority, it *must not answer*.",
    );
    stage.say_at(
        Rule::CheckQuorum,
        "n1 has not heard from a majority for an election timeout, so it steps down and rejects \
         the read. The client gets an error instead of a stale value.",
    )?;
    stage.has_read_failed().then_some(())?;
    stage.wait(100);
    stage.act(Action::Read(2));
    stage.until_read("x=2")?;
    stage.say(
        "The client retries at n2. n3 confirms that n2 is the leader, and the read returns x=2. \
         The check costs one round trip, but no disk write, and it does not depend on clocks.",
    );
    stage.say_with(
        Rule::ReadIndex,
        "One more rule: a new leader serves no reads until it has committed an entry of its own \
         term, because its commit index may be too low before that. This is why n2 began with a \
         *no-op*.",
    );
    stage.say(
        "You have now seen all the main parts of Raft. Next, run a real cluster with the command \
         *raft dev*, and try the same faults in its console.",
    );
    Some(())
}
