//! Tests of input handling: invalid command lines, address formats, and messages with arbitrary
//! bytes.

use std::ffi::{OsStr, OsString};
use std::fs;
use std::net::TcpListener;
use std::os::unix::ffi::OsStrExt;

use raftwright_testkit::e2e::{
    Cluster, Ended, Process, Signal, TIMEOUT, TestDir, append, free_ports, raft, readable, run,
};

/// Splits a command line at spaces.
fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(' ').filter(|word| !word.is_empty())
}

fn typed(test_dir: &TestDir, line: &str) -> Ended {
    let mut command = raft(words(line));
    command.env("HOME", test_dir.path());
    run(test_dir, command)
}

#[test]
fn a_wrong_command_line_is_rejected_and_says_what_is_wrong() {
    let test_dir = TestDir::new();
    let cases = [
        ("-C clientcommand -S :9990", "-m"),
        ("-C addserver -S :9990", "-m"),
        ("-C frobnicate -m beer -S :9990", "frobnicate"),
        ("-C frobnicate", "frobnicate"),
        ("-C addserver -m nonsense -S :9990", "nonsense"),
        ("-C clientcommand -m beer -S nonsense", "nonsense"),
        ("-C clientcommand -m beer -S :99999", "99999"),
        ("-C clientcommand -m beer -S :0", ":0"),
        ("-C clientcommand -m beer -S :9990,", "-S"),
        ("-c :9990,:9991 -p 99x", "99x"),
        ("-c :9990,host -p 9990", "host"),
        ("-c :9990,:9990 -p 9990", ":9990"),
        ("-c :9990,::1:9991 -p 9990", "::1:9991"),
        ("-c :9990,:9991", "-p"),
        ("-c 127.0.0.1:9990,127.0.0.2:9990 -p 9990", "127.0.0.1:9990, 127.0.0.2:9990"),
        ("-c 198.51.100.1:9990,203.0.113.1:9990 -p 9990", "198.51.100.1:9990,203.0.113.1:9990"),
        ("-c :9990,198.51.100.1:9991 -p 9990", "198.51.100.1:9991"),
        ("-c :9990 -p 9990 --election-timeout soon", "soon"),
        ("frobnicate", "frobnicate"),
        ("log append", "TEXT"),
        ("restore x", "did you mean raft backup restore?"),
        ("help restore", "did you mean raft backup restore?"),
        ("backup help restor", "did you mean raft backup restore?"),
        ("sim --seeds 7", "0..100"),
        ("sim --seeds 7..7", "the range is empty"),
        ("sim --seeds 7..", "--minutes"),
        ("sim --seed 7 --seeds 1..2", "--seeds"),
        ("sim --without 3", "--seed"),
        ("sim --seed 7 --without 3-1", "3,5,9-12"),
        ("sim --schedule never", "random"),
        ("sim --members 8", "8"),
        ("-C clientcommand -m I like beer. -S :9990", "quote"),
    ];
    for (line, named) in cases {
        typed(&test_dir, line).exits(2).shows_nothing().says([named]);
    }
}

#[test]
fn requested_help_is_printed_on_standard_output() {
    let test_dir = TestDir::new();
    let bare = typed(&test_dir, "").exits(2);
    assert_eq!(bare.err, "", "the same help, on standard output");
    for line in ["-h", "--h", "--help"] {
        let help = typed(&test_dir, line).exits(0);
        assert_eq!(help.err, "");
        for named in ["-c", "-p", "-C", "-m", "-S", "addserver", "removeserver"] {
            assert!(help.out.contains(named), "{line} lacks {named}: {}", help.out);
        }
        assert_eq!(help.out == bare.out, line != "--help", "{line}: {}", help.out);
    }
    let details = typed(&test_dir, "--help").out;
    assert!(details.contains("Classic flags:") && details.contains("Exit codes:"), "{details}");
}

#[test]
fn the_short_help_fits_one_screen_and_describes_each_command() {
    let test_dir = TestDir::new();
    let short = typed(&test_dir, "-h").exits(0).out;
    // Leave the last of the 24 lines for the shell prompt.
    assert!(short.lines().count() < 24 && short.lines().all(|line| line.len() <= 80), "{short}");

    let first_line = short.lines().next().expect("a line");
    assert!(first_line.contains("etcd") && first_line.contains("Raft"), "{first_line}");

    // Cells are separated by two or more spaces, and alternate between command names and summaries.
    let table = short.split("\n\n").nth(2).expect("the commands").lines();
    let cells = table.flat_map(|line| line.split("  ")).map(str::trim);
    let mut described: Vec<_> = cells.filter(|cell| !cell.is_empty()).step_by(2).collect();
    let long = typed(&test_dir, "--help").exits(0).out;
    let list = long.split("\n\n").find_map(|part| part.strip_prefix("Commands:\n"));
    let rows = list.expect("the commands").lines().filter(|line| !line.starts_with("   "));
    let mut all: Vec<_> = rows.filter_map(|line| line.split_whitespace().next()).collect();
    described.sort_unstable();
    all.sort_unstable();
    assert_eq!(described, all, "see SUMMARIES in kv/cli/src/commands/help/overview.rs");
}

