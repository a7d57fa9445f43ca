//! Texts that `raft dev` shows about the cluster.

use std::ffi::OsString;
use std::{env, iter};

use raftwright_protocol::{Address, MembersView, ServerRole};
use serde_json::Value;

use super::ManagedServer;
use super::cluster_dir::ClusterDir;
use crate::errors::Problem;
use crate::output::{Printer, Table};
use crate::select::join_addresses;

/// Help text for the keys.
pub(super) const KEYS: &str =
    "keys: k kill the leader   r restart stopped servers   a add a server   q quit";

/// Shows a table of the local cluster's servers, and commands to try.
pub(super) fn show_started_cluster(
    cluster_dir: &ClusterDir,
    servers: &[ManagedServer],
    view: &MembersView,
    output: &Printer,
) -> Result<(), Problem> {
    let mut table = Table::new(&["address", "process", "role", "data"]);
    for server in servers {
        table.add_row(vec![
            server.address.to_string(),
            server.child.as_ref().map_or_else(|| "-".into(), |child| child.pid.to_string()),
            server_role(view, &server.address)
                .map_or_else(|| "no member".into(), |role| role.to_string()),
            cluster_dir.server_data_dir(&server.address).display().to_string(),
        ]);
    }
    output.write_table(&table, "members", Vec::new(), Value::Null)?;
    let leads = |address: &&Address| server_role(view, address) == Some(ServerRole::Leader);
    let members =
        cluster_dir.addresses.iter().filter(|address| server_role(view, address).is_some());
    let (leader, followers): (Vec<_>, Vec<_>) = members.partition(leads);
    let (raft, all) = (program_name(), join_addresses(&cluster_dir.addresses));
    // Prefers a follower: it forwards requests, and still runs after the leader was killed.
    let ask = followers.first().or(leader.first()).map_or(all.clone(), ToString::to_string);
    let mut text = format!(
        "\nTry, in another terminal:\n  \
         {raft} -C clientcommand -m 'I like beer.' -S '{ask}'\n  \
         {raft} append 'I like wine.' --endpoints '{all}'\n  \
         {raft} print --endpoints '{ask}'\n  \
         {raft} status --endpoints '{ask}'\n"
    );
    if let Some(page) = &cluster_dir.page {
        text += &format!("  {page}    (live page for a browser)\n");
    }
    if cluster_dir.has_etcd_port {
        text += "  etcdctl put beer cold    (etcd clients work with this cluster)\n";
    }
    if followers.len() > 1 {
        text += &format!("  {raft} dev kill leader    (then append again)\n");
    }
    text += if cluster_dir.is_temporary() {
        "Ctrl-C stops all servers and removes their data (--dir DIR keeps it)."
    } else {
        "Ctrl-C stops all servers; their data stays."
    };
    output.write_line(&text, Value::Null)
}

/// Returns the role of a server; `None` if it is no member.
fn server_role(view: &MembersView, address: &Address) -> Option<ServerRole> {
    let row = view.members.iter().find(|row| row.address == address.to_string())?;
    Some(if row.leader { ServerRole::Leader } else { ServerRole::Follower.with_vote(row.voter) })
}

/// Returns this program's name as it was typed, so that the suggested commands work in the same
/// place.
pub(super) fn program_name() -> String {
    env::args().next().unwrap_or_else(|| "raft".into())
}

/// Returns the command line that runs this program with these arguments.
pub(super) fn command_line(arguments: Vec<OsString>) -> String {
    let words = arguments.iter().map(|argument| quote_for_shell(&argument.to_string_lossy()));
    iter::once(quote_for_shell(&program_name())).chain(words).collect::<Vec<_>>().join(" ")
}

/// Quotes a word for the shell if necessary.
pub(super) fn quote_for_shell(text: &str) -> String {
    let plain = |character: char| character.is_ascii_alphanumeric() || "/._-:,".contains(character);
    if text.chars().all(plain) { text.into() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_for_a_shell() {
        assert_eq!(quote_for_shell("/var/lib/a-1"), "/var/lib/a-1");
        assert_eq!(quote_for_shell("/var/lib/it's here"), r"'/var/lib/it'\''s here'");
    }
}
