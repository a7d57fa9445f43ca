//! Tests the encoding of log entry payloads.

use std::time::Duration;

use bytes::Bytes;
use raftwright_log::Kind;
use raftwright_protocol::format::FormatChange;
use raftwright_protocol::payload::{CommandKey, EntryTime, Payload};
use raftwright_protocol::session::SessionPosition;
use raftwright_protocol::users::AdminCommand;
use raftwright_protocol::wire::encode_admin_command;
use raftwright_protocol::{ClientId, IdempotencyKey, Reason, RequestName, UserId};

fn decode(kind: Kind, payload: &[u8]) -> Result<Payload, String> {
    Payload::decode(kind, &Bytes::copy_from_slice(payload))
}

#[test]
fn every_kind_of_payload_is_decoded() {
    let bytes = Bytes::from_static(b"beer");
    let position = SessionPosition { session: 3, sequence: 1, lowest_unacknowledged: 1 };
    let command_of = |user, time| {
        let bytes = bytes.clone();
        Payload::Command {
            position: Some(position),
            time,
            user,
            address: None,
            certificate: None,
            key: None,
            bytes,
        }
    };
    let timed = [[3_u64, 1, 1, 70, 80].map(u64::to_le_bytes).concat(), b"beer".to_vec()];
    let time = EntryTime { cluster_ms: 70, date_ms: 80 };
    assert_eq!(decode(Kind::COMMAND, &timed.concat()), Ok(command_of(UserId::ROOT, time)));
    let numbers = [3_u64, 1, 1, 70, 80].map(u64::to_le_bytes).concat();
    let header = [&numbers[..], &9_u128.to_le_bytes()].concat();
    let of_user = [&header[..], b"beer"].concat();
    let user = UserId::of_number(9);
    assert_eq!(decode(Kind::USER_COMMAND, &of_user), Ok(command_of(user, time)));
    let command = AdminCommand::RemoveUser { name: "alice".into() };
    let admin = [&header[..], &encode_admin_command(&command)].concat();
    let admin_payload = Payload::Admin { position: Some(position), time, user, command };
    assert_eq!(decode(Kind::ADMIN, &admin), Ok(admin_payload));
    let alone = [70_u64, 80].map(u64::to_le_bytes).concat();
    assert_eq!(decode(Kind::TIME, &alone), Ok(Payload::Time(time)));
    assert_eq!(decode(Kind::NOOP, b""), Ok(Payload::Noop));
    let owner = ClientId::default();
    assert_eq!(decode(Kind::SESSION, &[1]), Ok(Payload::Register { one_shot: true, owner }));
    let owned = [&[4][..], &7_u128.to_le_bytes()].concat();
    let register = Payload::Register { one_shot: false, owner: ClientId(7) };
    assert_eq!(decode(Kind::SESSION, &owned), Ok(register));
    let end = [&[2][..], &9_u64.to_le_bytes()].concat();
    assert_eq!(decode(Kind::SESSION, &end), Ok(Payload::EndSession { session: 9 }));
    let withdraw = [&[3][..], &9_u64.to_le_bytes(), &2_u64.to_le_bytes()].concat();
    let request = RequestName { session: 9, sequence: 2 };
    assert_eq!(decode(Kind::SESSION, &withdraw), Ok(Payload::Withdraw(request)));
}

