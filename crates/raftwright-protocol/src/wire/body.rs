//! Conversion between frames and their bodies, and validation of the fields that several kinds share.

use bytes::Bytes;
use raftwright_core::{Index, LogId, NUMBER_MAX, NodeId, Term};
use serde::de::DeserializeOwned;

use super::frame::{EncodedFrame, Kind, REPORT_BYTES_MAX, RawFrame};
use super::pb::{self};
use super::{Frame, WireError, client, message, peer, refused, snapshot};
use crate::address::Address;
use crate::session::ClientId;
use crate::users::UserId;

/// Sender of a forwarded request. Its frame contains the fields of `Frame::Forward` with these names.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Sender {
    pub(super) client: u64,
    pub(super) owner: ClientId,
    pub(super) user: UserId,
}

/// Maximum length of an address in bytes.
const ADDRESS_BYTES_MAX: usize = 1024;

/// Decodes and validates the fields of a frame. The kind is named in errors.
#[derive(Clone, Copy)]
pub(super) struct Fields(pub(super) Kind);

impl From<LogId> for pb::LogId {
    fn from(id: LogId) -> Self {
        Self { index: id.index.0, term: id.term.0 }
    }
}

/// Encodes a 128-bit number in 16 bytes, the most significant first, as people write it.
pub(super) fn encode_u128(value: u128) -> Bytes {
    Bytes::copy_from_slice(&value.to_be_bytes())
}

impl Fields {
    pub(super) fn decode<B: prost::Message + Default>(self, body: Bytes) -> Result<B, WireError> {
        B::decode(body).map_err(|error| WireError::Body { kind: self.0, why: error.to_string() })
    }

    pub(super) const fn invalid(self, what: &'static str) -> WireError {
        WireError::Invalid { kind: self.0, what }
    }

    /// Checks the length of an address in a client's request. A refusal repeats the address and
    /// must fit into a frame's body.
    pub(super) fn client_given_address(self, address: String) -> Result<String, WireError> {
        if address.len() > ADDRESS_BYTES_MAX {
            return Err(self.invalid("an address that is too long"));
        }
        Ok(address)
    }

    /// Returns a required field of a received message. If it is absent, a newer version must have
    /// sent a value that this one does not know: returns an error.
    pub(super) fn require_known<T>(
        self,
        value: Option<T>,
        what: &'static str,
    ) -> Result<T, WireError> {
        value.ok_or(WireError::Unsupported { what, value: 0 })
    }

    pub(super) fn decode_u128(self, bytes: &[u8]) -> Result<u128, WireError> {
        let bytes = bytes
            .try_into()
            .map_err(|_| self.invalid("an identity whose length is not 16 bytes"))?;
        Ok(u128::from_be_bytes(bytes))
    }

    pub(super) fn checked_number(self, value: u64) -> Result<u64, WireError> {
        if value >= NUMBER_MAX {
            return Err(self.invalid("a number that is too large"));
        }
        Ok(value)
    }

    pub(super) fn index(self, value: u64) -> Result<Index, WireError> {
        self.checked_number(value).map(Index)
    }

    pub(super) fn term(self, value: u64) -> Result<Term, WireError> {
        self.checked_number(value).map(Term)
    }

    pub(super) fn node_id(self, value: u64) -> Result<NodeId, WireError> {
        match self.checked_number(value)? {
            0 => Err(self.invalid("node id 0")),
            id => Ok(NodeId(id)),
        }
    }

    /// Checks that a received text is an address without whitespace, because it is written into the
    /// file NODE.
    pub(super) fn address(self, text: String) -> Result<String, WireError> {
        if text.parse::<Address>().is_err() || text.contains(char::is_whitespace) {
            return Err(self.invalid("an initial member without a valid address"));
        }
        Ok(text)
    }

    pub(super) fn log_id(self, body: Option<pb::LogId>) -> Result<LogId, WireError> {
        let body = body.unwrap_or_default();
        let id = LogId { index: self.index(body.index)?, term: self.term(body.term)? };
        // Only the position before the first entry has term 0.
        if (id.index.0 == 0) != (id.term.0 == 0) {
            return Err(self.invalid("an index without a term, or a term without an index"));
        }
        Ok(id)
    }

    /// Returns the trailer if it has this checksum.
    pub(super) fn checked_trailer(
        self,
        trailer: Bytes,
        crc: u32,
        damaged: &'static str,
    ) -> Result<Bytes, WireError> {
        if crc == crc32c::crc32c(&trailer) { Ok(trailer) } else { Err(self.invalid(damaged)) }
    }

    /// Decodes a report from the trailer. Ids, terms and indexes check their own ranges.
    pub(super) fn report<T: DeserializeOwned>(self, json: Bytes, crc: u32) -> Result<T, WireError> {
        if json.len() > REPORT_BYTES_MAX {
            return Err(self.invalid("a report that is too large"));
        }
        let json = self.checked_trailer(json, crc, "a report that was damaged on the way")?;
        // The message of the error would repeat the sender's text, at any length.
        serde_json::from_slice(&json).map_err(|error| WireError::Body {
            kind: self.0,
            why: format!("its report is not valid at byte {}", error.column()),
        })
    }

    pub(super) fn no_trailer(self, trailer: &Bytes) -> Result<(), WireError> {
        if trailer.is_empty() { Ok(()) } else { Err(self.invalid("bytes after its body")) }
    }
}

