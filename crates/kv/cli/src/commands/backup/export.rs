//! `raft backup export`: downloads a snapshot in etcd's format.
//!
//! Unlike `etcdctl snapshot save`, this command requires a quorum, so it never saves the stale
//! state of a partitioned member.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftwright::internal::DialError;
use raftwright_etcd_api::client::{AdminTunnel, SnapshotDownload};
use raftwright_protocol::Reason;
use serde_json::json;
use tempfile::NamedTempFile;
use tokio::time::timeout;

use crate::client::{ClientArgs, TIMEOUT};
use crate::context::Context;
use crate::errors::Problem;
use crate::exit::Exit;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct ExportArgs {
    /// File to create; it appears under this name only once it is complete
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

impl ExportArgs {
    pub(super) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = self.client.load(context)?;
        let tunnel = config.route.tunnel().ok_or_else(|| {
            Problem::usage("a snapshot in etcd's format can only be downloaded from a client URL")
                .hint("pass a client URL, for example --endpoints http://127.0.0.1:2379")
        })?;
        let file = self.file.display();
        // This check only fails early. Saving never overwrites a file, and reports its own errors.
        if self.file.symlink_metadata().is_ok() {
            return Err(Problem::new(Exit::Rejected, format!("{file} already exists"))
                .hint("use another file name"));
        }

        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        let revision = runtime.map_err(|error| Problem::of_thread(&error))?.block_on(async {
            let download = begin(tunnel, config.timeout.unwrap_or(TIMEOUT)).await;
            save(download.map_err(server_problem)?, &self.file).await
        })?;
        let object = json!({ "file": file.to_string(), "revision": revision });
        context.output.write_line(&format!("exported revision {revision} to {file}"), object)
    }
}

/// Tries each client URL in turn, and starts the download from the first server that accepts the
/// request within `limit`. If a server explicitly rejects the request, no further URL is tried.
async fn begin(tunnel: &AdminTunnel, limit: Duration) -> Result<SnapshotDownload, DialError> {
    let mut failures = Vec::new();
    for url in tunnel.urls() {
        let why = match timeout(limit, tunnel.snapshot(url)).await {
            Ok(Err(DialError::Failed(why) | DialError::NoTunnel(why))) => why.what,
            Ok(accepted_or_denied) => return accepted_or_denied,
            Err(_) => "timed out waiting for a response".into(),
        };
        failures.push(format!("{url}: {why}"));
    }
    Err(DialError::failed(failures.join("; ")))
}

/// Writes the downloaded snapshot durably to a new file, and returns the snapshot's revision.
async fn save(mut download: SnapshotDownload, file: &Path) -> Result<i64, Problem> {
    let failed = |error: io::Error| {
        Problem::new(Exit::Io, format!("cannot write {}: {error}", file.display()))
            .hint("choose an existing directory with enough free space for the whole store")
    };
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut partial = NamedTempFile::new_in(dir).map_err(failed)?;
    let mut revision = 0;
    while let Some(part) = download.next_part().await.map_err(server_problem)? {
        revision = part.header.map_or(revision, |header| header.revision);
        partial.write_all(&part.blob).map_err(failed)?;
    }

    // Fsync before renaming, so that a crash cannot leave an incomplete file under the final name.
    partial.as_file().sync_all().map_err(failed)?;
    partial.persist_noclobber(file).map_err(|error| failed(error.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    Ok(revision)
}

fn server_problem(error: DialError) -> Problem {
    let problem = |exit, why| Problem::new(exit, format!("nothing was exported: {why}"));
    match error {
        DialError::Denied(reason @ Reason::Denied { .. }) => {
            problem(Exit::Denied, reason.to_string())
                .hint("exporting requires the role root: pass --user, or --cert and --key")
        }
        DialError::Denied(reason) => problem(Exit::Rejected, reason.to_string())
            .hint("pass the client URL of another member in --endpoints"),
        DialError::Failed(why) | DialError::NoTunnel(why) => problem(Exit::NotSent, why.what).hint(
            "to find the cause, run raft why. After permanent quorum loss, use etcdctl \
                 snapshot save to get the state of a single member",
        ),
    }
}
