//! Converts between a [`Frame`] and its encoded form by dispatching on the frame's kind. Also
//! contains the validation helpers for fields that several kinds share.

use bytes::Bytes;
use raftwright_core::{Index, LogId, NUMBER_MAX, NodeId, Term};
use serde::de::DeserializeOwned;

use super::frame::{EncodedFrame, Kind, REPORT_BYTES_MAX, RawFrame};
use super::pb::{self};
use super::{Frame, WireError, backup, client, message, peer, rejected, snapshot};
use crate::address::Address;
use crate::address::with_ip_bytes;

/// Maximum length of an address in bytes.
pub const ADDRESS_BYTES_MAX: usize = 1024;

/// A received value that has passed validation, or the validation error.
pub(super) type Decoded<T> = Result<T, WireError>;

/// Decodes and validates the fields of one frame. It holds the frame's kind so that errors can
/// mention it.
#[derive(Clone, Copy)]
pub(super) struct Fields(pub(super) Kind);

impl From<LogId> for pb::LogId {
    fn from(id: LogId) -> Self {
        Self { index: id.index.0, term: id.term.0 }
    }
}

/// Encodes a 128-bit number as 16 big-endian bytes.
pub(super) fn encode_u128(value: u128) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

/// Returns the error for a value that this version does not know, presumably because the sender is
/// newer.
///
/// Protobuf decodes an unknown `oneof` variant as an absent field. Callers report that case with
/// the value zero.
pub(super) const fn unknown(what: &'static str, value: u32) -> WireError {
    WireError::Unsupported { what, value: value as u64 }
}

impl Fields {
    pub(super) fn decode<B: prost::Message + Default>(self, body: Bytes) -> Decoded<B> {
        B::decode(body).map_err(|error| WireError::Body { kind: self.0, why: error.to_string() })
    }

    pub(super) const fn invalid(self, what: &'static str) -> WireError {
        WireError::Invalid { kind: self.0, what }
    }

    /// Checks the length of an address in a client's request. The length is limited because a
    /// rejection may repeat the address, and must still fit in a frame's body.
    pub(super) fn client_given_address(self, address: String) -> Decoded<String> {
        if address.len() > ADDRESS_BYTES_MAX {
            return Err(self.invalid("an address is too long"));
        }
        Ok(address)
    }

    pub(super) fn decode_u128(self, bytes: &[u8]) -> Decoded<u128> {
        let bytes =
            bytes.try_into().map_err(|_| self.invalid("a 128-bit ID is not 16 bytes long"))?;
        Ok(u128::from_be_bytes(bytes))
    }

    pub(super) fn optional_u128(self, bytes: Option<Bytes>) -> Decoded<Option<u128>> {
        bytes.map(|bytes| self.decode_u128(&bytes)).transpose()
    }

    /// Checks that an index, term or ID is small enough that incrementing it cannot overflow.
    pub(super) fn checked_number(self, value: u64) -> Decoded<u64> {
        if value >= NUMBER_MAX {
            return Err(self.invalid("a number is too large"));
        }
        Ok(value)
    }

    pub(super) fn index(self, value: u64) -> Decoded<Index> {
        self.checked_number(value).map(Index)
    }

    pub(super) fn term(self, value: u64) -> Decoded<Term> {
        self.checked_number(value).map(Term)
    }

    pub(super) fn node_id(self, value: u64) -> Decoded<NodeId> {
        match self.checked_number(value)? {
            0 => Err(self.invalid("a node ID is zero")),
            id => Ok(NodeId(id)),
        }
    }

    /// Checks that a received string is a valid address without whitespace, because it will be
    /// written to the `NODE` file in the data directory.
    pub(super) fn address(self, text: String) -> Decoded<String> {
        if text.parse::<Address>().is_err() || text.contains(char::is_whitespace) {
            return Err(self.invalid("an initial member has an invalid address"));
        }
        Ok(text)
    }