#[test]
fn the_short_help_of_the_server_fits_one_screen_and_names_real_options() {
    let test_dir = TestDir::new();
    let [short, long] =
        ["server -h", "server --help"].map(|line| typed(&test_dir, line).exits(0).out);
    assert!(short.lines().count() < 24 && short.lines().all(|line| line.len() <= 80), "{short}");
    for line in short.lines().filter(|line| line.starts_with("  --")) {
        let option = line.trim().split("  ").next().expect("an option");
        assert!(long.contains(option), "{option}");
    }
}

#[test]
fn the_help_command_prints_the_same_as_the_help_flags() {
    let test_dir = TestDir::new();
    for (command, flag) in [
        ("help", "-h"),
        ("help backup restore", "backup restore --help"),
        ("backup help restore", "backup restore --help"),
        ("backup help", "backup --help"),
        ("-o plain auth help", "auth --help"),
        ("dev help", "dev --help"),
        ("help etcd", "etcd --help"),
    ] {
        let expected = typed(&test_dir, flag).exits(0).out;
        assert_eq!(typed(&test_dir, command).exits(0).out, expected, "{command}");
    }
    // In this position, `help` is a key and not the help command.
    typed(&test_dir, "put help").exits(2).says(["VALUE"]);
}

#[test]
fn the_version_is_printed_as_text_or_json() {
    let test_dir = TestDir::new();
    let version = env!("CARGO_PKG_VERSION");
    let text = typed(&test_dir, "version").exits(0).out;
    assert!(text.starts_with(&format!("raft version: {version}\netcd API version: 3.")), "{text}");
    let json = typed(&test_dir, "version -o json").exits(0).out;
    let json: serde_json::Value = serde_json::from_str(&json).expect("JSON");
    assert_eq!(json["raft"], version);
    assert!(json["etcd_api"].is_string() && json["newest_format"].is_u64(), "{json}");
}

#[test]
fn addresses_are_accepted_in_all_forms() {
    let mut cluster = Cluster::new(2);
    let [first, second] = [cluster.port(0), cluster.port(1)];
    for (at, list) in
        [format!("{first}, :{second}"), format!(" :{first} ,{second} ")].iter().enumerate()
    {
        let port = cluster.port(at);
        let dir = cluster.servers[at].dir().to_owned();
        cluster.servers[at] = raftwright_testkit::e2e::Server::with_dir(list, port, &dir);
    }
    cluster.start_all();
    let all = [
        format!("{first}"),
        format!(":{first}"),
        format!("localhost:{first}"),
        format!("127.0.0.1:{first}"),
        format!("{first}, {second}"),
    ];
    for asked in &all {
        run(&cluster.test_dir, raft(["-C", "clientcommand", "-m", "beer", "-S", asked])).exits(0);
    }
}

#[test]
fn an_interrupted_client_reports_the_outcome() {
    let test_dir = TestDir::new();
    // A server that closes each connection at once.
    let listener = TcpListener::bind(("127.0.0.1", 0)).expect("a port");
    let asked = listener.local_addr().expect("bound").to_string();
    let command = raft(["-C", "clientcommand", "-m", "beer", "-S", &asked]);
    let client = Process::spawn(command, "the client", &test_dir.record("client"));
    // Wait for the second connection attempt, to be sure that the client is in its retry loop.
    for _ in 0..2 {
        assert!(readable(&listener, TIMEOUT), "the client does not connect");
        drop(listener.accept().expect("a connection"));
    }
    client.signal(Signal::INT);
    let seen = client.wait_end();
    assert_eq!(seen.code(), Some(130), "{}", seen.story());
    assert!(seen.err.iter().any(|line| line.contains("interrupted")), "{}", seen.story());
}

#[test]
fn unreachable_servers_are_reported_at_the_timeout() {
    let test_dir = TestDir::new();
    let [port] = free_ports();
    let line = format!("-C clientcommand -m beer -S :{port} --timeout 300ms");
    typed(&test_dir, &line).exits(4).shows_nothing().says([format!(":{port}")]);
    let line = format!("-C addserver -m :9993 -S :{port} --timeout 300ms");
    typed(&test_dir, &line).exits(4).shows_nothing();
}

