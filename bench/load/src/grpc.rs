//! A minimal gRPC client over HTTP/2 (RFC 9113).
//!
//! Each connection has a fixed number of slots. A slot holds one call at a time, and reuses its
//! buffers for the next call. Any outcome other than gRPC status 0 (OK) is an error.

use std::collections::VecDeque;
use std::mem;
use std::time::Instant;

use crate::hpack::{self, Decoder, Encoder};
use crate::protobuf::take;
use crate::socket::{self, Socket};
use crate::{Options, Result};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

const HEADER_TABLE_SIZE: u16 = 1;
const MAX_CONCURRENT_STREAMS: u16 = 3;
const INITIAL_WINDOW_SIZE: u16 = 4;

const DEFAULT_WINDOW: u32 = 65_535;

/// The flow-control window, in bytes. This is the maximum to which grpc-go grows its window.
const WINDOW: u32 = 16 << 20;

/// The largest frame that every HTTP/2 server must accept. grpc-go does not send larger frames
/// either.
const FRAME_BYTES: usize = 16_384;

/// The size of a gRPC message's prefix, which holds a compression flag and the message length.
const PREFIX_BYTES: usize = 5;

const WATCH: &str = "/etcdserverpb.Watch/Watch";

#[derive(Clone, Default)]
struct Call {
    /// The HTTP/2 stream ID, or 0 while the call has no stream.
    stream: u32,
    path: &'static str,
    request: Vec<u8>,
    sent: usize,
    window: i64,
    response: Vec<u8>,
    /// The bytes received since the last `WINDOW_UPDATE` that we sent for this stream.
    received: u32,
}

pub struct Connection {
    socket: Socket,
    authority: String,
    is_tls: bool,
    input: Vec<u8>,
    output: Vec<u8>,
    encoder: Encoder,
    decoder: Decoder,
    /// The header block that is being received, and the flags of its first frame.
    block: Vec<u8>,
    block_flags: u8,
    calls: Vec<Call>,
    /// The slots whose requests are waiting for a stream or for flow control, oldest first.
    unsent: Vec<usize>,
    /// The ID and slot of each open stream, in ascending order of ID.
    streams: VecDeque<(u32, usize)>,
    /// The slots whose calls have completed.
    answered: VecDeque<usize>,
    next_stream: u32,
    /// The server's limit on concurrent streams. `None` until its first `SETTINGS` frame arrives.
    streams_max: Option<u32>,
    /// A new header table size from the server, which the next header block must acknowledge.
    table_bytes: Option<u32>,
    stream_window: i64,
    window: i64,
    received: u32,
}

/// Sends pending requests, waits for the server, and reads the data that has arrived.
pub fn exchange(connections: &mut [Connection]) -> Result<()> {
    exchange_until(connections, None)
}

/// Like [`exchange`], but stops waiting at the deadline `until`.
pub fn exchange_until(connections: &mut [Connection], until: Option<Instant>) -> Result<()> {
    connections.iter_mut().try_for_each(Connection::send)?;
    let mut sockets: Vec<_> = connections.iter_mut().map(|each| &mut each.socket).collect();
    socket::wait(&mut sockets, until)?;
    connections.iter_mut().try_for_each(Connection::receive)
}

impl Connection {
    pub fn open(options: &Options, slots: usize) -> Result<Self> {
        let mut output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let setting = [&INITIAL_WINDOW_SIZE.to_be_bytes()[..], &WINDOW.to_be_bytes()].concat();
        put_frame(SETTINGS, 0, 0, &setting, &mut output);
        put_frame(WINDOW_UPDATE, 0, 0, &(WINDOW - DEFAULT_WINDOW).to_be_bytes(), &mut output);
        let mut connection = Self {
            socket: Socket::connect(options)?,
            authority: options.server.clone(),
            is_tls: options.cacert.is_some(),
            input: Vec::new(),
            output,
            encoder: Encoder::default(),
            decoder: Decoder::default(),
            block: Vec::new(),
            block_flags: 0,
            calls: vec![Call::default(); slots],
            unsent: Vec::new(),
            streams: VecDeque::new(),
            answered: VecDeque::new(),
            next_stream: 1,
            streams_max: None,
            table_bytes: None,
            stream_window: DEFAULT_WINDOW.into(),
            window: DEFAULT_WINDOW.into(),
            received: 0,
        };
        while connection.streams_max.is_none() {
            exchange(std::slice::from_mut(&mut connection))?;
        }
        Ok(connection)
    }

