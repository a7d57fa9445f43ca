//! The hints that tell the user what to do after an error, as a command to run where possible.
//!
//! Hints are chosen from the structured data of an error rather than by searching its text, because
//! the text may contain arbitrary paths and names.

use std::io;

use raftwright::{FailureClass, StateMachine};
use raftwright_log::OpenError;
use raftwright_protocol::{Address, InitObstacle, Reason};
use raftwright_store::Store;

use crate::route::Route;
use crate::values::join_addresses;

/// Returns the name of a server's state machine if the server is an application that embeds the
/// library. Returns `None` for `raft server`.
pub(crate) fn other_program(state_machine: &str) -> Option<&str> {
    Some(state_machine).filter(|name| !["", Store::NAME].contains(name))
}

/// Returns the steps by which a waiting server obtains the cluster secret and joins an existing
/// cluster. `other_program` is the result of [`other_program`].
pub(crate) fn how_to_join(other_program: Option<&str>) -> String {
    let token = if other_program.is_some() { "that token" } else { "RAFT_JOIN=TOKEN" };
    format!("run raft member join-token on one of its servers, and restart this one with {token}")
}

/// Returns the two options for a server at `address` that has no cluster yet: join an existing
/// cluster or create a new one.
pub(crate) fn init_or_join(address: &str, other_program: Option<&str>) -> String {
    let join = how_to_join(other_program);
    format!(
        "to join an existing cluster, {join}; to create a new one, run once: raft member init \
         --endpoints '{address}'"
    )
}

/// Returns the command that asks the member at `contact` to add the server at `address`.
pub(crate) fn add_command(address: &str, contact: &str, route: &Route) -> String {
    if route.uses_client_urls() {
        format!("raft member add '{address}' {}", route.endpoints_option(contact))
    } else {
        format!("raft -C addserver -m '{address}' -S '{contact}'")
    }
}

/// Returns the command that replaces the member `old` (an ID or an address) with the server at
/// `address`.
pub(crate) fn replace_command(old: &str, address: &str, contact: &str, route: &Route) -> String {
    format!("raft member replace '{old}' '{address}' {}", route.endpoints_option(contact))
}

/// Returns the command that resyncs a member from the leader's snapshot.
pub(crate) fn resync_command(member: &str, contact: &str, route: &Route) -> String {
    format!("raft member resync '{member}' {}", route.endpoints_option(contact))
}

/// The hint for data in a format that this version cannot read.
pub(crate) const UNKNOWN_FORMAT_HINT: &str =
    "nothing was changed; unless the error has a remedy, use the version that wrote the data";

/// The hint for an offline command that finds the data of a different state machine.
pub(crate) const OTHER_STATE_MACHINE_HINT: &str =
    "nothing was changed; only the application that wrote this data can use it";

/// The hint for an endpoint that speaks a different protocol.
pub(crate) const WRONG_ENDPOINT_HINT: &str = "set --endpoints to the servers' --listen addresses, or \
    to client URLs that start with http:// or https://";

/// Returns the hint for a request that got no response from any of `endpoints`.
pub(super) fn hint_without_response(endpoints: &str, route: &Route) -> String {
    // A client URL does not respond while its member is waiting, and the status then says why.
    if endpoints.contains(',') || route.uses_client_urls() {
        return hint_without_leader(endpoints, route);
    }
    format!(
        "check that this server is running, or try another member: {}",
        route.endpoints_option("ADDRESS OF A MEMBER")
    )
}

/// Returns the hint for a request that reached no leader.
fn hint_without_leader(endpoints: &str, route: &Route) -> String {
    format!(
        "check that a majority of the servers is running: raft status {}",
        route.endpoints_option(endpoints)
    )
}

