//! Tests users and permissions, and their encoding.

use bytes::Bytes;
use raftwright_protocol::fill;
use raftwright_protocol::users::{
    Access, AdminCommand, Permission, Permissions, Scope, User, UserId,
};
use raftwright_protocol::wire::{
    ADMIN_COMMAND_BYTES_MAX, decode_admin_command, decode_users, encode_admin_command, encode_users,
};

fn permissions(texts: &[&str]) -> Permissions {
    let permission = |text: &&str| Permission {
        scope: text.parse().expect("a scope"),
        read: true,
        write: false,
    };
    Permissions(texts.iter().map(permission).collect())
}

#[test]
fn a_permission_covers_its_data_alone() {
    let role = permissions(&["/app/*", "beer", "log"]);
    let reads = |scope: Scope| role.allow(Access::Read, &scope);
    for allowed in ["/app/*", "/app/a", "/app/a*", "beer", "log"] {
        assert!(reads(allowed.parse().unwrap()), "{allowed}");
    }
    for denied in ["*", "/app*", "/apq", "beers", "beer*", "bee", "key:log"] {
        assert!(!reads(denied.parse().unwrap()), "{denied}");
    }
    assert!(!role.allow(Access::Write, &Scope::Log) && !reads(Scope::all_keys()));
    assert!(!Permissions::default().allow(Access::Read, &Scope::key(b"a")));
}

#[test]
fn several_permissions_cover_a_range_together() {
    let keys = |from: &'static str, until: &'static str| {
        Scope::Keys(from.into(), (!until.is_empty()).then(|| until.into()))
    };
    let permission = |scope| Permission { scope, read: true, write: true };
    let mut role = Permissions(vec![
        permission(keys("m", "")),
        permission(keys("a", "f")),
        permission(keys("c", "k")),
    ]);
    assert!(role.allow(Access::Write, &keys("b", "k")));
    assert!(!role.allow(Access::Write, &keys("b", "l")), "k is missing");
    role.0.push(permission(keys("k", "m")));
    assert!(role.allow(Access::Write, &keys("b", "")));
    assert!(!role.allow(Access::Write, &Scope::all_keys()), "the keys below a are missing");
    role.0.push(permission(keys("", "b")));
    assert!(role.allow(Access::Write, &Scope::all_keys()));
}

#[test]
fn scopes_have_one_text() {
    for text in ["log", "*", "/app/*", "beer", "key:log", "key:a*", "key:key:a"] {
        assert_eq!(text.parse::<Scope>().unwrap().to_string(), text);
    }
    assert_eq!("key:beer".parse::<Scope>().unwrap().to_string(), "beer");
    assert!("".parse::<Scope>().is_err() && "key:".parse::<Scope>().is_err());
    assert_eq!(Scope::Keys("a".into(), Some("c".into())).to_string(), "a..c");
}

#[test]
fn ids_of_users_differ() {
    let certificate = UserId::of_certificate("alice");
    assert!(certificate != UserId::of_certificate("bob") && certificate.number().is_none());
    assert_eq!(UserId::of_number(7).number(), Some(7));
    assert!(UserId::ROOT.is_root() && !certificate.is_root());
}

#[test]
fn a_long_command_is_not_decoded() {
    let note = |bytes| encode_admin_command(&AdminCommand::Note("x".repeat(bytes)));
    assert!(decode_admin_command(&note(ADMIN_COMMAND_BYTES_MAX - 4)).is_some());
    assert!(decode_admin_command(&note(ADMIN_COMMAND_BYTES_MAX - 3)).is_none());
}

#[test]
fn users_without_passwords_need_no_fields_for_them() {
    let bytes = b"\x0a\x0c\x0a\x05alice\x12\x01r\x18\x09";
    let view = decode_users(&Bytes::from_static(bytes)).unwrap();
    let alice = fill!(User { number: 9, roles: ["r".into()].into(), password_hash: String::new() });
    assert_eq!(view.users, [("alice".into(), alice)].into());
    assert_eq!(view.auth_enabled_at, None);
    assert_eq!(&encode_users(&view)[..], bytes);
}
