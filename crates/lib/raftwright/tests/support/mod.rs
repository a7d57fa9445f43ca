//! A two-member cluster for tests. The first member is a real node, and the test plays the second
//! member over real sockets.
#![allow(missing_docs, unreachable_pub, dead_code)]

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, OnceLock, mpsc};
use std::time::Duration;

use bytes::Bytes;
use raftwright::{LocalUsers, Node, PeerTrust, Raw, node};
use raftwright_core::{Index, NodeId};
use raftwright_log::{
    DataDir, InitialMember, LockHolder, MemberIdentity, NewIdentity, NodeState, Options, RealDisk,
    Write as LogWrite,
};
use raftwright_protocol::MembershipState;
use raftwright_protocol::hello::{ExpectedIdentity, Hello, PeerIdentity, Protocols, Role, Welcome};
use raftwright_protocol::wire::{Admit, FRAME_BYTES_MAX, Frame, FrameDecoder, RawFrame};
use raftwright_replica::{Entry, Snapshot, StateMachine};
use tempfile::TempDir;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::span::{Attributes, Id, Record};
use tracing::subscriber::with_default;
use tracing::{Dispatch, Event, Metadata, Subscriber};

/// The timeout for every wait. Nothing takes this long on a working system.
pub const TIMEOUT: Duration = Duration::from_secs(20);

pub const CLUSTER: u128 = 0xc1 << 64;
/// The incarnation (data directory ID) of the second member.
pub const OTHER: u128 = 0x0e;

/// A state machine that echoes each command.
pub struct Echo;

impl StateMachine for Echo {
    const NAME: &str = "echo";
    type Codec = Raw;
    type Command = Bytes;
    type Response = Bytes;

