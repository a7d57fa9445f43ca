//! Lessons about figures 7 and 8 of the paper. Their scripts choose whose timer expires.

use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Rule, Sketch};

pub(super) const FIGURE_7: Lesson = Lesson {
    name: "figure-7",
    title: "Log repair",
    members: 7,
    joiners: 0,
    latency: 2,
    sends_single_entries: false,
    compacts_log: false,
    script: figure_7,
};

pub(super) const FIGURE_8: Lesson = Lesson {
    name: "figure-8",
    title: "Previous terms",
    members: 5,
    sends_single_entries: true,
    script: figure_8,
    ..FIGURE_7
};

/// Milliseconds that a restarted server needs to connect to its peers.
const CONNECTING: u64 = 100;

/// Makes a leader append commands that no other server receives, and then crash.
fn crash_alone(stage: &mut Stage, leader: usize, commands: &[&str]) {
    stage.act(Action::Isolate(leader));
    stage.wait(10);
    commands.iter().for_each(|command| stage.command(leader, command));
    stage.act(Action::Kill(leader));
    stage.act(Action::Heal);
}

fn restart(stage: &mut Stage, servers: &[usize]) {
    servers.iter().for_each(|server| stage.act(Action::Restart(*server)));
    stage.wait(CONNECTING);
}

/// Makes a server campaign twice. The first attempt only teaches it the current term, and is not
/// narrated.
fn campaign_in_vain(stage: &mut Stage, server: usize) -> Option<()> {
    let campaign = |stage: &mut Stage| {
        stage.act(Action::Timeout(server));
        stage.wait(20);
        Some(())
    };
    stage.skip(campaign)?;
    campaign(stage)
}

/// Creates the logs of figure 7: n1 is its leader, and n2 to n7 are the followers (a) to (f).
fn create_figure_7(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.command(1, "a");
    stage.act(Action::Kill(1));
    restart(stage, &[1]);
    stage.wait(T - CONNECTING);
    stage.elect(7, 2)?;
    crash_alone(stage, 7, &["b", "c"]);
    restart(stage, &[7]);
    stage.elect(7, 3)?;
    crash_alone(stage, 7, &["d", "e", "f", "g"]);
    stage.elect(6, 4)?;
    stage.wait(20);
    stage.act(Action::Kill(3));
    stage.command(6, "h");
    crash_alone(stage, 6, &["i", "j"]);
    stage.wait(T - 50);
    stage.elect(1, 5)?;
    stage.command(1, "k");
    stage.act(Action::Kill(1));
    restart(stage, &[1]);
    stage.wait(T - CONNECTING);
    stage.elect(4, 6)?;
    stage.command(4, "l");
    stage.act(Action::Kill(2));
    stage.command(4, "m");
    crash_alone(stage, 4, &["n"]);
    restart(stage, &[2, 3]);
    stage.wait(T - CONNECTING - 30);
    stage.elect(5, 7)?;
    crash_alone(stage, 5, &["o"]);
    restart(stage, &[4, 5, 6, 7]);
    let logs = [
        "1114455666",
        "111445566",
        "1114",
        "11144556666",
        "111445566677",
        "1114444",
        "11122233333",
    ];
    stage.expect_logs(&logs)
}

fn figure_7(stage: &mut Stage) -> Option<()> {
    create_figure_7(stage)?;
    stage.begin();
    stage.say(
        "A series of leader crashes has left these logs, which are figure 7 of the Raft paper. \
         Each box shows the term of its entry. Compare the other logs with the log of n1.",
    );
    stage.draw(Sketch::of(&[("", &[2, 3])]));
    stage.say("n2 and n3 are missing entries, because they were down while the leaders continued.");
    stage.draw(Sketch::of(&[("", &[4, 5])]));
    stage.say(
        "n4 and n5 have extra entries. Each was a leader, and crashed before it could replicate \
         its last entries.",
    );
    stage.draw(Sketch::of(&[("", &[6, 7])]));
    stage.say(
        "n6 and n7 have conflicting entries: the same index, but a different term. They appended \
         these entries as leaders and never committed them.",
    );
    stage.draw(Sketch::default());
    if stage.branches("What if n7 campaigns, with one of the longest logs?") {
        campaign_in_vain(stage, 7)?;
        stage.say(
            "The log of n7 ends in term 3 and lacks committed entries from later terms, so n7 \
             cannot win.",
        );
        return (stage.leader().is_none() && stage.has_seen(Rule::UpToDate)).then_some(());
    }
    stage.elect(1, 8)?;
    stage.say(
        "A leader never deletes its own entries. It makes the followers' logs match its own. \
         n1 has just sent entry 11, so nextIndex is 12. It stays 12 until a rejection reaches n1.",
    );

    let next_index_of_n7 = |stage: &Stage| {
        let n7 = stage.server(1).followers.iter().find(|follower| follower.server == 7);
        n7.map(|follower| follower.next_index)
    };
    stage.until(T, |stage| next_index_of_n7(stage).is_some_and(|next| next < 11))?;
    let lowered = next_index_of_n7(stage)?;
    stage.say(&format!(
        "The rejection from n7 has reached n1, which lowers nextIndex for n7 to {lowered}. \
         nextIndex rises again as soon as n1 sends the entries from there on."
    ));

    stage.wait_for_commit(11)?;
    stage.until(T, |stage| stage.server(1).followers.iter().all(|it| it.match_index == 11))?;
    stage.say(
        "All logs are identical. Only uncommitted entries were deleted. A majority has every \
         committed entry, and that majority would not have voted for a candidate without it.",
    );
    stage.expect_logs(&["11144556668"; 7])
}