    pub(super) fn log_id(self, body: Option<pb::LogId>) -> Decoded<LogId> {
        let body = body.unwrap_or_default();
        let id = LogId { index: self.index(body.index)?, term: self.term(body.term)? };
        // Only the position before the first entry has term 0.
        if (id.index.0 == 0) != (id.term.0 == 0) {
            return Err(self.invalid("only one of a log ID's index and term is zero"));
        }
        Ok(id)
    }

    /// Returns the trailer if its CRC32C equals `crc`. Otherwise returns an error with the
    /// description `corrupt`.
    pub(super) fn checked_trailer(
        self,
        trailer: Bytes,
        crc: u32,
        corrupt: &'static str,
    ) -> Decoded<Bytes> {
        if crc == crc32c::crc32c(&trailer) { Ok(trailer) } else { Err(self.invalid(corrupt)) }
    }

    /// Decodes a JSON report from the trailer. IDs, terms and indexes validate their own ranges
    /// when they are deserialized.
    pub(super) fn report<T: DeserializeOwned>(self, json: Bytes, crc: u32) -> Decoded<T> {
        if json.len() > REPORT_BYTES_MAX {
            return Err(self.invalid("the report is too large"));
        }
        let json = self.checked_trailer(json, crc, "the report does not match its checksum")?;
        // Do not include serde's error message, which could quote an arbitrary amount of the
        // sender's text.
        serde_json::from_slice(&json).map_err(|error| WireError::Body {
            kind: self.0,
            why: format!("the report is invalid at byte {}", error.column()),
        })
    }

    /// Checks that a message which has no trailer was received without one.
    pub(super) fn no_trailer(self, trailer: &Bytes) -> Decoded<()> {
        if trailer.is_empty() {
            Ok(())
        } else {
            Err(self.invalid("unexpected bytes after the body"))
        }
    }
}

impl RawFrame {
    /// Decodes and validates the contents of a received frame.
    pub fn decode(self) -> Result<Frame, WireError> {
        let Self { kind, body, trailer } = self;
        let fields = Fields(kind);
        let may_have_trailer = matches!(
            kind,
            Kind::Message
                | Kind::Request
                | Kind::Reply
                | Kind::Forward
                | Kind::ForwardReply
                | Kind::SnapshotChunk
        );
        if !may_have_trailer {
            fields.no_trailer(&trailer)?;
        }
        Ok(match kind {
            Kind::Hello => Frame::Hello(peer::decode_hello(fields, body)?),
            Kind::Welcome => Frame::Welcome(peer::decode_welcome(fields, body)?),
            Kind::Rejected => Frame::Rejected(rejected::decode_rejected(fields, body)?.into()),
            Kind::Bootstrap => Frame::Bootstrap(peer::decode_report(fields, body)?),
            Kind::Admit => Frame::Admit(peer::decode_admit(fields, body)?),
            Kind::Message => Frame::Message(message::decode(fields, body, trailer)?),
            Kind::Request | Kind::Forward => client::decode_request(fields, body, trailer)?,
            Kind::Reply | Kind::ForwardReply => client::decode_reply(fields, body, trailer)?,
            Kind::BackupReport => Frame::BackupReport(backup::decode_report(fields, body)?.into()),
            Kind::Ping => Frame::Ping { nonce: fields.decode::<pb::Ping>(body)?.nonce },
            Kind::Pong => {
                let pb::Ping { nonce, date_ms } = fields.decode(body)?;
                Frame::Pong { nonce, date_ms }
            }
            Kind::SnapshotOffer => snapshot::decode_offer(fields, body)?,
            Kind::SnapshotWant => {
                Frame::SnapshotWant { offset: fields.decode::<pb::SnapshotWant>(body)?.offset }
            }
            Kind::SnapshotChunk => snapshot::decode_chunk(fields, body, trailer)?,
            Kind::SnapshotAnswer => snapshot::decode_answer(fields, body)?,
        })
    }
}

impl Frame {
    /// Encodes the frame into a single buffer, for transport inside another protocol.
    #[must_use]
    pub fn to_bytes(&self) -> Bytes {
        Vec::from_iter(self.encode().into_slices()).concat().into()
    }