/// Returns the hint for a rejected request. `action` is as for `Problem::of_request`, and
/// `endpoints` lists the servers that were contacted.
#[warn(clippy::wildcard_enum_match_arm)]
pub(super) fn hint_after_rejection(
    reason: &Reason,
    action: &str,
    endpoints: &str,
    route: &Route,
) -> String {
    let status = format!("raft status {}", route.endpoints_option(endpoints));
    let list = format!("raft member list {}", route.endpoints_option(endpoints));
    let text = match reason {
        Reason::NoLeader | Reason::NotLeader { .. } | Reason::LeaderLost => {
            return hint_without_leader(endpoints, route);
        }
        Reason::Busy { .. }
        | Reason::LeaderNotReady
        | Reason::HandingOver { .. }
        | Reason::ShuttingDown
        | Reason::SessionExpired { .. } => "retry in a moment",
        Reason::DiskFull => "free some disk space on those servers",
        Reason::Full { .. } if action == "appended" => {
            "messages are never deleted; restart the servers with a larger --text-log-max, or with \
             more memory if memory is the limit"
        }
        Reason::Full { .. } => {
            "delete keys, or restart the servers with a larger --quota (--quota-backend-bytes)"
        }
        Reason::TooLarge { .. } => "split the data into smaller requests",
        Reason::AnswerForgotten { .. } => "read the data to see what the request did",
        Reason::Withdrawn { .. } => "retry it as a new request",
        Reason::IdempotencyKeyReused { .. } => "retry with a new idempotency key",
        Reason::IdempotencyKeysFull { .. } => "retry later with the same idempotency key",
        Reason::OtherClient { .. } => {
            "use the full request ID from the error message, including its secret: \
             SESSION/REQUEST/SECRET"
        }
        Reason::OtherStateMachine { .. } => {
            "this command works only with the built-in store; check --endpoints, or use a client \
             for that state machine"
        }
        Reason::Diverged { .. } | Reason::FilesLost | Reason::CannotApply { .. } => {
            "send the request to another member"
        }
        Reason::StatesDiffer { .. } => "run raft verify, which shows how to continue",
        Reason::ChangeInProgress => {
            return format!("wait for that change to finish; to check: {list}");
        }
        Reason::NoNewQuorum { .. } => {
            "first repair or remove the members that are stopped, full or behind; see raft status"
        }
        Reason::NotMember { .. } => return format!("to list the members: {list}"),
        Reason::NotVoter { .. } => "remove the learner, then add the new server",
        Reason::LastMember => "add another voter first, or stop the server",
        Reason::AddressTaken { address } => {
            let replace = replace_command(address, address, endpoints, route);
            return format!(
                "choose another address, or replace that member with the new server: {replace}"
            );
        }
        Reason::Denied { .. } => hint_after_denial(route),
        Reason::HasData { .. } => {
            "restart that server with an empty data directory (keep the old one), then retry"
        }
        Reason::Unreachable { .. } => "start a server at that address, or correct the address",
        Reason::HostlessCluster { .. } => {
            "to use several machines, create a cluster in which every address includes a host"
        }
        Reason::Removed { .. } => {
            let own = if endpoints.contains(',') { "ITS ADDRESS" } else { endpoints };
            let add = add_command(own, "ADDRESS OF A MEMBER", route);
            return format!("contact a current member, or add this server again: {add}");
        }
        Reason::NotReady => return format!("to see what the server is waiting for: {status}"),
        Reason::CannotInit(obstacle) => return hint_cannot_init(obstacle, &status),
        Reason::Invalid(_) if ["handed over", "upgraded"].contains(&action) => {
            return format!("check that all members are running and up to date: {status}");
        }
        Reason::Invalid(_) => {
            return format!("correct the request, or check the cluster: {status}");
        }
        _ => return format!("check the cluster: {status}"),
    };
    text.into()
}

fn hint_after_denial(route: &Route) -> &'static str {
    if route.uses_client_urls() {
        "pass the credentials of a user with the role root, as you would to etcdctl: --cacert, \
         --cert and --key, or --user. Other users must use etcdctl"
    } else {
        "log in as an administrator: run raft member join-token on a server, then raft \
         auth login TOKEN here. Or pass the cluster secret: --secret-file FILE. If the servers use \
         etcd's flags, set --endpoints to a client URL such as https://HOST:2379"
    }
}

