//! Tests the APIs with which an application manages its members: joining, the cluster secret file,
//! membership changes, member data, health checks and metrics. The tests run without a tokio
//! runtime unless they say otherwise.

use std::fs;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::support::{Echo, TIMEOUT, on_each_message, with_messages};
use raftwright::backup::BackupTarget;
use raftwright::client::{Changed, Reason};
use raftwright::internal::redeem_join_token;
use raftwright::{
    Address, Builder, Bytes, Changes, FailureClass, JoinToken, KnownMember, Membership,
    MembershipState, Node, Secret, Unhealthy, block_on, node,
};
use tempfile::TempDir;

/// Long enough that no member appears unresponsive on a loaded machine. This does not slow down the
/// tests, because none of them waits for an election.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);

/// The address and the files of one node.
struct Machine {
    address: Address,
    home: TempDir,
    /// Prevents concurrent runs of these tests from taking the port while the node is down.
    _reserved: UdpSocket,
}

impl Machine {
    fn new() -> Self {
        raftwright::raise_open_files_limit();
        let reserve = |port: u16| {
            let reserved = UdpSocket::bind(("127.0.0.1", port)).ok()?;
            TcpListener::bind(("127.0.0.1", port)).ok().map(|_| (port, reserved))
        };
        // This range is above the ports of other tests and below the ephemeral ports.
        let (port, _reserved) = (32_000..32_700).find_map(reserve).expect("a free port");
        let home = tempfile::tempdir().expect("a directory");
        Self { address: Address::local(port), home, _reserved }
    }

    fn secret_file(&self) -> PathBuf {
        self.home.path().join("secret")
    }

    fn secret(&self) -> Secret {
        Secret::read(self.secret_file()).expect("a secret")
    }

    fn builder(&self) -> Builder {
        node(self.home.path().join("data"))
            .listen(self.address.clone())
            .election_timeout(ELECTION_TIMEOUT)
            .secret_file(self.secret_file())
    }

    /// Starts the node as a single-member cluster.
    fn start_first(&self) -> Node<Echo> {
        let node = start(self.builder().cluster([self.address.clone()]));
        block_on(node.ready()).expect("a leader");
        node
    }

    /// Returns a builder for a node that has the cluster secret of `other` and waits to be added.
    fn with_secret_of(&self, other: &Self) -> Builder {
        other.secret().save(self.secret_file()).expect("a new file");
        self.builder()
    }

    fn find<'a>(&self, membership: &'a Membership) -> Option<&'a KnownMember> {
        membership.members.iter().find(|member| member.address == self.address.to_string())
    }
}

fn start(builder: Builder) -> Node<Echo> {
    builder.start_with(|| Echo).expect("a node").with_timeout(3 * TIMEOUT)
}

fn failure_of(builder: Builder) -> FailureClass {
    builder.start_with(|| Echo).expect_err("no node").class
}

fn token_of(member: &Node<Echo>) -> JoinToken {
    let token = member.create_join_token(1, Duration::from_secs(3600)).expect("a secret");
    // Convert the token to text and back, because that is how users pass it on.
    token.to_string().parse().expect("a join token")
}

