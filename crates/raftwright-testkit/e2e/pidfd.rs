//! A handle of a process. It is all that differs between operating systems here.

use std::time::Duration;

use rustix::process::{Pid, Signal};

use super::readable;

/// A file descriptor that becomes readable when a process ends. Unlike a process id, it is never reused.
pub struct Pidfd(system::Handle);

impl Pidfd {
    /// Opens the process with this id. Returns `None` if it does not exist.
    pub fn of(pid: u32) -> Option<Self> {
        system::Handle::open(Pid::from_raw(i32::try_from(pid).ok()?)?).map(Self)
    }

    /// Sends a signal. Does nothing if the process has ended.
    pub fn signal(&self, signal: Signal) {
        self.0.signal(signal);
    }

    /// Waits for the end of the process. Returns false after this time.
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
            let _ = pidfd_send_signal(&self.file, signal);
        }
    }
}

#[cfg(target_os = "macos")]
mod system {
    use nix::sys::event::{EvFlags, EventFilter, FilterFlag, KEvent, Kqueue};
    use rustix::process::kill_process;

    use super::*;

    /// The event of the exit is never taken from the queue, which therefore stays readable.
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
                let _ = kill_process(self.pid, signal);
            }
        }
    }
}
