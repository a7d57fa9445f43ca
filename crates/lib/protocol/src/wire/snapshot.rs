//! Encodes and decodes the frames of a snapshot transfer.
//!
//! The leader sends a `SnapshotOffer`, and the receiver requests data with `SnapshotWant`. The
//! leader then sends the data as `SnapshotChunk` frames, and the receiver finishes with a
//! `SnapshotAnswer`.

use bytes::Bytes;
use raftwright_core::Term;
use raftwright_log::SnapshotInfo;

use super::body::{Decoded, Fields, unknown};
use super::frame::{EncodedFrame, Kind};
use super::pb::{self};
use super::{Frame, SnapshotAnswer};

impl pb::SnapshotOffer {
    pub(super) fn of(term: Term, info: &SnapshotInfo) -> Self {
        let SnapshotInfo { id, file_bytes, bytes, checksum } = *info;
        Self { term: term.0, id: Some(id.into()), file_bytes, bytes, checksum }
    }
}

pub(super) fn decode_offer(fields: Fields, body: Bytes) -> Decoded<Frame> {
    let pb::SnapshotOffer { term, id, file_bytes, bytes, checksum } = fields.decode(body)?;
    let term = fields.term(term)?;
    let id = fields.log_id(id)?;
    if id.index.0 == 0 || id.term > term || file_bytes > bytes {
        return Err(fields.invalid("the snapshot's index, term or size is invalid"));
    }
    let info = SnapshotInfo { id, file_bytes, bytes, checksum };
    Ok(Frame::SnapshotOffer { term, info })
}

/// Encodes a chunk of a snapshot as a frame, without copying the bytes.
pub(super) fn encode_chunk(offset: u64, bytes: &Bytes) -> EncodedFrame {
    let body = pb::SnapshotChunk { offset, crc: crc32c::crc32c(bytes) };
    EncodedFrame::seal(Kind::SnapshotChunk, &body, vec![bytes.clone()])
}

pub(super) fn decode_chunk(fields: Fields, body: Bytes, bytes: Bytes) -> Decoded<Frame> {
    let pb::SnapshotChunk { offset, crc } = fields.decode(body)?;
    if bytes.is_empty() || crc != crc32c::crc32c(&bytes) {
        return Err(fields.invalid("the chunk is empty or does not match its checksum"));
    }
    Ok(Frame::SnapshotChunk { offset, bytes })
}

impl From<&SnapshotAnswer> for pb::SnapshotAnswer {
    fn from(answer: &SnapshotAnswer) -> Self {
        let empty = Self::default();
        match answer {
            SnapshotAnswer::Installed => Self { kind: 1, ..empty },
            SnapshotAnswer::NotNewer { commit_index } => {
                Self { kind: 2, commit_index: commit_index.0, ..empty }
            }
            SnapshotAnswer::StaleTerm { term } => Self { kind: 3, term: term.0, ..empty },
            SnapshotAnswer::Useless(why) => Self { kind: 4, why: why.clone(), ..empty },
            SnapshotAnswer::NoRoom(why) => Self { kind: 5, why: why.clone(), ..empty },
        }
    }
}

pub(super) fn decode_answer(fields: Fields, body: Bytes) -> Decoded<Frame> {
    let pb::SnapshotAnswer { kind, commit_index, term, why } = fields.decode(body)?;
    Ok(Frame::SnapshotAnswer(match kind {
        1 => SnapshotAnswer::Installed,
        2 => SnapshotAnswer::NotNewer { commit_index: fields.index(commit_index)? },
        3 => SnapshotAnswer::StaleTerm { term: fields.term(term)? },
        4 => SnapshotAnswer::Useless(why),
        5 => SnapshotAnswer::NoRoom(why),
        kind => return Err(unknown("snapshot response type", kind)),
    }))
}