#[test]
fn commands_with_an_idempotency_key() {
    let key = IdempotencyKey::new("order-17", Duration::from_secs(60)).expect("a valid key");
    let numbers = [3_u64, 1, 1, 70, 80].map(u64::to_le_bytes).concat();
    let header =
        [&numbers[..], &[0; 16], &key.hash(), &60_000_u32.to_le_bytes(), &[7; 16]].concat();
    let expected = CommandKey { key, command_hash: [7; 16], table_bytes_max: 64 << 20 };
    assert_eq!(header[56..], expected.encode());

    let decoded = decode(Kind::KEYED_COMMAND, &[&header[..], b"beer"].concat());
    let Ok(Payload::Command { key, bytes, .. }) = decoded else { panic!("{decoded:?}") };
    assert_eq!((key, bytes), (Some(expected), "beer".into()));

    let rejected = [&header[..], br#"{"full":{"what":"no room"}}"#].concat();
    let decoded = decode(Kind::REJECTED_COMMAND, &rejected);
    let Ok(Payload::RejectedCommand { key, reason, .. }) = decoded else { panic!("{decoded:?}") };
    assert_eq!((key, reason), (expected, Reason::Full { what: "no room".into() }));

    let key = IdempotencyKey::new("order-17", IdempotencyKey::RETENTION_MAX).expect("a valid key");
    for table_bytes_max in (0..32).map(|power| 1 << power) {
        let expected = CommandKey { key, table_bytes_max, ..expected };
        let decoded = decode(Kind::KEYED_COMMAND, &[&header[..56], &expected.encode()].concat());
        let Ok(Payload::Command { key, .. }) = decoded else { panic!("{decoded:?}") };
        assert_eq!(key, Some(expected));
    }
}

#[test]
fn commands_with_an_address_and_with_or_without_a_key() {
    let key = IdempotencyKey::new("order-17", Duration::from_secs(60)).expect("a valid key");
    let key = CommandKey { key, command_hash: [7; 16], table_bytes_max: 64 << 20 };
    let header = [&[3_u64, 1, 1, 70, 80].map(u64::to_le_bytes).concat()[..], &[0; 16]].concat();
    let (four, six) = ([10, 0, 0, 5], [9; 16]);
    for (rest, expected) in [
        ([&[4], &four[..]].concat(), (Some(four.into()), None)),
        ([&[128 + 16], &six[..], &key.encode()].concat(), (Some(six.into()), Some(key))),
    ] {
        let decoded = decode(Kind::ADDRESSED_COMMAND, &[&header[..], &rest, b"beer"].concat());
        let Ok(Payload::Command { address, key, bytes, .. }) = decoded else {
            panic!("{decoded:?}")
        };
        assert_eq!(((address, key), bytes), (expected, "beer".into()));
    }
    assert!(decode(Kind::ADDRESSED_COMMAND, &[&header[..], &[5; 9]].concat()).is_err());
}

#[test]
fn commands_with_the_name_of_a_certificate() {
    let header = [&[3_u64, 1, 1, 70, 80].map(u64::to_le_bytes).concat()[..], &[0; 16]].concat();
    let with = |rest: &[u8]| {
        decode(Kind::ADDRESSED_COMMAND, &[&header[..], &[64 + 4, 10, 0, 0, 5], rest].concat())
    };
    let Ok(Payload::Command { certificate: Some(name), bytes, .. }) = with(b"\x03apibeer") else {
        panic!("no name")
    };
    assert_eq!((name.as_str(), bytes), ("api", "beer".into()));
    for invalid in [&b""[..], b"\x00beer", b"\x09api", b"\x01\xffbeer", &[65; 99]] {
        assert!(with(invalid).is_err(), "{invalid:?}");
    }
}

#[test]
fn unknown_payloads_are_named_in_the_error() {
    let cases = [
        (Kind::COMMAND, &[0; 39][..], "a command with an incomplete or invalid header"),
        (Kind::USER_COMMAND, &[0; 55], "a command with an incomplete or invalid header"),
        (Kind::KEYED_COMMAND, &[0; 92], "a command with an incomplete or invalid header"),
        (Kind::REJECTED_COMMAND, &[1; 92], "a rejected command with an unrecognized layout"),
        (Kind::ADMIN, &[0; 56], "a change to users and roles with an unrecognized layout"),
        (Kind::TIME, &[0; 17], "a time entry with an unrecognized layout"),
        (Kind::SESSION, &[], "a session entry with an unrecognized layout"),
        (Kind::SESSION, &[2, 0], "a session entry with an unrecognized layout"),
        (Kind::SESSION, &[3; 16], "a session entry with an unrecognized layout"),
        (Kind::SESSION, &[4], "a session entry with an unrecognized layout"),
        (Kind(9), &[], "an entry of kind 9"),
    ];
    for (kind, payload, what) in cases {
        assert_eq!(decode(kind, payload), Err(what.into()), "{payload:?}");
    }
    assert!(decode(Kind::MEMBERSHIP, b"").is_err());
}

#[test]
fn a_format_change_is_decoded_again() {
    let change = FormatChange { version: 3, program: "0.3.0".into() };
    assert_eq!(FormatChange::decode(&change.encode()), Some(change));
    for wrong in [&b""[..], b"abc", b"\x03\0\0\0a b", b"\x03\0\0\0\xff", &[b'a'; 69]] {
        assert_eq!(FormatChange::decode(wrong), None, "{wrong:?}");
    }
}
