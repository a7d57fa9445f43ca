//! The address and the secret of a new server.

use std::path::{Path, PathBuf};

use raftwright::{JoinToken, PeerTrust, Secret};
use raftwright_protocol::Address;

use super::config::ServerConfig;
use crate::errors::Problem;
use crate::host::select::Selection;
use crate::secret;

/// Returns the address of a server that joins the cluster of a join token.
pub(super) fn select_address(
    join_token: &JoinToken,
    listen: &Address,
) -> Result<Selection, Problem> {
    if listen.is_hostless() && !join_token.server().is_loopback() {
        let what = format!("the other members are on other machines, and cannot reach {listen}");
        return Err(Problem::usage(what).hint(format!(
            "name this machine, as the others do: --listen HOST:{}",
            listen.port()
        )));
    }
    Ok(Selection::Joiner(listen.clone()))
}

/// Returns `true` if these options name no other server.
pub(super) const fn is_alone(config: &ServerConfig) -> bool {
    config.cluster.is_none() && config.join.is_none()
}

/// Returns `true` if other machines may reach a server with these options.
pub(super) fn is_reachable(config: &ServerConfig) -> bool {
    !config.options.bind.iter().chain([&config.listen]).all(Address::is_loopback)
}

/// Loads the secret of the cluster, and returns its file. That may be missing if the node fills it: with its join
/// token, or because it may become the first server of a cluster.
pub(super) fn load_secret(
    config: &ServerConfig,
    named: Option<&Path>,
    is_new: bool,
) -> Result<Option<PathBuf>, Problem> {
    let needs_secret =
        matches!(secret::PEERS.get(), None | Some(PeerTrust::Secret)) && !config.options.insecure;
    let may_be_first = is_new && is_alone(config) && is_reachable(config) && needs_secret;
    if (may_be_first || config.join.is_some()) && !secret::is_set(named) {
        secret::set_login(None, Secret::default())?;
        return secret::file_to_create(named).map(Some);
    }
    secret::load(named)?;
    Ok(secret::file_in_use(named))
}
