//! `raft backup export`: downloads a snapshot in etcd's format. Unlike `etcdctl snapshot save`, it never gets the
//! state of a member that is cut off.

use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use raftwright::frontend::DialError;
use raftwright_etcd::client::{AdminTunnel, SnapshotDownload};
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
    /// File to create; it gets this name when it is complete
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    client: ClientArgs,
}

impl ExportArgs {
    pub(super) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = self.client.load(context)?;
        let tunnel = config.route.tunnel().ok_or_else(|| {
            Problem::usage("only a client URL gives snapshots in etcd's format")
                .hint("name one, such as --endpoints http://127.0.0.1:2379")
        })?;
        let file = self.file.display();
        if self.file.symlink_metadata().is_ok() {
            return Err(Problem::new(Exit::Refused, format!("{file} already exists"))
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

/// Begins the download at the first URL whose server accepts the call within the time limit.
async fn begin(tunnel: &AdminTunnel, limit: Duration) -> Result<SnapshotDownload, DialError> {
    let mut failures = Vec::new();
    for url in tunnel.urls() {
        let why = match timeout(limit, tunnel.snapshot(url)).await {
            Ok(Err(DialError::Failed(why) | DialError::NoTunnel(why))) => why,
            Ok(accepted_or_denied) => return accepted_or_denied,
            Err(_) => "no answer in time".into(),
        };
        failures.push(format!("{url}: {why}"));
    }
    Err(DialError::Failed(failures.join("; ")))
}

/// Writes a snapshot durably to a new file, and returns its revision.
async fn save(mut download: SnapshotDownload, file: &Path) -> Result<i64, Problem> {
    let failed = |error: io::Error| {
        Problem::new(Exit::Io, format!("cannot write {}: {error}", file.display()))
            .hint("choose a directory that exists, and has room for the whole store")
    };
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let mut partial = NamedTempFile::new_in(dir).map_err(failed)?;
    let mut revision = 0;
    while let Some(part) = download.next_part().await.map_err(server_problem)? {
        revision = part.header.map_or(revision, |header| header.revision);
        partial.write_all(&part.blob).map_err(failed)?;
    }
    partial.as_file().sync_all().map_err(failed)?;
    partial.persist_noclobber(file).map_err(|error| failed(error.error))?;
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(failed)?;
    Ok(revision)
}

fn server_problem(error: DialError) -> Problem {
    let problem = |exit, why| Problem::new(exit, format!("nothing was exported: {why}"));
    match error {
        DialError::Denied(reason @ Reason::Denied { .. }) => problem(Exit::Denied, reason.to_string())
            .hint("a snapshot needs the role root: give --user, or --cert and --key"),
        DialError::Denied(reason) => problem(Exit::Refused, reason.to_string())
            .hint("name the client URL of another member in --endpoints"),
        DialError::Failed(why) | DialError::NoTunnel(why) => problem(Exit::NotSent, why)
            .hint("see: raft why. If the quorum is lost for good, etcdctl snapshot save gives the state of one member"),
    }
}
