//! The first two lessons. They introduce each idea, so their scripts tell all events in their own words.

use raftwright_protocol::ServerRole;

use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Idea, MessageKind, Rule, Sketch};

pub(super) const REPLICATION: Lesson = Lesson {
    name: "replication",
    title: "Copying a log",
    members: 1,
    joiners: 2,
    script: replication,
    ..ELECTION
};

pub(super) const ELECTION: Lesson = Lesson {
    name: "election",
    title: "An election",
    members: 3,
    joiners: 0,
    latency: 12,
    sends_single_entries: false,
    script: election,
};

/// Milliseconds after which a message has covered about half of its way.
const HALFWAY: u64 = 7;

fn replication(stage: &mut Stage) -> Option<()> {
    stage.wait_for_leader(0)?;
    stage.act(Action::Register(1));
    stage.wait(100);
    stage.begin_in_own_words();
    one_server(stage)?;
    three_servers(stage)?;
    crash_of_a_follower(stage)
}

fn one_server(stage: &mut Stage) -> Option<()> {
    stage.introduce(
        Idea::Client,
        "Here is a *server*, n1, and a *client*: a program that uses it. The server has one job. It remembers a \
         number, x.",
    );
    stage.act(Action::Command(1, "x=1".into()));
    stage.say("The client sends a *command*: set x to 1.");
    (stage.server(1).commit == 2).then_some(())?;
    stage.introduce(
        Idea::Log,
        "First, n1 writes the command to its *log*: a list of commands on its disk.",
    );
    stage.say_at(
        Rule::Answer,
        "Then n1 *applies* the command: x is now 1. It confirms this to the client.",
    )?;
    stage.wait(100);
    stage.act(Action::Command(1, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "Each command becomes a new *entry* at the end of the log, and is applied in its turn. Now x is 2.",
    )?;
    stage.wait(100);
    stage.act(Action::Kill(1));
    stage.say("n1 crashes. x was in its memory, and is gone. The log is still on the disk.");
    stage.act(Action::Command(1, "x=3".into()));
    stage.say("The client sends x=3, and gets no answer. While its only server is down, the service is down.");
    stage.wait(100);
    stage.act(Action::Restart(1));
    stage.wait(100);
    stage.say(
        "n1 starts again, and applies its log from the beginning. So x is 2 again. That was luck: if the disk had \
         broken, x would be lost for ever.",
    );
    stage.have_applied(&[1], "x=2").then_some(())
}

fn three_servers(stage: &mut Stage) -> Option<()> {
    stage.introduce(
        Idea::Cluster,
        "So we add two more servers, each with its own disk. Together, the three are a *cluster*.",
    );
    for new in [2, 3] {
        stage.act(Action::Add(1, new));
        stage.until_rule(Rule::NewConfiguration)?;
        stage.wait(100);
    }
    stage.have_applied(&[2, 3], "x=2").then_some(())?;
    stage.say(
        "Each gets a copy of the log. The same commands in the same order give the same x. *Raft* is a set of rules \
         that keeps such copies equal.",
    );
    stage.introduce(
        Idea::Leader,
        "The first rule: only one server decides the order of the commands. It is the *leader*, and the client talks \
         to it. The others are *followers*.",
    );
    stage.act(Action::Command(1, "x=3".into()));
    stage.introduce(
        Idea::Pending,
        "The client tries x=3 again. The leader writes it to its log, but does not apply it yet: one disk is not safe \
         enough. A dashed border marks an entry that waits.",
    );
    stage.wait(HALFWAY);
    stage.introduce(Idea::Replication, "The leader sends the new entry to both followers.");
    stage.until(T, |stage| stage.server(2).log == stage.server(1).log)?;
    stage.wait(HALFWAY + 2);
    (stage.server(3).log == stage.server(1).log).then_some(())?;
    stage.introduce(
        Idea::Ack,
        "Each follower writes the entry to its own log, and *acknowledges* it: \"I have it on my disk.\"",
    );
    stage.until_rule(Rule::Commit)?.text.contains("n1 and n2:").then_some(())?;
    stage.draw(Sketch::of(&[("2 of 3:\na majority", &[1, 2])]));
    stage.say(
        "The answer of n2 arrives first. Two of the three servers have the entry. That is more than half: a *majority*.",
    );
    stage.introduce(
        Idea::Commit,
        "Now the entry is *committed*: it will stay in the log for ever. Only now does the leader apply it, and \
         confirm it to the client.",
    );
    stage.draw(Sketch::default());
    stage.until(T, |stage| stage.have_applied(&[2, 3], "x=3"))?;
    stage.say("The leader tells the followers that the entry is committed, and they apply it too.");
    Some(())
}

fn crash_of_a_follower(stage: &mut Stage) -> Option<()> {
    stage.wait(100);
    stage.act(Action::Kill(3));
    stage.say(
        "Why does the leader not wait for all three? Because any of them can crash. Now n3 does.",
    );
    stage.act(Action::Command(1, "x=4".into()));
    stage.until(T, |stage| stage.have_applied(&[1, 2], "x=4"))?;
    stage.draw(Sketch::of(&[("still\na majority", &[1, 2])]));
    stage.say("n1 and n2 are still a majority, so x=4 is committed. The client does not notice the crash.");
    stage.draw(Sketch::default());
    stage.wait(100);
    if stage.branches("What if n2 crashes too?") {
        stage.act(Action::Kill(2));
        stage.act(Action::Command(1, "x=5".into()));
        stage.wait(200);
        stage.say(
            "One of three is no majority, so x=5 waits. Raft stops rather than confirm a command that it could lose.",
        );
        stage.act(Action::Restart(2));
        stage.say_at(
            Rule::Answer,
            "n2 is back, and x=5 is committed. Three servers can do without one. Five can do without two.",
        )?;
        return stage.have_applied(&[1], "x=5").then_some(());
    }
    stage.act(Action::Restart(3));
    stage.until(T, |stage| stage.have_applied(&[3], "x=4"))?;
    stage.say("n3 starts again, and the leader sends it the entry that it missed. The logs are equal again.");
    stage.say(
        "That is all that Raft does on a good day: append, copy to a majority, apply. But what if the leader crashes?",
    );
    Some(())
}

fn election(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.command(1, "x=1");
    stage.wait(100);
    stage.begin_in_own_words();
    stage.introduce(
        Idea::Commit,
        "n1 is the leader. If it crashes, the others must choose a new one. But how do they notice that it is gone?",
    );
    stage.until_sent(MessageKind::Heartbeat)?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::Heartbeat,
        "Four times a second, the leader sends a *heartbeat*: a small message that says \"I am still here.\"",
    );
    stage.wait(50);
    stage.introduce(
        Idea::Timer,
        "Each follower has an *election timer*: the arc around it. It runs down, and each heartbeat winds it up \
         again, to a random time between 1 and 2 seconds.",
    );
    stage.wait(600);
    stage.introduce(
        Idea::Term,
        "Leaders come and go, so Raft numbers their times in office. n1 leads *term* 1. Each server remembers the \
         latest term, and each entry has the term in which it was written.",
    );
    stage.act(Action::Kill(1));
    stage.say(
        "n1 crashes, and the heartbeats stop. Watch the two timers. Which will run out first?",
    );
    campaign(stage)?;
    after_the_election(stage)
}

