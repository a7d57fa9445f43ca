//! A cluster of two members for the tests: a real node, and a second member that the test simulates
//! on real sockets.
#![allow(missing_docs, unreachable_pub, dead_code)]

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use raftwright::{LocalUsers, Node, PeerTrust, node};
use raftwright_core::{Index, NodeId};
use raftwright_log::{
    DataDir, InitialMember, LockHolder, MemberIdentity, NewIdentity, NodeState, Options, RealDisk,
    Write as LogWrite,
};
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role};
use raftwright_protocol::wire::{Admit, FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};
use raftwright_server::{Entry, Snapshot, StateMachine};
use tempfile::TempDir;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::with_default;
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// Limit for every wait. Nothing takes this long on a working system.
pub const TIMEOUT: Duration = Duration::from_secs(20);

pub const CLUSTER: u128 = 0xc1 << 64;
/// The incarnation of the second member.
pub const OTHER: u128 = 0x0e;

/// A state machine whose response is the command.
pub struct Echo;

impl StateMachine for Echo {
    const NAME: &str = "echo";
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry<'_>) -> io::Result<Bytes> {
        Ok(entry.command)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// The data directory of member 1 in a cluster of two, and the ports of both members.
pub struct Place {
    pub dir: TempDir,
    pub incarnation: u128,
    pub port: u16,
    pub other_port: u16,
    /// Reserves the port of the second member until the test needs it.
    pub other: TcpListener,
}

/// A running member 1, with its notices.
pub struct Running {
    pub place: Place,
    pub node: Node<Echo>,
    pub notices: mpsc::Receiver<String>,
}

/// Returns a free port. It is below the range from which the system assigns ports to outgoing
/// connections.
pub fn free_port(salt: u16) -> (u16, TcpListener) {
    let start = 10_000 + (std::process::id() as u16 % 1000) * 20 + salt;
    (start..32_000)
        .find_map(|port| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?)))
        .expect("a free port")
}

