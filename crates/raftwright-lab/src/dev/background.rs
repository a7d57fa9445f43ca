//! Local cluster without output, for measurements.

use std::path::Path;
use std::process::{Child, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use raftwright_cli::errors::Problem;
use raftwright_cli::exit::Exit;
use raftwright_cli::output::Printer;
use raftwright_protocol::Address;

use super::cluster_dir::ClusterDir;

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Time that servers have to end before they are killed.
const END_MAX: Duration = Duration::from_secs(2);

/// Interval at which the end of a server is checked.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Local cluster without output, for the benchmark. Dropping this value ends the servers and
/// removes a temporary directory.
pub(crate) struct BackgroundCluster {
    cluster_dir: ClusterDir,
    servers: Vec<Child>,
    output: Printer,
}

impl BackgroundCluster {
    /// Starts a local cluster of `nodes` servers without output, in `dir` or in a new temporary
    /// directory.
    pub(crate) fn start(
        dir: Option<&Path>,
        nodes: usize,
        output: &Printer,
    ) -> Result<Self, Problem> {
        let cluster_dir = ClusterDir::open_or_create(dir, nodes, output)?;
        let mut cluster = Self { cluster_dir, servers: Vec::new(), output: *output };
        for address in &cluster.cluster_dir.addresses {
            let command = cluster.cluster_dir.server_command(address, ELECTION_TIMEOUT);
            let server =
                command.and_then(|mut it| it.stdout(Stdio::null()).stderr(Stdio::null()).spawn());
            let server = server.map_err(|error| {
                Problem::new(Exit::Io, format!("cannot start the server {address}: {error}"))
            })?;
            cluster.servers.push(server);
        }
        Ok(cluster)
    }

    /// Returns the addresses of the local cluster's servers.
    pub(crate) fn addresses(&self) -> Vec<Address> {
        self.cluster_dir.addresses.clone()
    }

    /// Returns the directory of the local cluster.
    pub(crate) fn dir(&self) -> &Path {
        &self.cluster_dir.dir
    }
}

impl Drop for BackgroundCluster {
    fn drop(&mut self) {
        // A server ends with its standard input.
        self.servers.iter_mut().for_each(|server| drop(server.stdin.take()));
        let deadline = Instant::now() + END_MAX;
        for server in &mut self.servers {
            while matches!(server.try_wait(), Ok(None)) {
                if Instant::now() >= deadline {
                    // It may have ended just now.
                    let _ = server.kill();
                    let _ = server.wait();
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        self.cluster_dir.remove_if_temporary(&self.output);
    }
}
