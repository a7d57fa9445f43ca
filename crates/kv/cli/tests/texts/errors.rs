//! Golden tests of all error messages of the binary. The messages are collected in one file,
//! `errors.txt`, so that a changed message can be compared with the others.
//!
//! Regenerate the file with `UPDATE_GOLDENFILES=1 cargo test -p raftwright-cli errors`.

use std::fmt::Write;
use std::{fs, io};

use raftwright::{Failure, FailureClass};
use raftwright_cli::Route;
use raftwright_cli::errors::{Problem, READ};
use raftwright_cli::exit::Exit;
use raftwright_cli::output::with_format_version;
use raftwright_protocol::client_core::ClientError;
use raftwright_protocol::{
    Address, Index, InitObstacle, Outcome, Reason, RequestName, RequestToken,
};
use raftwright_store::Store;
use serde_json::json;

const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/texts/errors.txt");
const ENDPOINTS: &str = ":9990,:9991";

/// Returns one example of each reason for which a server rejects a request. If a new variant is
/// missing, clippy warns about the match in [`has_example`].
fn reasons() -> Vec<Reason> {
    let address = || ":9993".to_owned();
    let reasons = vec![
        Reason::NoLeader,
        Reason::NotLeader { leader: Some(":9991".into()) },
        Reason::NotLeader { leader: None },
        Reason::LeaderLost,
        Reason::Busy { what: "1024 requests".into() },
        Reason::DiskFull,
        Reason::Full {
            what: "the text log is full: it has 8 bytes of at most 9, and this takes 7".into(),
        },
        Reason::TooLarge { limit: 16_777_216, size: 16_777_217 },
        Reason::SessionExpired { session: 7 },
        Reason::AnswerForgotten { session: 7, sequence: 1 },
        Reason::Withdrawn { at: Index(7) },
        Reason::IdempotencyKeyReused { at: Index(7) },
        Reason::IdempotencyKeysFull { limit: 67_108_864 },
        Reason::OtherClient { session: 7 },
        Reason::Diverged { at: Index(7) },
        Reason::StatesDiffer { at: Index(7) },
        Reason::FilesLost,
        Reason::CannotApply { what: "its disk is full".into() },
        Reason::OtherStateMachine { name: "counter".into() },
        Reason::ChangeInProgress,
        Reason::LeaderNotReady,
        Reason::HandingOver { to: ":9991".into() },
        Reason::NoNewQuorum { down: vec![":9991".into(), ":9992".into()] },
        Reason::NotMember { address: address() },
        Reason::NotVoter { address: address() },
        Reason::LastMember,
        Reason::AddressTaken { address: address() },
        Reason::HasData { address: address() },
        Reason::denied("user bob may not use this server"),
        Reason::Unreachable { address: address(), error: "connection refused".into() },
        Reason::HostlessCluster { address: "host:9993".into() },
        Reason::Removed { at: Index(7) },
        Reason::NotReady,
        Reason::CannotInit(InitObstacle::HasCluster),
        Reason::CannotInit(InitObstacle::Claimed { by: address() }),
        Reason::Invalid("the request has no sequence number".into()),
        Reason::ShuttingDown,
    ];
    reasons.iter().for_each(has_example);
    reasons
}

/// Lists the reasons that have an example in [`reasons`].
#[warn(clippy::wildcard_enum_match_arm)]
const fn has_example(reason: &Reason) {
    match reason {
        Reason::NoLeader
        | Reason::NotLeader { .. }
        | Reason::LeaderLost
        | Reason::Busy { .. }
        | Reason::DiskFull
        | Reason::Full { .. }
        | Reason::TooLarge { .. }
        | Reason::SessionExpired { .. }
        | Reason::AnswerForgotten { .. }
        | Reason::Withdrawn { .. }
        | Reason::IdempotencyKeyReused { .. }
        | Reason::IdempotencyKeysFull { .. }
        | Reason::OtherClient { .. }
        | Reason::Diverged { .. }
        | Reason::StatesDiffer { .. }
        | Reason::FilesLost
        | Reason::CannotApply { .. }
        | Reason::OtherStateMachine { .. }
        | Reason::ChangeInProgress
        | Reason::LeaderNotReady
        | Reason::HandingOver { .. }
        | Reason::NoNewQuorum { .. }
        | Reason::NotMember { .. }
        | Reason::NotVoter { .. }
        | Reason::LastMember
        | Reason::AddressTaken { .. }
        | Reason::HasData { .. }
        | Reason::Denied { .. }
        | Reason::Unreachable { .. }
        | Reason::HostlessCluster { .. }
        | Reason::Removed { .. }
        | Reason::NotReady
        | Reason::CannotInit(_)
        | Reason::Invalid(_)
        | Reason::ShuttingDown => {}
        _ => panic!("a reason has no example"),
    }
}