/// Returns the first change that `is_wanted` accepts.
fn wait_for(
    changes: &mut Changes<Membership>,
    is_wanted: impl Fn(&Membership) -> bool,
) -> Membership {
    let find = async {
        loop {
            let membership = changes.next().await.expect("a running node");
            if is_wanted(&membership) {
                return membership;
            }
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build();
    let limited = async { tokio::time::timeout(3 * TIMEOUT, find).await };
    runtime.expect("a runtime").block_on(limited).expect("the change")
}

fn wait_for_vote(node: &Node<Echo>, of: &Machine) {
    wait_for(&mut node.membership(), |now| of.find(now).is_some_and(|member| member.voter));
}

/// Repeats `check` until `is_wanted` accepts its result. A single check times out after one second,
/// which may be too short on a loaded machine.
fn check_until<T: std::fmt::Debug>(
    check: impl AsyncFn() -> T,
    is_wanted: impl Fn(&T) -> bool,
) -> T {
    let until = Instant::now() + TIMEOUT;
    loop {
        let result = block_on(check());
        if is_wanted(&result) {
            return result;
        }
        assert!(Instant::now() < until, "{result:?}");
    }
}

#[test]
fn a_node_joins_with_a_token_and_ignores_it_on_restart() {
    let [a, b] = [Machine::new(), Machine::new()];
    let first = a.start_first();
    let token = token_of(&first);
    // A startup that fails because of an invalid setting does not consume the token.
    let other = Machine::new();
    let hasty = other.builder().election_timeout(Duration::ZERO).join(token.clone());
    assert_eq!(failure_of(hasty), FailureClass::Usage);
    let second = start(b.builder().join(token.clone()));
    wait_for_vote(&second, &b);
    assert_eq!(a.secret(), b.secret());
    for machine in [&a, &b] {
        let mode = fs::metadata(machine.secret_file()).expect("a file").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    assert_eq!(failure_of(Machine::new().builder().join(token.clone())), FailureClass::JoinToken);

    let mut changes = second.membership();
    first.remove_member(&b.address).wait().expect("removed");
    let is_removed = |now: &Membership| matches!(now.state, MembershipState::Removed { .. });
    assert_eq!(wait_for(&mut changes, is_removed).members, []);
    wait_for(&mut first.membership(), |now| b.find(now).is_none());
    block_on(second.shutdown()).expect("a clean end");
    assert_eq!(block_on(changes.next()), None);

    // The restart succeeds even though the member that created the token is down.
    block_on(first.shutdown()).expect("a clean end");
    let (second, notices) = with_messages(|| start(b.builder().join(token)));
    assert!(notices.try_iter().any(|line| line.starts_with("the join token is ignored")));
    assert!(is_removed(&block_on(second.membership().next()).expect("the present state")));
}

#[test]
fn a_token_never_replaces_the_secret_of_a_cluster() {
    let [a, b] = [Machine::new(), Machine::new()];
    let first = a.start_first();
    block_on(b.start_first().shutdown()).expect("a clean end");
    let own = b.secret();
    fs::remove_dir_all(b.home.path().join("data")).expect("removed");
    assert_eq!(failure_of(b.builder().join(token_of(&first))), FailureClass::OtherSecret);
    assert_eq!(b.secret(), own);
}

#[test]
fn a_token_replaces_the_secret_of_a_node_that_only_waited() {
    let [a, b] = [Machine::new(), Machine::new()];
    let first = a.start_first();
    // A node whose address is reachable from other machines waits for `init`. Nothing connects to
    // this address.
    let outside: Address = "192.0.2.1:9990".parse().expect("an address");
    let waiting = b.builder().listen(outside.clone()).bind(b.address.clone()).cluster([outside]);
    block_on(start(waiting).shutdown()).expect("a clean end");
    assert_ne!(a.secret(), b.secret());
    wait_for_vote(&start(b.builder().join(token_of(&first))), &b);
    assert_eq!(a.secret(), b.secret());
}

#[test]
fn invalid_settings_fail_with_the_right_failure_class() {
    let machine = Machine::new();
    let token: JoinToken = format!("{}@:1", Secret::create()).parse().expect("a join token");
    let no_file = || node(machine.home.path().join("data")).listen(machine.address.clone());
    assert_eq!(failure_of(no_file().join(token)), FailureClass::Usage);
    assert_eq!(failure_of(no_file().member_data("long", "x".repeat(2045))), FailureClass::Usage);
    // Only the first node of a cluster may generate the cluster secret.
    assert_eq!(failure_of(machine.builder()), FailureClass::SecretFile);
    assert!("7c0d@a:9990".parse::<JoinToken>().is_err());

    Secret::create_file(machine.secret_file()).expect("a new file");
    let secret = machine.secret();
    assert!(Secret::create_file(machine.secret_file()).is_err());
    let given = redeem_join_token(&token_of(&machine.start_first())).expect("a valid token");
    assert_eq!(given, secret);
}

#[test]
fn a_learner_has_a_vote_only_after_its_promotion() {
    let [a, b, c] = [Machine::new(), Machine::new(), Machine::new()];
    let first = a.start_first();
    let second = start(b.with_secret_of(&a));
    first.add_learner(&b.address).wait().expect("added");
    let joined = wait_for(&mut second.membership(), |now| b.find(now).is_some());
    assert!(b.find(&joined).is_some_and(|member| member.stays_learner));

    let third = start(c.with_secret_of(&a));
    let added = first.add_learner(&c.address).wait().expect("added");
    assert!(matches!(added, Changed::Added { .. }), "{added:?}");
    block_on(third.ready()).expect("a learner serves reads");
    let voters =
        || first.members().wait().expect("members").members.iter().filter(|it| it.voter).count();
    assert_eq!(voters(), 1);
    first.add_member(&b.address).wait().expect("promoted");
    assert_eq!(voters(), 2);
}

#[test]
fn members_know_the_data_of_each_other() {
    let machines = [Machine::new(), Machine::new(), Machine::new()];
    let [a, b, c] = &machines;
    let first = start(a.builder().cluster([a.address.clone()]).member_data("http", "a"));
    let second = start(b.builder().join(token_of(&first)).member_data("http", "b"));
    wait_for_vote(&first, b);
    let third = start(c.builder().join(token_of(&first)).member_data("http", "c"));
    wait_for_vote(&first, c);
    let http = |members: &[KnownMember]| -> String {
        members.iter().filter_map(|member| member.data.get("http").cloned()).collect()
    };
    for node in [&first, &second, &third] {
        wait_for(&mut node.membership(), |now| http(&now.members) == "abc");
    }
    block_on(third.shutdown()).expect("a clean end");
    assert_eq!(http(&second.status().wait().expect("a status").members), "abc");
    let _third = start(c.builder().member_data("http", "z"));
    wait_for(&mut second.membership(), |now| http(&now.members) == "abz");
}

#[test]
fn a_member_moves_and_is_replaced() {
    let [a, b, c, elsewhere] = [(); 4].map(|()| Machine::new());
    let first = a.start_first();
    let _second = start(b.builder().join(token_of(&first)));
    wait_for_vote(&first, &b);
    let third = start(c.builder().join(token_of(&first)));
    wait_for_vote(&first, &c);

    let new = &elsewhere.address;
    block_on(third.shutdown()).expect("a clean end");
    first.change_address(&c.address, new).wait().expect("changed");
    let third = start(c.builder().listen(new.clone()));
    third.write(Bytes::new()).wait().expect("it is found at its new address");

    block_on(third.shutdown()).expect("a clean end");
    let empty = start(elsewhere.with_secret_of(&a));
    let taken = first.add_member(new).wait().expect_err("another data directory");
    assert!(matches!(taken.reason, Some(Reason::AddressTaken { .. })), "{taken}");
    let replaced = first.replace_member(new, new).wait().expect("replaced");
    assert!(matches!(replaced, Changed::Replaced { .. }), "{replaced:?}");
    empty.write(Bytes::new()).wait().expect("a member");
}

#[test]
fn health_and_metrics_follow_the_state_of_a_node() {
    let [a, b] = [Machine::new(), Machine::new()];
    let first = a.start_first();
    check_until(|| first.readiness(), Result::is_ok).expect("ready");
    let metrics = check_until(|| first.metrics(), Result::is_ok).expect("metrics");
    assert!(metrics.contains("\nraft_is_leader 1\n"), "{metrics}");
    assert!(metrics.contains("\nraft_client_memory_bytes "), "{metrics}");

    let waiting = start(b.with_secret_of(&a));
    check_until(|| waiting.liveness(), Result::is_ok).expect("live");
    let has_no_cluster =
        Err(Unhealthy::NotReady("this server does not belong to a cluster yet".into()));
    let _not_ready = check_until(|| waiting.readiness(), |ready| *ready == has_no_cluster);
    block_on(waiting.shutdown()).expect("a clean end");
    assert!(matches!(block_on(waiting.liveness()), Err(Unhealthy::Unresponsive(_))));
    assert!(block_on(waiting.metrics()).is_err());
}

#[test]
fn a_panic_of_the_backup_thread_is_reported_and_the_node_keeps_serving() {
    let (machine, backups) = (Machine::new(), TempDir::new().expect("a directory"));
    let target = BackupTarget::new(backups.path().to_str().expect("text")).expect("a target");
    let builder = machine.builder().cluster([machine.address.clone()]).backup(target);
    // The backup thread logs this after its first upload.
    let panic = |message: String| assert!(!message.contains("can be restored"), "an injected bug");
    let node = on_each_message(panic, || start(builder));
    node.write(Bytes::new()).wait().expect("written");
    let backup = async || node.status().await.expect("a status").stats.backup.unwrap_or_default();
    check_until(backup, |backup| backup.takeover_error.contains("backup thread panicked"));
    node.write(Bytes::new()).wait().expect("written");
}

#[test]
fn the_cluster_time_runs_at_a_leader() {
    let machine = Machine::new();
    let node = machine.start_first();
    let time = async || node.cluster_time().await.expect("a time");
    let before = block_on(time());
    check_until(time, |now| *now > before);
}

#[tokio::test]
async fn a_node_starts_right_after_its_drop_and_inside_of_a_runtime() {
    let [a, b] = [Machine::new(), Machine::new()];
    let mut first = start(a.builder().cluster([a.address.clone()]));
    for _ in 0..3 {
        first.write(Bytes::new()).await.expect("written");
        drop(first);
        first = start(a.builder());
    }
    let locked = a.builder().start_with(|| Echo).expect_err("it runs");
    assert!(locked.class == FailureClass::Locked && locked.what.contains("shutdown"), "{locked}");
    start(b.builder().join(token_of(&first))).ready().await.expect("a member");
}
