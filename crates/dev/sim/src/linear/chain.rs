//! Checks linearizability without a search, for histories in which the order of the writes is
//! known.
//!
//! The order is known if every write has a unique identifier, called its *serial*, and a final read
//! returns all serials in order. The check then takes only a few passes over the writes, so it
//! scales to very long histories. If the order is not known, use [`check`](super::check()).
//!
//! For example, suppose that the final read returns `[a, b]`. The history is not linearizable if
//! `b` was acknowledged before `a` was invoked, if `a` was reported as failed, or if a third write
//! `c` was acknowledged.

use std::collections::BTreeMap;

/// Outcome of a write, as its client observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Known {
    /// The write took effect.
    Done {
        /// Time of the response.
        at: u64,
        /// The position that the response reported, if any, such as a log index. Positions must
        /// increase along the order, but may have gaps.
        place: Option<u64>,
    },
    /// The write certainly had no effect.
    Failed,
    /// The client does not know whether the write took effect.
    Unknown,
}

/// A write, as its client observed it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientWrite<S> {
    /// Unique identifier of the write.
    pub serial: S,
    /// Time of the invocation, on the same clock as [`Known::Done::at`].
    pub called: u64,
    /// The outcome that the client observed.
    pub known: Known,
}

/// Reason why the writes cannot have taken effect in the given order.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Broken<S> {
    /// Two writes have this serial, so the order cannot be checked.
    #[error("two writes have the same serial {0}")]
    Ambiguous(S),
    /// The write is in the order twice.
    #[error("{0} took effect twice")]
    Twice(S),
    /// The write is in the order, but no client sent it.
    #[error("{0} took effect, but no client sent it")]
    FromNowhere(S),
    /// The write is in the order, but its client was told that it failed.
    #[error("{0} took effect, but its client was told that it failed")]
    Failed(S),
    /// The write is not in the order, but its client was told that it took effect.
    #[error("{0} was acknowledged, but was lost")]
    Lost(S),
    /// The write's reported position is not higher than that of an earlier write in the order.
    #[error("{serial} has position {place}, but is ordered after a write with position {before}")]
    PlaceFalls {
        /// Serial of the write.
        serial: S,
        /// The write's reported position.
        place: u64,
        /// The reported position of the earlier write.
        before: u64,
    },
    /// The write was invoked after a later write in the order had already been acknowledged.
    #[error("{serial} was invoked after {later} was acknowledged, but is ordered before it")]
    TooEarly {
        /// Serial of the write.
        serial: S,
        /// Serial of the later write.
        later: S,
    },
}

/// Checks that the writes can have taken effect in the given order.
///
/// # Errors
/// Returns the first contradiction that is found.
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
    check_positions(&in_order)?;
    check_real_time_order(&in_order)
}

/// Checks that the order contains no failed write, and that the reported positions increase.
fn check_positions<S: Ord + Clone>(order: &[ClientWrite<S>]) -> Result<(), Broken<S>> {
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

/// Checks that no write was invoked after a later write in the order had been acknowledged.
fn check_real_time_order<S: Ord + Clone>(order: &[ClientWrite<S>]) -> Result<(), Broken<S>> {
    // Walk backward, tracking the earliest acknowledgement among the later writes.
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