/// Returns a client error with the text that the library gives it.
fn error(outcome: Outcome, reason: Option<Reason>) -> ClientError {
    let what = match (&reason, outcome) {
        (Some(reason), Outcome::NotSent) => format!("no success within 5 s: {reason}"),
        (Some(reason), _) => reason.to_string(),
        (None, Outcome::NotSent) => {
            "no server was reached within 5 s: :9990: connection refused".into()
        }
        (None, Outcome::NotApplied) => "no answer within 5 s".into(),
        (None, Outcome::Unknown | Outcome::Applied) => "the connection was lost".into(),
    };
    ClientError::new(outcome, reason, what)
}

fn all_reasons() -> Vec<Option<Reason>> {
    std::iter::once(None).chain(reasons().into_iter().map(Some)).collect()
}

const CONCLUSIONS: [Outcome; 3] = [Outcome::NotApplied, Outcome::NotSent, Outcome::Unknown];

/// Returns one server failure of each class, and of each kind of error that has its own hint.
fn failures() -> Vec<Failure> {
    let classes = [
        FailureClass::Usage,
        FailureClass::Exposed,
        FailureClass::Address(io::ErrorKind::AddrInUse),
        FailureClass::Address(io::ErrorKind::AddrNotAvailable),
        FailureClass::Address(io::ErrorKind::PermissionDenied),
        FailureClass::Address(io::ErrorKind::Other),
        FailureClass::Corrupt,
        FailureClass::Directory,
        FailureClass::Disk,
        FailureClass::Locked,
        FailureClass::Identity,
        FailureClass::OtherStateMachine,
        FailureClass::UnknownFormat,
        FailureClass::StateMachine,
        FailureClass::SecretFile,
        FailureClass::JoinToken,
        FailureClass::OtherSecret,
        FailureClass::Panicked,
    ];
    classes.map(|class| Failure::new(class, "it failed")).into()
}

fn of_server(failure: &Failure, others: &[&str]) -> Problem {
    let address = |text: &str| text.parse::<Address>().expect("an address");
    let others: Vec<Address> = others.iter().copied().map(address).collect();
    Problem::of_server(failure, &address(":9992"), &others, &Route::default())
}

fn table() -> String {
    let mut table = String::new();
    let mut add = |title: String, problem: &Problem| {
        let Problem { exit, what, hint, .. } = problem;
        let object = problem.object();
        let outcome = object["error"]["outcome"].as_str().expect("it was a request, or a server");
        writeln!(table, "{title}: exit {}, {outcome}\n  error: {what}", exit.code())
            .expect("a string takes all");
        writeln!(table, "  hint: {}", hint.as_deref().unwrap_or("none")).expect("as above");
    };
    for conclusion in CONCLUSIONS {
        for reason in all_reasons() {
            let title = format!("append, {conclusion}, {reason:?}");
            let problem = Problem::of_request(
                &error(conclusion, reason),
                "appended",
                ENDPOINTS,
                &Route::default(),
            );
            add(title, &problem);
        }
    }
    for reason in all_reasons() {
        let title = format!("read, {reason:?}");
        add(
            title,
            &Problem::of_request(
                &error(Outcome::NotApplied, reason),
                READ,
                ENDPOINTS,
                &Route::default(),
            ),
        );
    }
    for failure in failures() {
        add(format!("server, {:?}", failure.class), &of_server(&failure, &[":9990"]));
    }
    let corrupt = Failure::new(FailureClass::Corrupt, "it failed");
    add("server, Corrupt, no other members".into(), &of_server(&corrupt, &[]));
    table
}

#[test]
fn all_errors_match_the_golden_file() {
    let found = table();
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(GOLDEN, &found).expect("the golden file is written");
    }
    let golden = fs::read_to_string(GOLDEN).expect("the golden file is read");
    for (found, golden) in found.lines().zip(golden.lines()) {
        assert_eq!(found, golden);
    }
    assert_eq!(found.lines().count(), golden.lines().count());
}