#[test]
fn messages_can_contain_any_bytes() {
    let cluster = Cluster::start(1);
    let file = cluster.test_dir.join("message");
    let messages: [&[u8]; 7] = [
        b"two\nlines\r\n",
        b"'single' \"double\" `back` $HOME \\n %s",
        b"not \xff\xfe UTF-8 \xc3",
        "grüße, 世界 🍺".as_bytes(),
        b"-h",
        b" ",
        b"\t",
    ];
    for message in messages {
        append(&cluster.test_dir, OsStr::from_bytes(message), cluster.port(0));
        fs::write(&file, message).expect("a file");
        append_file(&cluster, &file).exits(0);
    }
    append(&cluster.test_dir, "print", cluster.port(0));
    let process = cluster.servers[0].process();
    let line = process.wait("the line", |seen| seen.out.first().cloned());
    let mut expected = b" Logs [".to_vec();
    for message in messages {
        for _ in 0..2 {
            let mut shown = Vec::new();
            for &byte in message {
                match byte {
                    b'\n' => shown.extend(b"\\n"),
                    b'\r' => shown.extend(b"\\r"),
                    byte => shown.push(byte),
                }
            }
            expected.extend(shown);
            expected.push(b' ');
        }
    }
    expected.extend(b"print]");
    let readable = String::from_utf8_lossy;
    assert!(line[19..] == expected, "{}\n{}", readable(&line[19..]), readable(&expected));
}

fn append_file(cluster: &Cluster, file: &std::path::Path) -> Ended {
    let mut command =
        raft(["log", "append", "--endpoints", &cluster.servers[0].address(), "--file"]);
    command.arg(file);
    run(&cluster.test_dir, command)
}

#[test]
fn the_size_of_a_message_has_limits() {
    let mut cluster = Cluster::start(3);
    let file = cluster.test_dir.join("message");
    let write = |size: usize| {
        let line: Vec<u8> = (b'a'..=b'z').cycle().take(size).collect();
        fs::write(&file, &line).expect("a file");
        line
    };
    let empty: [OsString; 4] = ["-C", "clientcommand", "-m", ""].map(Into::into);
    let mut command = raft(empty);
    command.arg("-S").arg(cluster.servers[0].address());
    run(&cluster.test_dir, command).exits(2).shows_nothing().says(["empty"]);
    write(0);
    append_file(&cluster, &file).exits(2).shows_nothing().says(["empty"]);
    write(17 << 20);
    append_file(&cluster, &file).exits(1).shows_nothing().says(["16 MiB"]);

    let message = write(1 << 20);
    append_file(&cluster, &file).exits(0);
    append(&cluster.test_dir, "print", cluster.port(0));
    let expected = format!("Logs [{} print]", String::from_utf8(message).expect("letters"));
    for server in &cluster.servers {
        server.wait_shown_where("a message of 1 MiB", |line| line == expected);
    }
    write(16 << 20);
    append_file(&cluster, &file).exits(0);
    cluster.kill_all();
    cluster.start_all();
    append(&cluster.test_dir, "count", cluster.port(1));
    cluster.servers.iter().for_each(|server| drop(server.wait_shown("Count 4")));
}

#[test]
fn a_message_can_be_read_from_a_pipe() {
    let cluster = Cluster::start(1);
    let mut command =
        raftwright_testkit::e2e::shell("printf 'from a pipe' | \"$RAFT\" log append --file -");
    command.env("RAFT_ENDPOINTS", cluster.servers[0].address());
    run(&cluster.test_dir, command).exits(0);
    append(&cluster.test_dir, "print", cluster.port(0));
    cluster.servers[0].wait_shown("Logs [from a pipe print]");
}

#[test]
fn results_and_errors_are_available_as_json() {
    let cluster = Cluster::start(1);
    let address = cluster.servers[0].address();
    let args = ["log", "append", "beer", "-o", "json", "--endpoints", &address];
    let appended = run(&cluster.test_dir, raft(args)).exits(0);
    let object: serde_json::Value = serde_json::from_str(&appended.out).expect("JSON");
    assert!(object["index"].is_u64() && object["term"].is_u64(), "{object}");
    assert_eq!((&object["v"], &object["forwarded_to"]), (&1.into(), &serde_json::Value::Null));

    let args = ["log", "append", "", "-o", "json", "--endpoints", &address];
    let rejected = run(&cluster.test_dir, raft(args)).exits(2).shows_nothing();
    let object: serde_json::Value = serde_json::from_str(&rejected.err).expect("JSON");
    assert_eq!(object["error"]["exit"], 2);
}

#[test]
fn errors_use_the_output_format_of_the_environment() {
    let test_dir = TestDir::new();
    let told = |format: &str, args: &[&str]| {
        let mut command = raft(args);
        command.env("RAFT_OUTPUT", format);
        run(&test_dir, command).exits(2).shows_nothing().err
    };
    let object: serde_json::Value = serde_json::from_str(&told("json", &["apend"])).expect("JSON");
    assert_eq!(object["error"]["exit"], 2);
    // A format in the arguments overrides the environment. If both the format and the command are
    // invalid, the error is about the command.
    for (format, args) in [("json", &["apend", "-o", "table"][..]), ("xml", &["apend"])] {
        let told = told(format, args);
        assert!(told.starts_with("error: ") && told.contains("apend"), "{told}");
    }
}
