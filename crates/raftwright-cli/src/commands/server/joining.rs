//! The address and the secret of a new server.

use std::path::Path;

use raftwright::JoinToken;
use raftwright_protocol::Address;
use raftwright_service::{Config, PeerAuth};

use crate::errors::Problem;
use crate::secret;

/// Checks that the cluster of a join token can reach a server at this address.
pub(super) fn check_address(join_token: &JoinToken, listen: &Address) -> Result<(), Problem> {
    if listen.is_hostless() && !join_token.server().is_loopback() {
        let what = format!("the other members are on other machines, and cannot reach {listen}");
        return Err(Problem::usage(what).hint(format!(
            "name this machine, as the others do: --listen HOST:{}",
            listen.port()
        )));
    }
    Ok(())
}

/// Returns `true` if these options name no other server.
pub(super) const fn is_alone(config: &Config) -> bool {
    config.initial_members.is_empty() && config.join.is_none()
}

/// Returns `true` if other machines may reach a server with these options.
pub(super) fn is_reachable(config: &Config) -> bool {
    !config.bind.iter().chain([&config.address]).all(Address::is_loopback)
}

/// Puts the secret of the cluster and its file into the configuration. The file may be missing if the node fills it: with its
/// join token, or because it may become the first server of a cluster.
pub(super) fn load_secret(
    config: &mut Config,
    named: Option<&Path>,
    is_new: bool,
) -> Result<(), Problem> {
    let needs_secret = matches!(config.peer_auth, PeerAuth::Secret) && !config.insecure;
    let may_be_first = is_new && is_alone(config) && is_reachable(config) && needs_secret;
    if (may_be_first || config.join.is_some()) && !secret::is_set(named) {
        config.secret_file = Some(secret::file_to_create(named)?);
        return Ok(());
    }
    config.secret = secret::load(named)?.secret;
    if !config.secret.is_empty() {
        config.secret_file = secret::file_to_read(named);
    }
    Ok(())
}
