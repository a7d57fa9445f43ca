//! The commands, flags and variables of version 0.5.0 that no longer exist. Using one is an error
//! that names its replacement.

use crate::errors::Problem;
use crate::host::environment::non_empty_variable;

/// The only removal that is a warning, because a server that used to join by itself now waits safely.
pub(crate) const AUTOMATIC_JOIN: &str = "warning: --cluster-state auto was removed in version 0.6.0, \
    and now means new. Add a server with raft member add, replace a lost data directory with raft \
    member replace, and never give --force-new-cluster to more than one server";

const INSTEAD_OF_STANDBY: &str = "to migrate from etcd, start raft etcd on etcd's data directories, \
    or restore its snapshot with raft backup restore; for a remote copy, use --backup or etcdctl \
    make-mirror";

/// Server flags. Each had a variable of the same name, such as `RAFT_SOURCE_CA` for `--source-ca`.
const SETTINGS: &[(&str, &str)] = &[
    ("source", INSTEAD_OF_STANDBY),
    ("source-ca", INSTEAD_OF_STANDBY),
    ("source-cert", INSTEAD_OF_STANDBY),
    ("source-key", INSTEAD_OF_STANDBY),
    ("source-user", INSTEAD_OF_STANDBY),
    ("source-password-file", INSTEAD_OF_STANDBY),
    ("leader-priority", "to choose the leader, run raft member move-leader"),
];

/// Subcommands. The first match applies.
const COMMANDS: &[(&str, &str)] = &[
    ("standby fence", "use raft member fence"),
    ("standby", INSTEAD_OF_STANDBY),
    ("txn", "use etcdctl txn"),
    (
        "auth user passwd",
        "use etcdctl user passwd; if root's password is lost, run raft auth set-admin root, or restart the servers with RAFT_ROOT_PASSWORD_FILE=FILE",
    ),
    ("auth user", "use etcdctl user, or raft auth set-admin for an administrator"),
    ("auth role", "use etcdctl role"),
    ("bench", "use etcdctl check perf"),
];

/// Fails if the variable of a removed setting has a value. A warning would not be enough: for
/// example, a server that was meant to copy another cluster would start empty and accept writes.
pub(crate) fn check_variables() -> Result<(), Problem> {
    for (flag, instead) in SETTINGS {
        let name = format!("RAFT_{}", flag.to_uppercase().replace('-', "_"));
        if non_empty_variable(&name).is_some() {
            return Err(removed(&name).hint(format!("unset it; {instead}")));
        }
    }
    Ok(())
}

/// Returns the error for a removed server flag, such as `--source`.
pub(crate) fn flag(flag: &str) -> Option<Problem> {
    let name = flag.strip_prefix("--")?;
    let (_, instead) = SETTINGS.iter().find(|(setting, _)| *setting == name)?;
    Some(removed(flag).hint(*instead))
}

/// Returns the error for a command line that begins with `raft` and a removed subcommand.
pub(crate) fn command(line: &str) -> Option<Problem> {
    for (words, instead) in COMMANDS {
        let name = format!("raft {words}");
        if line == name || line.starts_with(&format!("{name} ")) {
            return Some(removed(&name).hint(*instead));
        }
    }
    None
}

/// Returns the error for `raft member join-token --user`. Merely dropping the flag would grant too much.
pub(crate) fn join_token_for_user() -> Problem {
    removed("raft member join-token --user").hint(
        "every join token now grants full access; for limited access, use etcdctl user add and \
         etcdctl user grant-role",
    )
}

fn removed(name: &str) -> Problem {
    Problem::usage(format!("{name} was removed in version 0.6.0"))
}
