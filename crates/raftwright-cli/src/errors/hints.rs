//! The next step after an error, as a command where there is one. It follows from the data of the
//! error, never from its text.

use std::io;

use raftwright::frontend::HTTP_AT_ENDPOINT;
use raftwright::{FailureClass, StateMachine};
use raftwright_log::OpenError;
use raftwright_protocol::{Address, InitObstacle, NodeStatus, Reason};
use raftwright_store::Store;

use crate::route::Route;
use crate::values::join_addresses;

/// Returns the name of a server's state machine, if the server is another program than `raft server`.
pub(crate) fn other_program(status: &NodeStatus) -> Option<&str> {
    Some(&*status.stats.state_machine).filter(|name| !["", Store::NAME].contains(name))
}

/// Returns how a server that waits gets the secret of an existing cluster, and asks to be added.
pub(crate) fn how_to_join(other_program: Option<&str>) -> String {
    let token = other_program.map_or("RAFT_JOIN=TOKEN", |_| "that token");
    format!("run raft member join-token on one of its servers, and restart this one with {token}")
}

/// Returns both ways in which the server at `address`, which waits, gets a cluster.
pub(crate) fn init_or_join(address: &str, other_program: Option<&str>) -> String {
    let join = how_to_join(other_program);
    format!(
        "to join an existing cluster, {join}; to create a new one, run once: raft member init \
         --endpoints '{address}'"
    )
}

/// Returns the command that adds the server at `address`, sent to the member at `contact`.
pub(crate) fn add_command(address: &str, contact: &str, route: &Route) -> String {
    match route.uses_client_urls() {
        true => format!("raft member add '{address}' {}", route.endpoints_option(contact)),
        false => format!("raft -C addserver -m '{address}' -S '{contact}'"),
    }
}

/// Returns the command that replaces the member `old`, given by id or address, by the server at `address`.
pub(crate) fn replace_command(old: &str, address: &str, contact: &str, route: &Route) -> String {
    format!("raft member replace '{old}' '{address}' {}", route.endpoints_option(contact))
}

/// Returns the command that changes the address of a member.
pub(crate) fn update_command(member: &str, address: &str, route: &Route) -> String {
    format!(
        "raft member update '{member}' '{address}' {}",
        route.endpoints_option("ADDRESS OF A MEMBER")
    )
}

/// Returns the command line that gives up the lost entries of a cluster.
pub(crate) fn accept_loss_command(endpoint: &str, route: &Route) -> String {
    format!("raft member accept-loss {}", route.endpoints_option(endpoint))
}

/// Returns the command that resyncs a member.
pub(crate) fn resync_command(member: &str, contact: &str, route: &Route) -> String {
    format!("raft member resync '{member}' {}", route.endpoints_option(contact))
}

/// Next step for data in a format that is no longer read.
pub(crate) const TOO_OLD_HINT: &str = "nothing was changed. To move the data, serve it with the old binary (restore a \
    snapshot or backup with that binary first; raft server needs --http), and run: etcdctl snapshot save FILE. Then, with \
    this binary: raft backup restore FILE --data-dir NEW. This moves keys, leases, users and roles, but not the message \
    log, client sessions or the audit log";

/// Next step for the user of a tool that found the data of another state machine.
pub(crate) const OTHER_STATE_MACHINE_HINT: &str =
    "nothing was changed; only the program that wrote this data can use it";

/// Returns the next step for the user if no server answers, or none that leads.
pub(super) fn hint_without_leader(endpoints: &str, route: &Route) -> String {
    format!(
        "check that a majority of the servers is running: raft status {}",
        route.endpoints_option(endpoints)
    )
}

