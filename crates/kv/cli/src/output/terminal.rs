//! Interactive terminal modes: reading single key presses without Enter, and a full-screen display.
//!
//! The terminal is restored when [`Interactive`] is dropped, including during a panic. Code that
//! exits the process without unwinding must call [`restore_terminal`] first.

use std::io::{self, Read, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{mem, thread};

use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};

/// The escape sequences that enter and leave the alternate screen, which has a hidden cursor.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// The changes to undo. This is a global because the signal thread must be able to restore the
/// terminal before it exits the process.
static CHANGES: Mutex<TerminalChanges> =
    Mutex::new(TerminalChanges { settings: None, full_screen: false });

/// The changes to the terminal that must be undone before the process exits.
struct TerminalChanges {
    /// The original settings of the terminal on standard input.
    settings: Option<Termios>,
    full_screen: bool,
}

/// A guard that keeps the terminal in interactive mode, and restores it when dropped.
#[derive(Debug)]
pub struct Interactive(());

impl Interactive {
    /// Starts a thread that calls `on_key` for each key press, and with `None` at end of input.
    ///
    /// Returns `None` if standard input is not a terminal. Also returns `None` if the process is
    /// running in the background, because changing the terminal settings would then suspend the
    /// process.
    pub fn keys(on_key: impl Fn(Option<u8>) + Send + 'static) -> Option<Self> {
        let in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
        let terminal = Self(());
        (!in_background && read_keys(false, on_key)).then_some(terminal)
    }

    /// Switches standard output to the alternate screen, and calls `on_key` like [`Self::keys`].
    pub(crate) fn full_screen(on_key: impl Fn(Option<u8>) + Send + 'static) -> Self {
        let terminal = Self(());
        // If keys cannot be read, the user can still quit with Ctrl-C.
        let _has_keys = read_keys(true, on_key);
        lock_terminal_changes().full_screen = true;
        send_escape_sequence(ENTER);
        terminal
    }
}

impl Drop for Interactive {
    fn drop(&mut self) {
        restore_terminal();
    }
}

/// Restores the previous screen and settings of the terminal.
pub fn restore_terminal() {
    let mut changes = lock_terminal_changes();
    if mem::take(&mut changes.full_screen) {
        send_escape_sequence(LEAVE);
    }
    if let Some(settings) = changes.settings.take() {
        // This fails only if the terminal is gone.
        let _restored = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
    }
}

/// Disables echo and line editing, and starts a thread that reads key presses. Ctrl-C and output
/// processing keep working as usual. Returns `false` on failure.
fn read_keys(full_screen: bool, on_key: impl Fn(Option<u8>) + Send + 'static) -> bool {
    let Ok(before) = tcgetattr(io::stdin()) else { return false };
    let mut settings = before.clone();
    settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    if full_screen {
        // Disable Ctrl-Z, which would return to the shell with the alternate screen still active.
        settings.special_codes[SpecialCodeIndex::VSUSP] = 0;
    }
    lock_terminal_changes().settings = Some(before);
    if tcsetattr(io::stdin(), OptionalActions::Now, &settings).is_err() {
        return false;
    }
    let read = move || {
        let mut key = [0];
        while matches!(io::stdin().read(&mut key), Ok(1)) {
            on_key(Some(key[0]));
        }
        on_key(None);
    };
    thread::Builder::new().name("keys".into()).spawn(read).is_ok()
}

/// Sends an escape sequence to the terminal. Errors are ignored because standard output may be
/// closed.
fn send_escape_sequence(sequence: &str) {
    let mut stdout = io::stdout();
    // This fails only if the terminal is gone.
    let _sent = stdout.write_all(sequence.as_bytes()).and_then(|()| stdout.flush());
}

fn lock_terminal_changes() -> MutexGuard<'static, TerminalChanges> {
    CHANGES.lock().unwrap_or_else(PoisonError::into_inner)
}
