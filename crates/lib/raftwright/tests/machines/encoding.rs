//! Tests commands, responses and states that cannot be encoded. They must cause a clear error,
//! without stopping a member or losing data.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;
use std::io::{self, Read};
use std::sync::atomic::{AtomicU8, Ordering};

use raftwright::backup::Source;
use raftwright::client::{Client, ClientOptions, TypedClient};
use raftwright::internal::StoreHooks;
use raftwright::state_machine::{Extensions, Queries};
use raftwright::testing::{Cause, Cluster, check};
use raftwright::{
    Bytes, Codec, CodecError, Consistency, DiskStateMachine, Entry, FailureClass, Json, Node,
    Outcome, Raw, Snapshot, SnapshotLimits, State, StateMachine, Verdict, block_on, node,
};
use raftwright_protocol::ProblemKind;
use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Jobs {
    /// JSON can encode this map only while it is empty.
    by_priority: BTreeMap<(u8, u64), Value>,
    plain: Vec<Value>,
    cost: f64,
}

/// [`Jobs`] in a database that is only in memory. This is sufficient because the node is never restarted.
#[derive(Default)]
struct JobsOnDisk {
    jobs: Jobs,
    commit_record: Option<Bytes>,
}

#[derive(PartialEq, Serialize, Deserialize)]
enum Command {
    PushByPriority(Value),
    Push(Value),
    Charge(f64),
    /// Adds 1 to the cost, and responds with a number that JSON cannot represent.
    ChargeBadly,
    Clear,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Numbers(HashMap<u64, f64>);

/// Returns numbers that cannot be encoded, because one of them is NaN. The position in the error
/// message depends on the iteration order of the hash map.
fn bad_numbers() -> Numbers {
    Numbers((0..200).map(|key| (key, if key == 0 { f64::NAN } else { 1.0 })).collect())
}

impl State for Jobs {
    const NAME: &str = "jobs";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries().with_store_hooks();
    type Codec = Json;
    type Command = Command;
    type Response = Numbers;

    fn apply(&mut self, entry: Entry<Command>) -> Numbers {
        match entry.command {
            Command::PushByPriority(job) => _ = self.by_priority.insert((1, entry.id.index.0), job),
            Command::Push(job) => self.plain.push(job),
            Command::Charge(cost) => self.cost += cost,
            Command::ChargeBadly => {
                self.cost += 1.0;
                return bad_numbers();
            }
            Command::Clear => *self = Self { cost: self.cost, ..Self::default() },
        }
        Numbers(HashMap::new())
    }
}

impl StateMachine for JobsOnDisk {
    const NAME: &str = "jobs";
    type Codec = Json;
    type Command = Command;
    type Response = Numbers;

    fn apply(&mut self, entry: Entry<Command>) -> io::Result<Numbers> {
        Ok(State::apply(&mut self.jobs, entry))
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Json::encode(&self.jobs)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.jobs = Json::read_from(from)?;
        Ok(())
    }
}

impl Queries for Jobs {
    type Query = ();
    type Answer = Numbers;

    fn query(&self, (): &()) -> Numbers {
        bad_numbers()
    }
}

impl DiskStateMachine for JobsOnDisk {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(self.commit_record.clone())
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        self.commit_record = Some(Bytes::copy_from_slice(record));
        Ok(())
    }
}

impl StoreHooks for Jobs {
    /// Proposes a command that cannot be encoded whenever the cost is negative.
    fn leader_proposal(&self, _: raftwright::Term, _time_ms: u64) -> Option<Command> {
        (self.cost < 0.0).then_some(Command::Charge(f64::NAN))
    }
}

fn state_of<M: StateMachine + Clone>(node: &Node<M>) -> M {
    node.read(Consistency::Linearizable, M::clone).wait().expect("a state")
}

/// Returns the details of the node's `SnapshotFailed` problem, if it reports one.
fn snapshot_problem<M: StateMachine>(node: &Node<M>) -> Option<String> {
    let status = node.status().wait().expect("a status");
    Some(status.stats.problem(ProblemKind::SnapshotFailed)?.details.clone())
}

fn nested_arrays(depth: usize) -> Value {
    (0..depth).fold(Value::Null, |value, _| Value::Array(vec![value]))
}

