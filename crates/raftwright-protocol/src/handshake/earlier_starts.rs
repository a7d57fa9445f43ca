//! Detects a copied data directory from the history of its startups.
//!
//! An old copy of a member's data directory lacks votes and entries that the member has since
//! acknowledged, so it must not rejoin the cluster. Counting startups is not enough to detect a
//! copy, because the copy can be started until its count is higher than the original's.
//!
//! Each startup is therefore recorded in the directory with its number (the *epoch*) and a random
//! nonce. A member stores the last startup that it has seen of each peer. When that peer connects
//! with a higher epoch, the peer's history must contain the stored startup.
//!
//! # Example
//!
//! Startups are written as `epoch:nonce`. The directory is copied after its first startup.
//!
//! ```text
//! original   1:a  2:b             the peer stores 2:b
//! copy       1:a  2:x  3:y
//! ```
//!
//! The copy connects with epoch 3, which looks like a normal restart. But its history contains
//! `2:x` instead of `2:b`, so the peer rejects it.

use raftwright_log::Boot as Start;

use crate::refused::HelloReason;

/// Maximum number of earlier startups that a hello lists. The most recent startups are sent.
pub const NAMED_MAX: usize = 64;

/// What a remote server has reported about its earlier startups during the handshake.
#[derive(Clone, Copy, Debug)]
pub enum EarlierStarts<'a> {
    /// The server opened the connection, and listed its most recent earlier startups in its hello,
    /// sorted by epoch.
    Named(&'a [Start]),
    /// The server accepted the connection, and stated in its welcome whether its history contains
    /// one particular startup.
    Answered {
        /// The startup that the hello asked about.
        asked: Option<Start>,
        /// Whether the history contains that startup. `None` if the server has no record of that
        /// epoch.
        answer: Option<bool>,
    },
}

/// Returns whether the history `earlier` contains `start`. Returns `None` if the history has no
/// startup with that epoch, which happens if its file was corrupted.
#[must_use]
pub fn contains_start(earlier: &[Start], start: Start) -> Option<bool> {
    if !earlier.iter().any(|other| other.epoch == start.epoch) {
        return None;
    }
    Some(earlier.contains(&start))
}

impl EarlierStarts<'_> {
    /// Checks that the remote server's history contains `seen`, the last startup that this member
    /// has seen of that server. If the server has no record of that epoch, the check passes, and
    /// the caller relies on comparing epochs alone.
    ///
    /// # Errors
    /// Returns [`HelloReason::Copied`] if the directory is a copy, and
    /// [`HelloReason::StartNotNamed`] if the remote server must first be asked about `seen`.
    pub fn check_last_start(self, seen: Start) -> Result<(), HelloReason> {
        let ask = Err(HelloReason::StartNotNamed { start: seen.epoch });
        let included = match self {
            Self::Named(earlier) => match earlier.first() {
                Some(first) if earlier.len() >= NAMED_MAX && seen.epoch < first.epoch => {
                    return ask;
                }
                _ => contains_start(earlier, seen),
            },
            Self::Answered { asked, answer } if asked == Some(seen) => answer,
            // This member has seen another startup since it sent the hello, so it must ask again.
            Self::Answered { .. } => return ask,
        };
        match included {
            Some(false) => Err(HelloReason::Copied { start: seen.epoch }),
            Some(true) | None => Ok(()),
        }
    }
}
