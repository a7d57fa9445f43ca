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
fn a_permission_covers_only_its_own_scope() {
    let (key, prefix) = (Scope::key, Scope::prefix);
    let read = |scope| Permission { scope, read: true, write: false };
    let role = Permissions::from_iter([prefix(b"/app/"), key(b"beer"), Scope::Log].map(read));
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
    let granted = [keys("m", ""), keys("a", "f"), keys("c", "k"), keys("k", "m"), keys("", "b")];
    let first =
        |count| granted.iter().take(count).cloned().map(permission).collect::<Permissions>();
    assert!(first(3).allow(Access::Write, &keys("b", "k")));
    assert!(!first(3).allow(Access::Write, &keys("b", "l")), "k is missing");
    assert!(first(4).allow(Access::Write, &keys("b", "")));
    assert!(!first(4).allow(Access::Write, &Scope::all_keys()), "the keys below a are missing");
    assert!(first(5).allow(Access::Write, &Scope::all_keys()));
    assert_eq!(first(3).scopes(Access::Read), [keys("a", "k"), keys("m", "")]);
}

#[test]
fn a_range_needs_permission_for_each_key_and_for_its_start() {
    // The end 4 stands for an unbounded range.
    let scope =
        |(from, end): (u8, u8)| Scope::Keys(vec![from].into(), (end < 4).then(|| vec![end].into()));
    let ranges = || (0..4).flat_map(|from| (0..5).map(move |end| (from, end)));
    for granted in ranges().flat_map(|one| ranges().map(move |other| [one, other])) {
        let read = |range| Permission { scope: scope(range), read: true, write: false };
        let user = Permissions::from_iter(granted.map(read));
        let has = |key: u8| granted.iter().any(|(from, end)| (*from..*end).contains(&key));
        for (from, end) in ranges() {
            let is_allowed = user.allow(Access::Read, &scope((from, end)));
            assert_eq!(is_allowed, has(from) && (from..end).all(has), "{granted:?} {from} {end}");
        }
    }
}

#[test]
fn scopes_are_formatted_unambiguously() {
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
