//! Checks the address of a new server and loads its cluster secret, depending on whether it joins a
//! cluster or creates one.

use std::path::Path;

use raftwright::JoinToken;
use raftwright_protocol::Address;
use raftwright_server::{Config, PeerAuth};

use crate::errors::Problem;
use crate::secret;

/// Checks that the cluster that issued the join token can reach a server at `listen`.
pub(super) fn check_address(join_token: &JoinToken, listen: &Address) -> Result<(), Problem> {
    if listen.is_hostless() && !join_token.server().is_loopback() {
        let what = format!("the other members run on other machines and cannot reach {listen}");
        return Err(Problem::usage(what).hint(format!(
            "include a host name that the other members can reach: --listen HOST:{}",
            listen.port()
        )));
    }
    Ok(())
}

/// Returns `true` if the configuration has neither initial members nor a join token.
pub(super) const fn is_alone(config: &Config) -> bool {
    config.initial_members.is_empty() && config.join.is_none()
}

/// Returns `true` if the server's address or bind address is reachable from other machines.
pub(super) fn is_reachable(config: &Config) -> bool {
    !config.bind.iter().chain([&config.address]).all(Address::is_loopback)
}

/// Sets the cluster secret and the path of the secret file in `config`.
///
/// The file does not have to exist if the node will create it. The node does so when it joins with
/// a join token, or when it becomes the first member of a new cluster.
pub(super) fn load_secret(
    config: &mut Config,
    named: Option<&Path>,
    is_new: bool,
) -> Result<(), Problem> {
    let needs_secret = matches!(config.peer_auth, PeerAuth::Secret) && !config.insecure;
    let may_be_first = is_new && is_alone(config) && is_reachable(config) && needs_secret;
    // The default file may belong to another cluster, such as one that this user has logged in to.
    // It must not cut off a member that needs no secret.
    config.demands_secret = secret::is_named(named) || needs_secret && is_reachable(config);
    if (may_be_first || config.join.is_some()) && !secret::is_set(named) {
        config.secret_file = Some(secret::file_to_create(named)?);
        return Ok(());
    }
    let credentials = secret::load(named)?;
    if credentials.certificate.is_some() && secret::is_named(named) {
        return Err(Problem::usage(
            "the secret file contains a certificate, not the cluster secret",
        )
        .hint("give the server the file that `raft auth secret` has created"));
    }
    config.secret = credentials.secret;
    if !config.secret.is_empty() {
        config.secret_file = secret::file_to_read(named);
    }
    Ok(())
}
