//! Fuzzes the parsing of the `Host` header, and checks that only IP addresses and `localhost` are
//! accepted as safe.

use super::*;
use raftwright_testkit::fuzz::named;
use raftwright_testkit::fuzz::{Cap, Target, fuzz, within};

/// Seed values for the `Host` header.
const HOSTS: &str = "
localhost
localhost:19990
LOCALHOST
a.localhost
.localhost
localhost.
localhost.evil
evil.example
evil.example:80
127.0.0.1
127.0.0.1:1
127.1
0x7f000001
[::1]
[::1]:1
::1
::1:1
[::1
]::1[
[localhost]
[[::1]]:1
localhost:evil
localhost:
:1
:
a@localhost
evil.example#localhost
localhost:80:80
127.0.0.1.evil.example
\u{ff}
 localhost
localhost 
evil.example/.localhost
10.0.0.1
fe80::1%eth0
[::ffff:127.0.0.1]:1";

#[test]
fn host_header() {
    let target = Target {
        name: "host_header",
        words: &[
            b"localhost",
            b".",
            b":",
            b"[",
            b"]",
            b"::1",
            b"127.0.0.1",
            b"@",
            b"%",
            b"evil.example",
            b":80",
        ],
        bytes_max: 300,
        runs: 15_000,
        check: |input| {
            let value = HeaderValue::from_bytes(input).map_err(|error| error.to_string())?;
            let headers = HeaderMap::from_iter([(header::HOST, value)]);
            let cap = Cap { base: 1024, each: 16 };
            let host = within(cap, input.len(), || requested_host(&headers)).ok_or("no host")?;
            if !is_safe_host(&host) {
                return Err("another name".into());
            }
            // An accepted host must be an IP address or `localhost`, because no other machine can
            // change what those refer to.
            let number =
                host.bytes().all(|byte| byte.is_ascii_hexdigit() || matches!(byte, b'.' | b':'));
            assert!(number || host == "localhost", "{host:?}");
            Ok(if number { "a number" } else { "a name" }.into())
        },
    };
    fuzz(&target, || HOSTS.lines().map(|host| named("a host", host)).collect());
}
