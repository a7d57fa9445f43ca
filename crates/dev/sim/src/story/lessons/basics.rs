//! The first two lessons. They introduce the concepts one at a time, so their scripts replace all of
//! the narrator's sentences.

use raftwright_protocol::ServerRole;

use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Idea, MessageKind, Rule, Sketch};

pub(super) const REPLICATION: Lesson = Lesson {
    name: "replication",
    title: "Log replication",
    members: 1,
    joiners: 2,
    script: replication,
    ..ELECTION
};

pub(super) const ELECTION: Lesson = Lesson {
    name: "election",
    title: "Leader election",
    members: 3,
    joiners: 0,
    latency: 12,
    sends_single_entries: false,
    compacts_log: false,
    script: election,
};

/// Milliseconds after which a message has covered about half of its way.
pub(super) const HALFWAY: u64 = 7;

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
        "Here is a *server*, n1, and a *client* that uses it. The server has one job: it stores a \
         number, x.",
    );
    stage.act(Action::Command(1, "x=1".into()));
    stage.say("The client sends a *command*: set x to 1.");
    (stage.server(1).commit == 2).then_some(())?;
    stage.introduce(
        Idea::Log,
        "First, n1 appends the command to its *log*, a list of commands on its disk.",
    );
    stage.say_at(
        Rule::Answer,
        "Then n1 *applies* the command to its *state machine*, the data that it serves. x is now \
         1, and n1 reports success to the client.",
    )?;
    stage.wait(100);
    stage.act(Action::Command(1, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "Each command becomes a new *entry* at the end of the log. Entries are applied in order, \
         so x is now 2.",
    )?;
    stage.wait(100);
    stage.act(Action::Kill(1));
    stage.say(
        "n1 crashes. The value of x was only in memory and is lost, but the log is still on disk.",
    );
    stage.act(Action::Command(1, "x=3".into()));
    stage.say(
        "The client sends x=3 and gets no response. While the only server is down, the whole \
         service is unavailable.",
    );
    stage.wait(100);
    stage.act(Action::Restart(1));
    stage.wait(100);
    stage.say(
        "n1 restarts and replays its log from the beginning, so x is 2 again. But if the disk had \
         failed, x would have been lost forever.",
    );
    stage.have_applied(&[1], "x=2").then_some(())
}

fn three_servers(stage: &mut Stage) -> Option<()> {
    stage.introduce(
        Idea::Cluster,
        "To survive such failures, we add two more servers, each with its own disk. The three \
         servers form a *cluster*.",
    );
    for new in [2, 3] {
        stage.act(Action::Add(1, new));
        stage.until_rule(Rule::NewConfiguration)?;
        stage.wait(100);
    }
    stage.have_applied(&[2, 3], "x=2").then_some(())?;
    stage.say(
        "Each server gets a copy of the log. Applying the same commands in the same order gives \
         the same x. *Raft* is an algorithm that keeps these copies identical.",
    );
    stage.introduce(
        Idea::Leader,
        "In Raft, a single server decides the order of the commands. This server is the *leader*, \
         and clients send their commands to it. The other servers are *followers*.",
    );
    stage.act(Action::Command(1, "x=3".into()));
    stage.introduce(
        Idea::Pending,
        "The client retries x=3. The leader appends it to its log but does not apply it yet, \
         because one copy could still be lost. A dashed border marks such an entry.",
    );
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::Replication,
        "The leader sends the new entry to both followers in an *AppendEntries* message. You can \
         click any message to see its fields.",
    );
    stage.until(T, |stage| stage.server(2).log == stage.server(1).log)?;
    stage.wait(HALFWAY + 2);
    (stage.server(3).log == stage.server(1).log).then_some(())?;
    stage.introduce(
        Idea::Ack,
        "Each follower appends the entry to its own log. Once the entry is on its disk, the \
         follower *acknowledges* it.",
    );
    stage.until_rule(Rule::Commit)?.text.contains("n1 and n2:").then_some(())?;
    stage.draw(Sketch::of(&[("2 of 3:\na majority", &[1, 2])]));
    stage.say(
        "The response from n2 arrives first. Two of the three servers now have the entry. More \
         than half of the servers is a *majority*.",
    );
    stage.introduce(
        Idea::Commit,
        "Now the entry is *committed*: Raft guarantees that it will never be lost. Only now does \
         the leader apply it and report success to the client.",
    );
    stage.draw(Sketch::default());
    stage.until(T, |stage| stage.have_applied(&[2, 3], "x=3"))?;
    stage.say(
        "In its next AppendEntries, the leader tells the followers that the entry is committed. \
         They apply it too.",
    );
    Some(())
}

