//! Earlier starts of a data directory, which distinguish a copy from the original.
//!
//! A member stores the last start that it saw of each peer. If the peer connects with a later
//! start, its own list of earlier starts must contain that one. A copy that was made before that
//! start does not contain it, however often the copy was started since.

use raftwright_log::Boot as Start;

use crate::refused::HelloReason;

/// Maximum number of earlier starts in a hello. The latest ones are sent.
pub const NAMED_MAX: usize = 64;

/// List of a server's earlier starts, or its answer about one start, with which a peer detects a
/// copied data directory.
#[derive(Clone, Copy, Debug)]
pub enum EarlierStarts<'a> {
    /// Latest earlier starts of a dialler, sorted by number.
    Named(&'a [Start]),
    /// Answer of an acceptor to the question for one start.
    Answered {
        /// Start that the dialler asked for.
        asked: Option<Start>,
        /// `true` if it is among the earlier starts; `None` if there is no list, or none of that
        /// time.
        answer: Option<bool>,
    },
}

/// Returns `true` if the earlier starts of a directory include `start`; `None` if the list has no
/// start of that number, because its file was damaged.
#[must_use]
pub fn contains_start(earlier: &[Start], start: Start) -> Option<bool> {
    let mut same = earlier.iter().filter(|other| other.epoch == start.epoch).peekable();
    same.peek()?;
    Some(same.any(|other| *other == start))
}

impl EarlierStarts<'_> {
    /// Checks that a server's data directory contains the last start `seen` by its peer; otherwise
    /// it is a copy. Without a list of earlier starts, only the number counts.
    ///
    /// # Errors
    /// The directory is a copy, or the other end must first be asked for that start.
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
            // Another start was seen since the question was sent.
            Self::Answered { .. } => return ask,
        };
        match included {
            Some(false) => Err(HelloReason::Copied { start: seen.epoch }),
            Some(true) | None => Ok(()),
        }
    }
}