    /// Starts a call in a free slot. `message` writes the encoded request.
    pub fn start(&mut self, slot: usize, path: &'static str, message: impl FnOnce(&mut Vec<u8>)) {
        let call = &mut self.calls[slot];
        call.request.clear();
        call.request.resize(PREFIX_BYTES, 0);
        message(&mut call.request);
        let length = (call.request.len() - PREFIX_BYTES) as u32;
        call.request[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        call.response.clear();
        (call.path, call.sent, call.received) = (path, 0, 0);
        self.unsent.push(slot);
    }

    /// Opens a stream to etcd's `Watch` service. The stream stays open indefinitely.
    pub fn start_watch(&mut self, slot: usize, message: impl FnOnce(&mut Vec<u8>)) {
        self.start(slot, WATCH, message);
    }

    /// Returns the slot and the response of the next completed call, if there is one.
    pub fn answer(&mut self) -> Result<Option<(usize, &[u8])>> {
        let Some(slot) = self.answered.pop_front() else { return Ok(None) };
        let call = &self.calls[slot];
        match split_message(&call.response) {
            Some((message, [])) => Ok(Some((slot, message))),
            _ => Err(format!("the answer of {} is not one message", call.path).into()),
        }
    }

    /// Passes every complete message received on any stream to `visit`, and removes it.
    pub fn messages(&mut self, mut visit: impl FnMut(&[u8]) -> Result<()>) -> Result<()> {
        for call in &mut self.calls {
            let mut rest = &call.response[..];
            while let Some((message, after)) = split_message(rest) {
                visit(message)?;
                rest = after;
            }
            call.response.drain(..call.response.len() - rest.len());
        }
        Ok(())
    }

    /// Makes one call in the first slot, and waits for the response.
    pub fn call(
        &mut self,
        path: &'static str,
        message: impl FnOnce(&mut Vec<u8>),
    ) -> Result<Vec<u8>> {
        self.start(0, path, message);
        loop {
            exchange(std::slice::from_mut(self))?;
            if let Some((_, answer)) = self.answer()? {
                return Ok(answer.to_vec());
            }
        }
    }

    fn send(&mut self) -> Result<()> {
        let mut unsent = mem::take(&mut self.unsent);
        unsent.retain(|&slot| !self.send_request(slot));
        self.unsent = unsent;
        self.socket.write(&mut self.output)
    }

    /// Sends as much of a request as the server's limits allow. Returns `true` if the whole request
    /// has been sent.
    fn send_request(&mut self, slot: usize) -> bool {
        if self.calls[slot].stream == 0 {
            if self.streams.len() >= self.streams_max.unwrap_or(0) as usize {
                return false;
            }
            self.send_headers(slot);
        }
        let call = &mut self.calls[slot];
        while call.sent < call.request.len() {
            let rest = &call.request[call.sent..];
            let allowed = self.window.min(call.window).clamp(0, FRAME_BYTES as i64) as usize;
            let length = rest.len().min(allowed);
            if length == 0 {
                return false;
            }
            let flags = if length == rest.len() && call.path != WATCH { END_STREAM } else { 0 };
            put_frame(DATA, flags, call.stream, &rest[..length], &mut self.output);
            call.sent += length;
            call.window -= length as i64;
            self.window -= length as i64;
        }
        true
    }

    fn send_headers(&mut self, slot: usize) {
        let call = &mut self.calls[slot];
        (call.stream, call.window) = (self.next_stream, self.stream_window);
        self.next_stream += 2;
        self.streams.push_back((call.stream, slot));
        let mut block = Vec::with_capacity(16);
        if let Some(bytes) = self.table_bytes.take() {
            hpack::put_integer(0x20, 5, bytes as usize, &mut block);
        }
        // `:method: POST` and `:scheme` are in the static table.
        block.extend([0x83, if self.is_tls { 0x87 } else { 0x86 }]);
        for (name, value) in [
            (":path", call.path),
            (":authority", &self.authority),
            ("content-type", "application/grpc"),
            ("user-agent", "etcd-load"),
            ("te", "trailers"),
        ] {
            self.encoder.encode(name, value, &mut block);
        }
        put_frame(HEADERS, END_HEADERS, call.stream, &block, &mut self.output);
    }

    fn receive(&mut self) -> Result<()> {
        let mut input = mem::take(&mut self.input);
        self.socket.read(&mut input)?;
        let mut rest = &input[..];
        while let Some((&[l0, l1, l2, kind, flags, ref stream @ ..], after)) =
            rest.split_first_chunk::<9>()
        {
            let length = u32::from_be_bytes([0, l0, l1, l2]) as usize;
            let Some((payload, after)) = after.split_at_checked(length) else { break };
            self.on_frame(kind, flags, u32::from_be_bytes(*stream), payload)?;
            rest = after;
        }
        input.drain(..input.len() - rest.len());
        self.input = input;
        Ok(())
    }

    fn on_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Result<()> {
        let at = self.streams.binary_search_by_key(&stream, |open| open.0);
        match (kind, at.ok().map(|at| self.streams[at].1)) {
            (DATA, Some(slot)) => self.on_data(slot, flags, payload)?,
            (HEADERS | CONTINUATION, Some(slot)) => self.on_headers(slot, kind, flags, payload)?,
            (DATA | HEADERS | CONTINUATION, None) => {
                return Err(format!("the server answered on the closed stream {stream}").into());
            }
            (RST_STREAM, Some(_)) => {
                return Err(format!("the server reset a call, code {}", word(payload)?).into());
            }
            (SETTINGS, _) if flags & ACK == 0 => self.on_settings(payload)?,
            (PING, _) if flags & ACK == 0 => put_frame(PING, ACK, 0, payload, &mut self.output),
            (GOAWAY, _) => {
                let (code, reason) = payload.split_at_checked(8).unwrap_or_default();
                let (code, reason) = (code.last().unwrap_or(&0), String::from_utf8_lossy(reason));
                return Err(format!("the server sent GOAWAY, code {code}: {reason}").into());
            }
            (WINDOW_UPDATE, Some(slot)) => self.calls[slot].window += i64::from(word(payload)?),
            (WINDOW_UPDATE, None) if stream == 0 => self.window += i64::from(word(payload)?),
            _ => {}
        }
        Ok(())
    }

    fn on_data(&mut self, slot: usize, flags: u8, payload: &[u8]) -> Result<()> {
        let call = &mut self.calls[slot];
        if flags & END_STREAM != 0 {
            return Err(format!("{} ended without a status", call.path).into());
        }
        call.response.extend_from_slice(without_padding(flags, payload)?);
        for (stream, received) in [(0, &mut self.received), (call.stream, &mut call.received)] {
            *received += payload.len() as u32;
            if *received >= WINDOW / 4 {
                let more = mem::take(received).to_be_bytes();
                put_frame(WINDOW_UPDATE, 0, stream, &more, &mut self.output);
            }
        }
        Ok(())
    }

    fn on_headers(&mut self, slot: usize, kind: u8, flags: u8, mut payload: &[u8]) -> Result<()> {
        if kind == HEADERS {
            payload = without_padding(flags, payload)?;
            take(if flags & PRIORITY == 0 { 0 } else { 5 }, &mut payload)?;
            self.block.clear();
            self.block_flags = flags;
        }
        self.block.extend_from_slice(payload);
        if flags & END_HEADERS == 0 {
            return Ok(());
        }
        let (mut is_ok, mut failure) = (false, String::new());
        self.decoder.decode(&self.block, |name, value| match (name, value) {
            ("grpc-status", "0") => is_ok = true,
            ("grpc-status" | "grpc-message", _) if !value.is_empty() => {
                failure += &format!(", {name}: {value}");
            }
            _ => {}
        })?;
        if self.block_flags & END_STREAM != 0 {
            let call = &mut self.calls[slot];
            if !is_ok || call.path == WATCH || call.sent < call.request.len() {
                return Err(format!("{} failed{failure}", call.path).into());
            }
            self.streams.remove(self.streams.partition_point(|open| open.0 < call.stream));
            call.stream = 0;
            self.answered.push_back(slot);
        }
        Ok(())
    }

    fn on_settings(&mut self, payload: &[u8]) -> Result<()> {
        self.streams_max.get_or_insert(u32::MAX);
        for &[n0, n1, ref value @ ..] in payload.as_chunks::<6>().0 {
            match (u16::from_be_bytes([n0, n1]), u32::from_be_bytes(*value)) {
                (HEADER_TABLE_SIZE, ..hpack::TABLE_BYTES_MIN) => {
                    return Err("the server's header table is too small for this client".into());
                }
                (HEADER_TABLE_SIZE, bytes @ ..4096) => self.table_bytes = Some(bytes),
                (MAX_CONCURRENT_STREAMS, streams) => self.streams_max = Some(streams),
                (INITIAL_WINDOW_SIZE, window) => {
                    let before = mem::replace(&mut self.stream_window, window.into());
                    for call in &mut self.calls {
                        call.window += self.stream_window - before;
                    }
                }
                _ => {}
            }
        }
        put_frame(SETTINGS, ACK, 0, &[], &mut self.output);
        Ok(())
    }
}

fn put_frame(kind: u8, flags: u8, stream: u32, payload: &[u8], out: &mut Vec<u8>) {
    let [_, l0, l1, l2] = (payload.len() as u32).to_be_bytes();
    out.extend([l0, l1, l2, kind, flags]);
    out.extend(stream.to_be_bytes());
    out.extend_from_slice(payload);
}

fn word(payload: &[u8]) -> Result<u32> {
    Ok(u32::from_be_bytes(payload.try_into()?))
}

fn without_padding(flags: u8, mut payload: &[u8]) -> Result<&[u8]> {
    let padding = if flags & PADDED == 0 { 0 } else { take(1, &mut payload)?[0] };
    let length = payload.len().checked_sub(padding.into()).ok_or("a frame is too short")?;
    Ok(&payload[..length])
}

/// Returns the first message and the bytes after it, or `None` if the message is incomplete.
fn split_message(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let ([_, length @ ..], rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    rest.split_at_checked(u32::from_be_bytes(*length) as usize)
}
