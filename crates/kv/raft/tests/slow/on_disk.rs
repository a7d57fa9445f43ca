//! Tests of a store whose cache is so small that nearly all reads go to the disk.

use std::fs::{self, OpenOptions};
use std::io::{BufRead, Read};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use raftwright_testkit::e2e::etcd::{ask, open};
use raftwright_testkit::e2e::health::{get, metric};
use raftwright_testkit::e2e::http2::{Http2, RST_STREAM, field};
use raftwright_testkit::e2e::leases::{start, wait_until};
use raftwright_testkit::e2e::logins::save;
use raftwright_testkit::e2e::{Cluster, Ended, raft, run, shell};

pub(crate) type Pairs = Vec<(String, String)>;

pub(crate) fn on_disk(members: usize) -> Cluster {
    let mut cluster = Cluster::new(members);
    for server in &mut cluster.servers {
        server.add_arguments(&["--cache", "64KiB", "--client-memory", "16MiB"]);
        server.add_arguments(&["--history", "manual"]);
        // An election would fail a write that is in flight.
        server.set_election_timeout(if members == 1 { "100ms" } else { "1s" });
    }
    cluster
}

/// Returns key-value pairs whose values consist of `letter`, and are a little longer than `bytes`.
/// The lengths vary.
pub(crate) fn pairs(numbers: Range<usize>, letter: &str, bytes: usize) -> Pairs {
    let pair =
        |at| (format!("key/{at:05}"), format!("<{letter}{at}>") + &letter.repeat(bytes + at % 200));
    numbers.map(pair).collect()
}

/// Writes the pairs, attached to `lease` (0 for none). Returns the last revision.
pub(crate) fn put_all(port: u16, pairs: &[(String, String)], lease: u64) -> String {
    let mut revision = String::new();
    for some in pairs.chunks((500_000 / pairs[0].1.len()).min(128)) {
        let put = |(key, value): &(String, String)| json!({ "request_put": { "key": key, "value": value, "lease": lease } });
        let txn = json!({ "success": some.iter().map(put).collect::<Vec<_>>() });
        let answer = ask(port, "kv/txn", &txn.to_string());
        let written = answer["header"]["revision"].as_str();
        revision = written.unwrap_or_else(|| panic!("{answer}")).into();
    }
    revision
}

fn pair_of(record: &Value) -> (String, String) {
    let text = |name: &str| {
        let bytes = BASE64_STANDARD.decode(record[name].as_str().unwrap_or_default());
        String::from_utf8(bytes.expect("base64")).expect("text")
    };
    (text("key"), text("value"))
}

/// Sends a range request for all keys with these options, and returns the response.
fn ask_range(port: u16, options: Value) -> Value {
    let mut request = json!({ "key": "key/", "range_end": "key0" });
    request
        .as_object_mut()
        .expect("an object")
        .extend(options.as_object().cloned().expect("an object"));
    ask(port, "kv/range", &request.to_string())
}

pub(crate) fn list(port: u16, options: Value) -> Pairs {
    let answer = ask_range(port, options);
    assert!(answer["error"].is_null(), "{answer}");
    answer["kvs"].as_array().into_iter().flatten().map(pair_of).collect()
}

/// Returns the bytes of the protobuf fields with this number.
fn fields(mut message: &[u8], number: usize) -> Vec<&[u8]> {
    let varint = |from: &mut &[u8]| {
        let (bytes, rest) = from.split_at(1 + from.iter().take_while(|it| **it >= 0x80).count());
        *from = rest;
        bytes.iter().rev().fold(0, |sum, byte| sum << 7 | usize::from(byte & 0x7f))
    };
    let mut found = Vec::new();
    while !message.is_empty() {
        let tag = varint(&mut message);
        let length = varint(&mut message);
        let bytes = message.split_off(..if tag & 7 == 2 { length } else { 0 });
        found.extend((tag >> 3 == number).then(|| bytes.expect("a whole field")));
    }
    found
}

