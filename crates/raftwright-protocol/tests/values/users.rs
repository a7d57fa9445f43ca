//! Tests users and permissions, and their encoding.

use bytes::Bytes;
use raftwright_protocol::fill;
use raftwright_protocol::users::{
    Access, AdminCommand, Permission, Permissions, Scope, User, UserId,
};
use raftwright_protocol::wire::{
    ADMIN_COMMAND_BYTES_MAX, decode_admin_command, decode_users, encode_admin_command, encode_users,
};

#[test]
fn a_permission_covers_its_data_alone() {
    let (key, prefix) = (Scope::key, Scope::prefix);
    let read = |scope| Permission { scope, read: true, write: false };
    let role = Permissions([prefix(b"/app/"), key(b"beer"), Scope::Log].map(read).into());
    let reads = |scope: &Scope| role.allow(Access::Read, scope);
    for allowed in [prefix(b"/app/"), key(b"/app/a"), prefix(b"/app/a"), key(b"beer"), Scope::Log] {
        assert!(reads(&allowed), "{allowed}");
    }
    for denied in
        [prefix(b"/app"), key(b"/apq"), key(b"beers"), prefix(b"beer"), key(b"bee"), key(b"log")]
    {
        assert!(!reads(&denied), "{denied}");
    }
    assert!(!role.allow(Access::Write, &Scope::Log) && !reads(&Scope::all_keys()));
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
    for (scope, text) in [
        (Scope::Log, "log"),
        (Scope::all_keys(), "*"),
        (Scope::prefix(b"/app/"), "/app/*"),
        (Scope::key(b"beer"), "beer"),
        (Scope::key(b"log"), "key:log"),
        (Scope::key(b"a*"), "key:a*"),
        (Scope::key(b"key:a"), "key:key:a"),
    ] {
        assert_eq!(scope.to_string(), text);
    }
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