/// Returns the next step for the user after a refused request. `action` is the effect of the
/// request, and `endpoints` are the servers that were asked.
#[warn(clippy::wildcard_enum_match_arm)]
pub(super) fn hint_after_refusal(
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
        | Reason::SessionExpired { .. } => "send it again in a moment",
        Reason::DiskFull => "free some space there",
        Reason::Full { .. } if action == "appended" => {
            "messages are kept for good: start the servers with a larger --text-log-max, or with \
             more memory if that is full"
        }
        Reason::Full { .. } => {
            "delete keys, or start the servers with a larger --quota (--quota-backend-bytes)"
        }
        Reason::TooLarge { .. } => "split it",
        Reason::AnswerForgotten { .. } => "read the state to see what it did",
        Reason::Withdrawn { .. } => "send it again as a new request",
        Reason::IdempotencyKeyReused { .. } => "send it again with a new key",
        Reason::IdempotencyKeysFull { .. } => "send it again later, with the same key",
        Reason::OtherClient { .. } => {
            "use the whole request id from the error message, with the secret: \
             SESSION/REQUEST/SECRET"
        }
        Reason::OtherStateMachine { .. } => {
            "this command works only with the built-in store: correct --endpoints, or use a client of \
             that state machine"
        }
        Reason::Diverged { .. } => "ask another member",
        Reason::ChangeInProgress => return format!("wait until it is finished: {list}"),
        Reason::NoNewQuorum { .. } => "start the servers that do not answer, or remove them first",
        Reason::NotMember { .. } => return format!("the members are: {list}"),
        Reason::NotVoter { .. } => "remove it, then add the other one",
        Reason::LastMember => "add another one first, or stop the server",
        Reason::AddressTaken { address } => {
            let replace = replace_command(address, address, endpoints, route);
            return format!(
                "choose another address, or replace the member by the server: {replace}"
            );
        }
        Reason::Denied { .. } => hint_after_denial(route),
        Reason::HasData { .. } => {
            "stop it, keep its data, start it with an empty data directory, then ask again"
        }
        Reason::Unreachable { .. } => "start the server there, or correct the address",
        Reason::HostlessCluster { .. } => {
            "create a cluster whose members have addresses with hosts"
        }
        Reason::Removed { .. } => {
            let own = if endpoints.contains(',') { "ITS ADDRESS" } else { endpoints };
            let add = add_command(own, "ADDRESS OF A MEMBER", route);
            return format!("ask a member, or add it again: {add}");
        }
        Reason::NotReady => return format!("to see what it waits for: {status}"),
        Reason::CannotInit(obstacle) => return hint_cannot_init(obstacle, &status),
        Reason::Invalid(_) if ["handed over", "upgraded"].contains(&action) => {
            return format!("check that all members run and are up to date: {status}");
        }
        Reason::Invalid(what) if what == HTTP_AT_ENDPOINT => {
            "give --endpoints the addresses of --listen, or client URLs that begin with http:// or https://"
        }
        Reason::Invalid(_) => "raft -h describes the commands",
        _ => return format!("check the cluster: {status}"),
    };
    text.into()
}

fn hint_after_denial(route: &Route) -> &'static str {
    match route.uses_client_urls() {
        true => {
            "give the credentials that etcdctl needs for this: --cacert, --cert and --key, or --user"
        }
        false => {
            "log in as a user who has permission: run raft member join-token on the machine of a server, then raft auth login \
             TOKEN here; or give the file with the secret of the cluster: --secret-file FILE. If the \
             servers have etcd's flags, give --endpoints a client URL, such as https://HOST:2379"
        }
    }
}

