//! Warns if `--initial-cluster` lists servers that the data directory does not know.
//!
//! As in etcd, the flag means nothing once there is data. But a package may have started the server
//! with default settings before the operator configured it. Three such machines then serve as three
//! stores, and all of them look healthy.

use std::time::Duration;

use raftwright::Node;
use raftwright_etcd_api::MEMBER_NAME;
use raftwright_protocol::{Address, KnownMember};
use raftwright_store::Store;
use tracing::warn;

use crate::Config;

/// How long to wait for the member to catch up, and so to learn the current members and their names.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) async fn warn_about_unknown(config: &Config, node: &Node<Store>) {
    if config.ignored_members.is_empty() {
        return;
    }
    // Without a leader, the members in the log are all that this server knows.
    let _caught_up = node.with_timeout(CATCH_UP_TIMEOUT).ready().await;
    // The node has stopped if this fails.
    let Ok(status) = node.status().await else { return };
    // A server that has yet to receive the log knows only the initial members.
    if !status.members.iter().any(|member| member.id == status.id) {
        return;
    }
    let mut unknown = Vec::new();
    for (name, address) in &config.ignored_members {
        if !status.members.iter().any(|member| is_listed_as(member, name, address)) {
            unknown.push(format!("{name} ({address})"));
        }
    }
    if !unknown.is_empty() {
        let members: Vec<&str> = status.members.iter().map(|member| &*member.address).collect();
        warn!(
            target: "raft",
            "--initial-cluster is ignored because {} has data, and it lists servers that are not \
             members: {}. The members are {}. If this directory is left over from an earlier start, \
             stop the server and move the directory aside; otherwise the flag is only outdated",
            config.data_dir.display(),
            unknown.join(", "),
            members.join(", ")
        );
    }
}

/// Names count too, because the flag may have a host name for a member that was added by IP address.
fn is_listed_as(member: &KnownMember, name: &str, address: &Address) -> bool {
    member.data.get(MEMBER_NAME).is_some_and(|own| own == name)
        || member.address.parse::<Address>().is_ok_and(|own| own.is_same_address(address))
}
