//! Gives each error of a server its exit code and its hint.

use std::io::ErrorKind;

use raftwright::{Failure, FailureClass};
use raftwright_migrate::import::Conflict;
use raftwright_protocol::Address;
use raftwright_service::http::{AccessError, HttpAddress};
use raftwright_service::{Config, ConfigError, Error, ImportError, Listener};

use crate::commands::backup::recover::survivor_problem;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::offline::backup::BACKUP_KEY_HINT;
use crate::offline::etcd_file::import_problem;
use crate::route::Route;

/// Describes why the server with this configuration could not start, or had to end.
pub(super) fn service_problem(error: Error, config: &Config, route: &Route) -> Problem {
    let what = error.to_string();
    match error {
        Error::Config(error) => config_problem(&error),
        Error::Listen { listener, .. } => Problem::new(Exit::Io, what).hint(match listener {
            Listener::Http => "use another address: --http ADDRESS",
            Listener::Health => "use another address: --health ADDRESS",
            Listener::Url => "free the address, or use another URL",
        }),
        Error::Node(failure) => node_problem(&failure, config, route),
        Error::Import(error) => failed_import_problem(error),
        Error::Recovery(failure) => survivor_problem(failure, &config.data_dir),
        Error::FormerClusterServes(_) => Problem::new(Exit::Refused, what)
            .hint("start without the flag to rejoin that cluster. To give it up, first stop all its other members"),
        Error::DataDir { .. } => Problem::new(Exit::Io, what)
            .hint("check its permissions and its disk, and start again with the same flags"),
        Error::Http(_) | Error::Thread(_) => Problem::new(Exit::Io, what),
        Error::Stopped => Problem::new(Exit::Interrupted, what),
    }
}

fn config_problem(error: &ConfigError) -> Problem {
    let problem = Problem::usage(error.to_string());
    match error {
        ConfigError::Access(AccessError::ClientCaWithPlaintext) => {
            problem.hint("leave out --client-ca or --http-allow-plaintext")
        }
        ConfigError::Access(AccessError::Exposed(address)) => problem.hint(format!(
            "use --http :{} for this machine only, or give --cert and --key; for passwords over plain \
             HTTP on a private network, give --http-allow-plaintext",
            address.port()
        )),
        ConfigError::BackupInDataDir(_) => problem.hint("name a directory on another machine, or s3://BUCKET/PREFIX"),
        ConfigError::BackupKey(_) => problem.hint(BACKUP_KEY_HINT),
        ConfigError::Invalid { .. }
        | ConfigError::NoClientCa
        | ConfigError::Certificates(_)
        | ConfigError::PeerCertificates(_)
        | ConfigError::Source(_)
        | ConfigError::BackupLocation(_) => problem,
    }
}

/// Describes why the node failed. If its port is in use, the cause may be this process, which listens for HTTP first.
fn node_problem(failure: &Failure, config: &Config, route: &Route) -> Problem {
    let own = &config.address;
    let others: Vec<Address> =
        config.initial_members.iter().filter(|address| *address != own).cloned().collect();
    let problem = Problem::of_server(failure, own, &others, route);
    let port = config.bind.as_ref().unwrap_or(own).port();
    let mut http = config.http.iter().filter_map(HttpAddress::tcp).chain(&config.health);
    if failure.class == FailureClass::Address(ErrorKind::AddrInUse)
        && http.any(|http| http.port() == port)
    {
        return problem.hint(format!(
            "this server has port {port} for HTTP, too: the members, etcd's API (--http) and --health each \
             need their own port"
        ));
    }
    problem
}

fn failed_import_problem(error: ImportError) -> Problem {
    let what = error.to_string();
    match error {
        ImportError::MixedData { database, of_etcd, .. } => Problem::new(Exit::Identity, what).hint(format!(
            "if etcd was started here by mistake, move {} away, and all earlier data is back. To go on with \
             etcd's data instead, restore {} into another directory: raft backup restore",
            of_etcd.display(),
            database.display()
        )),
        ImportError::NotEmpty { .. } => Problem::new(Exit::Identity, what)
            .hint("a standby, or a server that joins, needs another one: --data-dir DIR"),
        ImportError::Locked { .. } => Problem::new(Exit::Locked, what).hint("stop that process first"),
        ImportError::File { path, source } if source.kind() == ErrorKind::QuotaExceeded => import_problem(&path, &source)
            .hint("give a higher --quota-backend-bytes or --quota, if the disk has room; or start etcd, and compact"),
        ImportError::File { path, source } => import_problem(&path, &source),
        ImportError::MissingWal { member_dir, .. } => Problem::new(Exit::NotFound, what).hint(format!(
            "give etcd's --wal-dir. To take the database alone, move {} away, and restore its snap/db: raft \
             backup restore",
            member_dir.display()
        )),
        ImportError::Conflict(conflict) => Problem::new(Exit::Refused, what).hint(conflict_hint(&conflict)),
        ImportError::EtcdRuns => Problem::new(Exit::Refused, what).hint("stop them, or start without --force-new-cluster"),
        ImportError::Address(_) => Problem::usage(what),
        ImportError::Io { .. } => Problem::new(Exit::Io, what)
            .hint("nothing is lost; check the disk, its free space and the permissions, and start again"),
        ImportError::Node(failure) => failure.into(),
        ImportError::Cancelled => Problem::new(Exit::Interrupted, what),
    }
}

const fn conflict_hint(conflict: &Conflict) -> &'static str {
    match conflict {
        Conflict::LaterChange(_) => {
            "start etcd on all members, stop the clients, stop etcd cleanly (SIGTERM), and start this program again. \
             With etcd 3.4, make one put before its stop"
        }
        Conflict::OtherHistory(_) => {
            "start etcd on the other members, remove that one, stop etcd cleanly, and start this program again"
        }
        Conflict::PartlyRestored { .. } | Conflict::DifferentSnapshots(..) => {
            "restore the same snapshot on all members, and start them again"
        }
        Conflict::Corrupt(_) => {
            "if this data is the one to keep, start etcd, run etcdctl alarm disarm, and stop etcd again; or restore a snapshot"
        }
        Conflict::Learner(_) => {
            "start etcd, promote or remove the learner, and stop etcd again. If etcd lists no learner, move with a \
             snapshot: etcdutl snapshot restore"
        }
        Conflict::Removed => {
            "let the other members move without it; then keep its member/ elsewhere, and add it again"
        }
    }
}

#[cfg(test)]
mod tests {
    use raftwright_service::http::BindError;

    use super::*;

    #[test]
    fn an_http_address_that_cannot_be_opened_has_a_hint_and_an_exit_code() {
        let problem = |error| service_problem(error, &Config::new("data"), &Route::default());
        let address: Address = "0.0.0.0:19990".parse().expect("an address");
        let exposed = problem(Error::Config(AccessError::Exposed(address.clone()).into()));
        let hint = exposed.hint.expect("there is one");
        assert!(hint.contains("--http :19990") && hint.contains("--http-allow-plaintext"));
        let source = BindError::Listen(address.into(), ErrorKind::AddrInUse.into());
        assert_eq!(problem(Error::Listen { listener: Listener::Http, source }).exit, Exit::Io);
    }
}