/// Returns the next step for the user after the failure of the server at `address`. `others` are
/// the cluster's other servers by its command line.
#[warn(clippy::wildcard_enum_match_arm)]
pub(super) fn hint_after_server_failure(
    class: FailureClass,
    address: &Address,
    others: &[Address],
    route: &Route,
) -> String {
    let text = match class {
        FailureClass::Usage | FailureClass::NotFound | FailureClass::Refused => {
            "raft server -h describes the options"
        }
        FailureClass::Exposed => {
            "create one, and copy it to each machine of the cluster: raft auth secret; or use an address \
             without a host for this machine only"
        }
        FailureClass::SecretFile => "choose another place for the secret: --secret-file FILE",
        FailureClass::JoinToken => "create a new join token on a server: raft member join-token",
        FailureClass::OtherSecret => {
            "choose another file for the secret of this one: --secret-file FILE"
        }
        FailureClass::Address(error) => return hint_cannot_listen(error, address.port(), route),
        FailureClass::Damaged => return hint_after_damage(address, others, route),
        FailureClass::Directory => {
            "check its owner and permissions, or use another directory with --data-dir"
        }
        FailureClass::Disk => {
            "check the disk, its free space and the limits of the system, then start the server \
             again, once"
        }
        FailureClass::Locked => "stop that process first, or use another directory with --data-dir",
        FailureClass::Identity => {
            "nothing was changed; use an empty directory with --data-dir, or put back the files \
             that belong there"
        }
        FailureClass::OtherStateMachine | FailureClass::OtherDatabase => {
            "nothing was changed; use another directory with --data-dir, or start the program that \
             wrote this one"
        }
        FailureClass::OtherAddress => {
            "start it at that address, or use another directory with --data-dir; to move the \
             member, start it with --listen OLD --bind NEW, run `raft member update OLD NEW --endpoints NEW`, and \
             restart it with --listen NEW"
        }
        FailureClass::InitialMembers => {
            "start all initial members with the same list (-c, --cluster or --initial-cluster), each with an address \
             of its own"
        }
        FailureClass::TooOld => TOO_OLD_HINT,
        FailureClass::TooNew => "nothing was changed; use the newer program",
        FailureClass::StateMachine => {
            "nothing was lost; start a repaired program, which continues at the same entry"
        }
        _ => "raft server -h describes the options",
    };
    text.into()
}

/// Returns the next step if a server creates no cluster. `status` is the command that shows its state.
#[warn(clippy::wildcard_enum_match_arm)]
fn hint_cannot_init(obstacle: &InitObstacle, status: &str) -> String {
    match obstacle {
        InitObstacle::HasCluster => {
            format!(
                "a cluster is created only once. To let more servers join: raft member join-token; to see it: {status}"
            )
        }
        InitObstacle::Joining => {
            "wait for that; for a cluster of its own, restart it without other members and a join token"
                .into()
        }
        InitObstacle::Claimed { .. } => format!(
            "this server has lost its data: put it back into that cluster, as {status} says. To give \
             that cluster up instead, stop all its servers first"
        ),
        _ => format!("check the server: {status}"),
    }
}

/// Returns the next step if a server cannot listen at its address.
fn hint_cannot_listen(error: io::ErrorKind, port: u16, route: &Route) -> String {
    let text = match error {
        io::ErrorKind::AddrInUse => {
            "another process listens there: stop it, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => {
            return format!(
                "this machine does not have that address: correct it, or, if others connect to it \
                 (NAT, containers), add the local address: {}",
                route.bind_option(&format!("0.0.0.0:{port}"))
            );
        }
        io::ErrorKind::PermissionDenied => {
            "this user may not listen there: choose a port above 1023"
        }
        _ => "check the network of this machine",
    };
    text.into()
}

/// Returns the next step for a server with damaged data. The other members still have what it lost.
fn hint_after_damage(address: &Address, others: &[Address], route: &Route) -> String {
    if others.is_empty() {
        return "keep the directory, and do not start it again: no other server has its data; \
                restore the file from the disk that it came from"
            .into();
    }
    let own = address.to_string();
    format!(
        "keep the directory, and do not start it again. While a majority of the members is up \
         without this one: start this server with an empty directory (--data-dir), then {}",
        replace_command(&own, &own, &join_addresses(others), route)
    )
}

/// Returns the next step for the user if a data directory cannot be read.
pub(super) fn hint_unreadable_dir(error: &OpenError) -> &'static str {
    match error {
        OpenError::Damaged { .. } => {
            "check the disk; a healthy majority repairs this member when it starts. Or restore the file \
             from the disk that it came from"
        }
        OpenError::Io { .. } => "check the disk, and the permissions of the directory",
        OpenError::NoSpace { .. } => "free some space on its disk",
        OpenError::Locked { .. } => "stop that process first",
        OpenError::ForeignFiles { .. } | OpenError::NotMember { .. } => {
            "use the data directory of a member"
        }
        OpenError::OtherIdentity { .. } => "put back the file that belongs there",
        OpenError::OtherStateMachine(_) => OTHER_STATE_MACHINE_HINT,
        OpenError::TooOld { .. } => TOO_OLD_HINT,
        OpenError::TooNew { .. } => "use the newer program",
    }
}