/// Returns the hint for a server at `address` that failed to start or had to stop. `others` are the
/// other members listed on its command line.
#[warn(clippy::wildcard_enum_match_arm)]
pub(super) fn hint_after_server_failure(
    class: FailureClass,
    address: &Address,
    others: &[Address],
    route: &Route,
) -> String {
    let text = match class {
        FailureClass::Usage
        | FailureClass::NotFound
        | FailureClass::Rejected
        | FailureClass::NotMember => "for usage, run: raft server -h",
        FailureClass::Exposed => {
            "create a cluster secret with raft auth secret and copy it to every machine, or use an \
             address without a host to serve only this machine"
        }
        FailureClass::SecretFile => "choose another path for the secret: --secret-file FILE",
        FailureClass::JoinToken => "create a new join token on a server: raft member join-token",
        FailureClass::OtherSecret => {
            "choose a separate file for the secret of this cluster: --secret-file FILE"
        }
        FailureClass::Address(error) => return hint_cannot_listen(error, address.port(), route),
        FailureClass::Corrupt => return hint_after_corruption(address, others, route),
        FailureClass::Directory => {
            "check the directory's owner and permissions, or use another directory with --data-dir"
        }
        FailureClass::Disk => {
            "check the disk, its free space and the system's resource limits, then try one restart"
        }
        FailureClass::Locked => "stop that process first, or use another directory with --data-dir",
        FailureClass::Identity => {
            "nothing was changed; use an empty directory with --data-dir, or restore the \
             directory's original files"
        }
        FailureClass::UnfinishedRestore => {
            "see the output of raft backup restore for why it failed"
        }
        FailureClass::OtherStateMachine | FailureClass::OtherDatabase => {
            "nothing was changed; use another directory with --data-dir, or start the application \
             that wrote this data"
        }
        FailureClass::UnknownFormat => UNKNOWN_FORMAT_HINT,
        FailureClass::StateMachine => {
            "no data was lost; start a fixed binary, which will resume at the same log entry"
        }
        FailureClass::Panicked => {
            "this is a bug, not corruption; restart the server with the same data directory, and \
             report the panic message"
        }
        _ => "for usage, run: raft server -h",
    };
    text.into()
}

/// Returns the hint for a server that refuses to create a cluster. `status` is the `raft status`
/// command for that server.
#[warn(clippy::wildcard_enum_match_arm)]
fn hint_cannot_init(obstacle: &InitObstacle, status: &str) -> String {
    match obstacle {
        InitObstacle::HasCluster => {
            format!(
                "a cluster is created only once. To add servers: raft member join-token; to see \
                 the cluster: {status}"
            )
        }
        InitObstacle::Joining => {
            "wait for the server to join; to create a separate cluster instead, restart it \
             without a member list or a join token"
                .into()
        }
        InitObstacle::Claimed { .. } => format!(
            "this server has lost its data; to rejoin that cluster, follow the advice of {status}. \
             To abandon that cluster instead, stop all its servers first"
        ),
        _ => format!("check the server: {status}"),
    }
}

/// Returns the hint for a server that cannot listen on its address.
fn hint_cannot_listen(error: io::ErrorKind, port: u16, route: &Route) -> String {
    let text = match error {
        io::ErrorKind::AddrInUse => {
            "another process is using this port; stop it, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            return format!(
                "this machine does not have that address; correct it or, if it is an external \
                 address (NAT, containers), add the local address: {}",
                route.bind_option(&format!("0.0.0.0:{port}"))
            );
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not listen on that port; choose a port above 1023"
        }
        _ => "check this machine's network configuration",
    };
    text.into()
}

/// Returns the hint for a server whose data is corrupt. If there are other members, they still have
/// the data, so the server can rejoin with an empty directory.
fn hint_after_corruption(address: &Address, others: &[Address], route: &Route) -> String {
    if others.is_empty() {
        return "keep the data directory and do not restart the server: no other server has this \
                data. Restore the file from its original disk, or restore a backup. Otherwise, \
                save what is readable: raft backup salvage DIR --data-dir NEW_DIR"
            .into();
    }
    let own = address.to_string();
    format!(
        "keep the data directory, but do not start a server on it again. If no other member and no \
         backup has the data, see `raft backup salvage`. If the other members have a quorum, \
         start this server with an empty directory (--data-dir), then run: {}",
        replace_command(&own, &own, &join_addresses(others), route)
    )
}

/// Returns the hint for a data directory that cannot be read.
pub(super) fn hint_unreadable_dir(error: &OpenError) -> &'static str {
    match error {
        OpenError::Corrupt { file, .. } if file.ends_with("NODE") => {
            "check the disk. A start does not repair this file, so replace the member. If no other \
             member has the data, run: raft backup salvage DIR --data-dir NEW_DIR --listen ADDRESS"
        }
        OpenError::Corrupt { .. } => {
            "check the disk. If a majority of the members is healthy, starting this member repairs \
             it. Otherwise, restore the file from its original disk"
        }
        OpenError::Io { .. } => "check the disk and the directory's permissions",
        OpenError::NoSpace { .. } => "free some disk space",
        OpenError::Locked { .. } => "stop that process first",
        OpenError::ForeignFiles { .. } | OpenError::NotMember { .. } => {
            "use the data directory of a member"
        }
        OpenError::OtherIdentity { .. } => "restore the original file",
        OpenError::OtherStateMachine(_) => OTHER_STATE_MACHINE_HINT,
        OpenError::UnknownFormat { .. } | OpenError::OldMarker { .. } => UNKNOWN_FORMAT_HINT,
    }
}
