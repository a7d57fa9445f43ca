//! Connects the server's audit log to its file.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use jiff::Timestamp;
use raftwright_etcd_api::AuditLog;

use super::args::ServerOptions;
use super::log_file::{LogFile, Rotation};
use crate::errors::Problem;
use crate::exit::Exit;

/// The `--audit-*` options.
pub(super) struct AuditSettings {
    path: Option<PathBuf>,
    includes_reads: bool,
    rotation: Option<Rotation>,
}

impl AuditSettings {
    pub(super) fn of(options: &ServerOptions) -> Self {
        Self {
            path: options.audit_log.clone(),
            includes_reads: options.audit_reads,
            rotation: options.audit_rotation,
        }
    }

    /// Opens the file and starts the thread that writes it, if an audit log is wanted.
    pub(super) fn start(&self) -> Result<Option<Arc<AuditLog>>, Problem> {
        let Some(path) = &self.path else {
            if self.includes_reads || self.rotation.is_some() {
                let what = "--audit-reads and --audit-rotation have no effect without an audit log";
                return Err(Problem::usage(what).hint("add --audit-log FILE"));
            }
            return Ok(None);
        };
        let rotation = self.rotation.unwrap_or(Rotation::OF_AUDIT_LOG);
        // Rotate the file that a link points to. The link may be `/dev/stdout`, which must stay.
        let resolved = path.canonicalize().unwrap_or_else(|_| path.clone());
        let mut file = LogFile::open(&resolved, Some(rotation)).map_err(|error| {
            let what = format!("cannot open the audit log {}: {error}", path.display());
            Problem::new(Exit::Io, what).hint("check the path in --audit-log")
        })?;

        // The server may be allowed to append to the file, but not to read it.
        let mut has_half_line = ends_within_line(&resolved).unwrap_or(false);
        let write = move |lines: &[u8]| {
            file.reopen_if_moved()?;
            // A crash or a failed write may have left half a line, which must not swallow the next one.
            let start: &[u8] = if has_half_line { b"\n" } else { b"" };
            let written = file.write([start, lines].concat(), Timestamp::now());
            has_half_line = written.is_err();
            written
        };
        let log = AuditLog::start(self.includes_reads, write);
        log.map(Some).map_err(|error| Problem::of_thread(&error))
    }
}

/// Returns `true` if the file has a last byte, and it is not a newline.
fn ends_within_line(path: &Path) -> io::Result<bool> {
    let Some(last) = fs::metadata(path)?.len().checked_sub(1) else { return Ok(false) };
    let mut byte = [0];
    File::open(path)?.read_exact_at(&mut byte, last)?;
    Ok(byte != *b"\n")
}
