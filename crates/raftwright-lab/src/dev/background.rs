//! A local cluster that prints nothing, for benchmarks.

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

/// How long servers may take to exit before they are killed.
const END_MAX: Duration = Duration::from_secs(2);

/// How often to check whether a server has exited.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A local cluster that prints nothing. Dropping it stops the servers, and removes the directory if
/// it is temporary.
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
        // A server exits when its standard input closes.
        for server in &mut self.servers {
            server.stdin = None;
        }
        let deadline = Instant::now() + END_MAX;
        for server in &mut self.servers {
            while matches!(server.try_wait(), Ok(None)) {
                if Instant::now() >= deadline {
                    // The server may have exited in the meantime.
                    let _ = server.kill();
                    let _ = server.wait();
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        self.cluster_dir.remove_if_temporary(&self.output);
    }
}
