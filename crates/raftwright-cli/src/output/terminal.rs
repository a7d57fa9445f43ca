//! Interactive use of the terminal: single keys without Enter, and a full-screen display.
//!
//! The previous state is restored when [`Interactive`] is dropped, also by a panic. A process that
//! exits without unwinding calls [`restore_terminal`] first.

use std::io::{self, Read, Write};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{mem, thread};

use rustix::process::getpgrp;
use rustix::termios::{
    LocalModes, OptionalActions, SpecialCodeIndex, Termios, tcgetattr, tcgetpgrp, tcsetattr,
};

/// Escape sequences that switch to the terminal's alternate screen without a cursor, and back.
const ENTER: &str = "\x1b[?1049h\x1b[?25l";
const LEAVE: &str = "\x1b[?25h\x1b[?1049l";

/// Changes to undo. They are global, because a signal may end the process from another thread.
static CHANGES: Mutex<TerminalChanges> =
    Mutex::new(TerminalChanges { settings: None, full_screen: false });

/// Changes to the terminal that must be undone when the program ends.
struct TerminalChanges {
    /// Previous settings of the terminal on standard input.
    settings: Option<Termios>,
    full_screen: bool,
}

/// Interactive use of the terminal: single keys without Enter, and a full screen if wanted.
/// Dropping this value restores the previous state.
#[derive(Debug)]
pub struct Interactive(());

impl Interactive {
    /// Calls `on_key` for each key, and with `None` at the end of the input. Returns `None` if
    /// standard input is no terminal, and in the background, where the system would stop the
    /// process for changing the settings.
    pub fn keys(on_key: impl Fn(Option<u8>) + Send + 'static) -> Option<Self> {
        let in_background = tcgetpgrp(io::stdin()).is_ok_and(|group| group != getpgrp());
        let terminal = Self(());
        (!in_background && read_keys(false, on_key)).then_some(terminal)
    }

    /// Switches standard output to the alternate screen, and calls `on_key` like [`Self::keys`].
    pub(crate) fn full_screen(on_key: impl Fn(Option<u8>) + Send + 'static) -> Self {
        let terminal = Self(());
        // Without keys, Ctrl-C still works.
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
        let _restored = tcsetattr(io::stdin(), OptionalActions::Now, &settings);
    }
}

/// Switches off echo and line editing, and reads the keys on a new thread. Ctrl-C and the layout of
/// the output stay the same. Returns `false` if this is not possible.
fn read_keys(full_screen: bool, on_key: impl Fn(Option<u8>) + Send + 'static) -> bool {
    let Ok(before) = tcgetattr(io::stdin()) else { return false };
    let mut settings = before.clone();
    settings.local_modes.remove(LocalModes::ICANON | LocalModes::ECHO);
    if full_screen {
        // Ctrl-Z would leave the shell with this screen.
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

/// Sends an escape sequence to the terminal. Standard output may be closed.
fn send_escape_sequence(sequence: &str) {
    let mut stdout = io::stdout();
    let _sent = stdout.write_all(sequence.as_bytes()).and_then(|()| stdout.flush());
}

fn lock_terminal_changes() -> MutexGuard<'static, TerminalChanges> {
    CHANGES.lock().unwrap_or_else(PoisonError::into_inner)
}