/// Returns the records in a gRPC response. `path` lists the numbers of the nested fields that
/// contain them.
fn records(mut response: &[u8], path: &[usize]) -> Pairs {
    let mut all = Vec::new();
    while let Some(([_, length @ ..], after)) = response.split_first_chunk::<5>() {
        let (message, after) = after.split_at(u32::from_be_bytes(*length) as usize);
        all.push(message);
        response = after;
    }
    for number in path {
        all = all.into_iter().flat_map(|message| fields(message, *number)).collect();
    }
    let text = |record, number| String::from_utf8(fields(record, number).concat()).expect("text");
    all.into_iter().map(|record| (text(record, 1), text(record, 5))).collect()
}

fn all_keys() -> Vec<u8> {
    [field(1, "key/"), field(2, "key0")].concat()
}

/// Runs a command in the test directory.
pub(crate) fn command(cluster: &Cluster, line: &str) -> Ended {
    let mut command = raft(line.split(' '));
    command.current_dir(cluster.test_dir.path());
    run(&cluster.test_dir, command)
}

pub(crate) fn at_member(cluster: &Cluster, member: usize, line: &str) -> Ended {
    command(cluster, &format!("{line} --endpoints {}", cluster.servers[member].address()))
}

/// Restarts a member from a new checkpoint, so that it has no key in memory.
fn restart(cluster: &mut Cluster, member: usize, port: u16) {
    at_member(cluster, member, "backup snapshot").exits(0);
    cluster.servers[member].kill();
    cluster.servers[member].start(&cluster.test_dir).wait_err("listening at");
    cluster.leader();
    wait_until("it serves", || ask(port, "kv/range", r#"{"key":"a"}"#)["error"].is_null());
}

/// Corrupts the first occurrence of `text` in a file. Returns `true` if it changed the file.
fn corrupt(file: &Path, text: &str) -> bool {
    let Ok(bytes) = fs::read(file) else { return false };
    let Some(at) = bytes.windows(text.len()).position(|it| it == text.as_bytes()) else {
        return false;
    };
    let file = OpenOptions::new().write(true).open(file);
    file.and_then(|file| file.write_all_at(b"?", at as u64)).is_ok()
}

pub(crate) fn corrupt_value(cluster: &Cluster, member: usize, text: &str) {
    let files = fs::read_dir(cluster.servers[member].dir().join("member/snap")).expect("a folder");
    let files: Vec<PathBuf> = files.map(|file| file.expect("a name").path()).collect();
    assert!(files.iter().filter(|file| corrupt(file, text)).count() > 0, "no file has {text}");
}

#[test]
fn a_range_streams_more_than_the_memory_for_clients() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    let all = pairs(0..900, "a", 20_000);
    put_all(port, &all, 0);
    let mut client = Http2::open(port, 1 << 30);
    assert!(records(&client.ask("KV/Range", &all_keys()), &[2]) == all);
    assert!(records(&client.ask("KV/RangeStream", &all_keys()), &[1, 2]) == all);
    let limited = [&all_keys()[..], b"\x18\x78"].concat();
    let txn = [field(2, field(1, &limited)), field(2, field(1, all_keys()))].concat();
    assert!(records(&client.ask("KV/Txn", &txn), &[3, 1, 2]) == [&all[..120], &all].concat());

    // The fields are `sort_order: DESCEND` and `sort_target: KEY`.
    let descending = [&all_keys()[..], b"\x28\x02\x30\x00"].concat();
    assert!(records(&client.ask("KV/Range", &descending), &[2]).iter().eq(all.iter().rev()));

    assert!(list(port, json!({ "limit": 70 })) == all[..70]);
    let txn = r#"{"success":[{"request_range":{"key":"key/","range_end":"key0"}}]}"#;
    let found = &ask(port, "kv/txn", txn)["responses"][0]["response_range"];
    assert_eq!(found["kvs"].as_array().map(Vec::len), Some(all.len()));
    assert!(list(port, json!({ "limit": 1, "sort_order": "DESCEND" })) == all[899..]);
    assert!(list(port, json!({ "max_mod_revision": 4 })) == all[..72]);

    let with_previous = [&all_keys()[..], b"\x18\x01"].concat();
    assert!(records(&client.ask("KV/DeleteRange", &with_previous), &[3]) == all);
}

#[test]
fn pages_and_watches_read_the_past_from_files() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    let old = pairs(0..5000, "a", 1);
    let revision = put_all(port, &old, 0);
    let new = pairs(0..100, "b", 1);
    put_all(port, &new, 0);
    // After this delete, entire batches of a range scan contain no live key.
    ask(port, "kv/deleterange", r#"{"key":"key/00100","range_end":"key/04990"}"#);
    restart(&mut cluster, 0, port);

    let mut client = Http2::open(port, 1 << 30);
    let present = [&new[..], &old[4990..]].concat();
    assert!(records(&client.ask("KV/Range", &all_keys()), &[2]) == present);
    for (page, first) in old.chunks(2200).zip([0, 2200, 4400]) {
        let options = json!({ "key": page[0].0, "limit": 2200, "revision": revision });
        assert!(list(port, options.clone()) == page);
        assert_eq!(ask_range(port, options)["count"], (5000 - first).to_string());
    }
    let keys = list(port, json!({ "keys_only": true, "revision": revision }));
    assert!(keys.into_iter().eq(old.iter().map(|(key, _)| (key.clone(), String::new()))));
    let got = at_member(&cluster, 0, &format!("get key/03000 --rev {revision}")).exits(0);
    assert!(got.out.contains(&old[3000].1), "{got:?}");

    let create = json!({ "key": "key/00050", "start_revision": 2, "prev_kv": true });
    let lines = open(port, "watch", &json!({ "create_request": create }).to_string()).lines();
    let responses =
        lines.filter_map(|line| serde_json::from_str::<Value>(&line.expect("a line")).ok());
    let events =
        responses.flat_map(|it| it["result"]["events"].as_array().cloned().unwrap_or_default());
    let seen: Vec<_> = events.take(2).map(|it| [&it["prev_kv"], &it["kv"]].map(pair_of)).collect();
    assert_eq!(seen, [[Default::default(), old[50].clone()], [old[50].clone(), new[50].clone()]]);
}

#[test]
fn a_lease_has_its_keys_after_a_restart() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    ask(port, "lease/grant", r#"{"ID":7,"TTL":1000}"#);
    let all = pairs(0..300, "a", 1000);
    put_all(port, &all, 7);
    put_all(port, &all[..100], 0);
    restart(&mut cluster, 0, port);
    let lease = ask(port, "lease/timetolive", r#"{"ID":7,"keys":true}"#);
    assert_eq!(lease["keys"].as_array().map(Vec::len), Some(200));
    ask(port, "lease/revoke", r#"{"ID":7}"#);
    assert!(list(port, json!({})) == all[..100]);
}

#[test]
fn backups_and_a_recovery_have_the_keys_of_the_files() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    put_all(port, &pairs(0..1, "dead", 3000), 0);
    let old = pairs(0..300, "a", 1000);
    let revision = put_all(port, &old, 0);
    let new = pairs(0..300, "b", 1000);
    put_all(port, &new, 0);
    ask(port, "kv/compaction", r#"{"revision":4}"#);
    fs::write(cluster.test_dir.join("etcd.db"), save(port, "").0).expect("written");
    at_member(&cluster, 0, "backup snapshot").exits(0);
    cluster.servers[0].kill();
    let dir = cluster.servers[0].dir().display().to_string();
    command(&cluster, &format!("backup save {dir} own.snap")).exits(0);

    let own = format!("--data-dir {dir} --listen {}", cluster.servers[0].address());
    for (line, expected) in [
        (format!("backup recover {dir} --force-new-cluster --yes --to-revision {revision}"), &old),
        (format!("backup restore etcd.db {own}"), &new),
        (format!("backup restore etcd.db {own} --to-revision {revision}"), &old),
        (format!("backup restore own.snap {own} --keep-revisions"), &new),
    ] {
        if line.contains("restore") {
            fs::remove_dir_all(&dir).expect("removed");
        }
        command(&cluster, &line).exits(0);
        cluster.servers[0].start(&cluster.test_dir).wait_err("this server is the leader");
        assert!(list(port, json!({})) == *expected, "{line}");
        cluster.servers[0].kill();
    }

    command(&cluster, "backup inspect own.snap").exits(0);
    // This value fills a page and is never read, so only a check of the whole file can detect that
    // it is corrupt.
    assert!(corrupt(&cluster.test_dir.join("own.snap"), "<dead0>"));
    command(&cluster, "backup inspect own.snap").exits(7);
    command(&cluster, "backup restore own.snap --data-dir other --listen :1").exits(7);
}

#[test]
fn defragmentation_frees_dead_data_and_the_metrics_show_it() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    let value_of = |name: &str| -> f64 {
        let page = get(port, "/metrics").1;
        let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        value.unwrap_or_else(|| panic!("no {name} in {page}")).parse().expect("a number")
    };
    // So little becomes dead that the value-log GC would leave it alone.
    let mut all = pairs(0..100, "a", 2_000);
    put_all(port, &all, 0);
    all.splice(..10, pairs(0..10, "b", 2_000));
    // As in etcd, a compaction frees the values that its own revision has replaced.
    let revision = put_all(port, &all[..10], 0);
    let compaction = json!({ "revision": revision, "physical": true });
    let response = ask(port, "kv/compaction", &compaction.to_string());
    assert!(response["error"].is_null(), "{response}");
    let is_on_disk = |text: &str| {
        let files = fs::read_dir(cluster.servers[0].dir().join("member/snap")).expect("a folder");
        // The server may delete a file in the meantime.
        let mut contents = files.filter_map(|file| fs::read(file.expect("a name").path()).ok());
        contents.any(|bytes| bytes.windows(text.len()).any(|it| it == text.as_bytes()))
    };
    at_member(&cluster, 0, "backup snapshot").exits(0);
    assert!(is_on_disk("<a5>"));

    let response = ask(port, "maintenance/defragment", "{}");
    assert!(response["error"].is_null(), "{response}");
    assert!(!is_on_disk("<a5>") && is_on_disk("<b5>"));
    assert!(list(port, json!({})) == all);
    assert!(value_of("raft_store_dead_bytes") < 2_000.0);
    assert!(value_of("raft_store_file_bytes{kind=\"value_log\"}") > 200_000.0);
    assert!(value_of("raft_store_rewritten_bytes_total") > 0.0);
    assert!(value_of("raft_store_cache_misses_total") > 0.0);
    wait_until("the scrub has read the files", || {
        value_of("raft_store_scrubbed_bytes_total") > 0.0
            && value_of("raft_store_scrub_age_seconds") >= 0.0
    });
}

#[test]
fn offline_commands_read_more_files_than_they_may_open() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    // With this cache size, a value-log file holds at most 256 KiB, so these values need many
    // files.
    put_all(port, &pairs(0..600, "a", 20_000), 0);
    at_member(&cluster, 0, "backup snapshot").exits(0);
    cluster.servers[0].kill();
    let dir = cluster.servers[0].dir().display();
    for line in [
        format!("log verify {dir}"),
        format!("backup save {dir} {dir}.snap"),
        format!("backup recover {dir} --force-new-cluster --yes"),
    ] {
        run(&cluster.test_dir, shell(&format!("ulimit -n 32 && $RAFT {line}"))).exits(0);
    }
}

#[test]
fn a_corrupt_value_is_an_error_and_ends_a_response_that_has_begun() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    put_all(port, &pairs(0..100, "a", 20_000), 0);
    restart(&mut cluster, 0, port);
    corrupt_value(&cluster, 0, "<a90>");
    assert_eq!(ask(port, "kv/range", r#"{"key":"key/00090"}"#)["code"], 14);
    let mut json = String::new();
    let mut response = open(port, "kv/range", r#"{"key":"key/","range_end":"key0"}"#);
    response.read_to_string(&mut json).expect("a response");
    assert!(json.contains("chunked") && !json.ends_with("\r\n0\r\n\r\n"), "it must be aborted");
    at_member(&cluster, 0, "get key/00090").exits(7).says(["cannot read the data from its disk"]);
    at_member(&cluster, 0, "get key/00010").exits(0);
    let mut client = Http2::open(port, 1 << 30);
    let stream = client.call("KV/Range", &all_keys());
    assert_eq!(client.wait_for(RST_STREAM).stream, stream);
}

#[test]
fn the_only_member_reports_a_corrupt_value_and_restarts_with_the_other_keys() {
    let mut cluster = on_disk(1);
    cluster.servers[0].add_arguments(&["--snapshot-bytes", "1MiB"]);
    let port = start(&mut cluster)[0];
    let all = pairs(0..300, "a", 20_000);
    put_all(port, &all, 0);
    restart(&mut cluster, 0, port);
    corrupt_value(&cluster, 0, "<a90>");
    // No client reads the value, so the scrub has to find it.
    cluster.servers[0].process().wait_err("reads of this data fail on this member");
    wait_until("it is reported", || at_member(&cluster, 0, "why").out.contains("corrupt file"));
    assert_eq!(metric(port, "raft_corrupt"), 1);

    cluster.servers[0].terminate();
    cluster.servers[0].start(&cluster.test_dir).wait_err("listening at");
    wait_until("it serves", || ask_range(port, json!({ "limit": 1 }))["error"].is_null());
    assert_eq!(ask_range(port, json!({ "count_only": true }))["count"], "300");
    assert!(list(port, json!({ "limit": 70 })) == all[..70]);
}

#[test]
fn the_only_member_rejects_what_needs_a_corrupt_value_and_serves_the_rest() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    put_all(port, &pairs(0..100, "a", 20_000), 0);
    restart(&mut cluster, 0, port);
    corrupt_value(&cluster, 0, "<a90>");
    assert_eq!(ask(port, "kv/range", r#"{"key":"key/00090"}"#)["code"], 14);
    cluster.servers[0].process().wait_err("cannot repair a corrupt file yet");

    let swap = |key| {
        ask(port, "kv/put", &json!({ "key": key, "value": "x", "prev_kv": true }).to_string())
    };
    let rejected = swap("key/00090");
    assert_eq!(rejected["code"], 9, "{rejected}");
    for part in ["not applied", "key/00090", "raft backup salvage"] {
        assert!(rejected.to_string().contains(part), "{rejected}");
    }
    assert!(swap("key/00010")["error"].is_null());
    at_member(&cluster, 0, "why").says(["raft backup salvage"]);

    // etcd's client would retry the code 14 forever.
    let snapshot = open(port, "maintenance/snapshot", "{}").lines().map_while(Result::ok);
    let error = snapshot.filter(|line| line.contains("the snapshot is incomplete")).last();
    assert!(error.as_ref().is_some_and(|it| it.contains("code\":15")), "{error:?}");

    put_all(port, &pairs(90..91, "b", 1), 0);
    assert!(swap("key/00090")["error"].is_null());
}

#[test]
fn the_only_member_stays_up_and_explains_if_a_committed_command_needs_a_corrupt_value() {
    let mut cluster = on_disk(1);
    let port = start(&mut cluster)[0];
    put_all(port, &pairs(0..100, "a", 20_000), 0);
    restart(&mut cluster, 0, port);
    let swap = r#"{"key":"key/00090","value":"x","prev_kv":true}"#;
    assert!(ask(port, "kv/put", swap)["error"].is_null());
    cluster.servers[0].kill();
    corrupt_value(&cluster, 0, "<a90>");
    cluster.servers[0].start(&cluster.test_dir).wait_err("cannot repair a corrupt file yet");

    for path in ["kv/put", "kv/range"] {
        wait_until("the request is rejected with the remedy", || {
            ask(port, path, r#"{"key":"other"}"#).to_string().contains("raft backup salvage")
        });
    }
    at_member(&cluster, 0, "why").says(["raft backup salvage"]);
    assert_eq!(metric(port, "raft_corrupt"), 1);
    cluster.servers[0].terminate();
}

#[test]
fn a_member_with_a_corrupt_file_is_unavailable_until_it_repairs_the_file() {
    let mut cluster = on_disk(3);
    let ports = start(&mut cluster);
    let all = pairs(0..300, "a", 1000);
    put_all(ports[cluster.leader()], &all, 0);
    let bad = cluster.follower();
    assert!(list(ports[bad], json!({})) == all);
    restart(&mut cluster, bad, ports[bad]);
    corrupt_value(&cluster, bad, "<a150>");

    let read = || ask(ports[bad], "kv/range", r#"{"key":"key/00150"}"#);
    assert_eq!(read()["code"], 14);
    wait_until("the member has healed", || {
        let answer = read();
        assert!(answer["code"] == 14 || pair_of(&answer["kvs"][0]) == all[150], "{answer}");
        answer["code"].is_null()
    });
    assert!(list(ports[bad], json!({})) == all);
    at_member(&cluster, bad, "verify").exits(0);
}

#[test]
fn members_that_all_have_a_corrupt_value_start_and_repair_each_other() {
    // The default cache is large enough that a startup loads the whole store.
    let mut cluster = Cluster::new(3);
    for server in &mut cluster.servers {
        server.add_arguments(&["--snapshot-bytes", "1MiB"]);
        server.set_election_timeout("1s");
    }
    let ports = start(&mut cluster);
    let all = pairs(0..300, "a", 20_000);
    put_all(ports[cluster.leader()], &all, 0);
    for (member, port) in ports.iter().enumerate() {
        assert_eq!(ask_range(*port, json!({ "count_only": true }))["count"], "300");
        at_member(&cluster, member, "backup snapshot").exits(0);
    }
    for server in &mut cluster.servers {
        server.kill();
    }
    for member in 0..3 {
        corrupt_value(&cluster, member, &format!("<a{member}>"));
        cluster.servers[member].start(&cluster.test_dir);
    }
    for port in ports {
        wait_until("the member has repaired its file", || {
            std::net::TcpStream::connect(("127.0.0.1", port)).is_ok()
                && ask_range(port, json!({ "limit": 3 }))["error"].is_null()
        });
        assert!(list(port, json!({ "limit": 3 })) == all[..3]);
    }
}

#[test]
fn a_single_member_rebuilds_a_lost_index() {
    let mut cluster = on_disk(1);
    cluster.servers[0].add_arguments(&["--snapshot-bytes", "1MiB"]);
    let port = start(&mut cluster)[0];
    let all = pairs(0..300, "a", 20_000);
    put_all(port, &all, 0);
    at_member(&cluster, 0, "backup snapshot").exits(0);
    cluster.servers[0].kill();
    for file in fs::read_dir(cluster.servers[0].dir().join("member/snap")).expect("a directory") {
        let path = file.expect("a name").path();
        // Only the sorted runs are smaller than a value.
        let is_small = fs::metadata(&path).expect("a file").len() < 20_000;
        if is_small && path.extension().is_some_and(|it| it == "data") {
            fs::remove_file(path).expect("removed");
        }
    }
    cluster.servers[0].start(&cluster.test_dir).wait_err("repaired the corrupt files");
    wait_until("it serves", || ask_range(port, json!({ "limit": 1 }))["error"].is_null());
    assert!(list(port, json!({ "limit": 70 })) == all[..70]);
    put_all(port, &pairs(0..1, "b", 1), 0);
}
