//! Checks linearizability in one pass if the order is known: every write has a unique serial, and
//! at the end a client reads all serials in order.
//!
//! No search is needed, so the time for each write does not grow with the number of writes. If less
//! is known of the order, use [`check`](super::check()).

use std::collections::BTreeMap;
use std::fmt;

/// Outcome of a write, as its client knows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// The write took effect.
    Done {
        /// Time of the answer.
        at: u64,
        /// Number of its place. Numbers rise from place to place.
        place: Option<u64>,
    },
    /// The write surely has no effect.
    Failed,
    /// The client does not know whether the write took effect.
    Unknown,
}

/// Write, as its client saw it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientWrite<S> {
    /// Unique name of the write.
    pub serial: S,
    /// Time of the call, on the clock of [`Known::Done::at`].
    pub called: u64,
    /// Outcome, as the client knows it.
    pub known: Known,
}

/// Reason why the writes cannot have taken effect in this order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Broken<S> {
    /// Two writes have this serial, so the order cannot be checked.
    Ambiguous(S),
    /// The write is in the order twice.
    Twice(S),
    /// The write is in the order, but no client sent it.
    FromNowhere(S),
    /// The write is in the order, but its client was told that it surely has no effect.
    Failed(S),
    /// The write is not in the order, but its client was told that it took effect.
    Lost(S),
    /// The number of the write's place is not higher than that of an earlier one.
    PlaceFalls {
        /// Serial of the write.
        serial: S,
        /// Number of its place.
        place: u64,
        /// Number of the earlier place.
        before: u64,
    },
    /// The write was called after a later one in the order had been answered.
    TooEarly {
        /// Serial of the write.
        serial: S,
        /// Serial of the later write.
        later: S,
    },
}

/// Checks that all writes can have taken effect in this order.
///
/// # Errors
/// Returns the first contradiction.
pub fn check<S: Ord + Clone>(
    writes: impl IntoIterator<Item = ClientWrite<S>>,
    order: &[S],
) -> Result<(), Broken<S>> {
    let mut by_serial = BTreeMap::new();
    for write in writes {
        if let Some(other) = by_serial.insert(write.serial.clone(), write) {
            return Err(Broken::Ambiguous(other.serial));
        }
    }
    let mut in_order = Vec::with_capacity(order.len());
    for serial in order {
        match by_serial.remove_entry(serial) {
            Some((_, write)) => in_order.push(write),
            None if in_order.iter().any(|write: &ClientWrite<S>| write.serial == *serial) => {
                return Err(Broken::Twice(serial.clone()));
            }
            None => return Err(Broken::FromNowhere(serial.clone())),
        }
    }
    let lost = by_serial.into_values().find(|write| matches!(write.known, Known::Done { .. }));
    if let Some(write) = lost {
        return Err(Broken::Lost(write.serial));
    }
    places(&in_order)?;
    times(&in_order)
}

/// Checks the places that clients were told.
fn places<S: Ord + Clone>(order: &[ClientWrite<S>]) -> Result<(), Broken<S>> {
    let mut highest = None;
    for ClientWrite { serial, known, .. } in order {
        match known {
            Known::Failed => return Err(Broken::Failed(serial.clone())),
            Known::Unknown => {}
            Known::Done { place, .. } => {
                if let (Some(place), Some(before)) = (*place, highest)
                    && place <= before
                {
                    return Err(Broken::PlaceFalls { serial: serial.clone(), place, before });
                }
                highest = place.or(highest);
            }
        }
    }
    Ok(())
}

/// Checks from the end that no write was called after a later one had been answered.
fn times<S: Ord + Clone>(order: &[ClientWrite<S>]) -> Result<(), Broken<S>> {
    let mut first: Option<(u64, &S)> = None;
    for ClientWrite { serial, called, known } in order.iter().rev() {
        if let Some((at, later)) = first
            && at < *called
        {
            return Err(Broken::TooEarly { serial: serial.clone(), later: later.clone() });
        }
        if let Known::Done { at, .. } = known
            && first.is_none_or(|(first, _)| *at < first)
        {
            first = Some((*at, serial));
        }
    }
    Ok(())
}

impl<S: fmt::Display> fmt::Display for Broken<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Ambiguous(serial) => write!(f, "two writes are called {serial}"),
            Self::Twice(serial) => write!(f, "{serial} took effect twice"),
            Self::FromNowhere(serial) => write!(f, "{serial} took effect, and nobody wanted it"),
            Self::Failed(serial) => {
                write!(f, "{serial} took effect, and its client was told that it surely does not")
            }
            Self::Lost(serial) => write!(f, "{serial} was acknowledged and is lost"),
            Self::PlaceFalls { serial, place, before } => {
                write!(f, "{serial} is at {place}, behind something that is at {before}")
            }
            Self::TooEarly { serial, later } => {
                write!(f, "{serial} was called after {later} was answered, and stands before it")
            }
        }
    }
}