fn campaign(stage: &mut Stage) -> Option<()> {
    (stage.until_rule(Rule::Timeout)?.host == Some(1)).then_some(())?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::VoteRequest,
        "The timer of n2 runs out. It asks the others: \"Would you vote for me?\" This trial is called a *pre-vote*, \
         and n2 a pre-candidate.",
    );
    stage.until_sent(MessageKind::Vote)?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::Vote,
        "n3 has not heard from the leader either, so it says yes. With n2 itself, that would be a majority.",
    );
    stage.say_at(
        Rule::Campaign,
        "So n2 begins term 2, as a *candidate*. It votes for itself, and asks for real votes. Each term has its own \
         colour here.",
    )?;
    stage.say_at(
        Rule::Vote,
        "n3 moves to term 2, and *votes* for n2. It has only one vote in each term, so two candidates cannot both get \
         a majority.",
    )?;
    stage.say_at(
        Rule::Majority,
        "n2 has two of three votes, and is the leader of term 2. It is no better than n3. It won because its random \
         timer ran out first.",
    )?;
    stage.introduce(
        Idea::NoOp,
        "A new leader first appends an entry without a command, a *no-op*. When that is committed, so is everything \
         before it. n1 began term 1 in the same way.",
    );
    stage.wait_for_commit(4)?;
    (stage.leader() == Some(2)).then_some(())
}

fn after_the_election(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Command(2, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "The client turns to the new leader. The crash has cost it a short pause, and no confirmed command.",
    )?;
    stage.wait(100);
    stage.act(Action::Restart(1));
    stage.say_at(
        Rule::Persistence,
        "n1 starts again, as a follower. It knows only what is on its disk, so it is still in term 1.",
    )?;
    stage.wait_for_commit(5)?;
    (stage.server(1).role == Some(ServerRole::Follower)).then_some(())?;
    stage.say("n1 hears from n2. The higher term always wins, so n1 follows n2, and gets the entries that it missed.");
    stage.introduce(
        Idea::Session,
        "One entry was hidden so far. When the client first connected, it got a *session*. With it, the servers \
         recognise a command that is sent twice, and apply it once.",
    );
    stage.introduce(
        Idea::Index,
        "Now you see the whole logs. Each entry has a number, its *index*. The next stories show what can go wrong, \
         and why no committed entry is ever lost.",
    );
    if stage.branches("What if two of the three servers crash?") {
        stage.act(Action::Kill(1));
        stage.act(Action::Kill(2));
        stage.say_at(
            Rule::Timeout,
            "n1 and n2 are down. The timer of n3 runs out, and it asks for votes.",
        )?;
        stage.wait(2 * T);
        stage.say("Nobody answers, and one of three is no majority. The cluster has no leader, and commits nothing.");
        stage.act(Action::Restart(2));
        stage.say_at(
            Rule::Majority,
            "n2 is back. Two servers are a majority, so term 3 has a leader.",
        )?;
        return (stage.server(3).term == 3).then_some(());
    }
    Some(())
}
