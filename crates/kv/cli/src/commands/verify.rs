//! `raft verify`: compares the state hashes of all members at the same log index, to find members
//! whose state has diverged.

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
    let mut table = Table::new(&["id", "address", "verdict", "hash", "version"]);
    for member in &result.members {
        let (hash, version) = match &member.state {
            Some(state) => (state.hash.clone(), state.program.clone()),
            None => ("-".into(), "-".into()),
        };
        let verdict = member.verdict.to_string();
        table.add_row(vec![member.id.to_string(), member.address.clone(), verdict, hash, version]);
    }
    let objects = result.members.iter().map(|member| json!(member)).collect();
    output.write_table(&table, "members", objects, json!(result))?;
    output.write_note(&format!("compared the states at index {}", result.index));
    if result.is_inconclusive {
        for copy in
            result.members.iter().filter(|it| it.state.as_ref().is_some_and(|it| it.is_copy))
        {
            let address = &copy.address;
            output.write_note(&format!(
                "{address} has copied its state from another member, so it confirms nothing"
            ));
        }
    }
    find_problem(&result, &join_addresses(&config.endpoints), &config.route).map_or(Ok(()), Err)
}

/// Returns an error for the most severe verdict, or `None` if all members agree.
pub(super) fn find_problem(
    result: &Verification,
    endpoints: &str,
    route: &Route,
) -> Option<Problem> {
    let with = |verdict| result.members.iter().filter(move |member| member.verdict == verdict);
    let names = |verdict| with(verdict).map(|it| &*it.address).collect::<Vec<_>>().join(", ");
    let (what, hint) = if let Some(first) = with(Verdict::HashMismatch).next() {
        let names = names(Verdict::HashMismatch);
        let what = format!("{names} stopped serving: state hash differs from the majority's");
        (what, resync_command(&first.address, endpoints, route))
    } else if with(Verdict::Differs).next().is_some() {
        let names = names(Verdict::Differs);
        let hint = format!(
            "start any members that are down, and verify again. Otherwise, read each member's data with \
             raft get --consistency local to find the right state, and choose it: raft member resync --from ADDRESS {}",
            route.endpoints_option(endpoints)
        );
        let what = format!(
            "the states differ, and none has a majority, so the cluster refuses writes: {names}"
        );
        (what, hint)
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
            format!("cannot compare {names}: no other member runs the same version"),
            "run this command again after the upgrade".into(),
        )
    };
    Some(Problem::failed_check(Exit::NotFound, what).hint(hint))
}
