//! Fuzzes the decoders of the native protocol: frames, log entries, configurations and addresses.
//!
//! A decoder must not panic or exceed its memory limit. If it accepts an input, encoding the result
//! and decoding it again must give the same value.

use bytes::{BufMut, Bytes};
use raftwright_core::{EntryKind, EntryMeta, Message};
use raftwright_log::{Kind as LogKind, decode_entries, encode_entry};
use raftwright_protocol::payload::Payload;
use raftwright_protocol::wire::{
    FRAME_BYTES_MAX, Frame, FrameDecoder, FrameError, HEADER_BYTES, HELLO_BYTES_MAX, Kind,
    PeerContent, RawFrame, decode_membership, encode_membership,
};
use raftwright_protocol::{Address, AddressList};
use raftwright_testkit::memory::{Cap, within};

use crate::image::seal_entries;
use crate::{Part, Verdict, first_byte, text};

pub const PARTS: &[Part] = &[stream, frame, report, entries, payload, membership, addresses];

const CAP: Cap = Cap { base: 4096, each: 256 };

/// The protobuf tags of the reply fields that hold the checksum of a member list and of a server
/// report.
const MEMBERS: u8 = 0xd5;
const REPORT: u8 = 0xdd;

/// The result of decoding a stream: the frames, and the error that stopped decoding, if any.
type Found = (Vec<Frame>, Option<String>);

/// Decodes a stream of frames. In the first input byte, bit 0 recomputes the checksums, and bit 1
/// means that the handshake is complete. The second byte sets the size of the chunks that are fed
/// to the decoder.
fn stream(input: &[u8]) -> Verdict {
    let (head, bytes) = input.split_at(input.len().min(2));
    let (flags, split) = (head.first().unwrap_or(&0), head.get(1).unwrap_or(&1));
    let mut bytes = bytes.to_vec();
    if flags & 1 != 0 {
        reseal(&mut bytes);
    }
    let limit = if flags & 2 == 0 { HELLO_BYTES_MAX } else { FRAME_BYTES_MAX };
    // A header may announce a frame of the maximum size, and the decoder then allocates that much
    // memory immediately.
    let cap = Cap { base: 2 * limit as u64 + 4096, each: 300 };
    let whole = within(cap, bytes.len(), || decode_all(&bytes, bytes.len(), limit));
    for step in [1, usize::from(*split) + 1] {
        assert_eq!(decode_all(&bytes, step, limit), whole, "in pieces of {step} bytes");
    }
    match whole {
        (frames, None) if frames.is_empty() => Err("no complete frame".into()),
        (_, None) => Ok(()),
        (_, Some(error)) => Err(error),
    }
}

fn decode_all(bytes: &[u8], step: usize, limit: usize) -> Found {
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(limit);
    let mut frames = Vec::new();
    for piece in bytes.chunks(step.max(1)) {
        decoder.buffer().put_slice(piece);
        loop {
            match decoder.next_frame() {
                Ok(None) => break,
                Ok(Some(raw)) => match raw.decode() {
                    Ok(frame) => frames.push(frame),
                    Err(error) => return (frames, Some(error.to_string())),
                },
                Err(error) => {
                    assert_eq!(decoder.next_frame(), Err(error.clone()), "an error is permanent");
                    let long = matches!(error, FrameError::TooLong { .. });
                    assert!(
                        !long || decoder.buffer().capacity() <= 2 * bytes.len() + HEADER_BYTES * 3
                    );
                    return (frames, Some(error.to_string()));
                }
            }
        }
    }
    (frames, None)
}

/// Recomputes the checksums of all frames in `bytes`.
fn reseal(mut bytes: &mut [u8]) {
    while let Some(head) = bytes.first_chunk::<HEADER_BYTES>() {
        let number = |at| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let (length, body) = (number(0) as usize, number(20) as usize);
        let Some(checked) = bytes.get(..HEADER_BYTES + body) else { return };
        let crc = crc32c::crc32c_append(crc32c::crc32c(&checked[..16]), &checked[20..]);
        bytes[16..20].copy_from_slice(&crc.to_le_bytes());
        let next = (HEADER_BYTES + length).min(bytes.len());
        bytes = &mut bytes[next..];
    }
}

/// Decodes one frame. The input is its kind, the length of its body in two bytes, the body and the
/// trailer.
fn frame(input: &[u8]) -> Verdict {
    let ([kind, length @ ..], rest) = input.split_first_chunk::<3>().ok_or("too short")?;
    let kind = Kind::try_from(*kind).map_err(text)?;
    let mut trailer = Bytes::copy_from_slice(rest);
    let body = trailer.split_to(rest.len().min(u16::from_le_bytes(*length).into()));
    round_trip(RawFrame { kind, body, trailer })
}

/// Decodes a reply that carries a member list or a server report as JSON.
fn report(input: &[u8]) -> Verdict {
    let (choice, json) = first_byte(input);
    let tag = if choice % 2 == 0 { MEMBERS } else { REPORT };
    let body = [&[tag, 1][..], &crc32c::crc32c(json).to_le_bytes()].concat().into();
    round_trip(RawFrame { kind: Kind::Reply, body, trailer: Bytes::copy_from_slice(json) })
}

