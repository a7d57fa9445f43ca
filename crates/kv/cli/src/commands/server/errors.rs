//! Maps each server error to an exit code and a hint for the operator.

use std::io::ErrorKind;

use raftwright::{Failure, FailureClass};
use raftwright_import::import::Conflict;
use raftwright_protocol::Address;
use raftwright_server::http::{AccessError, HttpAddress};
use raftwright_server::{Config, ConfigError, Error, ImportError, Listener};

use crate::commands::backup::recover::survivor_problem;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::BACKUP_KEY_HINT;
use crate::offline::etcd_file::import_problem;
use crate::route::Route;

/// Creates the error message for a server that failed to start or had to stop.
pub(crate) fn service_problem(error: Error, config: &Config, route: &Route) -> Problem {
    let what = error.to_string();
    match error {
        Error::Config(error) => config_problem(&error),
        Error::Listen { listener, .. } => Problem::new(Exit::Io, what).hint(match listener {
            Listener::Http => "use another address: --http ADDRESS",
            Listener::Health => "use another address: --health ADDRESS",
            Listener::Url => "free the address, or use another URL",
        }),
        Error::Node(failure) => node_problem(&failure, config, route),
        Error::Unsupported { .. } => {
            Problem::new(Exit::UnknownFormat, what).hint("nothing was changed")
        }
        Error::Import(error) => failed_import_problem(error),
        Error::Recovery(failure) => survivor_problem(failure, &config.data_dir),
        Error::FormerClusterServes(_) | Error::FormerClusterMayServe(_) => {
            Problem::new(Exit::Rejected, what).hint(
                "to rejoin that cluster, start without --force-new-cluster; to abandon it, first \
             stop all its other members",
            )
        }
        Error::RelatedClusterServes(_) => Problem::new(Exit::Rejected, what).hint(
            "to join that cluster, move the data directory aside, start without \
             --force-new-cluster, and add this server; to abandon it, first stop all its members",
        ),
        Error::DataDir { .. } => Problem::new(Exit::Io, what).hint(
            "check the directory's permissions and its disk, then restart with the same flags",
        ),
        Error::Http(_) | Error::Thread(_) => Problem::new(Exit::Io, what),
        Error::Stopped => Problem::new(Exit::Interrupted, what),
    }
}

fn config_problem(error: &ConfigError) -> Problem {
    let problem = Problem::usage(error.to_string());
    match error {
        ConfigError::Access(AccessError::ClientCaWithPlaintext) => {
            problem.hint("remove either --client-ca or --http-allow-plaintext")
        }
        ConfigError::Access(AccessError::Exposed(address)) => problem.hint(format!(
            "use --http :{} to serve only this machine, or enable TLS with --cert and --key; to \
             allow passwords over plain HTTP on a private network, use --http-allow-plaintext",
            address.port()
        )),
        ConfigError::BackupInDataDir(_) => {
            problem.hint("use a directory on another machine, or s3://BUCKET/PREFIX")
        }
        ConfigError::BackupKey(_) => problem.hint(BACKUP_KEY_HINT),
        ConfigError::Invalid { .. }
        | ConfigError::NoClientCa
        | ConfigError::Certificates(_)
        | ConfigError::PeerCertificates(_)
        | ConfigError::RootPassword(_)
        | ConfigError::BackupLocation(_) => problem,
    }
}

/// Creates the error message for a node failure.
///
/// If the member port is already in use, the culprit may be this process, because it opens its HTTP
/// listeners first. That case gets its own hint.
fn node_problem(failure: &Failure, config: &Config, route: &Route) -> Problem {
    let own = &config.address;
    if failure.class == FailureClass::NotMember {
        return Problem::from(failure.clone()).hint(format!(
            "check that the data volume is mounted, and that --initial-cluster lists the running \
             members. To join them: if etcdctl member list shows {own} as started, run etcdctl \
             member remove ID; then run etcdctl member add NAME --peer-urls URL, and start this \
             server with an empty data directory and --initial-cluster-state existing"
        ));
    }
    let others: Vec<Address> =
        config.initial_members.iter().filter(|address| *address != own).cloned().collect();
    let problem = Problem::of_server(failure, own, &others, route);
    let port = config.bind.as_ref().unwrap_or(own).port();
    let mut http = config.http.iter().filter_map(HttpAddress::tcp).chain(&config.health);
    if failure.class == FailureClass::Address(ErrorKind::AddrInUse)
        && http.any(|http| http.port() == port)
    {
        return problem.hint(format!(
            "this server also uses port {port} for HTTP; member traffic, the etcd API (--http) and \
             --health each need their own port"
        ));
    }
    problem
}

