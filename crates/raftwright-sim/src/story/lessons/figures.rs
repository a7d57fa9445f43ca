//! Lessons about figures 7 and 8 of the paper. Their scripts choose whose timer runs out.

use super::{Lesson, Script};
use crate::faults::T;
use crate::story::{Action, Rule, Sketch};

pub(super) const FIGURE_7: Lesson = Lesson {
    name: "figure-7",
    title: "Repairing logs",
    members: 7,
    joiners: 0,
    latency: 2,
    sends_single_entries: false,
    script: figure_7,
};

pub(super) const FIGURE_8: Lesson = Lesson {
    name: "figure-8",
    title: "Entries of old terms",
    members: 5,
    sends_single_entries: true,
    script: figure_8,
    ..FIGURE_7
};

/// Milliseconds until a server that has started has its connections.
const CONNECTING: u64 = 100;

/// Lets a leader append commands that nobody else gets, and crash.
fn crash_alone(script: &mut Script, leader: usize, commands: &[&str]) {
    script.act(Action::Isolate(leader));
    script.wait(10);
    commands.iter().for_each(|command| script.command(leader, command));
    script.act(Action::Kill(leader));
    script.act(Action::Heal);
}

fn restart(script: &mut Script, servers: &[usize]) {
    servers.iter().for_each(|server| script.act(Action::Restart(*server)));
    script.wait(CONNECTING);
}

/// Lets a server campaign twice. The first answers only tell it of the current term, and are left out.
fn campaign_in_vain(script: &mut Script, server: usize) -> Option<()> {
    let campaign = |script: &mut Script| {
        script.act(Action::Timeout(server));
        script.wait(20);
        Some(())
    };
    script.skip(campaign)?;
    campaign(script)
}

/// Creates the logs of figure 7: n1 is its leader, and n2 to n7 are the followers (a) to (f).
fn create_figure_7(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.command(1, "a");
    script.act(Action::Kill(1));
    restart(script, &[1]);
    script.wait(T - CONNECTING);
    script.elect(7, 2)?;
    crash_alone(script, 7, &["b", "c"]);
    restart(script, &[7]);
    script.elect(7, 3)?;
    crash_alone(script, 7, &["d", "e", "f", "g"]);
    script.elect(6, 4)?;
    script.wait(20);
    script.act(Action::Kill(3));
    script.command(6, "h");
    crash_alone(script, 6, &["i", "j"]);
    script.wait(T - 50);
    script.elect(1, 5)?;
    script.command(1, "k");
    script.act(Action::Kill(1));
    restart(script, &[1]);
    script.wait(T - CONNECTING);
    script.elect(4, 6)?;
    script.command(4, "l");
    script.act(Action::Kill(2));
    script.command(4, "m");
    crash_alone(script, 4, &["n"]);
    restart(script, &[2, 3]);
    script.wait(T - CONNECTING - 30);
    script.elect(5, 7)?;
    crash_alone(script, 5, &["o"]);
    restart(script, &[4, 5, 6, 7]);
    let logs = [
        "1114455666",
        "111445566",
        "1114",
        "11144556666",
        "111445566677",
        "1114444",
        "11122233333",
    ];
    script.expect_logs(&logs)
}

fn figure_7(script: &mut Script) -> Option<()> {
    create_figure_7(script)?;
    script.begin();
    script.say(
        "Many leaders have crashed, and left these logs: figure 7 of the Raft paper. Each box shows the term of its \
         entry. Compare the other logs with that of n1.",
    );
    script.draw(Sketch::of(&[("", &[2, 3])]));
    script.say("n2 and n3 lack entries. They were down while the leaders went on.");
    script.draw(Sketch::of(&[("", &[4, 5])]));
    script.say("n4 and n5 have more entries. Each was a leader, and crashed before it could send its last ones.");
    script.draw(Sketch::of(&[("", &[6, 7])]));
    script.say("n6 and n7 have other entries at the same indexes. They wrote them as leaders, and never committed them.");
    script.draw(Sketch::default());
    if script.branches("What if n7 campaigns, with one of the longest logs?") {
        campaign_in_vain(script, 7)?;
        script.say("The log of n7 ends in term 3, and lacks committed entries of later terms. It cannot win.");
        return (script.leader().is_none() && script.has_seen(Rule::UpToDate)).then_some(());
    }
    script.elect(1, 8)?;
    script.say("A leader never removes entries from its own log. It makes the logs of the followers equal to it.");
    script.wait_for_commit(11)?;
    script.say(
        "All logs are equal. Only entries that were never committed were removed: a candidate that lacks any committed \
         entry is refused by the majority that has it.",
    );
    script.expect_logs(&["11144556668"; 7])
}

