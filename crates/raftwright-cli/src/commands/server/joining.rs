//! The address and the secret of a new server.

use std::path::{Path, PathBuf};

use raftwright::{JoinToken, PeerTrust, Secret};
use raftwright_protocol::Address;

use super::args::ServerArgs;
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
pub(super) const fn is_alone(args: &ServerArgs) -> bool {
    args.cluster.is_none() && args.join.is_none()
}

/// Returns `true` if other machines may reach a server with these options.
pub(super) fn is_reachable(args: &ServerArgs) -> bool {
    !args.tuning.bind.iter().chain([&args.listen]).all(Address::is_loopback)
}

/// Loads the secret of the cluster, and returns its file. That may be missing if the node fills it: with its join
/// token, or because it may become the first server of a cluster.
pub(super) fn load_secret(
    args: &ServerArgs,
    named: Option<&Path>,
    is_new: bool,
) -> Result<Option<PathBuf>, Problem> {
    let needs_secret =
        matches!(secret::PEERS.get(), None | Some(PeerTrust::Secret)) && !args.tuning.insecure;
    let may_be_first = is_new && is_alone(args) && is_reachable(args) && needs_secret;
    if (may_be_first || args.join.is_some()) && !secret::is_set(named) {
        secret::set_login(None, Secret::default())?;
        return secret::file_to_create(named).map(Some);
    }
    secret::load(named)?;
    Ok(secret::file_in_use(named))
}