fn round_trip(raw: RawFrame) -> Verdict {
    let length = raw.body.len() + raw.trailer.len();
    let decoded = within(CAP, length, || raw.decode()).map_err(|error| {
        let said = error.to_string();
        assert!(said.len() < 300, "{said}");
        said
    })?;
    let encoded = decoded.encode();
    let mut decoder = FrameDecoder::default();
    decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
    encoded.slices().for_each(|slice| decoder.buffer().extend_from_slice(slice));
    let raw = decoder.next_frame().expect("a frame with a valid header").expect("a complete frame");
    assert_eq!(raw.decode().as_ref(), Ok(&decoded));
    assert_eq!(decoded.encode(), encoded, "a frame has only one encoding");
    if let Frame::Message(message) = decoded
        && let PeerContent::Append(head, bytes) = message.content
    {
        let entries = within(CAP, length, || decode_entries(&bytes));
        let entries = entries.map_err(text)?;
        let meta = |entry: &raftwright_log::Entry| EntryMeta {
            term: entry.term,
            size: u32::try_from(entry.payload.len()).expect("a size that fits into a frame"),
            kind: EntryKind::Command,
        };
        let whole = head.with_entries(entries.iter().map(meta).collect());
        let whole = whole.map_err(text)?;
        assert!(matches!(whole, Message::AppendEntries(_)));
    }
    Ok(())
}

/// Decodes log entries. If the first byte is odd, their checksums are recomputed.
fn entries(input: &[u8]) -> Verdict {
    let (flags, bytes) = first_byte(input);
    let mut bytes = bytes.to_vec();
    if flags % 2 == 1 {
        seal_entries(&mut bytes);
    }
    let bytes = Bytes::from(bytes);
    let cap = Cap { base: 512, each: 12 };
    let decoded = within(cap, bytes.len(), || decode_entries(&bytes)).map_err(text)?;
    let mut again = Vec::new();
    for entry in &decoded {
        // The encoder cannot set flags.
        if entry.flags != 0 {
            return Ok(());
        }
        let is_shared = bytes.as_ptr_range().contains(&entry.payload.as_ptr());
        assert!(is_shared || entry.payload.is_empty(), "the payload was copied");
        again.extend(encode_entry(entry.index, entry.term, entry.kind, &[&entry.payload]));
    }
    assert_eq!(again, bytes);
    Ok(())
}

/// Decodes the payload of a log entry. The first byte is the entry's kind.
fn payload(input: &[u8]) -> Verdict {
    let (kind, bytes) = first_byte(input);
    let bytes = Bytes::copy_from_slice(bytes);
    match within(CAP, bytes.len(), || Payload::decode(LogKind(kind), &bytes))? {
        command @ Payload::Command { .. } => {
            assert_eq!(encode_command(command, kind != LogKind::COMMAND.0), bytes);
        }
        Payload::Register { one_shot, owner } if owner.is_known() => {
            let expected = [&[4 + u8::from(one_shot)][..], &owner.0.to_le_bytes()].concat();
            assert_eq!(bytes[..17], expected);
        }
        Payload::Register { one_shot, .. } => assert_eq!(bytes[0], u8::from(one_shot)),
        Payload::Format(change) => assert_eq!(bytes, change.encode()),
        Payload::EndSession { session } => {
            assert_eq!(bytes[..9], [&[2][..], &session.to_le_bytes()].concat());
        }
        Payload::Withdraw(request) => {
            let name = [request.session, request.sequence].map(u64::to_le_bytes);
            assert_eq!(bytes[..17], [&[3][..], &name.concat()].concat());
        }
        _ => {}
    }
    Ok(())
}

fn encode_command(command: Payload, has_user: bool) -> Vec<u8> {
    let Payload::Command { position, time, user, address, certificate, key, bytes } = command
    else {
        return Vec::new();
    };
    let times = [time.cluster_ms, time.date_ms];
    let head = raftwright_protocol::session::SessionPosition::to_numbers(position)
        .into_iter()
        .chain(times);
    let mut encoded: Vec<u8> = head.flat_map(u64::to_le_bytes).collect();
    encoded.extend(has_user.then(|| user.0.to_le_bytes()).into_iter().flatten());
    if let Some(address) = address {
        let flags = 128 * u8::from(key.is_some()) + 64 * u8::from(certificate.is_some());
        raftwright_protocol::address::with_ip_bytes(address, |bytes| {
            encoded.push(bytes.len() as u8 + flags);
            encoded.extend(bytes);
        });
    }
    if let Some(name) = certificate {
        encoded.push(name.as_bytes().len() as u8);
        encoded.extend(name.as_bytes());
    }
    if let Some(key) = key {
        encoded.extend(key.encode());
    }
    encoded.extend(bytes);
    encoded
}

fn membership(input: &[u8]) -> Verdict {
    let payload = Bytes::copy_from_slice(input);
    let membership = within(CAP, input.len(), || decode_membership(&payload)).map_err(text)?;
    assert_eq!(decode_membership(&encode_membership(&membership)), Ok(membership));
    Ok(())
}

fn addresses(input: &[u8]) -> Verdict {
    let input = String::from_utf8_lossy(input);
    if let Err(error) = input.parse::<Address>() {
        assert!(error.to_string().len() <= 300 + 4 * input.len(), "{error}");
    }
    let list = within(CAP, input.len(), || input.parse::<AddressList>()).map_err(text)?;
    assert_eq!(list.to_string().parse().as_ref(), Ok(&list));
    let all = list.as_slice();
    for (at, address) in all.iter().enumerate() {
        assert_eq!(address.to_string().parse().as_ref(), Ok(address));
        assert!(address.is_same_address(address) && address.port() != 0);
        assert_eq!(address.is_hostless(), address.host().is_none());
        assert!(all[at + 1..].iter().all(|other| !other.is_same_address(address)));
    }
    Ok(())
}