fn figure_8(script: &mut Script) -> Option<()> {
    script.start_with(2)?;
    script.act(Action::Kill(2));
    restart(script, &[2]);
    script.wait(T - CONNECTING);
    script.elect(1, 2)?;
    [3, 4, 5].into_iter().for_each(|other| script.act(Action::Cut(1, other)));
    script.command(1, "x=1");
    script.wait(20);
    script.act(Action::Kill(1));
    script.act(Action::Heal);
    script.elect(5, 3)?;
    crash_alone(script, 5, &["x=2"]);
    script.act(Action::Cut(1, 4));
    script.wait(T - CONNECTING - 30);
    script.expect_logs(&["1122", "1122", "11", "11", "1133"])?;
    script.begin();
    script.say(
        "So far, an entry was committed as soon as a majority had it. This story shows the one exception: figure 8 of \
         the Raft paper. Watch index 4.",
    );
    script.draw(Sketch::of(&[("", &[1, 2])]));
    script.say("As the leader of term 2, n1 appended x=1 there. It sent the entry only to n2, and crashed.");
    script.draw(Sketch::of(&[("", &[5])]));
    script.say(
        "As the leader of term 3, n5 appended x=2 at the same index, and crashed before it sent anything. Neither \
         command is committed.",
    );
    script.draw(Sketch::default());
    script.skip(|script| {
        restart(script, &[1]);
        script.elect(1, 4)
    })?;
    script.say("n1 is back, but cannot reach n4. It has won term 4 with the votes of n2 and n3, and appended a no-op. Now it sends its log to n3.");
    let n3_has_it = |raft: &raftwright_core::Raft| {
        raft.status().peers.iter().any(|peer| peer.id.0 == 3 && peer.match_index.0 == 4)
    };
    script.until(T, |stage| stage.raft(1).is_some_and(n3_has_it))?;
    script.say("x=1, entry 4, is on three of five disks. If n1 counted that as committed, it would confirm it now. Watch why it must not.");
    if script.branches("What if n1 lives until its own entry 5 is on a majority?") {
        return figure_8_with_commit(script);
    }
    script.act(Action::Kill(1));
    script.skip(|script| {
        script.act(Action::Heal);
        restart(script, &[5]);
        script.wait(T - CONNECTING);
        script.elect(5, 5)
    })?;
    script.say(
        "n5 is back, and has won term 5 with the votes of n3 and n4. Its log ends in term 3. That is newer than the end of \
         n3 (term 2) and of n4 (term 1), so they could not refuse.",
    );
    script.wait_for_commit(5)?;
    script.say(
        "x=1 was on a majority, and was overwritten all the same. So *a leader counts copies only for entries of its \
         own term*. Once a majority has such an entry, no candidate without it can win.",
    );
    (script.server(3).log[3].term == 3 && script.has_seen(Rule::OldTerm)).then_some(())
}

fn figure_8_with_commit(script: &mut Script) -> Option<()> {
    script.until(T, |stage| stage.server(1).commit == 5)?;
    script.say("Entry 5 is of n1's own term. It is committed, and x=1 with it.");
    script.skip(|script| {
        script.act(Action::Kill(1));
        script.act(Action::Heal);
        restart(script, &[5]);
        script.wait(T - CONNECTING);
        Some(())
    })?;
    script.say("As before, n1 crashes, and n5 comes back.");
    campaign_in_vain(script, 5)?;
    script.has_seen(Rule::UpToDate).then_some(())?;
    script.wait_for_leader(4)?;
    script.wait_for_commit(6)?;
    script.say("Entry 5 of term 4 was on a majority, so n5 could not win. It protects all entries before it: x=1 stays.");
    (script.server(5).log[3].term == 2).then_some(())
}