fn failed_import_problem(error: ImportError) -> Problem {
    let what = error.to_string();
    match error {
        ImportError::MixedData { database, of_etcd, .. } => Problem::new(Exit::Identity, what)
            .hint(format!(
                "if etcd was started here by mistake, move {} away to get all earlier data back. \
                 To continue with etcd's data instead, restore {} into another directory: raft \
                 backup restore",
                of_etcd.display(),
                database.display()
            )),
        ImportError::NotEmpty { .. } => Problem::new(Exit::Identity, what)
            .hint("a joining server needs an empty directory: --data-dir DIR"),
        ImportError::Locked { .. } => {
            Problem::new(Exit::Locked, what).hint("stop that process first")
        }
        ImportError::File { path, source } => {
            let problem = import_problem(&path, &source);
            match source.kind() {
                ErrorKind::InvalidData => problem.hint(
                    "run etcd on the other members, remove this one with etcdctl member remove, and \
                     add it again after the import. A single member needs a snapshot: etcdutl \
                     snapshot restore",
                ),
                ErrorKind::Unsupported => problem.hint(
                    "this version reads the files of etcd 3.4 to 3.7. If a log entry is named, let \
                     etcd apply it: start etcd, put any key, and stop etcd again",
                ),
                ErrorKind::InvalidInput => problem.hint(
                    "start etcd, fix that item (if it is a key, also compact the history), and stop \
                     etcd again",
                ),
                _ => problem,
            }
        }
        ImportError::MemberIsMounted(_) => Problem::new(Exit::Rejected, what).hint(
            "stop etcd, move the volume's snap/ and wal/ into a new directory member/ on that \
             volume, and mount the volume at the data directory. etcd can use that layout too",
        ),
        ImportError::V2Keys(_) => Problem::new(Exit::Rejected, what).hint(
            "move the clients of these keys to the v3 API while etcd is running. To leave the keys \
             behind, remove --enable-v2",
        ),
        ImportError::MissingWal { member_dir, .. } => {
            Problem::new(Exit::NotFound, what).hint(format!(
                "pass the same --wal-dir that etcd used. To import the database without the WAL, \
                 move {} away and restore its snap/db file: raft backup restore",
                member_dir.display()
            ))
        }
        ImportError::Conflict(conflict) => {
            Problem::new(Exit::Rejected, what).hint(conflict_hint(&conflict))
        }
        ImportError::EtcdRuns => Problem::new(Exit::Rejected, what).hint(
            "start without --force-new-cluster. If a member is lost, run etcd on the others, and \
             remove it first: etcdctl member remove. To force a cluster anyway, stop those members",
        ),
        ImportError::Unreachable(_) => Problem::new(Exit::Rejected, what).hint(
            "run this in etcd's network. Open the firewall, correct the peer URL with etcdctl member \
             update, or remove a dead member first: etcdctl member remove",
        ),
        ImportError::NotVoter => Problem::new(Exit::Rejected, what).hint(
            "promote a learner first with etcdctl member promote, or add this member again after the \
             import, with an empty data directory",
        ),
        ImportError::Address(_) => Problem::usage(what),
        ImportError::Io { .. } => Problem::new(Exit::Io, what).hint(
            "no data was lost; check the disk, its free space and the permissions, then \
             restart the server",
        ),
        ImportError::Node(failure) => failure.into(),
        ImportError::Cancelled => Problem::new(Exit::Interrupted, what),
    }
}

const fn conflict_hint(conflict: &Conflict) -> &'static str {
    match conflict {
        Conflict::OtherHistory(_) => {
            "stop the server named above, run etcd on the others, and remove that member with etcdctl \
             member remove. Add it again after the import"
        }
        Conflict::Corrupt(_) => {
            "to keep this data, start etcd, run etcdctl alarm disarm, and stop etcd again; \
             otherwise restore a snapshot"
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright_server::http::BindError;

    use super::*;

    #[test]
    fn an_http_address_that_cannot_be_opened_has_a_hint_and_an_exit_code() {
        let problem = |error| service_problem(error, &Config::new("data"), &Route::default());
        let address: Address = "0.0.0.0:19990".parse().expect("an address");
        let exposed = problem(Error::Config(AccessError::Exposed(address.clone()).into()));
        let hint = exposed.hint.expect("the error has a hint");
        assert!(hint.contains("--http :19990") && hint.contains("--http-allow-plaintext"));
        let source = BindError::Listen(address.into(), ErrorKind::AddrInUse.into());
        assert_eq!(problem(Error::Listen { listener: Listener::Http, source }).exit, Exit::Io);
    }
}
