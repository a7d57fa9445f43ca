//! Age of the newest backup, for the metrics.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::source::TIMEOUT;

/// Directory of the backups. It may be on a file system that hangs, so one thread at a time reads
/// it, and nobody waits longer than [`TIMEOUT`].
#[derive(Debug)]
pub(crate) struct BackupDir(Arc<Mutex<PathBuf>>);

impl BackupDir {
    pub(crate) fn new(dir: PathBuf) -> Self {
        Self(Arc::new(Mutex::new(dir)))
    }

    /// Returns the time since the newest backup was written. Returns `None` if there is none, or if
    /// the directory cannot be read.
    pub(crate) async fn newest_age(&self) -> Option<Duration> {
        let find = async {
            let dir = Arc::clone(&self.0).lock_owned().await;
            spawn_blocking(move || newest_age(&dir)).await
        };
        timeout(TIMEOUT, find).await.ok()?.ok()?
    }
}

fn newest_age(dir: &Path) -> Option<Duration> {
    let files = fs::read_dir(dir).ok()?.flatten();
    let backups = files.filter(|file| file.path().extension().is_some_and(|end| end == "snap"));
    let newest = backups.filter_map(|file| file.metadata().ok()?.modified().ok()).max()?;
    // A time in the future means that the clock was set back.
    Some(newest.elapsed().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::SystemTime;

    use super::*;

    #[tokio::test]
    async fn the_newest_backup_counts() {
        let dir = tempfile::tempdir().expect("a directory");
        let backups = BackupDir::new(dir.path().to_owned());
        let write = |name: &str, hours: u64| {
            let file = File::create(dir.path().join(name)).expect("made");
            let time = SystemTime::now() - Duration::from_secs(hours * 3600);
            file.set_modified(time).expect("set");
        };
        assert_eq!(backups.newest_age().await, None);
        write("incomplete", 0);
        assert_eq!(backups.newest_age().await, None);
        write("old.snap", 5);
        write("new.snap", 2);
        let age = backups.newest_age().await.expect("there are two").as_secs();
        assert!((7_200..7_300).contains(&age), "{age} s");
    }
}