#[test]
fn a_state_that_cannot_be_encoded_keeps_its_log_and_survives_a_restart() {
    for (command, cause) in [
        (Command::PushByPriority("job".into()), "key must be a string"),
        // The command is just within the decoder's recursion limit. The state nests it one level
        // deeper, which exceeds the limit.
        (Command::Push(nested_arrays(126)), "recursion limit exceeded"),
    ] {
        let mut cluster = Cluster::start_with(1, |builder, _| {
            builder.snapshots(SnapshotLimits::every(100_000)).start::<Jobs>()
        });
        let node = cluster.node(0);
        node.write(Command::Charge(2087.19)).wait().expect("written");
        node.write(Command::Charge(431.3)).wait().expect("written");
        let (good, ..) = node.snapshot().wait().expect("a snapshot");
        node.write(command).wait().expect("written");
        for _ in 0..20 {
            node.write(Command::Push("x".repeat(50_000).into())).wait().expect("written");
        }

        let error = node.snapshot().wait().expect_err("no snapshot");
        assert!(error.to_string().contains(cause), "{error}");
        assert!(snapshot_problem(node).is_some_and(|details| details.contains(cause)));
        let snapshots = node.status().wait().expect("a status").snapshots;
        assert!(snapshots.newest == good && snapshots.log_start <= good.index, "{snapshots:?}");

        let dir = tempfile::tempdir().expect("a directory");
        let file = dir.path().join("backup");
        let failure = block_on(node.save_snapshot(&file)).expect_err("no backup");
        assert!(failure.what.contains(cause) && !file.exists(), "{failure}");
        // Verification also needs the encoded state, and must not stop the member either.
        drop(node.verify().wait());

        let before = state_of(node);
        assert_eq!(before.cost.to_bits(), 2_518.490_000_000_000_2_f64.to_bits());
        cluster.restart(0);
        assert_eq!(state_of(cluster.node(0)), before);

        // Snapshots work again after the offending value is removed.
        let node = cluster.node(0);
        node.snapshot().wait().expect_err("no snapshot");
        node.write(Command::Clear).wait().expect("written");
        node.snapshot().wait().expect("a snapshot");
        assert_eq!(snapshot_problem(node), None);
        cluster.restart(0);
        assert_eq!(state_of(cluster.node(0)), Jobs { cost: before.cost, ..Jobs::default() });
    }
}

#[test]
fn a_shutdown_that_cannot_save_the_state_fails() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start::<Jobs>());
    cluster.node(0).write(Command::PushByPriority("job".into())).wait().expect("written");
    let failure = block_on(cluster.node(0).shutdown()).expect_err("no snapshot");
    assert_eq!(failure.class, FailureClass::StateMachine);
    assert!(failure.what.contains("its next start replays commands"), "{failure}");
}

