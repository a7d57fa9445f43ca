//! Fuzzes the verification of JSON Web Tokens, and the parsers of their keys.
//!
//! The server's only user is `root`. No token may be accepted unless it was signed with the server's
//! secret and names that user.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, HeaderValue, header};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use raftwright_etcd_api::{ApiOptions, Client, JwtKeys};
use serde_json::Value;

use crate::api::Server;
use crate::{Part, Verdict, first_byte, text};

pub const PARTS: &[Part] = &[raw_token, signed_token, key_file];

/// The secret is fixed, because the corpus contains signatures.
const SECRET: &[u8] = b"the secret of the fuzzed server";
const TTL: Duration = Duration::from_secs(60);

static SERVER: Mutex<Option<Server>> = Mutex::new(None);

/// Stops the server. The next input starts a new one.
pub fn stop_server() {
    if let Some(server) = SERVER.lock().expect("no input has failed").take() {
        server.stop();
    }
}

/// Starts a server with authentication. No input changes its state.
fn start_server() -> Server {
    let keys = JwtKeys::new("HS256", Some(SECRET), None, TTL).expect("a valid secret");
    let server = Server::start(ApiOptions { jwt: Some(Arc::new(keys)), ..ApiOptions::default() });
    server.post("/v3/auth/user/add", r#"{"name": "root", "password": "unknown"}"#);
    server.post("/v3/auth/user/grant", r#"{"user": "root", "role": "root"}"#);
    server.post("/v3/auth/enable", "{}");
    assert!(server.etcd.requires_logins());
    server
}

fn is_accepted(token: &[u8]) -> bool {
    let Ok(token) = HeaderValue::from_bytes(token) else { return false };
    let headers = HeaderMap::from_iter([(header::AUTHORIZATION, token)]);
    let mut running = SERVER.lock().expect("no input has failed");
    running.get_or_insert_with(start_server).etcd.is_administrator(&headers, &Client::Trusted)
}

/// Appends the HS256 signature to the encoded header and claims.
fn sign(message: &str, secret: &[u8]) -> String {
    let signature = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), message.as_bytes());
    format!("{message}.{}", BASE64.encode(signature))
}

/// Uses the input as a token.
fn raw_token(input: &[u8]) -> Verdict {
    if !is_accepted(input) {
        return Err("rejected".into());
    }
    let token = str::from_utf8(input).expect("an accepted token is text");
    let token = token.strip_prefix("Bearer ").unwrap_or(token);
    let (message, _) = token.rsplit_once('.').expect("an accepted token has a signature");
    assert_eq!(token, sign(message, SECRET));
    Ok(())
}

/// Signs the input, which is a line with the header, followed by the claims.
fn signed_token(input: &[u8]) -> Verdict {
    let end = input.iter().position(|byte| *byte == b'\n').ok_or("no claims")?;
    let (header, claims) = (&input[..end], &input[end + 1..]);
    let message = format!("{}.{}", BASE64.encode(header), BASE64.encode(claims));
    assert!(!is_accepted(format!("{message}.").as_bytes()), "an unsigned token is accepted");
    assert!(!is_accepted(sign(&message, b"a guess").as_bytes()), "a forged token is accepted");
    if !is_accepted(sign(&message, SECRET).as_bytes()) {
        return Err("rejected".into());
    }
    // The server skips unknown claims, which need not be representable as a `Value`.
    if let Ok(Value::Object(claims)) = serde_json::from_slice(claims) {
        assert_eq!(claims["username"], "root");
    }
    Ok(())
}

/// Parses a key. The first byte selects the algorithm and the kind of key, and the rest is DER.
fn key_file(input: &[u8]) -> Verdict {
    const ALGORITHMS: [&str; 4] = ["ES256", "ES384", "EdDSA", "RS256"];
    const LABELS: [&str; 5] =
        ["PRIVATE KEY", "EC PRIVATE KEY", "RSA PRIVATE KEY", "PUBLIC KEY", "CERTIFICATE"];
    let (choice, der) = first_byte(input);
    let algorithm = ALGORITHMS[usize::from(choice) % ALGORITHMS.len()];
    let label = LABELS[usize::from(choice) / ALGORITHMS.len() % LABELS.len()];
    let encoded = base64::prelude::BASE64_STANDARD.encode(der);
    let pem = format!("-----BEGIN {label}-----\n{encoded}\n-----END {label}-----\n");
    let key = Some(pem.as_bytes());
    let (private, public) = if label.contains("PRIVATE") { (key, None) } else { (None, key) };
    JwtKeys::new(algorithm, private, public, TTL).map(drop).map_err(text)
}
