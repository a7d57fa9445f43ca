//! A gRPC client that writes raw HTTP/2 frames, so that tests can make it misbehave.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufReader, Read, Write};
use std::net::TcpStream;

use super::TIMEOUT;

/// HTTP/2 frame types.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const PING: u8 = 6;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;

/// An HTTP/2 connection. It buffers all output until [`Self::flush`], or until a message exceeds the
/// flow-control window of its stream.
pub struct Http2 {
    input: BufReader<TcpStream>,
    output: Vec<u8>,
    next_stream: u32,
    /// The initial window of a stream, from the server's settings.
    window: i64,
    /// How much of that window each stream has used.
    used: BTreeMap<u32, i64>,
    /// The frames that arrived while a message waited for its window.
    unread: VecDeque<Frame>,
}

#[derive(Debug)]
pub struct Frame {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

/// Encodes a length-delimited protobuf field.
pub fn field(number: u8, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let (mut encoded, mut length) = (vec![number << 3 | 2], bytes.as_ref().len());
    while length >= 0x80 {
        encoded.push(length as u8 | 0x80);
        length >>= 7;
    }
    [&encoded, &[length as u8][..], bytes.as_ref()].concat()
}

impl Http2 {
    /// Connects with this flow-control window, which is the number of bytes that the server may
    /// send on each stream.
    pub fn open(port: u16, window: u32) -> Self {
        let stream = TcpStream::connect(("127.0.0.1", port)).expect("an open port");
        stream.set_read_timeout(Some(TIMEOUT)).and(stream.set_nodelay(true)).expect("options");
        let output = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        let mut client = Self {
            input: BufReader::new(stream),
            output,
            next_stream: 1,
            window: 65_535,
            used: BTreeMap::new(),
            unread: VecDeque::new(),
        };
        client.frame(SETTINGS, 0, 0, &[&[0, 4][..], &window.to_be_bytes()].concat());
        client.frame(WINDOW_UPDATE, 0, 0, &(1_u32 << 30).to_be_bytes());
        client
    }

    pub fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        self.output.extend(&(payload.len() as u32).to_be_bytes()[1..]);
        self.output.extend([kind, flags].iter().chain(&stream.to_be_bytes()).chain(payload));
    }

    /// Begins a call such as `KV/Put`, and returns its stream ID.
    pub fn begin(&mut self, call: &str) -> u32 {
        let mut headers = vec![0x83, 0x86];
        let package = if call.starts_with("Lock/") { "v3lockpb" } else { "etcdserverpb" };
        let path = format!("/{package}.{call}");
        for (name, value) in
            [(":path", &*path), (":authority", "a"), ("content-type", "application/grpc")]
        {
            headers.push(0);
            for text in [name, value] {
                headers.extend([text.len() as u8].iter().chain(text.as_bytes()));
            }
        }
        self.next_stream += 2;
        self.frame(HEADERS, 4, self.next_stream - 2, &headers);
        self.next_stream - 2
    }

    /// Queues a message on a stream.
    pub fn send(&mut self, stream: u32, message: &[u8], is_last: bool) {
        let framed = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
        let mut pieces = framed.chunks(16_384).peekable();
        while let Some(piece) = pieces.next() {
            *self.used.entry(stream).or_default() += piece.len() as i64;
            while self.used[&stream] > self.window {
                let Some(frame) = self.receive() else { return };
                let is_reset = (frame.kind, frame.stream) == (RST_STREAM, stream);
                self.unread.push_back(frame);
                if is_reset {
                    return;
                }
            }
            self.frame(DATA, u8::from(is_last && pieces.peek().is_none()), stream, piece);
        }
    }

    /// Queues a complete call with one message, and returns its stream ID.
    pub fn call(&mut self, call: &str, message: &[u8]) -> u32 {
        let stream = self.begin(call);
        self.send(stream, message, true);
        stream
    }

    /// Sends all queued frames in one write. Errors are ignored, because the server may have closed
    /// the connection.
    pub fn flush(&mut self) {
        drop(self.input.get_mut().write_all(&std::mem::take(&mut self.output)));
    }

    /// Returns the next frame, or `None` if the connection is closed.
    pub fn read(&mut self) -> Option<Frame> {
        self.flush();
        self.unread.pop_front().or_else(|| self.receive())
    }

    fn receive(&mut self) -> Option<Frame> {
        self.flush();
        let mut head = [0; 9];
        if let Err(error) = self.input.read_exact(&mut head) {
            assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "the server is silent");
            return None;
        }
        let [high, middle, low, kind, flags, stream @ ..] = head;
        let mut payload = vec![0; u32::from_be_bytes([0, high, middle, low]) as usize];
        self.input.read_exact(&mut payload).ok()?;
        let stream = u32::from_be_bytes(stream);
        let number =
            |bytes: &[u8]| i64::from(u32::from_be_bytes(*bytes.as_array().expect("4 bytes")));
        if kind == SETTINGS && flags == 0 {
            if let Some(setting) = payload.chunks(6).find(|setting| setting.starts_with(&[0, 4])) {
                self.window = number(&setting[2..]);
            }
            self.frame(SETTINGS, 1, 0, &[]);
        } else if kind == WINDOW_UPDATE {
            *self.used.entry(stream).or_default() -= number(&payload);
        }
        Some(Frame { kind, flags, stream, payload })
    }

    /// Returns the next frame of this type, and discards the frames before it.
    pub fn wait_for(&mut self, kind: u8) -> Frame {
        std::iter::from_fn(|| self.read()).find(|frame| frame.kind == kind).expect("such a frame")
    }

    /// Waits until `count` calls have finished, and returns their responses. The response of a
    /// failed call is empty.
    pub fn finish(&mut self, count: usize) -> Vec<Vec<u8>> {
        let (mut open, mut ended) = (BTreeMap::<u32, Vec<u8>>::new(), Vec::new());
        while ended.len() < count {
            match self.read().expect("an open connection") {
                Frame { kind: DATA, stream, payload, .. } => {
                    open.entry(stream).or_default().extend(payload)
                }
                Frame { kind: HEADERS, flags, stream, .. } if flags & 1 == 1 => {
                    ended.push(open.remove(&stream).unwrap_or_default());
                }
                _ => {}
            }
        }
        ended
    }

    /// Makes a call that must succeed, and returns its response.
    pub fn ask(&mut self, call: &str, message: &[u8]) -> Vec<u8> {
        self.call(call, message);
        let response = self.finish(1).remove(0);
        assert!(!response.is_empty(), "{call} has failed");
        response
    }
}