fn figure_8(stage: &mut Stage) -> Option<()> {
    stage.start_with(2)?;
    stage.act(Action::Kill(2));
    restart(stage, &[2]);
    stage.wait(T - CONNECTING);
    stage.elect(1, 2)?;
    [3, 4, 5].into_iter().for_each(|other| stage.act(Action::Cut(1, other)));
    stage.command(1, "x=1");
    stage.wait(20);
    stage.act(Action::Kill(1));
    stage.act(Action::Heal);
    stage.elect(5, 3)?;
    crash_alone(stage, 5, &["x=2"]);
    stage.act(Action::Cut(1, 4));
    stage.wait(T - CONNECTING - 30);
    stage.expect_logs(&["1122", "1122", "11", "11", "1133"])?;
    stage.begin();
    stage.say(
        "So far, an entry was committed as soon as a majority had stored it. This lesson shows \
         the exception, figure 8 of the Raft paper. Watch index 4.",
    );
    stage.draw(Sketch::of(&[("", &[1, 2])]));
    stage.say(
        "As the leader of term 2, n1 appended x=1 at index 4. It replicated the entry only to n2, \
         and then crashed.",
    );
    stage.draw(Sketch::of(&[("", &[5])]));
    stage.say(
        "As the leader of term 3, n5 appended x=2 at the same index, and crashed before it sent anything. Neither \
         command is committed.",
    );
    stage.draw(Sketch::default());
    stage.skip(|stage| {
        restart(stage, &[1]);
        stage.elect(1, 4)
    })?;
    stage.say(
        "n1 has restarted, but cannot reach n4. It has won term 4 with the votes of n2 and n3, \
         and has appended a no-op. Now it replicates its log to n3.",
    );
    let n3_has_it = |raft: &raftwright_core::Raft| {
        raft.status().peers.iter().any(|peer| peer.id.0 == 3 && peer.match_index.0 == 4)
    };
    stage.until(T, |stage| stage.raft(1).is_some_and(n3_has_it))?;
    stage.say(
        "Entry 4, x=1, is now on three of five servers. If n1 treated it as committed, it would \
         apply it now. The next steps show why that would be wrong.",
    );
    if stage.branches("What if n1 survives until its own entry 5 is on a majority?") {
        return figure_8_with_commit(stage);
    }
    stage.act(Action::Kill(1));
    stage.skip(|stage| {
        stage.act(Action::Heal);
        restart(stage, &[5]);
        stage.wait(T - CONNECTING);
        stage.elect(5, 5)
    })?;
    stage.say(
        "n5 has restarted and won term 5 with the votes of n3 and n4. Its log ends in term 3, \
         which is more up-to-date than the logs of n3 (term 2) and n4 (term 1).",
    );
    stage.wait_for_commit(5)?;
    stage.say(
        "x=1 was stored on a majority and was still overwritten. This is why *a leader counts \
         replicas only for entries of its own term*. Once a majority has such an entry, no \
         candidate without it can win.",
    );
    (stage.server(3).log[3].term == 3 && stage.has_seen(Rule::OldTerm)).then_some(())
}

fn figure_8_with_commit(stage: &mut Stage) -> Option<()> {
    stage.until(T, |stage| stage.server(1).commit == 5)?;
    stage.say(
        "Entry 5 is from the current term of n1, so n1 commits it. This indirectly commits x=1 \
         too.",
    );
    stage.skip(|stage| {
        stage.act(Action::Kill(1));
        stage.act(Action::Heal);
        restart(stage, &[5]);
        stage.wait(T - CONNECTING);
        Some(())
    })?;
    stage.say("As before, n1 crashes and n5 restarts.");
    campaign_in_vain(stage, 5)?;
    stage.has_seen(Rule::UpToDate).then_some(())?;
    stage.wait_for_leader(4)?;
    stage.wait_for_commit(6)?;
    stage.say(
        "A majority had entry 5 from term 4, so n5 could not win. That entry protects all entries \
         before it, and x=1 survives.",
    );
    (stage.server(5).log[3].term == 2).then_some(())
}
