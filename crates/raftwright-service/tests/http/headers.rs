//! Tests and fuzz targets for the HTTP header checks. The server must accept only local host names,
//! and must reject any request that a page on another site could send.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use raftwright_service::http::{check_host, cross_site_refusal};
use raftwright_testkit::fuzz::{Cap, Target, fuzz, named, within};

/// The host name of an address that is reachable only from this machine.
const OWN: Option<&str> = Some("localhost");

const MESSAGE_TYPE: &str = "application/octet-stream";

fn header_map(list: &[(&'static str, &'static str)]) -> HeaderMap {
    let pair = |(name, value): &(&'static str, &'static str)| {
        (HeaderName::from_static(name), HeaderValue::from_static(value))
    };
    list.iter().map(pair).collect()
}

#[test]
fn names_of_this_machine() {
    for host in ["localhost:19990", "127.0.0.1:1", "[::1]:19990", "Localhost"] {
        assert!(check_host(OWN, &header_map(&[("host", host)])).is_ok(), "{host}");
    }
    for host in ["example.com", "localhost.example.com:19990", "a.localhost:1", "evil", ""] {
        assert!(check_host(OWN, &header_map(&[("host", host)])).is_err(), "{host}");
    }
}

#[test]
fn a_form_of_another_site_cannot_write() {
    for kind in ["text/plain", "application/x-www-form-urlencoded", "multipart/form-data"] {
        let refused = cross_site_refusal(&header_map(&[("content-type", kind)]));
        assert_eq!(refused.map(|(status, _)| status.as_u16()), Some(415), "{kind}");
    }
    assert!(cross_site_refusal(&header_map(&[])).is_some());
    let ours = ("content-type", MESSAGE_TYPE);
    assert_eq!(cross_site_refusal(&header_map(&[ours])), None);
    assert_eq!(cross_site_refusal(&header_map(&[ours, ("sec-fetch-site", "same-origin")])), None);
    assert!(cross_site_refusal(&header_map(&[ours, ("sec-fetch-site", "cross-site")])).is_some());
    assert!(cross_site_refusal(&header_map(&[ours, ("sec-fetch-site", "same-site")])).is_some());
}

#[test]
fn cross_site() {
    let target = Target {
        name: "cross_site",
        words: &[
            b"\n",
            b"sec-fetch-site: ",
            b"content-type: ",
            b"same-origin",
            b"none",
            b"application/octet-stream",
            b";",
        ],
        bytes_max: 500,
        runs: 10_000,
        check: |input| {
            let mut headers = HeaderMap::new();
            for line in input.split(|byte| *byte == b'\n') {
                let at = line.iter().position(|byte| *byte == b':').unwrap_or(line.len());
                let name = HeaderName::from_bytes(&line[..at]);
                let value =
                    HeaderValue::from_bytes(line.get(at + 1..).unwrap_or_default().trim_ascii());
                if let (Ok(name), Ok(value)) = (name, value) {
                    headers.append(name, value);
                }
            }
            let cap = Cap { base: 1024, each: 16 };
            match within(cap, input.len(), || cross_site_refusal(&headers)) {
                Some((status, what)) => {
                    assert!(status.is_client_error() && !what.is_empty());
                    Err(what)
                }
                None => {
                    let kind = headers.get("content-type").and_then(|kind| kind.to_str().ok());
                    let kind = kind.expect("a form has no such type").to_ascii_lowercase();
                    assert!(kind.trim().starts_with(MESSAGE_TYPE));
                    Ok("a message".into())
                }
            }
        },
    };
    fuzz(&target, || {
        let mut made = Vec::new();
        for kind in [
            "application/octet-stream",
            "APPLICATION/Octet-Stream",
            "application/octet-stream; charset=x",
            "text/plain",
            "application/x-www-form-urlencoded",
            "multipart/form-data",
            "",
            ";application/octet-stream",
            "application/octet-streams",
            "application/octet-stream,text/plain",
        ] {
            for site in ["", "same-origin", "same-site", "cross-site", "none", "None", "\u{ff}"] {
                made.push(named(
                    "headers",
                    format!("content-type: {kind}\nsec-fetch-site: {site}"),
                ));
            }
            made.push(named("headers", format!("content-type: {kind}")));
            made.push(named("headers", format!("content-type: text/plain\ncontent-type: {kind}")));
        }
        made
    });
}
