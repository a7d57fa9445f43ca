//! Runs the parsers of arguments and environment variables on unusual input. They must not panic,
//! and every error must have a message.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use clap::Parser;
use clap::error::ErrorKind;
use raftwright_cli::errors::Problem;
use raftwright_cli::output::Format;
use raftwright_cli::values::{addresses, duration, election_timeout, parse_interval, parse_member};
use raftwright_lab::ServerName;
use raftwright_protocol::Address;

use crate::{Cli, parse};

/// Valid and invalid command lines.
const LINES: &str = "
-h
--h
--help
--version
server
-c :9990,:9991,:9992 -p 9990
-p 9990
-c :9990
-c :9990 -p
-C clientcommand -m beer -S :9990
-C clientcommand -m -x -S :9990
-C count
-C addserver -m :9993 -S :9990
-C removeserver -m :9993 -S :9990
-C addsever -m :9993 -S :9990
-C clientcommand -S :9990
-C clientcommand -m beer
-C clientcommand -m beer -S :9990 -p 1
-C addserver -m x -S :9990
-c x -p 1
-c :1,:1 -p 1
-p :1 --data-dir d --insecure --http :2
-p :1 --election-timeout 1ms
-p :1 --election-timeout 61s
log append beer
log append
log append --file -
log append beer --file f
log append beer --endpoints :1,:2 --timeout 1m30s
log append beer --timeout 0s
log append beer --timeout 9223372036854775807s
log count
log print --endpoints x
member list
member
member add :9993
member add x
member remove n3
member remove :9993
member remove n18446744073709551616
member move-leader
member move-leader n2
member move-leader x
status
status --watch
status --watch 0.5
status --watch nan
status --watch inf
status --watch 1e300
log stat d
log dump d --from 3 --to 2
log dump d --from 18446744073709551616
log dump d --blocks
log verify
log verify d
dev
dev -n 0
dev -n 8
dev -n 256
dev ls
dev kill leader
dev kill n2
dev restart x
dev logs :1 --dir d
dev add
dev -n 3 ls
help --completions bash
help --completions x
help --man
help --man d
-S :1 log append beer
log append beer -o json
-o xml status
--output= status
verify d
raft
help
help backup restore
version
snapshot save d f
--
- -
-p -p";

/// Valid and invalid durations.
const VALUES: &str = "
 
5s
300ms
1m30s
0s
-5s
+5s
5
0.5
1e3
nan
inf
-0
0.05s
5 s
1h 30m
PT5S
5us
5ns
0.1ns
366d
1y
8784h
8785h
9223372036854775807s
9223372036854775808s
99999999999999999999999999s
5s ago
\u{665}s
5\u{b5}s
1e-300
1e300
50ms
49ms
60s
61s
86400
86401
0.1
0.09
1";

/// Members, servers, and lists of addresses.
const NAMES: &str = "
n
n3
n0
n-1
n+3
n18446744073709551615
n18446744073709551616
leader
Leader
:9990
host:9990
[::1]:9990
n3:9990
:1,:2
:1,:1
:1,
,
:1 , :2
a:1,A:1
x
n3,n4";

fn assert_has_message(problem: Option<Problem>) {
    let Some(problem) = problem else { return };
    assert!(!problem.what.trim().is_empty());
    assert!(problem.hint.is_none_or(|hint| !hint.trim().is_empty()));
}

#[test]
fn malformed_command_lines_give_an_error_message_and_no_panic() {
    let mut lines = Vec::from_iter(LINES.lines().map(|line| line.as_bytes().to_vec()));
    lines.extend([b"log append \xff\xfe".into(), b"-C addserver -m \xff -S :1".into()]);
    lines.push(b"-p ".repeat(600));
    for line in lines {
        let words = line.split(|byte| *byte == b' ').map(|word| OsString::from_vec(word.to_vec()));
        let words = Vec::from_iter(words);
        let whole = || ["raft".into()].into_iter().chain(words.clone());
        let _format = Format::of_unparsed(whole());
        let is_help = |kind| matches!(kind, ErrorKind::DisplayHelp | ErrorKind::DisplayVersion);
        if !Cli::try_parse_from(whole()).is_err_and(|error| is_help(error.kind())) {
            assert_has_message(parse(&words).err());
        }
    }
}

/// An accepted duration must be small enough to add to a clock and to convert to milliseconds.
#[test]
fn accepted_durations_are_positive_and_at_most_a_year() {
    for text in VALUES.lines() {
        for parse in [duration, election_timeout, parse_interval] {
            match parse(text) {
                Ok(time) => assert!(!time.is_zero() && time.as_secs() <= 366 * 86_400, "{text}"),
                Err(error) => assert!(!error.is_empty(), "{text}"),
            }
        }
    }
}

#[test]
fn malformed_names_and_address_lists_give_an_error_message() {
    for text in NAMES.lines() {
        assert_has_message(parse_member(text).err());
        assert_has_message(ServerName::parse(text).err());
        if let Ok(list) = addresses(text) {
            let shown = Vec::from_iter(list.iter().map(Address::to_string));
            assert_eq!(addresses(&shown.join(",")), Ok(list));
        }
    }
}