    /// Decodes the output of [`Self::to_bytes`]. Returns `None` unless `bytes` is exactly one valid
    /// frame.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let mut decoder = super::FrameDecoder::default();
        decoder.set_frame_bytes_max(bytes.len());
        decoder.buffer().extend_from_slice(bytes);
        // The caller only needs to know whether the frame is valid.
        let frame = decoder.next_frame().ok()??.decode().ok()?;
        decoder.buffer().is_empty().then_some(frame)
    }

    /// Returns the kind that is written in this frame's header.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Hello(_) => Kind::Hello,
            Self::Welcome(_) => Kind::Welcome,
            Self::Rejected(_) => Kind::Rejected,
            Self::Bootstrap(_) => Kind::Bootstrap,
            Self::Admit(_) => Kind::Admit,
            Self::Message(_) => Kind::Message,
            Self::Request { .. } => Kind::Request,
            Self::Reply { .. } => Kind::Reply,
            Self::Forward { .. } => Kind::Forward,
            Self::ForwardReply { .. } => Kind::ForwardReply,
            Self::BackupReport(_) => Kind::BackupReport,
            Self::Ping { .. } => Kind::Ping,
            Self::Pong { .. } => Kind::Pong,
            Self::SnapshotOffer { .. } => Kind::SnapshotOffer,
            Self::SnapshotWant { .. } => Kind::SnapshotWant,
            Self::SnapshotChunk { .. } => Kind::SnapshotChunk,
            Self::SnapshotAnswer(_) => Kind::SnapshotAnswer,
        }
    }

    /// Encodes the frame. To send a Raft message, use [`super::encode_message`] instead, which
    /// takes the entries directly from the log without copying them.
    #[must_use]
    pub fn encode(&self) -> EncodedFrame {
        let kind = self.kind();
        match self {
            Self::Hello(hello) => seal(kind, &pb::Hello::from(hello)),
            Self::Welcome(welcome) => seal(kind, &pb::Welcome::from(welcome)),
            Self::Rejected(rejected) => seal(kind, &pb::Rejected::from(rejected.as_ref())),
            Self::Bootstrap(report) => seal(kind, &pb::Bootstrap::from(report)),
            Self::Admit(admit) => seal(kind, &pb::Admit::from(admit)),
            Self::Message(message) => message::reencode_message(message),
            Self::Request { id, request } => {
                client::encode_request(kind, pb::Request { id: *id, ..Default::default() }, request)
            }
            &Self::Forward { id, client, owner, user, address, certificate, ref request } => {
                let owner = owner.is_known().then(|| encode_u128(owner.0));
                let user = (!user.is_root()).then(|| encode_u128(user.0));
                let address = address.map(|it| with_ip_bytes(it, Bytes::copy_from_slice));
                let certificate = certificate.map(|it| Bytes::copy_from_slice(it.as_bytes()));
                let body = pb::Request { id, ask: None, client, owner, user, address, certificate };
                client::encode_request(kind, body, request)
            }
            Self::Reply { id, reply } | Self::ForwardReply { id, reply } => {
                client::encode_reply(kind, *id, reply)
            }
            Self::BackupReport(report) => seal(kind, &pb::BackupReport::from(report.as_ref())),
            Self::Ping { nonce } => seal(kind, &pb::Ping { nonce: *nonce, date_ms: 0 }),
            Self::Pong { nonce, date_ms } => {
                seal(kind, &pb::Ping { nonce: *nonce, date_ms: *date_ms })
            }
            Self::SnapshotOffer { term, info } => seal(kind, &pb::SnapshotOffer::of(*term, info)),
            Self::SnapshotWant { offset } => seal(kind, &pb::SnapshotWant { offset: *offset }),
            Self::SnapshotChunk { offset, bytes } => snapshot::encode_chunk(*offset, bytes),
            Self::SnapshotAnswer(answer) => seal(kind, &pb::SnapshotAnswer::from(answer)),
        }
    }
}

/// Encodes a frame that has no trailer.
fn seal(kind: Kind, body: &impl prost::Message) -> EncodedFrame {
    EncodedFrame::seal(kind, body, Vec::new())
}
