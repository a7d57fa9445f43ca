//! The lesson about membership changes. It replaces a server, because the old and the new
//! configuration then have majorities that do not overlap.

use super::basics::ELECTION;
use super::{Lesson, Stage};
use crate::faults::T;
use crate::story::{Action, Rule, Sketch};

pub(super) const MEMBERS: Lesson =
    Lesson { name: "members", title: "Membership", joiners: 1, script: replace_member, ..ELECTION };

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
        "Raft therefore changes the configuration in steps, through the log. First, n1 adds n4 as \
         a *learner*, which receives the log but does not vote. (The audit entry records who \
         requested the change.)",
    )?;
    stage.say_at(
        Rule::Joint,
        "n4 has caught up. Instead of switching directly, n1 appends a *joint configuration*. A \
         server that has this entry needs majorities of both the old and the new voters.",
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
        "A new server, n4, is going to replace n3. This changes the *configuration*: the set of \
         servers that vote.",
    );
    stage.draw(Sketch { groups: &[OLD], ..LISTS });
    stage.say(
        "Why not simply send every server the new configuration? Because they cannot all switch \
         at the same moment. Suppose that n2 and n3 still use the old one. They are a majority of \
         the old voters.",
    );
    stage.draw(Sketch { groups: &[OLD, NEW], ..LISTS });
    stage.say(
        "Suppose also that n1 and n4 already use the new configuration. They are a majority of \
         the new voters.",
    );
    stage.say(
        "These are *two majorities with no server in common*. Each could elect its own leader and \
         commit different commands, and the logs would diverge.",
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
        "Now the worst case happens: the network splits into exactly those two groups. Only n1 \
         and n4 have the joint entry.",
    );
    let committed = stage.server(1).commit;
    stage.act(Action::Command(1, "x=1".into()));
    stage.wait(100);
    stage.draw(Sketch { groups: &[OLD, NEW_IS_STUCK], ..LISTS });
    stage.say(
        "n1 and n4 both store a new command, x=1, and they are a majority of the new voters. But \
         the joint configuration also requires a majority of the old voters, so n1 *cannot \
         commit*.",
    );
    stage.say_at(
        Rule::CheckQuorum,
        "n1 hears from too few old voters and steps down. It never acknowledged x=1.",
    )?;
    stage.say_at(
        Rule::Majority,
        "n2 and n3 know only the old configuration, in which they are a majority. They elect n2.",
    )?;
    (stage.leader() == Some(2)).then_some(())?;
    stage.wait(100);
    stage.act(Action::Command(2, "x=2".into()));
    stage.say_at(
        Rule::Answer,
        "n2 and n3 commit x=2. Both majorities exist, but *only one of them can make decisions*, \
         so no committed entries conflict.",
    )?;
    (stage.have_applied(&[2], "x=2") && stage.server(1).commit == committed).then_some(())
}

fn end_of_the_change(stage: &mut Stage) -> Option<()> {
    stage.draw(LISTS);
    stage.act(Action::Heal);
    stage.say_at(
        Rule::Repair,
        "The partition heals. The entries of the leader, n2, overwrite the entries that n1 could \
         not commit.",
    )?;
    stage.until(T, |stage| stage.have_applied(&[1], "x=2"))?;
    stage.say_at(
        Rule::Joint,
        "n2 never received the joint entry. But the entry that made n4 a learner also says that \
         n4 is to replace n3. n2 therefore resumes the change and appends a joint configuration \
         itself.",
    )?;
    stage.say_at(
        Rule::NewConfiguration,
        "This time both majorities store it. Every majority of the old voters now includes a \
         server that knows about the change, so the old voters cannot decide alone. Only now does \
         n2 append the new configuration.",
    )?;
    stage.wait(100);
    (stage.leader() == Some(2) && !stage.is_joint(1) && !stage.is_joint(4)).then_some(())?;
    stage.draw(Sketch { groups: &[], lists: &[("voters", &[1, 2, 4])] });
    stage.say(
        "n4 has replaced n3. At no point could the old voters and the new voters both make \
         decisions on their own. This method is called *joint consensus*.",
    );
    Some(())
}

fn split_of_joint_servers(stage: &mut Stage) -> Option<()> {
    stage.until(T, |stage| (1..=4).all(|server| stage.is_joint(server)))?;
    split(stage);
    stage.draw(Sketch { groups: &[OLD_IS_STUCK, NEW_IS_STUCK], ..LISTS });
    stage.say("Each group now needs majorities of both configurations, but has only one of them.");
    stage.wait(3 * T);
    stage.leader().is_none().then_some(())?;
    stage.say(
        "Neither group can commit or elect a leader. The cluster is unavailable, but it remains \
         consistent.",
    );
    stage.draw(LISTS);
    stage.act(Action::Heal);
    stage.say_at(
        Rule::NewConfiguration,
        "The partition heals. Both majorities elect a new leader, which completes the change.",
    )
}
