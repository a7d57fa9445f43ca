//! Tests request names, and the messages and codes of rejections.

use raftwright_protocol::{Index, InitObstacle, Reason, Rejection, RequestName, RequestToken};

/// Returns a sample of each rejection reason, with its code. The codes must never change, because
/// programs read them from the JSON output.
fn reasons() -> [(Reason, &'static str); 35] {
    let text = || String::from(":9990");
    [
        (Reason::NoLeader, "no_leader"),
        (Reason::NotLeader { leader: Some(text()) }, "not_leader"),
        (Reason::NotLeader { leader: None }, "not_leader"),
        (Reason::LeaderLost, "leader_lost"),
        (Reason::Busy { what: "1024 requests".into() }, "busy"),
        (Reason::DiskFull, "disk_full"),
        (Reason::Full { what: "the map is full: 9 bytes, at most 8".into() }, "full"),
        (Reason::TooLarge { limit: 1, size: 2 }, "too_large"),
        (Reason::SessionExpired { session: 7 }, "session_expired"),
        (Reason::AnswerForgotten { session: 7, sequence: 1 }, "answer_forgotten"),
        (Reason::Withdrawn { at: Index(7) }, "withdrawn"),
        (Reason::IdempotencyKeyReused { at: Index(7) }, "idempotency_key_reused"),
        (Reason::IdempotencyKeysFull { limit: 7 }, "idempotency_keys_full"),
        (Reason::OtherClient { session: 7 }, "other_client"),
        (Reason::Diverged { at: Index(7) }, "diverged"),
        (Reason::OtherStateMachine { name: text() }, "other_state_machine"),
        (Reason::ChangeInProgress, "change_in_progress"),
        (Reason::LeaderNotReady, "leader_not_ready"),
        (Reason::HandingOver { to: text() }, "handing_over"),
        (Reason::NoNewQuorum { down: vec![text()] }, "no_new_quorum"),
        (Reason::NotMember { address: text() }, "not_member"),
        (Reason::NotVoter { address: text() }, "not_voter"),
        (Reason::LastMember, "last_member"),
        (Reason::AddressTaken { address: text() }, "address_taken"),
        (Reason::HasData { address: text() }, "has_data"),
        (Reason::denied("user bob may not use it"), "denied"),
        (Reason::Unreachable { address: text(), error: "refused".into() }, "unreachable"),
        (Reason::HostlessCluster { address: text() }, "hostless_cluster"),
        (Reason::Removed { at: Index(7) }, "removed"),
        (Reason::NotReady, "not_ready"),
        (Reason::CannotInit(InitObstacle::Claimed { by: text() }), "cannot_init"),
        (Reason::Invalid("no sequence".into()), "invalid"),
        (Reason::ShuttingDown, "shutting_down"),
        (Reason::FilesLost, "files_lost"),
        (Reason::CannotApply { what: String::new() }, "cannot_apply"),
    ]
}

#[test]
fn every_reason_has_a_text_of_one_line() {
    for (reason, _) in reasons() {
        let shown = reason.to_string();
        assert!(shown.len() > 8 && !shown.contains('\n') && !shown.contains("  "), "{shown}");
    }
}

#[test]
fn the_codes_never_change() {
    for (reason, code) in reasons() {
        assert_eq!(reason.code(), code, "{reason:?}");
    }
}

#[test]
fn a_rejection_begins_with_the_outcome() {
    assert_eq!(
        Rejection::not_applied(Reason::TooLarge { limit: 10, size: 11 }).to_string(),
        "not applied: the message size of 11 bytes exceeds the limit of 10 bytes"
    );
    assert!(Rejection::unknown(Reason::LeaderLost).to_string().starts_with("outcome unknown: "));
}

#[test]
fn request_names_are_parsed_and_formatted() {
    assert_eq!("17/1".parse(), Ok(RequestName { session: 17, sequence: 1 }));
    assert_eq!(RequestName { session: 17, sequence: 1 }.to_string(), "17/1");
    for wrong in ["", "17", "17/", "/1", "17/1/1", "-1/1", "n3"] {
        assert!(wrong.parse::<RequestName>().is_err(), "{wrong}");
    }
}

#[test]
fn request_tokens_are_parsed_and_formatted() {
    let name = RequestName { session: 17, sequence: 1 };
    for secret in [0, 1, u128::MAX] {
        let token = RequestToken { name, secret };
        assert_eq!(token.to_string().parse(), Ok(token));
    }
    assert_eq!(RequestToken { name, secret: 0 }.to_string(), "17/1");
    for wrong in ["", "17", "17/1/", "17/1/2", "17/1/2/3"] {
        assert!(wrong.parse::<RequestToken>().is_err(), "{wrong}");
    }
}
