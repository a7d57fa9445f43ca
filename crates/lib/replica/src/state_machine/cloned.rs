//! The snapshot of a [`State`], and the check that it can be read back.
//!
//! The log will be deleted, so a snapshot may become the only copy of the state. It is therefore decoded and
//! compared before it counts. To keep at most one copy beside the state, a large one is compared by its digest:
//!
//! ```text
//! step                          in memory
//! write the clone to the file   state, clone
//! hash the clone, and drop it   state
//! decode the file, and hash it  state, decoded copy
//! ```
//!
//! A digest does not cover skipped fields. The decoded copy is therefore also compared with the state itself, if
//! that has not changed since. At a shutdown, it never has.

use std::any::type_name;
use std::cell::RefCell;
use std::io::{self, Read, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::digest::Subject;
use super::serde_codecs::check_round_trip;
use super::{Codec, CodecError, Digest, LiveState, Snapshot, State};

/// Up to this size of its encoding, a state is compared with its clone.
const SMALL_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// A snapshot that needs less memory than [`Snapshot::write`] and [`Snapshot::hash`] do.
#[expect(clippy::missing_errors_doc, reason = "as for `Snapshot`")]
pub trait ValueSnapshot {
    /// Writes the snapshot, which must not be used before [`Self::check`] has passed.
    fn write_unchecked(&self, to: &mut dyn Write) -> io::Result<()>;

    /// Checks the written snapshot, which has this many bytes.
    fn check(&self, written: &mut dyn Read, bytes: u64) -> io::Result<()>;

    /// Hashes the state, if its codec can.
    fn digest(&self) -> Result<Option<Digest>, CodecError>;
}

/// A clone of a state.
pub(super) struct Cloned<S> {
    /// `None` after a failed check has dropped it.
    state: RefCell<Option<S>>,
    live: LiveState<S>,
}

impl<S: State> Cloned<S> {
    pub(super) const fn new(state: S, live: LiveState<S>) -> Self {
        Self { state: RefCell::new(Some(state)), live }
    }

    fn with_state<T>(&self, work: impl FnOnce(&S) -> io::Result<T>) -> io::Result<T> {
        let state = self.state.borrow();
        let state = state.as_ref().ok_or_else(|| CodecError::new("the snapshot has failed"))?;
        without_panic(|| work(state))?
    }

    /// Returns the state's encoding, and the equal state that it decodes to.
    fn round_trip(&self) -> io::Result<(Vec<u8>, S)> {
        self.with_state(|state| {
            let bytes = encode(state)?;
            let decoded = decode_if(&mut &bytes[..], |decoded| decoded == state)?;
            Ok((bytes, decoded))
        })
    }
}

impl<S: State> Snapshot for Cloned<S> {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        let (bytes, _) = self.round_trip()?;
        to.write_all(&bytes)
    }

    /// Fails if an equal state has other bytes, because the hash would then stop a correct member.
    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        let (bytes, decoded) = self.round_trip()?;
        if without_panic(|| encode(&decoded))?? != bytes {
            let what = "two equal states have different encodings, so states cannot be compared; \
                        look for a persistent or flattened hash map, and use an ordered map instead";
            return Err(CodecError::new(what).into());
        }
        hasher.write_all(&bytes)
    }

    fn as_value(&self) -> Option<&dyn ValueSnapshot> {
        Some(self)
    }
}

impl<S: State> ValueSnapshot for Cloned<S> {
    fn write_unchecked(&self, to: &mut dyn Write) -> io::Result<()> {
        self.with_state(|state| S::Codec::write_unchecked(state, false, to))
    }

    fn check(&self, written: &mut dyn Read, bytes: u64) -> io::Result<()> {
        let digest = if bytes > SMALL_BYTES_MAX { self.digest()? } else { None };
        if digest.is_none() {
            return self.with_state(|state| decode_if(written, |it: &S| it == state).map(drop));
        }
        drop(self.state.take());
        let is_same = |decoded: &S| {
            S::Codec::digest(decoded, Subject::State) == digest
                && self.live.read_if_unchanged(|state| state == decoded) != Some(false)
        };
        self.state.replace(Some(without_panic(|| decode_if(written, is_same))??));
        Ok(())
    }

    fn digest(&self) -> Result<Option<Digest>, CodecError> {
        self.state.borrow().as_ref().map_or(Ok(None), digest_of)
    }
}

pub(super) fn digest_of<S: State>(state: &S) -> Result<Option<Digest>, CodecError> {
    without_panic(|| S::Codec::digest(state, Subject::State))
}

fn encode<S: State>(state: &S) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    S::Codec::write_unchecked(state, true, &mut bytes).map(|()| bytes)
}

/// Decodes a state that was just encoded. Fails unless `is_same` accepts it.
fn decode_if<S: State>(from: &mut dyn Read, is_same: impl FnOnce(&S) -> bool) -> io::Result<S> {
    let context = || format!("cannot encode {}", type_name::<S>());
    let mut decoded: S = S::Codec::read_unchecked(from).map_err(|error| {
        let failed =
            CodecError::inside(&error).map(|it| check_round_trip(Err(it.clone()), context));
        failed.and_then(Result::err).map_or(error, io::Error::from)
    })?;
    decoded.rebuild();
    check_round_trip(Ok(is_same(&decoded)), context)?;
    Ok(decoded)
}

/// Turns a panic into an error. The member can continue, because `work` cannot change its state.
fn without_panic<T>(work: impl FnOnce() -> T) -> Result<T, CodecError> {
    catch_unwind(AssertUnwindSafe(work))
        .map_err(|_panic| CodecError::new("the codec panicked while it encoded the state"))
}