impl RawFrame {
    /// Decodes and validates the contents of a received frame.
    pub fn decode(self) -> Result<Frame, WireError> {
        let fields = Fields(self.kind);
        let trailed = matches!(
            self.kind,
            Kind::Message
                | Kind::Request
                | Kind::Reply
                | Kind::Forward
                | Kind::ForwardReply
                | Kind::SnapshotChunk
        );
        if !trailed {
            fields.no_trailer(&self.trailer)?;
        }
        match self.kind {
            Kind::Hello => peer::decode_hello(fields, self.body).map(Frame::Hello),
            Kind::Welcome => peer::decode_welcome(fields, self.body).map(Frame::Welcome),
            Kind::Refused => Ok(Frame::Refused(refused::decode_refused(fields, self.body)?.into())),
            Kind::Bootstrap => peer::decode_report(fields, self.body).map(Frame::Bootstrap),
            Kind::Admit => peer::decode_admit(fields, self.body).map(Frame::Admit),
            Kind::Message => message::decode(fields, self.body, self.trailer).map(Frame::Message),
            Kind::Request => client::decode_request(fields, self.body, self.trailer)
                .map(|(id, _, request)| Frame::Request { id, request }),
            Kind::Forward => client::decode_request(fields, self.body, self.trailer).map(
                |(id, Sender { client, owner, user }, request)| Frame::Forward {
                    id,
                    client,
                    owner,
                    user,
                    request,
                },
            ),
            Kind::Reply => client::decode_reply(fields, self.body, self.trailer)
                .map(|(id, reply)| Frame::Reply { id, reply }),
            Kind::ForwardReply => client::decode_reply(fields, self.body, self.trailer)
                .map(|(id, reply)| Frame::ForwardReply { id, reply }),
            Kind::Ping => {
                fields.decode::<pb::Ping>(self.body).map(|body| Frame::Ping { nonce: body.nonce })
            }
            Kind::Pong => {
                fields.decode::<pb::Ping>(self.body).map(|body| Frame::Pong { nonce: body.nonce })
            }
            Kind::SnapshotOffer => snapshot::decode_offer(fields, self.body),
            Kind::SnapshotWant => fields
                .decode::<pb::SnapshotWant>(self.body)
                .map(|body| Frame::SnapshotWant { offset: body.offset }),
            Kind::SnapshotChunk => snapshot::decode_chunk(fields, self.body, self.trailer),
            Kind::SnapshotAnswer => snapshot::decode_answer(fields, self.body),
        }
    }
}

impl Frame {
    /// Returns the kind of a message, which its frame's header names.
    #[must_use]
    pub const fn kind(&self) -> Kind {
        match self {
            Self::Hello(_) => Kind::Hello,
            Self::Welcome(_) => Kind::Welcome,
            Self::Refused(_) => Kind::Refused,
            Self::Bootstrap(_) => Kind::Bootstrap,
            Self::Admit(_) => Kind::Admit,
            Self::Message(_) => Kind::Message,
            Self::Request { .. } => Kind::Request,
            Self::Reply { .. } => Kind::Reply,
            Self::Forward { .. } => Kind::Forward,
            Self::ForwardReply { .. } => Kind::ForwardReply,
            Self::Ping { .. } => Kind::Ping,
            Self::Pong { .. } => Kind::Pong,
            Self::SnapshotOffer { .. } => Kind::SnapshotOffer,
            Self::SnapshotWant { .. } => Kind::SnapshotWant,
            Self::SnapshotChunk { .. } => Kind::SnapshotChunk,
            Self::SnapshotAnswer(_) => Kind::SnapshotAnswer,
        }
    }

    /// Encodes a message as a frame. To send a message of the Raft core, use
    /// [`super::encode_message`], which takes the entries from the log without a copy.
    #[must_use]
    pub fn encode(&self) -> EncodedFrame {
        match self {
            Self::Hello(hello) => seal(Kind::Hello, &pb::Hello::from(hello)),
            Self::Welcome(welcome) => seal(Kind::Welcome, &pb::Welcome::from(welcome)),
            Self::Refused(refused) => seal(Kind::Refused, &pb::Refused::from(refused.as_ref())),
            Self::Bootstrap(report) => seal(Kind::Bootstrap, &pb::Bootstrap::from(report)),
            Self::Admit(admit) => seal(Kind::Admit, &pb::Admit::from(admit)),
            Self::Message(message) => message::reencode_message(message),
            Self::Request { id, request } => {
                client::encode_request(Kind::Request, *id, Sender::default(), request)
            }
            Self::Reply { id, reply } => client::encode_reply(Kind::Reply, *id, reply),
            Self::Forward { id, client, owner, user, request } => {
                let sender = Sender { client: *client, owner: *owner, user: *user };
                client::encode_request(Kind::Forward, *id, sender, request)
            }
            Self::ForwardReply { id, reply } => {
                client::encode_reply(Kind::ForwardReply, *id, reply)
            }
            Self::Ping { nonce } => seal(Kind::Ping, &pb::Ping { nonce: *nonce }),
            Self::Pong { nonce } => seal(Kind::Pong, &pb::Ping { nonce: *nonce }),
            Self::SnapshotOffer { term, info } => {
                seal(Kind::SnapshotOffer, &pb::SnapshotOffer::of(*term, info))
            }
            Self::SnapshotWant { offset } => {
                seal(Kind::SnapshotWant, &pb::SnapshotWant { offset: *offset })
            }
            Self::SnapshotChunk { offset, bytes } => snapshot::encode_chunk(*offset, bytes),
            Self::SnapshotAnswer(answer) => {
                seal(Kind::SnapshotAnswer, &pb::SnapshotAnswer::from(answer))
            }
        }
    }
}

fn seal(kind: Kind, body: &impl prost::Message) -> EncodedFrame {
    EncodedFrame::seal(kind, body, Vec::new())
}
