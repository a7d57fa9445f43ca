//! Disks that can simulate a power failure. Each is an ext4 file system in a file, mounted through
//! a loop device.
//!
//! The file is itself stored on a second, outer ext4 file system, whose page cache plays the role
//! of the disk's write cache. The loop device writes into this cache, and turns each flush into an
//! fsync. A simulated power failure discards the cache. As on a real disk, data is therefore lost
//! if a server wrote it with direct I/O but did not sync it.

use std::cell::Cell;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use nix::sched::{CloneFlags, unshare};
use rustix::fs::{FallocateFlags, fallocate};

use super::{TIMEOUT, TestDir, require, require_root};

/// From `linux/magic.h`.
const TMPFS: i64 = 0x0102_1994;
const RAMFS: i64 = 0x8584_58f6;

const PROGRAMS: [&str; 4] = ["mkfs.ext4", "mount", "umount", "python3"];

/// The script that simulates the power failure. Its docstring explains how.
const POWER_CUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/power_cut.py");

/// Mount options. The journal commit interval is an hour, so that neither file system commits on
/// its own during a test.
const OPTIONS: &str = "loop,errors=remount-ro,commit=3600";

/// A mounted file system. It is unmounted when this value is dropped.
pub struct Image {
    /// The image file of the outer file system. It holds the data that survives a power failure.
    device: PathBuf,
    device_mount: PathBuf,
    mount: PathBuf,
}

impl Image {
    /// Creates a disk of this size. The image is sparse, so only written data uses space.
    pub fn new(test_dir: &TestDir, name: &str, mebibytes: u64) -> Self {
        require_root();
        require(&PROGRAMS);
        let kind = rustix::fs::statfs(test_dir.path()).expect("a file system").f_type;
        assert!(
            ![TMPFS, RAMFS].contains(&kind),
            "the target directory must be on a disk, not in memory"
        );
        hide_mounts();
        Self::make(test_dir.path(), name, mebibytes).expect("a disk")
    }

    fn make(dir: &Path, name: &str, mebibytes: u64) -> Result<Self, String> {
        let image = Self {
            device: dir.join(format!("{name}.device")),
            device_mount: dir.join(format!("{name}-device")),
            mount: dir.join(name),
        };
        for mount in [&image.device_mount, &image.mount] {
            fs::create_dir(mount).map_err(|error| error.to_string())?;
        }
        // Leave room for the inner image and for the outer file system's metadata.
        format(&image.device, mebibytes + mebibytes / 16 + 16)?;
        mount(&image.device, &image.device_mount)?;
        format(&image.disk(), mebibytes)?;
        let device = File::open(&image.device_mount).map_err(|error| error.to_string())?;
        rustix::fs::syncfs(device).map_err(|error| error.to_string())?;
        mount(&image.disk(), &image.mount)?;
        Ok(image)
    }

    /// Returns the image file of the inner file system.
    fn disk(&self) -> PathBuf {
        self.device_mount.join("disk")
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Simulates a simultaneous power failure of these disks, after a delay of `after`
    /// microseconds. Unflushed data is lost. The disks are unusable until they are mounted again.
    pub fn cut<'a>(images: impl IntoIterator<Item = &'a Self>, after: u64) {
        let images: Vec<&Self> = images.into_iter().collect();
        let devices = images.iter().map(|image| &image.device_mount);
        let mounts = devices.chain(images.iter().map(|image| &image.mount));
        run(Command::new("python3").arg(POWER_CUT).arg(after.to_string()).args(mounts))
            .expect("a power cut");
    }

    /// Mounts the disk again after a power failure. No process may have files open on it.
    pub fn mount_anew(&self) {
        // Retry the unmount, because other processes may use the file system briefly. For example,
        // udev inspects new devices, and a child of another test inherits our open files until it
        // calls exec.
        let deadline = Instant::now() + TIMEOUT;
        for mount in [&self.mount, &self.device_mount] {
            while let Err(error) = run(Command::new("umount").arg(mount)) {
                assert!(Instant::now() < deadline, "{error}");
            }
        }
        mount(&self.device, &self.device_mount).expect("a loop device");
        mount(&self.disk(), &self.mount).expect("a loop device");
    }

