//! Tests of the tables behind `raft top`.

use raftwright_etcd_api::top::{ClientName, Group, Load, Prefix, Ranking, Size};

#[test]
fn a_prefix_has_up_to_four_levels_or_is_the_first_word() {
    let cases: [(&[u8], &str); 10] = [
        (b"/registry/pods/default/web", "/registry/pods/default/"),
        (b"a/b/c/d/e/f", "a/b/c/d/"),
        (b"user:17", "user:"),
        (b"order-17", "order-"),
        (b"key000017", "key"),
        (b"beer", "beer"),
        (b"17", ""),
        (b"\0", ""),
        ("größe/\u{202e}/a".as_bytes(), "größe/\\xe2\\x80\\xae/"),
        (b"\xff\n/a", "\\xff\\x0a/"),
    ];
    cases.iter().for_each(|(key, prefix)| assert_eq!(Prefix::of(key).prefix, *prefix));
}

#[test]
fn a_common_prefix_is_split_only_if_one_part_stands_out() {
    let largest = |bytes_of_a| {
        let mut sizes = Ranking::<Prefix, Size>::default();
        for (key, bytes) in [("/registry/pods/a/x", bytes_of_a), ("/registry/pods/b/x", 100)] {
            sizes.add_key(key.as_bytes(), &Size { keys: 1, bytes, history_bytes: 0 });
        }
        sizes.at_depth(None).rows()[0].0.prefix.clone()
    };
    assert_eq!(largest(150), "/registry/pods/");
    assert_eq!(largest(250), "/registry/pods/a/");
}

#[test]
fn a_full_table_keeps_the_total_and_the_sums_of_large_groups() {
    let (mut sizes, mut clients) = (Ranking::<Prefix, Size>::default(), Ranking::default());
    let (size, load) =
        (Size { keys: 1, bytes: 1, history_bytes: 0 }, Load { calls: 1, ..Load::default() });
    for number in 0..30_000_u32 {
        let keys = [
            format!("/registry/pods/ns{number}/a/b"),
            format!("{number}/x/y/z/"),
            format!("a{number}/"),
        ];
        keys.iter().for_each(|key| sizes.add_key(key.as_bytes(), &size));
        clients.add(&ClientName::new("noisy", [10, 0, 0, 1].into(), &number.to_be_bytes()), &load);
        clients.add(&ClientName::new("many", number.to_be_bytes().into(), b"a"), &load);
    }
    assert!(sizes.rows().len() <= 256 && clients.rows().len() <= 256);
    assert_eq!((sizes.total().keys, clients.total().calls), (90_000, 60_000));
    let grouped = sizes.at_depth(None);
    let pods = grouped.rows().into_iter().find(|(prefix, _)| prefix.prefix == "/registry/pods/");
    assert_eq!(pods.map(|(_, size)| size.keys), Some(30_000));
    let noisy = ClientName::new("noisy", [10, 0, 0, 1].into(), b"");
    let within = clients.rows().into_iter().filter(|(client, _)| noisy.contains(client));
    assert_eq!(within.map(|(_, load)| load.calls).sum::<u64>(), 30_000);
}

#[test]
fn keys_with_one_prefix_share_a_row_even_if_it_is_not_printable() {
    let mut sizes = Ranking::<Prefix, Size>::default();
    for key in [&b"\xff/a"[..], b"\xff/b", b"\xff/c", b"/x/a", b"/x/b", b"/x"] {
        sizes.add_key(key, &Size { keys: 1, bytes: 1, history_bytes: 0 });
    }
    let rows: Vec<_> =
        sizes.rows().into_iter().map(|(it, size)| (&*it.prefix, size.keys)).collect();
    assert_eq!(rows, [("\\xff/", 3), ("/x/", 2), ("/x", 1)]);
}

#[test]
fn equal_calls_give_equal_tables() {
    let json = || {
        let mut sum = Ranking::<Prefix, Load>::default();
        for member in 0..3 {
            let mut table = Ranking::default();
            for number in 0..500 {
                table.add_key(
                    format!("/{number}/{member}/").as_bytes(),
                    &Load { calls: 1, ..Load::default() },
                );
            }
            sum.merge(&table);
        }
        serde_json::to_string(&sum).unwrap()
    };
    assert_eq!(json(), json());
}
