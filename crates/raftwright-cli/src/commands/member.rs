//! `raft member`, `-C addserver` and `-C removeserver`.

mod change;
mod dry_run;

use raftwright_protocol::{MemberRow, MembersView};
use serde_json::{Value, json};

use super::ask::Ask;
use crate::errors::{Problem, READ};
use crate::output::{Printer, Table};

pub(crate) use change::{MemberJob, run};

pub(crate) fn list_members(ask: &Ask, output: &Printer) -> Result<(), Problem> {
    let view = ask.client(output)?.members().wait().map_err(|error| ask.problem(&error, READ))?;
    let mut table = Table::new(&["id", "address", "role", "match", "connected"]);
    for row in &view.members {
        table.add_row(vec![
            row.id.to_string(),
            row.address.clone(),
            member_role(row).into(),
            row.match_index.map_or("-".into(), |index| index.to_string()),
            if row.connected { "yes" } else { "no" }.into(),
        ]);
    }
    if let Some(job) = &view.job {
        output.write_note(&format!("a membership change is in progress: {job}"));
    }
    let objects = view.members.iter().map(member_object).collect();
    output.write_table(&table, "members", objects, json!(view))
}

const fn member_role(row: &MemberRow) -> &'static str {
    match row {
        MemberRow { leader: true, .. } => "leader",
        MemberRow { outgoing: true, .. } => "leaving",
        MemberRow { voter: true, .. } => "voter",
        _ => "learner",
    }
}

fn member_object(row: &MemberRow) -> Value {
    let mut object = json!(row);
    object["role"] = member_role(row).into();
    object
}

/// Returns the list of members as a JSON object, with everything that `member list` shows.
pub(crate) fn members_object(view: &MembersView) -> Value {
    let mut document = json!(view);
    document["members"] = view.members.iter().map(member_object).collect();
    document
}
