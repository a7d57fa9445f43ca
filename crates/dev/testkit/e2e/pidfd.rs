//! A process handle. Its implementation is specific to the operating system.

use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::readable;

/// A file descriptor that becomes readable when a process exits. Unlike a process ID, it never
/// refers to a later process.
pub struct Pidfd(system::Handle);

impl Pidfd {
    /// Opens the process with this ID. Returns `None` if it does not exist.
    pub fn of(pid: u32) -> Option<Self> {
        system::Handle::open(Pid::from_raw(i32::try_from(pid).ok()?)?).map(Self)
    }

    /// Sends a signal. Does nothing if the process has exited.
    pub fn signal(&self, signal: Signal) {
        self.0.signal(signal);
    }

    /// Waits for the process to exit. Returns `false` if it is still running after `limit`.
    pub fn ended(&self, limit: Duration) -> bool {
        readable(&self.0.file, limit)
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::os::fd::OwnedFd;

    use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};

    use super::*;

    pub(super) struct Handle {
        pub(super) file: OwnedFd,
    }

    impl Handle {
        pub(super) fn open(pid: Pid) -> Option<Self> {
            pidfd_open(pid, PidfdFlags::empty()).ok().map(|file| Self { file })
        }

        pub(super) fn signal(&self, signal: Signal) {
            let _sent = pidfd_send_signal(&self.file, signal);
        }
    }
}

#[cfg(target_os = "macos")]
mod system {
    use nix::sys::event::{EvFlags, EventFilter, FilterFlag, KEvent, Kqueue};
    use rustix::process::kill_process;

    use super::*;

    /// A kqueue that watches the process. The exit event is never consumed, so the queue stays
    /// readable.
    pub(super) struct Handle {
        pub(super) file: Kqueue,
        pid: Pid,
    }

    impl Handle {
        pub(super) fn open(pid: Pid) -> Option<Self> {
            let (file, id) = (Kqueue::new().ok()?, pid.as_raw_pid() as usize);
            let exit = KEvent::new(
                id,
                EventFilter::EVFILT_PROC,
                EvFlags::EV_ADD,
                FilterFlag::NOTE_EXIT,
                0,
                0,
            );
            file.kevent(&[exit], &mut [], None).ok().map(|_| Self { file, pid })
        }

        pub(super) fn signal(&self, signal: Signal) {
            if !readable(&self.file, Duration::ZERO) {
                let _sent = kill_process(self.pid, signal);
            }
        }
    }
}