#[test]
fn bad_commands_are_not_applied_and_bad_responses_are_equal_on_all_members() {
    let cluster = Cluster::<Jobs>::start();
    let node = cluster.node(0);
    let address = [cluster.address(0).clone()];
    let client =
        TypedClient::<Jobs>::new(address.clone(), ClientOptions::default()).expect("a client");

    for pending in
        [node.write(Command::Charge(f64::NAN)), client.write(Command::Push(nested_arrays(200)))]
    {
        let error = pending.wait().expect_err("refused");
        assert_eq!(error.outcome, Outcome::NotApplied, "{error}");
        let cause = error.source().filter(|it| it.is::<CodecError>()).and_then(Error::source);
        assert!(cause.is_some_and(|it| it.is::<serde_json::Error>()), "{error:?}");
    }
    let untyped = Client::new(address, ClientOptions::default()).expect("a client");
    let error = untyped.write(r#"{"Charge":null}"#).wait().expect_err("refused by the leader");
    assert!(error.outcome == Outcome::NotApplied && error.what.contains("expected f64"), "{error}");

    for error in [
        node.write(Command::ChargeBadly).wait().expect_err("no response"),
        client.write(Command::ChargeBadly).wait().expect_err("no response"),
        untyped.write(r#""ChargeBadly""#).wait().expect_err("no response"),
    ] {
        assert_eq!(error.outcome, Outcome::Applied, "{error}");
    }
    let error = client.query(Consistency::Linearizable, ()).wait().expect_err("no answer");
    assert!(error.what.contains("expected f64"), "{error}");

    for node in cluster.nodes() {
        assert_eq!(state_of(node), Jobs { cost: 3.0, ..Jobs::default() });
    }
    let verification = node.verify().wait().expect("a comparison");
    assert!(
        verification.members.iter().all(|it| it.verdict == Verdict::Agrees),
        "{verification:?}"
    );
}

#[test]
fn a_database_that_cannot_be_encoded_goes_on_serving() {
    let cluster = Cluster::start_with(1, |builder, _| builder.start_on_disk(JobsOnDisk::default()));
    let node = cluster.node(0);
    node.write(Command::PushByPriority(Value::Null)).wait().expect("written");
    let error = node.snapshot().wait().expect_err("no snapshot");
    assert!(error.what.contains("key must be a string"), "{error}");
    assert!(snapshot_problem(node).is_some());

    node.write(Command::Clear).wait().expect("written");
    node.snapshot().wait().expect("a snapshot");
    assert_eq!(snapshot_problem(node), None);
}

#[test]
fn a_command_of_the_leader_that_cannot_be_encoded_is_not_proposed() {
    let cluster = Cluster::<Jobs>::start();
    for cost in [-1.0, -1.0, 5.0] {
        cluster.node(0).write(Command::Charge(cost)).wait().expect("written");
    }
    for node in cluster.nodes() {
        assert_eq!(state_of(node), Jobs { cost: 3.0, ..Jobs::default() });
    }
}

const CORRECT: u8 = 0;
const RESTORE_FAILS: u8 = 1;
const RESTORE_PANICS: u8 = 2;
const RESTORE_LOSES_A_KEY: u8 = 3;
const RESTORE_SWAPS_TWO_KEYS: u8 = 4;

/// How the codec of [`Keys`] is broken. Only one test uses it.
static MODE: AtomicU8 = AtomicU8::new(CORRECT);

/// A list with a hand-written codec.
#[derive(Clone, Default, PartialEq)]
struct Keys(Vec<u8>);

impl State for Keys {
    const NAME: &str = "keys";
    type Codec = Raw;
    type Command = Vec<u8>;
    type Response = ();

    fn apply(&mut self, entry: Entry<Vec<u8>>) {
        self.0.extend(entry.command);
    }
}

impl Codec<Keys> for Raw {
    fn encode(keys: &Keys) -> Result<Bytes, CodecError> {
        Ok(keys.0.clone().into())
    }

    fn decode(bytes: &Bytes) -> Result<Keys, CodecError> {
        let mut keys = bytes.to_vec();
        match MODE.load(Ordering::Relaxed) {
            RESTORE_FAILS => return Err(CodecError::new("unknown key")),
            RESTORE_PANICS => panic!("unknown key"),
            RESTORE_LOSES_A_KEY => _ = keys.pop(),
            RESTORE_SWAPS_TWO_KEYS => keys.swap(0, 1),
            _ => {}
        }
        Ok(Keys(keys))
    }
}

#[test]
fn a_snapshot_is_stored_only_after_it_was_restored() {
    let cluster = Cluster::<Keys>::start();
    let node = cluster.node(0);
    node.write((0..=255).collect()).wait().expect("written");
    state_of(node);

    for (broken, cause) in [
        (RESTORE_FAILS, "could not be decoded: unknown key"),
        (RESTORE_PANICS, "panicked"),
        (RESTORE_LOSES_A_KEY, "a different value"),
        (RESTORE_SWAPS_TWO_KEYS, "a different value"),
    ] {
        MODE.store(broken, Ordering::Relaxed);
        let error = node.snapshot().wait().expect_err("no snapshot");
        assert!(error.what.contains(cause), "{error}");
        assert_eq!(node.status().wait().expect("a status").snapshots.newest.index.0, 0);
    }

    MODE.store(CORRECT, Ordering::Relaxed);
    node.snapshot().wait().expect("a snapshot");

    // If the application cannot read an intact snapshot, the error must blame the state machine
    // rather than a newer version.
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("backup");
    block_on(node.save_snapshot(&file)).expect("a backup");
    MODE.store(RESTORE_FAILS, Ordering::Relaxed);
    let builder = self::node(dir.path().join("new")).listen(cluster.address(0).clone());
    let failure = builder.restore::<Keys>(Source::file(&file)).expect_err("no restore");
    assert_eq!(failure.class, FailureClass::StateMachine, "{failure}");
    assert!(failure.what.contains("unknown key"), "{failure}");
}

/// A set whose encoding depends on the order of a hash table that the codecs cannot see.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Unsorted {
    #[serde(flatten)]
    keys: HashMap<String, u64>,
}

impl State for Unsorted {
    const NAME: &str = "unsorted";
    type Codec = Json;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<()>) {
        self.keys.extend((0..100).map(|key| (key.to_string(), key)));
    }
}

#[test]
fn a_state_without_a_unique_encoding_has_snapshots_and_stops_no_member() {
    let cluster = Cluster::<Unsorted>::start();
    cluster.node(0).write(()).wait().expect("written");
    cluster.node(0).snapshot().wait().expect("a snapshot");
    let result = cluster.node(0).verify().wait().expect("a result");
    assert!(result.members.iter().all(|it| it.verdict != Verdict::HashMismatch), "{result:?}");
    for node in cluster.nodes() {
        assert_eq!(state_of(node).keys.len(), 100);
    }
}

#[test]
fn the_check_reports_encoding_failures_as_codec_errors() {
    let commands: [fn() -> Command; 3] = [
        || Command::PushByPriority(Value::Null),
        || Command::Charge(f64::NAN),
        || Command::ChargeBadly,
    ];
    for (command, text) in
        commands.into_iter().zip(["key must be", "Command as JSON", "Numbers as JSON"])
    {
        let error = check::<Jobs>(|_| command(), |_| {}).expect_err("a mistake");
        assert!(error.cause == Cause::Codec && error.to_string().contains(text), "{error}");
    }
}
