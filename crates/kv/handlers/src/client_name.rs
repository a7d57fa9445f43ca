//! The name under which logs and `raft top` show a client.

use std::borrow::Cow;
use std::fmt::Write as _;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// User names and user agents are truncated to this many bytes.
pub const NAME_BYTES: usize = 64;

/// Identifies a client.
///
/// If a table has too many clients, those with little load are merged by clearing their fields:
/// first `agent`, then `address`, then `user`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClientName {
    /// The user name.
    pub user: String,
    /// The client's IP address.
    pub address: String,
    /// The client's `User-Agent` header, or `raft` for the native protocol.
    pub agent: String,
}

impl ClientName {
    /// Returns the name for use in a sentence, such as `alice at 10.0.0.1 (grpc-go/1.70.0)`.
    #[must_use]
    pub fn describe(&self) -> String {
        let Self { user, address, agent } = self;
        if agent.is_empty() {
            format!("{user} at {address}")
        } else {
            format!("{user} at {address} ({agent})")
        }
    }

    /// Creates a client name. `user` and `agent` come from the client, so they are escaped and
    /// truncated.
    #[must_use]
    pub fn new(user: &str, address: IpAddr, agent: &[u8]) -> Self {
        let short = |name: &[u8]| {
            let mut text = printable(&name[..name.len().min(NAME_BYTES)]).into_owned();
            text.truncate(text.floor_char_boundary(NAME_BYTES));
            text
        };
        let address = address.to_canonical().to_string();
        Self { user: short(user.as_bytes()), address, agent: short(agent) }
    }
}

/// Escapes `bytes` so that they are safe to print on a terminal. Escaping is idempotent.
#[must_use]
pub fn printable(bytes: &[u8]) -> Cow<'_, str> {
    // Unlike `all`, `fold` has no early exit, which lets the compiler vectorize the check.
    let is_plain = bytes.iter().fold(true, |all, byte| all & matches!(byte, b' '..=b'~'));
    if is_plain && let Ok(text) = str::from_utf8(bytes) {
        return text.into();
    }
    let mut text = String::new();
    let escape = |text: &mut String, bytes: &[u8]| {
        for byte in bytes {
            _ = write!(text, "\\x{byte:02x}");
        }
    };
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if matches!(character, ' '..='~') || character.escape_debug().len() == 1 {
                text.push(character);
            } else {
                escape(&mut text, character.encode_utf8(&mut [0; 4]).as_bytes());
            }
        }
        escape(&mut text, chunk.invalid());
    }
    text.into()
}
