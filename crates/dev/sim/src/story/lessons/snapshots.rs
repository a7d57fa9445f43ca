//! The lesson about log compaction and `InstallSnapshot` (section 7 of the paper).

use super::basics::{ELECTION, HALFWAY};
use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Rule};

pub(super) const SNAPSHOTS: Lesson = Lesson {
    name: "snapshots",
    title: "Snapshots",
    compacts_log: true,
    script: snapshots,
    ..ELECTION
};

/// The last index that the snapshots cover: the no-op, the session and three commands.
const LAST_INCLUDED: u64 = 5;

fn snapshots(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.command(1, "x=1");
    stage.wait(100);
    stage.begin_in_own_words();
    stage.say(
        "Every command makes the log longer. Eventually the log would fill the disk, and \
         replaying it after a restart would take hours.",
    );

    stage.act(Action::Kill(3));
    for command in ["x=2", "x=3"] {
        stage.command(1, command);
        stage.wait(100);
    }
    stage.have_applied(&[1, 2], "x=3").then_some(())?;
    stage.say(
        "n3 has crashed, and n1 and n2 have committed two more commands. The state is now x=3. \
         The entries x=1 and x=2 are no longer needed to compute that state.",
    );

    if stage.branches("What if n3 restarts before the log is compacted?") {
        stage.act(Action::Restart(3));
        stage.until(T, |stage| stage.have_applied(&[3], "x=3"))?;
        stage.say(
            "The leader still has entries 4 and 5, so it sends them with AppendEntries as usual. \
             This is cheaper than sending the whole state, which is why real servers keep some \
             entries behind their snapshot.",
        );
        return (!stage.has_seen(Rule::Snapshot)).then_some(());
    }
    compact_logs(stage)?;
    install_snapshot(stage)
}

fn compact_logs(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Command(1, "x=4".into()));
    snapshot_after_entry_6(stage, 1)?;
    stage.say_with(
        Rule::Compaction,
        "While x=4 is in flight, n1 writes its state, x=3, to disk as a *snapshot*. Then it discards \
         entries 1 to 5, which the snapshot replaces. This is *log compaction*.",
    );
    stage.say(
        "The snapshot also records the last entry that it replaces: *lastIncludedIndex* 5 and \
         *lastIncludedTerm* 1. n1 needs them as prevLogIndex and prevLogTerm when it sends entry \
         6.",
    );

    snapshot_after_entry_6(stage, 2)?;
    stage.say(
        "n2 takes a snapshot too. Each server decides for itself when to do so. No coordination \
         is needed, because a snapshot covers only committed entries.",
    );
    stage.wait_for_commit(LAST_INCLUDED + 1)
}

/// Makes a server take a snapshot when it has stored entry 6 but not yet applied it.
///
/// The log never deletes the segment file that it is writing. Entry 6 starts a new file, so that
/// all entries in the snapshot can be deleted.
fn snapshot_after_entry_6(stage: &mut Stage, server: usize) -> Option<()> {
    stage.until(T, |stage| stage.raft(server).is_some_and(|raft| raft.durable_index().0 == 6))?;
    stage.act(Action::Snapshot(server));
    stage.until(T, |stage| stage.server(server).compacted == LAST_INCLUDED)
}

fn install_snapshot(stage: &mut Stage) -> Option<()> {
    stage.act(Action::Restart(3));
    stage.wait(1);
    stage.say(
        "n3 restarts. Its log ends at index 3, so it needs entry 4 next. But the leader has \
         discarded entry 4, and cannot send it with AppendEntries.",
    );

    stage.until_delivered("InstallSnapshot offer")?;
    stage.say_earlier(
        HALFWAY,
        "The leader sends its snapshot instead, with the *InstallSnapshot* RPC. Click the square \
         message to see its fields. The data follows in chunks, because a snapshot can be large.",
    );
    stage.say_earlier(
        HALFWAY,
        "nextIndex for n3 stays at 4 meanwhile. Heartbeats to n3 carry prevLogIndex 5 instead of \
         3, because n1 discarded the term of entry 3 along with the entry.",
    );
    stage.until(T, |stage| stage.server(3).compacted == LAST_INCLUDED)?;
    stage.say_at(
        Rule::Snapshot,
        "n3 saves the snapshot, discards its own log, and loads the state from the snapshot. It \
         now has x=3, although it never received entries 4 and 5.",
    )?;
    (stage.server(3).commit == LAST_INCLUDED).then_some(())?;

    stage.until(T, |stage| stage.have_applied(&[3], "x=4"))?;
    stage.wait(50);
    stage.say(
        "Normal replication resumes after the snapshot. The leader has sent entry 6 with \
         AppendEntries, and its matchIndex for n3 is now 6. All three servers have the same state \
         again.",
    );
    stage.server(1).followers.iter().all(|follower| follower.match_index == 6).then_some(())
}
