//! The summary that `raft dev` prints once the cluster has started.

use raftwright_cli::errors::Problem;
use raftwright_cli::output::{Printer, Table};
use raftwright_cli::values::join_addresses;
use raftwright_protocol::{Address, MembersView, ServerRole};
use serde_json::Value;

use super::children::ManagedServer;
use super::cluster_dir::ClusterDir;
use super::shell::program_name;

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
                .map_or_else(|| "not a member".into(), |role| role.to_string()),
            cluster_dir.server_data_dir(&server.address).display().to_string(),
        ]);
    }
    output.write_table(&table, "members", Vec::new(), Value::Null)?;
    let leads = |address: &&Address| server_role(view, address) == Some(ServerRole::Leader);
    let members =
        cluster_dir.addresses.iter().filter(|address| server_role(view, address).is_some());
    let (leader, followers): (Vec<_>, Vec<_>) = members.partition(leads);
    let (raft, all) = (program_name(), join_addresses(&cluster_dir.addresses));
    // Prefer a follower, because it forwards requests and keeps running if the leader is killed.
    let ask = followers.first().or(leader.first()).map_or(all.clone(), ToString::to_string);
    let console = cluster_dir.page.as_ref();
    let mut text = console
        .map(|url| format!("\nOpen the console in a browser:\n  {url}\n"))
        .unwrap_or_default();
    text += &format!(
        "\nTry, in another terminal:\n  \
         {raft} put beer cold --endpoints '{all}'\n  \
         {raft} learn    (interactive lessons on Raft)\n  \
         {raft} status --endpoints '{ask}'\n  \
         {raft} -C clientcommand -m 'I like beer.' -S '{ask}'\n"
    );
    let etcd: Vec<_> =
        cluster_dir.etcd_ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
    if !etcd.is_empty() {
        text += &format!("  etcdctl put beer cold --endpoints {}\n", etcd.join(","));
    }
    if followers.len() > 1 {
        text += &format!("  {raft} dev kill leader    (then put again)\n");
    }
    text += if cluster_dir.is_temporary {
        "Ctrl-C stops all servers and removes their data (--dir DIR keeps it)."
    } else {
        "Ctrl-C stops all servers; their data is kept."
    };
    output.write_line(&text, Value::Null)
}

/// Returns the role of a server; `None` if it is not a member.
fn server_role(view: &MembersView, address: &Address) -> Option<ServerRole> {
    let row = view.members.iter().find(|row| row.address == address.to_string())?;
    Some(if row.leader { ServerRole::Leader } else { ServerRole::Follower.with_vote(row.voter) })
}
