//! Fuzzes the code that overwrites `:authority` in the bytes of an HTTP/2 connection.
//!
//! Its result must not depend on how the bytes are split up, and `h2` must still decode every request
//! that it could decode before.

#[path = "../../crates/kv/server/src/http/connection/server_name.rs"]
mod server_name;

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};

use axum::http::{HeaderMap, Method};
use bytes::Bytes;
use server_name::NameCorrection;
use tokio::io::{AsyncReadExt, duplex, join};

use crate::http::frame_types;
use crate::{Part, Verdict, first_byte};

pub const PARTS: &[Part] = &[rewrite];

/// The connection preface, and an empty `SETTINGS` frame.
const START: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;

/// The method, path and headers of each request, by stream ID.
type Requests = BTreeMap<u32, (Method, String, HeaderMap)>;

/// The first byte is the size of the pieces in which the bytes arrive, and the rest are frames.
fn rewrite(input: &[u8]) -> Verdict {
    let (piece_bytes, frames) = first_byte(input);
    let sent = [START, frames].concat();
    let received = rewritten(&sent, sent.len());
    assert_eq!(rewritten(&sent, usize::from(piece_bytes) + 1), received);

    let ((before, is_valid), (after, _)) = (requests(&sent), requests(&received));
    if is_valid {
        // Further requests can appear, because an invalid `:authority` has become valid.
        for (stream, request) in &before {
            assert_eq!(after.get(stream), Some(request));
        }
    }
    if after.is_empty() { Err("no request".into()) } else { Ok(()) }
}

fn rewritten(sent: &[u8], piece_bytes: usize) -> Vec<u8> {
    let (mut correction, mut bytes) = (NameCorrection::new(), sent.to_vec());
    for piece in bytes.chunks_mut(piece_bytes) {
        correction.correct(piece, |_| ());
    }
    bytes
}

/// Returns the requests that `h2` accepts, and whether it has found no error.
fn requests(bytes: &[u8]) -> (Requests, bool) {
    let (mut found, mut output) = (Requests::new(), Vec::new());
    let context = &mut Context::from_waker(Waker::noop());
    // Keep the connection open after the last byte, because `h2` drops the requests of a closed one.
    let (silence, _open) = duplex(1);
    let socket = join(bytes.chain(silence), &mut output);
    let handshake = h2::server::Builder::new().handshake::<_, Bytes>(socket);
    let Poll::Ready(Ok(mut connection)) = Box::pin(handshake).as_mut().poll(context) else {
        panic!("the preface is valid")
    };
    while let Poll::Ready(Some(Ok((request, respond)))) = connection.poll_accept(context) {
        let (head, _) = request.into_parts();
        let request = (head.method, head.uri.path().into(), head.headers);
        found.insert(respond.stream_id().into(), request);
    }
    drop(connection);
    (found, !frame_types(&output).iter().any(|kind| [RST_STREAM, GOAWAY].contains(kind)))
}
