//! The lesson about a change of members. It replaces a server, because then the old and the new voters have
//! majorities without a common server.

use super::basics::ELECTION;
use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Rule, Sketch};

pub(super) const MEMBERS: Lesson = Lesson {
    name: "members",
    title: "Changing members",
    joiners: 1,
    script: replace_member,
    ..ELECTION
};

const LISTS: Sketch =
    Sketch { groups: &[], lists: &[("old voters", &[1, 2, 3]), ("new voters", &[1, 2, 4])] };

const OLD: (&str, &[usize]) = ("a majority of\nthe old voters", &[2, 3]);
const NEW: (&str, &[usize]) = ("a majority of\nthe new voters", &[1, 4]);
const NEW_IS_STUCK: (&str, &[usize]) = ("only 1 of the\n3 old voters", &[1, 4]);
const OLD_IS_STUCK: (&str, &[usize]) = ("only 1 of the\n3 new voters", &[2, 3]);

fn replace_member(stage: &mut Stage) -> Option<()> {
    stage.start_with(1)?;
    stage.wait(100);
    stage.begin_in_own_words();
    two_majorities(stage);
    stage.act(Action::Replace(1, 3, 4));
    stage.until(T, |stage| !stage.server(4).log.is_empty())?;
    (!stage.is_joint(1)).then_some(())?;
    stage.say_at(
        Rule::Learner,
        "So Raft changes the list in steps, through the log. First, n1 adds n4 as a *learner*: it gets the log, but \
         has no vote. (The audit entry records who asked for that.)",
    )?;
    stage.say_at(
        Rule::Joint,
        "n4 has caught up. n1 does not switch to the new list. It appends a *joint configuration*. A server \
         that has this entry needs a majority of both lists.",
    )?;
    if stage.branches("What if all four have the joint entry when the network splits?") {
        return split_of_joint_servers(stage);
    }
    split_with_one_winner(stage)?;
    end_of_the_change(stage)
}

fn two_majorities(stage: &mut Stage) {
    stage.draw(LISTS);
    stage.say(
        "A new server, n4, is to take the place of n3. So the list of the servers that vote, the *configuration*, \
         must change.",
    );
    stage.draw(Sketch { groups: &[OLD], ..LISTS });
    stage.say(
        "Why not just give each server the new list? They would not all get it at the same moment. Suppose that n2 \
         and n3 still have the old list. They are a majority of it.",
    );
    stage.draw(Sketch { groups: &[OLD, NEW], ..LISTS });
    stage.say(
        "And suppose that n1 and n4 have the new list already. They are a majority of that one.",
    );
    stage.say(
        "These are *two majorities with no server in common*. Each could have its own leader, and commit its own \
         commands. The logs would differ for ever.",
    );
    stage.draw(LISTS);
}

fn split(stage: &mut Stage) {
    for (one, other) in [(1, 2), (1, 3), (4, 2), (4, 3)] {
        stage.act(Action::Cut(one, other));
    }
}

fn split_with_one_winner(stage: &mut Stage) -> Option<()> {
    split(stage);
    stage.until(T, |stage| stage.is_joint(4))?;
    stage.draw(Sketch { groups: &[OLD, NEW], ..LISTS });
    stage.say(
        "Now the worst happens: the network splits into just those two groups. Only n1 and n4 have the joint entry.",
    );
    let committed = stage.server(1).commit;
    stage.act(Action::Command(1, "x=1".into()));
    stage.wait(100);
    stage.draw(Sketch { groups: &[OLD, NEW_IS_STUCK], ..LISTS });
    stage.say(
        "n1 and n4 both have a new command, x=1, and are a majority of the new voters. But the joint entry also demands a majority \
         of the old voters. So n1 *cannot commit*.",
    );
    stage.say_at(
        Rule::CheckQuorum,
        "n1 hears from too few old voters, and steps down. It has never confirmed x=1.",
    )?;
    stage.say_at(
        Rule::Majority,
        "n2 and n3 know only the old list, and are a majority of it. They elect n2.",
    )?;
    (stage.leader() == Some(2)).then_some(())?;
    stage.wait(100);
    stage.act(Action::Command(2, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "They commit x=2. Both majorities exist, but *only one of them can decide*. So nothing conflicts.",
    )?;
    (stage.have_applied(&[2], "x=2") && stage.server(1).commit == committed).then_some(())
}

fn end_of_the_change(stage: &mut Stage) -> Option<()> {
    stage.draw(LISTS);
    stage.act(Action::Heal);
    stage.say_at(
        Rule::Repair,
        "The network works again. The log of the leader, n2, replaces the entries that n1 could not commit.",
    )?;
    stage.have_applied(&[1], "x=2").then_some(())?;
    stage.say_at(
        Rule::Joint,
        "n2 never got the joint entry. But it has the entry that made n4 a learner, which also says that n4 is to \
         replace n3. So n2 goes on with the change, and appends a joint configuration itself.",
    )?;
    stage.say_at(
        Rule::NewConfiguration,
        "This time both majorities store it. Now every majority of the old voters includes a server that knows of the \
         change, so they cannot decide alone. Only now does n2 append the new list.",
    )?;
    stage.wait(100);
    (stage.leader() == Some(2) && !stage.is_joint(1) && !stage.is_joint(4)).then_some(())?;
    stage.draw(Sketch { groups: &[], lists: &[("voters", &[1, 2, 4])] });
    stage.say(
        "n4 has replaced n3. At no moment could the old voters and the new voters both decide alone. This method is \
         called *joint consensus*. Next, try real servers with the tutorial: docs/start/tutorial.md.",
    );
    Some(())
}

fn split_of_joint_servers(stage: &mut Stage) -> Option<()> {
    stage.until(T, |stage| (1..=4).all(|server| stage.is_joint(server)))?;
    split(stage);
    stage.draw(Sketch { groups: &[OLD_IS_STUCK, NEW_IS_STUCK], ..LISTS });
    stage.say("Now each group needs a majority of both lists, and has a majority of only one.");
    stage.wait(3 * T);
    stage.leader().is_none().then_some(())?;
    stage.say("Neither group can commit, or elect a leader. The cluster stands still, but nothing conflicts.");
    stage.draw(LISTS);
    stage.act(Action::Heal);
    stage.say_at(
        Rule::NewConfiguration,
        "The network works again. A new leader is elected by both majorities, and finishes the change.",
    )
}