impl Place {
    pub fn new(salt: u16) -> Self {
        raftwright::budget::raise_open_files_limit();
        let dir = tempfile::tempdir().expect("a directory");
        let (port, held) = free_port(salt);
        let (other_port, other) = free_port(salt + 1);
        drop(held);
        let disk = Arc::new(RealDisk::open(dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        let incarnation = 0x1c;
        let new = NewIdentity { incarnation, private_key: None, state_machine: Some(Echo::NAME) };
        let mut data = DataDir::open_with(disk, holder, new).expect("a data directory");
        let initial_member =
            |port: u16, incarnation| InitialMember { address: format!(":{port}"), incarnation };
        let identity = MemberIdentity {
            incarnation,
            cluster: CLUSTER,
            id: NodeId(1),
            address: format!(":{port}"),
            initial_members: vec![
                initial_member(port, incarnation),
                initial_member(other_port, OTHER),
            ],
        };
        data.set_identity(NodeState::Member(identity)).expect("a member");
        Self { dir, incarnation, port, other_port, other }
    }

    /// Changes the identity in the directory.
    pub fn set_state(&self, change: impl FnOnce(MemberIdentity) -> NodeState) {
        let disk = Arc::new(RealDisk::open(self.dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        let mut data = DataDir::open(disk, holder).expect("a data directory");
        let NodeState::Member(identity) = data.identity().clone() else { panic!("not a member") };
        data.set_identity(change(identity)).expect("another state");
    }

    /// Writes entries to the log, without a term or vote before them.
    pub fn write_log(&self, entries: &[Bytes]) {
        let disk = Arc::new(RealDisk::open(self.dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        let mut data = DataDir::open(disk, holder).expect("a data directory");
        let mut log = data.open_log(Options::default()).expect("a log");
        let (entries, count) = (entries.to_vec(), entries.len() as u64);
        let write = LogWrite { first: Index(1), entries, count, ..LogWrite::default() };
        log.writer.write(&[write]).expect("written");
    }

    /// The frame that a leader sends to a server that the entry at `at` added.
    pub fn admit(&self, at: u64, address: &str) -> Frame {
        let initial_member =
            |port: u16, incarnation| InitialMember { address: format!(":{port}"), incarnation };
        Frame::Admit(Admit {
            cluster: CLUSTER,
            id: NodeId(2 + at),
            incarnation: self.incarnation,
            address: address.to_owned(),
            initial_members: vec![
                initial_member(self.port, self.incarnation),
                initial_member(self.other_port, OTHER),
            ],
            at: Index(at),
        })
    }

    pub fn start(self, election_timeout: Duration) -> Running {
        self.start_trusting(PeerTrust::Secret, election_timeout)
    }

    pub fn start_trusting(self, peers: PeerTrust, election_timeout: Duration) -> Running {
        let address = format!(":{}", self.port).parse().expect("an address");
        let builder = node(self.dir.path()).listen(address).election_timeout(election_timeout);
        let builder = builder.peers(peers).local_users(plain_users());
        let start = || builder.start(|| Echo).expect("a node");
        let (node, notices) = with_messages(start);
        Running { place: self, node, notices }
    }

    /// The identity of the second member in its start `epoch`.
    pub fn other(&self, epoch: u64) -> PeerIdentity {
        PeerIdentity {
            former_id: None,
            cluster: Some(CLUSTER),
            id: Some(NodeId(2)),
            incarnation: OTHER,
            epoch,
            nonce: epoch,
            address: format!(":{}", self.other_port),
            moved: false,
            data: Default::default(),
            state_machine: Echo::NAME.into(),
        }
    }

    pub fn hello(&self, role: Role, from: PeerIdentity) -> Frame {
        let to =
            ExpectedIdentity { address: format!(":{}", self.port), ..ExpectedIdentity::default() };
        let starts = Vec::new();
        Frame::Hello(Hello { protocol: Protocols::OURS, role, from, to, starts })
    }

    pub fn dial(&self) -> Wire {
        Wire::new(TcpStream::connect(("127.0.0.1", self.port)).expect("a connection"))
    }

    /// Connects as the second member, and does not wait for the answer.
    pub fn dial_as(&self, epoch: u64) -> Wire {
        let mut wire = self.dial();
        wire.say(&self.hello(Role::Peer, self.other(epoch)));
        wire
    }

    /// Connects as a client and completes the handshake.
    pub fn dial_as_client(&self) -> Wire {
        let mut wire = self.dial();
        wire.say(&self.hello(Role::Client, PeerIdentity::default()));
        assert!(matches!(wire.hear(), Some(Frame::Welcome(_))));
        wire
    }
}

/// Sends the messages of a node's events to the test.
struct Messages(mpsc::Sender<String>, LevelFilter);

/// Runs a function, and returns the messages of the nodes that it starts.
pub fn with_messages<T>(run: impl FnOnce() -> T) -> (T, mpsc::Receiver<String>) {
    // While only one subscriber exists, `tracing` turns an event off for all threads if a thread without it is the
    // first to reach that event. Other tests have such threads.
    static SECOND: OnceLock<Dispatch> = OnceLock::new();
    SECOND.get_or_init(|| Dispatch::new(Messages(mpsc::channel().0, LevelFilter::OFF)));
    let (sender, messages) = mpsc::channel();
    (with_default(Messages(sender, LevelFilter::TRACE), run), messages)
}

impl Subscriber for Messages {
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.1)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == "raft"
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut Message(&self.0));
    }

    // No span is enabled.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

struct Message<'a>(&'a mpsc::Sender<String>);

impl Visit for Message<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            // The test may have dropped the receiver.
            let _sent = self.0.send(format!("{value:?}"));
        }
    }
}

/// The test's end of a connection.
pub struct Wire {
    pub stream: TcpStream,
    decoder: FrameDecoder,
}

impl Wire {
    pub fn new(stream: TcpStream) -> Self {
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        let mut decoder = FrameDecoder::new();
        decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        Self { stream, decoder }
    }

    pub fn say(&mut self, frame: &Frame) {
        for slice in frame.encode().slices() {
            self.stream.write_all(slice).expect("an open connection");
        }
    }

    /// Returns the next frame, or none if the connection is closed.
    pub fn hear(&mut self) -> Option<Frame> {
        loop {
            if let Some(raw) = self.decoder.next_frame().expect("frames") {
                return Some(RawFrame::decode(raw).expect("a known frame"));
            }
            let mut bytes = [0; 16 * 1024];
            match self.stream.read(&mut bytes) {
                Ok(0) => return None,
                Ok(count) => self.decoder.buffer().extend_from_slice(&bytes[..count]),
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("no frame arrived: {error}"),
            }
        }
    }

    /// Returns the next frame that `wanted` accepts, and ignores others.
    pub fn hear_until<T>(&mut self, mut wanted: impl FnMut(&Frame) -> Option<T>) -> T {
        loop {
            let frame = self.hear().expect("a frame before the end of the connection");
            if let Some(found) = wanted(&frame) {
                return found;
            }
        }
    }

    /// Ignores all frames until the connection is closed.
    pub fn hear_the_end(&mut self) {
        while self.hear().is_some() {}
    }
}

/// Returns the users with which a node takes unencrypted connections from the test, on any system.
pub fn plain_users() -> LocalUsers {
    if LocalUsers::are_identified() { LocalUsers::default() } else { LocalUsers::all() }
}