#[test]
fn every_error_has_a_one_line_message_and_a_distinct_hint() {
    let of = |conclusion, reason, action| {
        Problem::of_request(&error(conclusion, reason), action, ENDPOINTS, &Route::default())
    };
    let mut all: Vec<Problem> =
        failures().iter().map(|failure| of_server(failure, &[":9990"])).collect();
    for conclusion in CONCLUSIONS {
        let actions = ["appended", "added", "removed", "replaced", "handed over", READ];
        let problems = actions.iter().flat_map(|action| {
            all_reasons().into_iter().map(move |reason| of(conclusion, reason, action))
        });
        all.extend(problems);
    }
    for problem in all {
        let hint = problem.hint.as_deref().unwrap_or_default();
        assert!(!hint.is_empty() && !problem.what.is_empty(), "{problem:?}");
        assert!(!problem.what.contains('\n') && !hint.contains('\n'), "{problem:?}");
        assert!(!problem.what.contains(hint), "{problem:?}");
    }
}

#[test]
fn the_exit_code_follows_the_outcome_of_the_request() {
    for reason in all_reasons() {
        let code = |conclusion| {
            let error = error(conclusion, reason.clone());
            Problem::of_request(&error, "appended", ENDPOINTS, &Route::default()).exit.code()
        };
        let (not_applied, not_sent) = match reason {
            Some(Reason::NotMember { .. }) => (3, 4),
            Some(Reason::Denied { .. }) => (6, 6),
            Some(Reason::OtherStateMachine { .. } | Reason::Invalid(_)) => (1, 1),
            _ => (1, 4),
        };
        assert_eq!(code(Outcome::NotApplied), not_applied, "{reason:?}");
        assert_eq!(code(Outcome::NotSent), not_sent, "{reason:?}");
        // An unknown outcome stays unknown, even if a later attempt is rejected.
        assert_eq!(code(Outcome::Unknown), 5, "{reason:?}");
    }
}

#[test]
fn an_unknown_outcome_is_never_reported_as_a_rejection() {
    for reason in all_reasons() {
        let error = error(Outcome::Unknown, reason);
        let problem = Problem::of_request(&error, "appended", ENDPOINTS, &Route::default());
        let hint = "it may have been appended, or may still be; check before you retry";
        assert_eq!(problem.hint.as_deref(), Some(hint));
        assert!(problem.what.starts_with("outcome unknown: "), "{}", problem.what);
    }
}

#[test]
fn the_hint_for_an_unknown_outcome_contains_the_request_name() {
    let name = RequestName { session: 17, sequence: 1 };
    let request = Some(Box::new(RequestToken { name, secret: 0 }));
    let error =
        raftwright_protocol::fill!(ClientError { request, ..error(Outcome::Unknown, None) });
    let problem = Problem::of_request(&error, "appended", ENDPOINTS, &Route::default());
    let hint = "it may have been appended, or may still be; to find out, run: raft log result 17/1 \
                --endpoints ':9990,:9991'";
    assert_eq!(problem.hint.as_deref(), Some(hint));
    assert_eq!(problem.object()["error"]["request"], "17/1");
}

#[test]
fn errors_are_formatted_as_json() {
    let error = error(Outcome::Unknown, Some(Reason::LeaderLost));
    let problem = Problem::of_request(&error, "appended", ENDPOINTS, &Route::default());
    assert_eq!(
        with_format_version(problem.object()).to_string(),
        "{\"error\":{\"exit\":5,\"hint\":\"it may have been appended, or may still be; check \
         before you retry\",\"outcome\":\"unknown\",\"request\":null,\"what\":\"outcome unknown: the \
         leader was lost while the request was in progress\"},\"v\":1}"
    );
    let plain = Problem::usage("wrong").object();
    assert_eq!(
        plain,
        json!({ "error": {
            "what": "wrong", "hint": null, "outcome": "nothing_sent", "request": null, "exit": 2,
        }})
    );
}

/// Hints must not depend on the text of an error, because a path may contain anything.
#[test]
fn a_directory_with_any_name_has_the_right_error_and_hint() {
    let temp = tempfile::tempdir().expect("a temporary directory");
    let dir = temp.path().join("data; old");
    let member = dir.join("member");
    fs::create_dir_all(&member).expect("a directory");
    fs::write(member.join("wal"), "a file").expect("a file");
    let node = raftwright::node(&dir).listen(":9992".parse().expect("an address"));
    let failure = node.start_with(Store::default).expect_err("a refusal");
    let problem = of_server(&failure, &[]);
    let what =
        format!("{}: has no NODE file, but contains unrecognized files (wal)", member.display());
    assert_eq!((problem.exit, problem.what), (Exit::Identity, what));
    let hint = "nothing was changed; use an empty directory with --data-dir, or restore the \
                directory's original files";
    assert_eq!(problem.hint.as_deref(), Some(hint));
}
