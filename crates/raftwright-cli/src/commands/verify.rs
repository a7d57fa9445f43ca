//! `raft verify`: finds members whose state differs.

use raftwright_protocol::verification::{Verdict, Verification};
use serde_json::json;

use crate::client::ClientArgs;
use crate::context::Context;
use crate::errors::{Problem, READ, resync_command};
use crate::exit::Exit;
use crate::output::Table;
use crate::route::Route;
use crate::values::join_addresses;

pub(crate) fn run(client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let result = config.wait(config.client(output)?.verify(), READ)?;
    let mut table = Table::new(&["id", "address", "verdict", "hash", "program"]);
    for member in &result.members {
        let state = member.state.clone().map(|state| [state.hash, state.program]);
        let mut row = vec![member.id.to_string(), member.address.clone()];
        row.push(member.verdict.to_string());
        row.extend(state.unwrap_or_else(|| ["-".into(), "-".into()]));
        table.add_row(row);
    }
    let objects = result.members.iter().map(|member| json!(member)).collect();
    output.write_table(&table, "members", objects, json!(result))?;
    output.write_note(&format!("compared the states at index {}", result.index));
    find_problem(&result, &join_addresses(&config.endpoints), &config.route).map_or(Ok(()), Err)
}

/// Returns the worst finding, if a member does not agree.
fn find_problem(result: &Verification, endpoints: &str, route: &Route) -> Option<Problem> {
    let with = |verdict| result.members.iter().filter(move |member| member.verdict == verdict);
    let names = |verdict| with(verdict).map(|it| &*it.address).collect::<Vec<_>>().join(", ");
    let (what, hint) = if let Some(first) = with(Verdict::Outvoted).next() {
        let names = names(Verdict::Outvoted);
        let what = format!("{names} stopped serving, because a majority has another state");
        (what, resync_command(&first.address, endpoints, route))
    } else if with(Verdict::Differs).next().is_some() {
        let names = names(Verdict::Differs);
        let hint =
            "all go on serving; find out which state is right, and replace the other members";
        (format!("the states differ, and none has a majority: {names}"), hint.into())
    } else if let Some(silent) = with(Verdict::NoAnswer).next() {
        let why = silent.error.as_deref().unwrap_or_default();
        let hint = format!(
            "{}: {why}; see raft why {}",
            silent.address,
            route.endpoints_option(endpoints)
        );
        (format!("no hash from {}", names(Verdict::NoAnswer)), hint)
    } else {
        with(Verdict::NotCompared).next()?;
        let names = names(Verdict::NotCompared);
        (
            format!("no other member runs the program of {names}"),
            "repeat this after the upgrade".into(),
        )
    };
    Some(Problem::failed_check(Exit::NotFound, what).hint(hint))
}
