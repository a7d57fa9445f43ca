//! The temporary directory of a test.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Condvar, Mutex, PoisonError};
use std::thread;

use tempfile::TempDir;

/// Maximum number of clusters that run at the same time. More clusters would slow each other down.
const CLUSTERS_MAX: u32 = 6;

static CLUSTERS: Mutex<u32> = Mutex::new(0);
static CLUSTER_ENDED: Condvar = Condvar::new();

/// A temporary directory on the same disk as the build, and a permit to run a cluster. The
/// directory is removed on drop, unless the test failed.
pub struct TestDir {
    dir: TempDir,
    records: AtomicU64,
}

impl TestDir {
    /// Creates the directory, and waits for a permit.
    #[expect(clippy::new_without_default, reason = "it may wait for minutes")]
    pub fn new() -> Self {
        raftwright::raise_open_files_limit();
        // This comes first, because a panic must not leak the permit.
        let tmp = crate::target_dir().join("tmp");
        let dir = tempfile::Builder::new().prefix("e2e-").tempdir_in(tmp).expect("a folder");
        let running = CLUSTERS.lock().unwrap_or_else(PoisonError::into_inner);
        let waited = CLUSTER_ENDED.wait_while(running, |running| *running >= CLUSTERS_MAX);
        *waited.unwrap_or_else(PoisonError::into_inner) += 1;
        Self { dir, records: AtomicU64::new(0) }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns a path inside the directory.
    pub fn join(&self, name: impl AsRef<Path>) -> PathBuf {
        self.path().join(name)
    }

    /// Returns a unique path for the output files of a process named `name`.
    pub fn record(&self, name: &str) -> PathBuf {
        let number = self.records.fetch_add(1, Ordering::Relaxed);
        self.join(format!("{number:02}-{name}"))
    }
}

impl Drop for TestDir {
    fn drop(&mut self) {
        *CLUSTERS.lock().unwrap_or_else(PoisonError::into_inner) -= 1;
        CLUSTER_ENDED.notify_all();
        if thread::panicking() {
            self.dir.disable_cleanup(true);
            let name = thread::current().name().unwrap_or("a test").to_owned();
            eprintln!("{name}: data and output are kept in {}", self.path().display());
        }
    }
}
