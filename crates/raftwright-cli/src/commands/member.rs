//! `raft member`, `-C addserver` and `-C removeserver`.

mod change;
mod dry_run;

use clap::{Args, Subcommand};
use raftwright_protocol::{Address, MemberChange, MemberName, MemberRow, MembersView};
use serde_json::{Value, json};

use crate::client::{ClientArgs, ClientConfig};
use crate::context::Context;
use crate::errors::{Problem, READ};
use crate::output::{Printer, Table};
use crate::values::{address, named, parse_member};

#[derive(Debug, PartialEq, Subcommand)]
pub(crate) enum MemberCommand {
    /// List the members
    List(ClientArgs),
    /// Add a running server to the cluster, or turn a learner into a voter
    Add {
        /// Address of the server
        #[arg(value_parser = named("ADDRESS", address))]
        address: Address,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Remove a member from the cluster
    Remove {
        /// Address or id (n3) of the member
        #[arg(value_parser = parse_member)]
        member: MemberName,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Turn a voter into a learner: it still receives the log but no longer votes
    Demote {
        /// Address or id (n3) of the member
        #[arg(value_parser = parse_member)]
        member: MemberName,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Replace a member by a new, running server in one step
    Replace {
        /// Address or id (n3) of the member to remove
        #[arg(value_parser = parse_member)]
        old: MemberName,
        /// Address of the new server; the same address if only the member's disk was lost
        #[arg(value_parser = named("NEW", address))]
        new: Address,
        #[command(flatten)]
        how: ChangeArgs,
    },
    /// Change the address of a member; then start it there with its data directory
    Update {
        /// Current address or id (n3) of the member
        #[arg(value_parser = parse_member)]
        member: MemberName,
        /// New address of the member
        #[arg(value_parser = named("ADDRESS", address))]
        address: Address,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ChangeArgs {
    /// Change nothing; show the majorities that the change needs, and the members whose crash would
    /// block it
    #[arg(long)]
    pub(crate) dry_run: bool,
    #[command(flatten)]
    pub(crate) client: ClientArgs,
}

impl MemberCommand {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let (change, how) = match self {
            Self::List(client) => return list_members(&client.load(context)?, &context.output),
            Self::Add { address, how } => (MemberChange::Add(address.to_string()), how),
            Self::Remove { member, how } => (MemberChange::Remove(member), how),
            Self::Demote { member, how } => (MemberChange::Demote(member), how),
            Self::Replace { old, new, how } => {
                (MemberChange::Replace { old, new: new.to_string() }, how)
            }
            Self::Update { member, address, client } => {
                let how = ChangeArgs { dry_run: false, client };
                (MemberChange::Update { member, address: address.to_string() }, how)
            }
        };
        change::run(&how.client.load(context)?, &change, how.dry_run, &context.output)
    }
}

fn list_members(config: &ClientConfig, output: &Printer) -> Result<(), Problem> {
    let view =
        config.client(output)?.members().wait().map_err(|error| config.problem(&error, READ))?;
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