fn crash_of_a_follower(stage: &mut Stage) -> Option<()> {
    stage.wait(100);
    stage.act(Action::Kill(3));
    stage.say(
        "Why does the leader not wait for all three servers? Because then a single crash would \
         stop the cluster. Watch what happens now that n3 has crashed.",
    );
    stage.act(Action::Command(1, "x=4".into()));
    stage.until(T, |stage| stage.have_applied(&[1, 2], "x=4"))?;
    stage.draw(Sketch::of(&[("still\na majority", &[1, 2])]));
    stage.say(
        "n1 and n2 are still a majority, so x=4 is committed. The client does not notice the \
         crash.",
    );
    stage.draw(Sketch::default());
    stage.wait(100);
    if stage.branches("What if n2 crashes too?") {
        stage.act(Action::Kill(2));
        stage.act(Action::Command(1, "x=5".into()));
        stage.wait(200);
        stage.say(
            "One server out of three is not a majority, so x=5 cannot be committed. Raft makes \
             the client wait rather than acknowledge a command that could be lost.",
        );
        stage.act(Action::Restart(2));
        stage.say_at(
            Rule::Answer,
            "n2 restarts, and x=5 is committed. A cluster of three tolerates one failed server, \
             and a cluster of five tolerates two.",
        )?;
        return stage.have_applied(&[1], "x=5").then_some(());
    }
    stage.act(Action::Restart(3));
    stage.until(T, |stage| stage.have_applied(&[3], "x=4"))?;
    stage.say(
        "n3 restarts, and the leader sends it the entry that it missed. The logs are identical \
         again.",
    );
    stage.say(
        "This is *log replication*: append, replicate to a majority, commit, apply. But what \
         happens if the leader crashes?",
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
        "n1 is the leader. If it crashes, the other servers must elect a new one. But how do they \
         notice that it has crashed?",
    );
    stage.until_sent(MessageKind::Heartbeat)?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::Heartbeat,
        "Four times a second, the leader sends a *heartbeat*: an AppendEntries message without \
         entries, which shows that the leader is alive.",
    );
    stage.wait(50);
    stage.introduce(
        Idea::Timer,
        "Each follower has an *election timer*, drawn as an arc around it. Every heartbeat resets \
         the timer to a random timeout between 1 and 2 seconds.",
    );
    stage.wait(600);
    stage.introduce(
        Idea::Term,
        "Raft divides time into numbered terms, each with at most one leader. n1 is the leader of \
         *term* 1. Every server stores its current term, and every entry records the term in \
         which it was created.",
    );
    stage.act(Action::Kill(1));
    stage.say(
        "n1 crashes, and the heartbeats stop. Watch the two timers. Which one will expire first?",
    );
    campaign(stage)?;
    after_the_election(stage)
}

fn campaign(stage: &mut Stage) -> Option<()> {
    (stage.until_rule(Rule::Timeout)?.host == Some(1)).then_some(())?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::VoteRequest,
        "The timer of n2 expires. As a *pre-candidate*, n2 first asks whether the others would \
         vote for it. This *pre-vote* is an extension of Raft that avoids elections that cannot \
         be won.",
    );
    stage.until_sent(MessageKind::Vote)?;
    stage.wait(HALFWAY);
    stage.introduce(
        Idea::Vote,
        "n3 has not heard from the leader either, so it says yes. Together with n2 itself, that \
         would be a majority.",
    );
    stage.say_at(
        Rule::Campaign,
        "n2 starts term 2 as a *candidate*. It votes for itself and sends *RequestVote* to the \
         others. Each term has its own color here.",
    )?;
    stage.say_at(
        Rule::Vote,
        "n3 moves to term 2 and *votes* for n2. A server votes only once per term, so two \
         candidates cannot both get a majority.",
    )?;
    stage.say_at(
        Rule::Majority,
        "With two of three votes, n2 becomes the leader of term 2. n3 would have been just as \
         good. n2 won because its random timer expired first.",
    )?;
    stage.introduce(
        Idea::NoOp,
        "A new leader first appends an entry without a command, a *no-op*. Committing it also \
         commits all earlier entries. n1 began term 1 in the same way.",
    );
    stage.wait_for_commit(4)?;
    (stage.leader() == Some(2)).then_some(())
}

fn after_the_election(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Command(2, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "The client switches to the new leader. The crash caused a short pause, but no \
         acknowledged command was lost.",
    )?;
    stage.wait(100);
    stage.act(Action::Restart(1));
    stage.say_at(
        Rule::Persistence,
        "n1 restarts as a follower. It knows only what is on its disk, so it is still in term 1.",
    )?;
    stage.wait_for_commit(5)?;
    stage.wait(50);
    (stage.server(1).role == Some(ServerRole::Follower)).then_some(())?;
    stage.say(
        "n1 receives a message from n2 with a higher term. It adopts term 2, follows n2, and \
         receives the entries that it missed.",
    );
    stage.introduce(
        Idea::Session,
        "One entry has been hidden so far. When the client first connected, it opened a \
         *session*. Sessions let the servers detect a retried command, so that they apply it only \
         once.",
    );
    stage.introduce(
        Idea::Index,
        "Now you see the complete logs. The position of an entry is its *index*. The highest \
         index that a server knows to be committed is its *commit index*.",
    );
    stage.introduce(
        Idea::Progress,
        "The leader tracks two numbers for each follower. *nextIndex* is the next entry to send. \
         *matchIndex* is the last entry that the follower is known to have; the leader uses it to \
         find out what a majority has stored.",
    );
    if stage.branches("What if two of the three servers crash?") {
        stage.act(Action::Kill(1));
        stage.act(Action::Kill(2));
        stage.say_at(
            Rule::Timeout,
            "n1 and n2 are down. The timer of n3 expires, and it asks for pre-votes.",
        )?;
        stage.wait(2 * T);
        stage.say(
            "Nobody responds, and one server out of three is not a majority. The cluster has no \
             leader and cannot commit anything.",
        );
        stage.act(Action::Restart(2));
        stage.say_at(
            Rule::Majority,
            "n2 restarts. Two servers are a majority, so they elect a leader for term 3.",
        )?;
        return (stage.server(3).term == 3).then_some(());
    }
    Some(())
}