    /// Uses all free space on the disk.
    pub fn fill(&self) {
        let file = File::create(self.mount.join("filler")).expect("a file");
        let (mut offset, mut step) = (0, 64 << 20);
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), offset, step) {
                Ok(()) => offset += step,
                Err(_) => step /= 2,
            }
        }
    }

    /// Frees the space that [`Self::fill`] has used.
    pub fn make_room(&self) {
        fs::remove_file(self.mount.join("filler")).expect("the file that used the space");
    }

    /// Makes the disk read-only or writable.
    pub fn set_read_only(&self, read_only: bool) {
        let mode = if read_only { "remount,ro" } else { "remount,rw" };
        run(Command::new("mount").args(["-o", mode]).arg(&self.mount))
            .expect("no open files for writing");
    }

    /// Simulates an ext4 error, which makes the file system read-only.
    pub fn find_an_error(&self) {
        let mounts = fs::read_to_string("/proc/thread-self/mounts").expect("a list");
        let ours =
            |line: &&str| line.split(' ').nth(1).is_some_and(|at| Path::new(at) == self.mount);
        let line = mounts.lines().find(ours).expect("a mounted disk");
        let device = line.split(' ').next().and_then(|device| device.strip_prefix("/dev/"));
        let device = device.expect("a device");
        let path = format!("/sys/fs/ext4/{device}/trigger_fs_error");
        fs::write(path, "a test").expect("a file system that supports this");
    }
}

impl Drop for Image {
    fn drop(&mut self) {
        // Unmount lazily, because a server may still be using the disk after a failed test.
        for mount in [&self.mount, &self.device_mount] {
            let _left = run(Command::new("umount").arg("--lazy").arg(mount));
        }
    }
}

/// Moves this test into its own mount namespace. Threads and processes that it starts later inherit
/// the namespace.
///
/// Other tests also create mount namespaces, and each of them would otherwise get a copy of our
/// mounts. Such a copy would keep a file system alive after its power failure, and the next mount
/// would reuse it instead of reading the disk again.
pub(super) fn hide_mounts() {
    thread_local!(static IS_HIDDEN: Cell<bool> = const { Cell::new(false) });
    if !IS_HIDDEN.replace(true) {
        unshare(CloneFlags::CLONE_NEWNS).expect("a mount namespace");
        run(Command::new("mount").args(["--make-rprivate", "/"])).expect("private mounts");
    }
}

/// Creates a file with an empty file system.
fn format(file: &Path, mebibytes: u64) -> Result<(), String> {
    let made = File::create(file).and_then(|file| file.set_len(mebibytes << 20));
    made.map_err(|error| error.to_string())?;
    run(Command::new("mkfs.ext4").args(["-q", "-F", "-m", "0"]).arg(file)).map(drop)
}

/// Mounts an image file. In a container, the new loop device may have no node in `/dev`. In that
/// case, creates the node and retries.
fn mount(file: &Path, at: &Path) -> Result<(), String> {
    // Without this lock, another test could create the missing node first. This test would then
    // find no missing node, and would not retry.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let mounted = run(Command::new("mount").args(["-o", OPTIONS]).arg(file).arg(at));
        if mounted.is_ok() || !make_loop_nodes() {
            return mounted.map(drop);
        }
    }
}

/// Creates the missing nodes of loop devices. Returns `true` if it created any.
fn make_loop_nodes() -> bool {
    let devices = fs::read_dir("/sys/block").into_iter().flatten().flatten();
    let names = devices.filter_map(|device| device.file_name().into_string().ok());
    let mut made = false;
    for name in names.filter(|name| name.starts_with("loop")) {
        let node = Path::new("/dev").join(&name);
        let Some(number) = name.strip_prefix("loop").filter(|_| !node.exists()) else { continue };
        // 7 is the major number of loop devices.
        made |= run(Command::new("mknod").arg(&node).args(["b", "7", number])).is_ok();
    }
    made
}

fn run(command: &mut Command) -> Result<Output, String> {
    let output = command.output().map_err(|error| format!("{command:?}: {error}"))?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr);
        return Err(format!("{command:?}: {}", text.trim()));
    }
    Ok(output)
}
