//! The lesson about a change of members.

use super::elections::ELECTION;
use super::{Lesson, Script};
use crate::faults::T;
use crate::story::{Action, Rule};

pub(super) const MEMBERS: Lesson = Lesson {
    name: "members",
    title: "Changing members",
    joiners: 1,
    script: add_member,
    ..ELECTION
};

fn add_member(script: &mut Script) -> Option<()> {
    script.start_with(1)?;
    script.command(1, "x=1");
    script.wait_for_commit(3)?;
    script.wait(100);
    script.begin();
    script.say(
        "A new server, n4, wants to join. The servers cannot all switch to a new list of voters at the same moment. If the lists \
         differ by several servers, a majority of the old list and a majority of the new list could each elect a leader. \
         So this program makes every change in steps, through the log.",
    );
    script.act(Action::Add(1, 4));
    script.until(2 * T, |stage| stage.raft(2).is_some_and(|raft| raft.membership().is_joint()))?;
    if script.branches("What if the leader crashes in the middle of the change?") {
        script.act(Action::Kill(1));
        script.wait_for_leader(1)?;
        script.wait_for_commit(7)?;
        script.say(
            "The joint configuration was in the log of the new leader, so it finished the change.",
        );
        return script.has_seen(Rule::NewConfiguration).then_some(());
    }
    script.wait_for_commit(6)?;
    script.act(Action::Command(1, "x=2".into()));
    script.wait_for_commit(7)?;
    script.say(
        "There are four voters now, and a majority is three. During the joint step, each decision needed both \
         majorities, so the old and the new voters could not make conflicting decisions.",
    );
    Some(())
}