    fn apply(&mut self, entry: Entry) -> io::Result<Bytes> {
        Ok(entry.command)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

/// The data directory of member 1, and the ports of both members.
pub struct Place {
    pub dir: TempDir,
    pub incarnation: u128,
    pub port: u16,
    pub other_port: u16,
    /// Reserves the port of the second member until the test needs it.
    pub other: TcpListener,
}

/// Member 1 while it is running, and its log messages.
pub struct Running {
    pub place: Place,
    pub node: Node<Echo>,
    pub notices: mpsc::Receiver<String>,
}

/// Returns a free port below the system's ephemeral port range.
pub fn free_port(salt: u16) -> (u16, TcpListener) {
    let start = 10_000 + (std::process::id() as u16 % 1000) * 20 + salt;
    (start..32_000)
        .find_map(|port| Some((port, TcpListener::bind(("127.0.0.1", port)).ok()?)))
        .expect("a free port")
}

impl Place {
    pub fn new(salt: u16) -> Self {
        raftwright::raise_open_files_limit();
        let dir = tempfile::tempdir().expect("a directory");
        let (port, held) = free_port(salt);
        let (other_port, other) = free_port(salt + 1);
        drop(held);
        let disk = Arc::new(RealDisk::open(dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        // The other member is a bare socket, so this one must not get a key.
        let incarnation = raftwright_protocol::credential::incarnation_without_key(0x1c << 32);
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
            lineage: Default::default(),
        };
        data.set_identity(NodeState::Member(identity)).expect("a member");
        Self { dir, incarnation, port, other_port, other }
    }

    /// Changes the identity that is stored in the data directory.
    pub fn set_state(&self, change: impl FnOnce(MemberIdentity) -> NodeState) {
        let disk = Arc::new(RealDisk::open(self.dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        let mut data = DataDir::open(disk, holder).expect("a data directory");
        let NodeState::Member(identity) = data.identity().clone() else { panic!("not a member") };
        data.set_identity(change(identity)).expect("another state");
    }

    /// Writes entries to the log without first storing a term or a vote.
    pub fn write_log(&self, entries: &[Bytes]) {
        let disk = Arc::new(RealDisk::open(self.dir.path()).expect("a disk"));
        let holder = LockHolder { pid: 0, address: String::new() };
        let mut data = DataDir::open(disk, holder).expect("a data directory");
        let mut log = data.open_log(Options::default()).expect("a log");
        let (entries, count) = (entries.to_vec(), entries.len() as u64);
        let write = LogWrite { first: Index(1), entries, count, ..LogWrite::default() };
        log.writer.write(&[write]).expect("written");
    }

    /// Returns the `Admit` frame that a leader sends to a server after adding it at log index `at`.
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
            lineage: Default::default(),
        })
    }

    pub fn start(self, election_timeout: Duration) -> Running {
        self.start_trusting(PeerTrust::Secret, election_timeout)
    }

    pub fn start_trusting(self, peers: PeerTrust, election_timeout: Duration) -> Running {
        let address = format!(":{}", self.port).parse().expect("an address");
        let builder = node(self.dir.path()).listen(address).election_timeout(election_timeout);
        let builder = builder.peers(peers).local_users(plain_users());
        let start = || builder.start_with(|| Echo).expect("a node");
        let (node, notices) = with_messages(start);
        Running { place: self, node, notices }
    }

    /// Returns the identity of the second member with the given boot epoch (startup counter).
    pub fn other(&self, epoch: u64) -> PeerIdentity {
        PeerIdentity {
            former_id: None,
            cluster: Some(CLUSTER),
            id: Some(NodeId(2)),
            incarnation: OTHER,
            epoch,
            nonce: epoch,
            address: format!(":{}", self.other_port),
            state_machine: Echo::NAME.into(),
            ..PeerIdentity::default()
        }
    }

    pub fn hello(&self, role: Role, from: PeerIdentity) -> Frame {
        let to =
            ExpectedIdentity { address: format!(":{}", self.port), ..ExpectedIdentity::default() };
        Frame::Hello(Hello { protocol: Protocols::OURS, role, from, to })
    }

    pub fn dial(&self) -> Wire {
        Wire::new(TcpStream::connect(("127.0.0.1", self.port)).expect("a connection"))
    }

    /// Sends the hello of the peer `from`. When the node verifies the peer's address, answers there as
    /// `found`. The node must trust everybody, so that its first frame is the hello.
    pub fn dial_as(&self, from: PeerIdentity, found: PeerIdentity) -> Wire {
        let mut wire = self.dial();
        wire.say(&self.hello(Role::Peer, from));
        loop {
            let mut dialed = Wire::new(self.other.accept().expect("a dial").0);
            if matches!(dialed.hear(), Some(Frame::Hello(hello)) if hello.role == Role::Admission) {
                dialed.say(&welcome(found));
                dialed.hear_the_end();
                return wire;
            }
        }
    }

    /// Connects as a client and completes the handshake.
    pub fn dial_as_client(&self) -> Wire {
        let mut wire = self.dial();
        wire.say(&self.hello(Role::Client, PeerIdentity::default()));
        assert!(matches!(wire.hear(), Some(Frame::Welcome(_))));
        wire
    }
}

pub fn welcome(from: PeerIdentity) -> Frame {
    Frame::Welcome(Welcome {
        protocol: Protocols::OURS.max,
        from,
        membership_state: MembershipState::Member,
        has_start: None,
    })
}

/// A `tracing` subscriber that passes a node's log messages to a function.
struct Messages(Box<dyn Fn(String) + Send + Sync>, LevelFilter);

/// Calls `run`, and captures the log messages of the nodes that it starts.
pub fn with_messages<T>(run: impl FnOnce() -> T) -> (T, mpsc::Receiver<String>) {
    let (sender, messages) = mpsc::channel();
    // The test may have dropped the receiver.
    (on_each_message(move |message| drop(sender.send(message)), run), messages)
}

/// Calls `run`. The nodes that it starts call `handle` on the thread that logs a message.
pub fn on_each_message<T>(
    handle: impl Fn(String) + Send + Sync + 'static,
    run: impl FnOnce() -> T,
) -> T {
    // Keep a second subscriber alive. If only one exists, and a thread without it reaches an event
    // first, `tracing` disables that event for all threads. Other tests run such threads.
    static SECOND: OnceLock<Dispatch> = OnceLock::new();
    SECOND.get_or_init(|| Dispatch::new(Messages(Box::new(drop), LevelFilter::OFF)));
    with_default(Messages(Box::new(handle), LevelFilter::TRACE), run)
}

impl Subscriber for Messages {
    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(self.1)
    }

    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && metadata.target() == "raft"
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut Message(&*self.0));
    }

    // Spans are never enabled, so the span methods do nothing.
    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }
    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

struct Message<'a>(&'a dyn Fn(String));

impl Visit for Message<'_> {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        if field.name() == "message" {
            (self.0)(format!("{value:?}"));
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
        let mut decoder = FrameDecoder::default();
        decoder.set_frame_bytes_max(FRAME_BYTES_MAX);
        Self { stream, decoder }
    }

    pub fn say(&mut self, frame: &Frame) {
        for slice in frame.encode().slices() {
            self.stream.write_all(slice).expect("an open connection");
        }
    }

    /// Returns the next frame, or `None` if the connection is closed.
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

    /// Skips frames until `wanted` returns a value for one, and returns that value.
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

/// Returns the local users that a node must allow in order to accept the test's unencrypted
/// connections on this operating system.
pub fn plain_users() -> LocalUsers {
    if LocalUsers::are_identified() { LocalUsers::default() } else { LocalUsers::all() }
}
