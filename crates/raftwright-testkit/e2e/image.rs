//! Disks whose power can be cut: an ext4 file system in a file, mounted through a loop device.
//!
//! This file is on a second ext4 file system, whose page cache acts as the cache of the device: the
//! loop device writes to it, and passes on a flush as a sync. A power cut discards this cache. So
//! data that a server wrote past its own page cache, but did not sync, is lost as on a real disk.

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

/// The script that cuts the power. Its first lines describe it.
const POWER_CUT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/power_cut.py");

/// Both file systems write by themselves only after this number of seconds, when every test has
/// ended.
const OPTIONS: &str = "loop,errors=remount-ro,commit=3600";

/// A mounted file system. It is unmounted when this value is dropped.
pub struct Image {
    /// The contents of the disk after a power cut: a file system with one file.
    device: PathBuf,
    device_mount: PathBuf,
    mount: PathBuf,
}

impl Image {
    /// Creates a disk of this size. Only written data uses space.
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
        // Space for the file and for the data of the outer file system.
        format(&image.device, mebibytes + mebibytes / 16 + 16)?;
        mount(&image.device, &image.device_mount)?;
        format(&image.disk(), mebibytes)?;
        let device = File::open(&image.device_mount).map_err(|error| error.to_string())?;
        rustix::fs::syncfs(device).map_err(|error| error.to_string())?;
        mount(&image.disk(), &image.mount)?;
        Ok(image)
    }

    /// The file that contains the mounted file system.
    fn disk(&self) -> PathBuf {
        self.device_mount.join("disk")
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Cuts the power of these disks at the same moment, after a delay in microseconds. Unflushed
    /// data is lost. The disks do not work until they are mounted again.
    pub fn cut<'a>(images: impl IntoIterator<Item = &'a Self>, after: u64) {
        let images: Vec<&Self> = images.into_iter().collect();
        let devices = images.iter().map(|image| &image.device_mount);
        let mounts = devices.chain(images.iter().map(|image| &image.mount));
        run(Command::new("python3").arg(POWER_CUT).arg(after.to_string()).args(mounts))
            .expect("a power cut");
    }

    /// Mounts the disk again after a power cut. No process may have open files on it.
    pub fn mount_anew(&self) {
        // Others may use a file system for a moment: programs that inspect new devices, such as udev, and a
        // process that another test starts, which has all open files of this one until it runs its program.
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

    /// Simulates an error of the file system, which makes the disk read-only.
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
        // After a failed test, a server may still use the disk. It is unmounted when the server has
        // ended.
        for mount in [&self.mount, &self.device_mount] {
            let _left = run(Command::new("umount").arg("--lazy").arg(mount));
        }
    }
}

/// Gives this test, with the threads and processes that it starts from now on, a mount namespace of its own.
///
/// Other tests create such namespaces too, and each would get a copy of our mounts. That copy would keep a file
/// system alive after its power cut, and the next mount would return it instead of reading the disk again.
fn hide_mounts() {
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

/// Mounts a file. In a container, the new loop device may have no node in `/dev`. Then the node is
/// created, and the next attempt succeeds.
fn mount(file: &Path, at: &Path) -> Result<(), String> {
    // Otherwise another test may create the missing node, and this one finds no reason for its failure.
    static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
    let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let mounted = run(Command::new("mount").args(["-o", OPTIONS]).arg(file).arg(at));
        if mounted.is_ok() || !make_loop_nodes() {
            return mounted.map(drop);
        }
    }
}

/// Creates missing nodes of loop devices. Returns true if there were any.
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
