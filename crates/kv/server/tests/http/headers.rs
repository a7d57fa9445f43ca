//! Tests of the HTTP header checks. The server must accept only local host names,
//! and must reject any request that a page on another site could send.

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use raftwright_server::http::{check_host, cross_site_rejection};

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
fn only_local_host_headers_are_accepted() {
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
        let rejected = cross_site_rejection(&header_map(&[("content-type", kind)]));
        assert_eq!(rejected.map(|(status, _)| status.as_u16()), Some(415), "{kind}");
    }
    assert!(cross_site_rejection(&header_map(&[])).is_some());
    let ours = ("content-type", MESSAGE_TYPE);
    assert_eq!(cross_site_rejection(&header_map(&[ours])), None);
    assert_eq!(cross_site_rejection(&header_map(&[ours, ("sec-fetch-site", "same-origin")])), None);
    assert!(cross_site_rejection(&header_map(&[ours, ("sec-fetch-site", "cross-site")])).is_some());
    assert!(cross_site_rejection(&header_map(&[ours, ("sec-fetch-site", "same-site")])).is_some());
}
