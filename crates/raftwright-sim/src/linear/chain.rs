//! Checks linearizability in one pass if the order is known: every write has a unique serial, and
//! at the end a client reads all serials in order.
//!
//! No search is needed, so the time for each write does not grow with the number of writes. If less
//! is known of the order, use [`check`](super::check()).

use std::collections::BTreeMap;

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
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken<S> {
    /// Two writes have this serial, so the order cannot be checked.
    #[error("two writes are called {0}")]
    Ambiguous(S),
    /// The write is in the order twice.
    #[error("{0} took effect twice")]
    Twice(S),
    /// The write is in the order, but no client sent it.
    #[error("{0} took effect, and nobody wanted it")]
    FromNowhere(S),
    /// The write is in the order, but its client was told that it surely has no effect.
    #[error("{0} took effect, and its client was told that it surely does not")]
    Failed(S),
    /// The write is not in the order, but its client was told that it took effect.
    #[error("{0} was acknowledged and is lost")]
    Lost(S),
    /// The number of the write's place is not higher than that of an earlier one.
    #[error("{serial} is at {place}, behind something that is at {before}")]
    PlaceFalls {
        /// Serial of the write.
        serial: S,
        /// Number of its place.
        place: u64,
        /// Number of the earlier place.
        before: u64,
    },
    /// The write was called after a later one in the order had been answered.
    #[error("{serial} was called after {later} was answered, and stands before it")]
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
