//! Tests of `raft log result`, which reports the outcome of a write whose response was lost. A
//! proxy between the client and the server delays individual frames.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;

use serde_json::Value;

use raftwright_testkit::e2e::{
    Cluster, Ended, address_list, append, messages_at_the_end, raft, run,
};

/// The length of a frame's header.
const HEADER_BYTES: usize = 24;

/// Number of frames that a client sends before its message: the hello and the registration.
const BEFORE_THE_MESSAGE: usize = 2;

/// A proxy for one connection that delays one frame until it is released.
struct Way {
    port: u16,
    release: Sender<()>,
    /// Receives a value when the delayed frame has been forwarded.
    gone: Receiver<()>,
}

/// The frame that the proxy delays.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    /// The client's third frame, which is the message.
    Message,
    /// The server's third frame, which is the response.
    Answer,
}

impl Way {
    fn to(server: u16, held: Held) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let port = listener.local_addr().expect("an address").port();
        let (release, released) = mpsc::channel();
        let (went, gone) = mpsc::channel();
        thread::spawn(move || {
            let Ok((client, _)) = listener.accept() else { return };
            // Further connections are refused.
            drop(listener);
            let server =
                TcpStream::connect(("127.0.0.1", server)).expect("the server accepts connections");
            let (from_client, from_server) = match held {
                Held::Message => (Some(released), None),
                Held::Answer => (None, Some(released)),
            };
            let back = (server.try_clone(), client.try_clone());
            let (Ok(server_out), Ok(client_out)) = back else { return };
            let told = went.clone();
            thread::spawn(move || pass(server_out, client_out, from_server, &told));
            pass(client, server, from_client, &went);
        });
        Self { port, release, gone }
    }

    /// Releases the delayed frame, and waits until it has been forwarded.
    fn let_go(&self) {
        self.release.send(()).expect("the proxy waits");
        self.gone.recv().expect("the frame was forwarded");
    }
}

/// Forwards frames one by one. If `wait` is set, the third frame is delayed until it is released.
/// Frames that the client sent before closing the connection are still forwarded.
fn pass(mut from: TcpStream, mut to: TcpStream, wait: Option<Receiver<()>>, went: &Sender<()>) {
    let mut count = 0;
    while let Some(frame) = frame(&mut from) {
        count += 1;
        let held = wait.as_ref().filter(|_| count == BEFORE_THE_MESSAGE + 1);
        if let Some(release) = held
            && release.recv().is_err()
        {
            return;
        }
        let written = to.write_all(&frame);
        if held.is_some() {
            // The test may already have finished.
            let _told = went.send(());
        }
        if written.is_err() {
            return;
        }
    }
    // In the direction with the delayed frame, keep the connection open.
    if wait.is_none() {
        let _closed = to.shutdown(Shutdown::Write);
    }
}

/// Reads one frame. Its first four bytes are the length of the data after the header.
fn frame(from: &mut TcpStream) -> Option<Vec<u8>> {
    let mut bytes = vec![0; HEADER_BYTES];
    from.read_exact(&mut bytes).ok()?;
    let length = u32::from_le_bytes(bytes[..4].try_into().expect("four bytes")) as usize;
    bytes.resize(HEADER_BYTES + length, 0);
    from.read_exact(&mut bytes[HEADER_BYTES..]).ok()?;
    Some(bytes)
}

/// Appends a message through the proxy, which makes the command time out. Returns the request name
/// from the command's hint.
fn append_in_vain(cluster: &Cluster, way: &Way) -> String {
    let address = format!(":{}", way.port);
    let args = ["log", "append", "lost", "--timeout", "2s", "--endpoints", &address];
    let mut command = raft(args);
    // Hide any local secret. The client would otherwise use TLS, which the proxy cannot parse.
    command.env("HOME", cluster.test_dir.path());
    let ended = run(&cluster.test_dir, command).exits(5);
    let hint = ended.err.lines().find(|line| line.contains("raft log result ")).unwrap_or_default();
    let (_, command) = hint.split_once("raft log result ").unwrap_or_else(|| panic!("{ended:?}"));
    let (name, rest) = command.split_once(' ').expect("a name and more");
    assert_eq!(rest, format!("--endpoints '{address}'"), "{ended:?}");
    name.to_owned()
}

/// Returns a request name without the secret part that proves ownership.
fn public(name: &str) -> &str {
    name.rsplit_once('/').expect("a secret").0
}

fn result(cluster: &Cluster, name: &str, ports: &[u16]) -> Ended {
    let list = address_list(ports);
    run(&cluster.test_dir, raft(["log", "result", name, "--endpoints", &list]))
}

#[test]
fn the_result_is_available_after_the_leader_was_killed() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.leader();
    let way = Way::to(cluster.port(leader), Held::Answer);
    let name = append_in_vain(&cluster, &way);
    cluster.servers[leader].kill();
    let told = result(&cluster, &name, &cluster.running()).exits(0);
    assert!(told.out.starts_with(&format!("{} was applied at index ", public(&name))), "{told:?}");
    let list = address_list(&cluster.running());
    let args = ["log", "result", &name, "-o", "json", "--endpoints", &list];
    let ended = run(&cluster.test_dir, raft(args)).exits(0);
    let document: Value = serde_json::from_str(&ended.out).expect("a single document");
    assert_eq!(document["outcome"], "applied", "{ended:?}");
    drop(way);
    cluster.start_all();
    let messages = messages_at_the_end(&cluster);
    assert_eq!(messages.iter().filter(|message| *message == "lost").count(), 1, "{messages:?}");
}

#[test]
fn a_message_reported_as_never_applied_is_rejected_later() {
    let cluster = Cluster::start(3);
    let leader = cluster.leader();
    let way = Way::to(cluster.port(leader), Held::Message);
    let name = append_in_vain(&cluster, &way);
    let told = result(&cluster, &name, &cluster.running()).exits(1);
    let never = format!("{} was not applied and never will be", public(&name));
    assert!(told.out.starts_with(&never), "{told:?}");
    way.let_go();
    // This message is applied after the delayed one.
    append(&cluster.test_dir, "later", cluster.port(leader));
    let again = result(&cluster, &name, &cluster.running()).exits(1);
    assert_eq!(again.out, told.out, "the answer stays the same");
    // The delayed message did arrive, and its entry is in the log.
    let dir = cluster.servers[leader].dir().display().to_string();
    let dump = run(&cluster.test_dir, raft(["log", "dump", &dir])).exits(0);
    let is_it = |line: &str| line.contains(public(&name)) && line.contains("lost");
    assert!(dump.out.lines().any(is_it), "{dump:?}");
    let messages = messages_at_the_end(&cluster);
    assert!(messages.contains(&"later".to_owned()), "{messages:?}");
    assert!(!messages.contains(&"lost".to_owned()), "{messages:?}");
}

#[test]
fn results_of_expired_sessions_are_reported_as_unknown() {
    let cluster = Cluster::start(1);
    // The first entry is a no-op, not a session.
    let told = result(&cluster, "1/1", &cluster.running()).exits(5);
    assert!(told.out.contains("session 1 no longer exists"), "{told:?}");
    // The outcome is unknown for a request that may still be sent, or that belongs to another
    // cluster.
    let unasked = result(&cluster, "7000/1", &cluster.running()).exits(5);
    unasked.shows_nothing().says(["7000/1 is still unknown", "no session of that number"]);
    let wrong = run(&cluster.test_dir, raft(["log", "result", "7000"]));
    assert_eq!(wrong.code, Some(2), "{wrong:?}");
}
