//! `raft member resync`: replaces a member's diverged state with a snapshot from the leader.

use raftwright_protocol::verification::Verdict;
use raftwright_protocol::{Address, MemberName};
use serde_json::json;

use crate::client::{self, ClientArgs, find_member};
use crate::commands::verify::find_problem;
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::values::{address, join_addresses};

pub(super) fn run(
    member: &MemberName,
    client: ClientArgs,
    context: &Context,
) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let member = find_member(&config.members_before_change(output)?, member)?.address.clone();
    let parsed = parse(&member)?;
    let client = config.client(output)?;
    client::exit_on_interrupt("interrupted: the resync continues in the background", output)?;
    let at = config.wait(client.resync(&parsed), "resynced")?;
    let text = format!(
        "resynced {member} from the leader's snapshot at index {}; it is serving again",
        at.index
    );
    output.write_line(&text, json!({ "address": member, "index": at.index }))
}

/// Makes the state of `from` the cluster's, and waits until the other members have copied it.
pub(super) fn choose(
    from: &MemberName,
    client: ClientArgs,
    context: &Context,
) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let from = find_member(&config.members_before_change(output)?, from)?.address.clone();
    let client = config.client(output)?;
    client::exit_on_interrupt("interrupted: the resync may continue in the background", output)?;
    let choice = config.wait(client.choose_state(&parse(&from)?), "chosen")?;
    let own = choice.members.iter().find(|member| member.address == from);
    // A retry finds the choice already made.
    if choice.chosen.is_none()
        && (choice.is_inconclusive || own.is_none_or(|it| it.verdict != Verdict::Agrees))
    {
        let why = match own.map(|own| (own.verdict, &own.error)) {
            Some((_, Some(error))) => format!("it provided no hash: {error}"),
            Some((Verdict::HashMismatch, _)) => "a majority has another state".into(),
            _ => "no member that responds has another state".into(),
        };
        let what = format!("not applied: cannot choose the state of {from}, because {why}");
        return Err(Problem::new(Exit::Rejected, what)
            .hint("start the members that are down, and run raft verify"));
    }

    let overruled = choice.members.iter().filter(|member| member.verdict == Verdict::HashMismatch);
    let overruled: Vec<&str> = overruled.map(|member| &*member.address).collect();
    // An overruled member asks for its resync itself, so it may be done already. Only a comparison shows
    // whether a failure matters.
    let mut failures = String::new();
    for member in &overruled {
        if let Err(error) = client.resync(&parse(member)?).wait() {
            failures += &format!("; {error}");
        }
    }
    let mut text = format!("the cluster has the state of {from}, and accepts writes");
    let unfinished = |problem: Problem| {
        let what =
            format!("{text}, but not all members have copied it yet: {}{failures}", problem.what);
        Problem::new(problem.exit, what)
            .hint("they keep trying; run raft status to see their progress")
    };
    let mut result = config.wait(client.verify(), READ).map_err(unfinished)?;
    result.members.retain(|member| member.state.is_some() || overruled.contains(&&*member.address));
    result.members.retain(|member| member.verdict != Verdict::NotCompared);
    if let Some(problem) = find_problem(&result, &join_addresses(&config.endpoints), &config.route)
    {
        return Err(unfinished(problem));
    }

    for member in &overruled {
        text += &format!(
            "\nresynced {member}; its old state is in the file member/differing-*.snap of its data directory"
        );
    }
    for absent in choice.members.iter().filter(|member| member.verdict == Verdict::NoAnswer) {
        text += &format!("\n{} did not answer, and is resynced when it returns", absent.address);
    }
    output.write_line(&text, json!({ "from": from, "resynced": overruled }))
}

fn parse(member: &str) -> Result<Address, Problem> {
    address(member).map_err(|why| Problem::new(Exit::Rejected, why))
}
