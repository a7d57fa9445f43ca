//! Tests of table and JSON output, of exit codes, and of the file that lists the servers of a local
//! cluster.

use std::ffi::OsString;
use std::fs;

use raftwright::Address;
use raftwright_cli::exit::Exit;
use raftwright_cli::local_cluster::{remove_socket_and_endpoints, write_endpoints_file};
use raftwright_cli::output::{Format, Table, insert_text_and_base64};
use raftwright_cli::values::addresses;
use serde_json::json;

#[test]
fn a_table_is_aligned() {
    let mut table = Table::new(&["id", "address", "match"]);
    table.add_row(vec!["n1".into(), ":9990".into(), "7".into()]);
    table.add_row(vec!["n12".into(), "host:9991".into(), "-".into()]);
    table.add_row(vec!["n13".into(), "ü:1".into(), "123456".into()]);
    let text = anstream::adapter::strip_str(&table.format_aligned()).to_string();
    let lines: Vec<&str> = text.lines().collect();
    assert_eq!(
        lines,
        [
            "id   address     match",
            "n1   :9990           7",
            "n12  host:9991       -",
            "n13  ü:1        123456",
        ]
    );
}

#[test]
fn bytes_are_output_as_lossy_text_and_as_base64() {
    let mut object = json!({});
    insert_text_and_base64("text", b"a\xff", &mut object);
    assert_eq!(object, json!({ "text": "a\u{fffd}", "text_base64": "Yf8=" }));
}

#[test]
fn the_output_format_is_found_in_an_invalid_command_line() {
    let format = |line: &str| Format::of_unparsed(line.split(' ').map(OsString::from));
    assert_eq!(format("raft apend x -o json"), Some(Format::Json));
    assert_eq!(format("raft apend x --output=jsonl"), Some(Format::Jsonl));
    assert_eq!(format("raft apend -ojson"), Some(Format::Json));
    assert_eq!(format("raft apend -o=plain"), Some(Format::Plain));
    assert_eq!(format("raft apend json"), None);
    assert_eq!(format("raft apend -o"), None);
}

#[test]
fn exit_codes_never_change() {
    let numbers = [
        (Exit::Rejected, 1),
        (Exit::Usage, 2),
        (Exit::NotFound, 3),
        (Exit::NotSent, 4),
        (Exit::Unknown, 5),
        (Exit::Denied, 6),
        (Exit::Corrupt, 7),
        (Exit::Io, 8),
        (Exit::Locked, 9),
        (Exit::Identity, 10),
        (Exit::UnknownFormat, 11),
        (Exit::DataLost, 12),
        (Exit::Interrupted, 130),
    ];
    for (exit, number) in numbers {
        assert_eq!(exit.code(), number, "{exit:?}");
        assert_eq!(Exit::of_code(number.into()), Some(exit));
    }
    assert_eq!((0..256).filter_map(Exit::of_code).count(), numbers.len());
}

#[test]
fn the_endpoints_file_is_replaced_and_is_removed_with_its_socket() {
    let dir = tempfile::tempdir().expect("a directory");
    let socket = dir.path().join("7.sock");
    for servers in [vec![Address::local(1)], vec![Address::local(1), Address::local(2)]] {
        write_endpoints_file(&socket, &servers).expect("written");
        let text = fs::read_to_string(dir.path().join("7.servers")).expect("read");
        assert_eq!(addresses(text.trim()), Ok(servers));
    }
    remove_socket_and_endpoints(&socket);
    assert_eq!(fs::read_dir(dir.path()).expect("listed").count(), 0);
}
