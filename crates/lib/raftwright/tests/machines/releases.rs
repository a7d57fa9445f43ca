//! Tests that a new release of an application does not change the past, and that `check_upgrade` finds
//! the releases that would.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use raftwright::backup::Source;
use raftwright::client::{ClientOptions, TypedClient};
use raftwright::testing::{Cause, Cluster, FreePort, Random, check, check_upgrade};
use raftwright::{Builder, Consistency, Entry, Json, Node, SnapshotLimits, State, block_on};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use crate::TIMEOUT;
use crate::support::with_messages;

// The releases of [`Ledger`]. All but the first have the commands version 1.
const FIRST: u8 = 0;
/// Refuses large payments, whatever the version of the entry.
const CARELESS_LIMIT: u8 = 1;
/// Adds a field to the response, whatever the version of the entry.
const CARELESS_RECEIPT: u8 = 2;
/// Makes both changes only for entries of the new version.
const CAREFUL: u8 = 3;
/// Has deleted the code for version 0, and says so.
const TIDY: u8 = 4;

/// Pays money out of a fund.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Ledger<const RELEASE: u8> {
    paid: BTreeMap<String, u64>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Receipt {
    #[serde(default, skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
}

impl<const RELEASE: u8> State for Ledger<RELEASE> {
    const NAME: &str = "ledger";
    const VERSION: u32 = if RELEASE == FIRST { 0 } else { 1 };
    const OLDEST_VERSION: u32 = if RELEASE == TIDY { 1 } else { 0 };
    type Codec = Json;
    type Command = (String, u64);
    type Response = Result<Receipt, String>;

    /// The suffix stands for a new field, which the first release ignores.
    fn needed_version((to, _): &(String, u64)) -> u32 {
        u32::from(RELEASE != FIRST && to.ends_with("+memo"))
    }

    fn apply(&mut self, entry: Entry<(String, u64)>) -> Result<Receipt, String> {
        let is_new = RELEASE == TIDY || (RELEASE == CAREFUL && entry.version >= 1);
        let (to, amount) = entry.command;
        if amount > 1000 && (is_new || RELEASE == CARELESS_LIMIT) {
            return Err("above the limit".into());
        }
        *self.paid.entry(to).or_default() += amount;
        Ok(Receipt { index: (is_new || RELEASE == CARELESS_RECEIPT).then_some(entry.id.index.0) })
    }
}

/// The addresses and directories of three members, which can run any release.
pub(crate) struct Site([FreePort; 3], TempDir);

impl Site {
    pub(crate) fn new() -> Self {
        Self(
            [(); 3].map(|()| FreePort::new().expect("a port")),
            TempDir::new().expect("a directory"),
        )
    }

    pub(crate) fn builder(&self, member: usize) -> Builder {
        raftwright::node(self.1.path().join(member.to_string()))
            .listen(self.0[member].address().clone())
            .cluster(self.0.iter().map(|port| port.address().clone()))
            .election_timeout(Duration::from_millis(500))
    }

    /// Returns the builder of a cluster with only the first member.
    pub(crate) fn alone(&self) -> Builder {
        self.builder(0).cluster([self.0[0].address().clone()])
    }

    fn start<const RELEASE: u8>(&self, member: usize) -> Node<Ledger<RELEASE>> {
        self.builder(member).start().expect("a node").with_timeout(TIMEOUT)
    }

    /// Stops a member gracefully, and starts it with another release.
    fn upgrade<const RELEASE: u8>(
        &self,
        member: usize,
        old: &Node<Ledger<FIRST>>,
    ) -> Node<Ledger<RELEASE>> {
        block_on(old.shutdown()).expect("a clean stop");
        self.start(member)
    }
}

/// Returns a site whose only member has the first release's payment in its log, but in no snapshot.
fn crashed_after_paying_bob() -> Arc<Site> {
    let site = Arc::new(Site::new());
    let theirs = Arc::clone(&site);
    let mut old = Cluster::start_with(1, move |_, _| theirs.alone().start::<Ledger<FIRST>>());
    old.node(0).write(("bob".into(), 2000)).wait().expect("written").expect("paid");
    old.crash(0);
    site
}

fn paid_to_bob<const RELEASE: u8>(node: &Node<Ledger<RELEASE>>) -> Option<u64> {
    node.read(Consistency::Linearizable, |it| it.paid.get("bob").copied()).wait().expect("a read")
}

/// Repeats the call until the leader is connected to all members.
fn finish_upgrade<const RELEASE: u8>(node: &Node<Ledger<RELEASE>>) -> u32 {
    let began = std::time::Instant::now();
    loop {
        match node.finish_upgrade().wait() {
            Ok(version) => return version,
            Err(error) => assert!(began.elapsed() < TIMEOUT, "{error}"),
        }
    }
}

#[test]
fn a_graceful_restart_replays_nothing_with_the_new_release() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    old[0].write(("bob".into(), 2000)).wait().expect("written").expect("paid");
    old.iter().for_each(|node| assert_eq!(paid_to_bob(node), Some(2000)));

    let _new = [0, 1, 2].map(|member| {
        let node = site.upgrade::<CARELESS_LIMIT>(member, &old[member]);
        assert_eq!(paid_to_bob(&node), Some(2000), "member {member}");
        node
    });
    assert!(
        !site.1.path().join("0/member/snap/db").exists(),
        "etcd's guard file is in an application's"
    );
}

#[test]
fn a_new_member_does_not_replay_commands_whose_code_was_deleted() {
    let site = Site::new();
    let old = site.alone().start::<Ledger<FIRST>>().expect("a node").with_timeout(TIMEOUT);
    old.write(("bob".into(), 2000)).wait().expect("written").expect("paid");
    block_on(old.shutdown()).expect("a clean stop");

    let first =
        site.alone().start::<Ledger<CARELESS_LIMIT>>().expect("a node").with_timeout(TIMEOUT);
    let joiner = site.builder(1).cluster([site.0[0].address().clone()]);
    let second = joiner.start::<Ledger<CARELESS_LIMIT>>().expect("a node").with_timeout(TIMEOUT);
    first.add_member(site.0[1].address()).wait().expect("added");
    assert_eq!(paid_to_bob(&second), Some(2000));
}

#[test]
fn an_old_leader_gets_no_command_that_it_would_misread() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    paid_to_bob(&old[0]);
    let new = site.upgrade::<CAREFUL>(0, &old[0]);
    // The other two have elected a leader among themselves, and keep it.
    new.write(("bob".into(), 1)).wait().expect("written").expect("paid");

    let error = new.write(("bob+memo".into(), 1)).wait().expect_err("it needs version 1");
    assert_eq!(error.outcome, raftwright::Outcome::NotApplied);
    assert!(error.to_string().contains("finish the upgrade"), "{error}");
}

#[test]
fn a_replay_under_another_version_is_logged() {
    let site = crashed_after_paying_bob();

    // The second start follows a graceful stop.
    for is_replay in [true, false] {
        let (new, log) = with_messages(|| site.alone().start::<Ledger<CAREFUL>>());
        let new = new.expect("a node").with_timeout(TIMEOUT);
        assert_eq!(paid_to_bob(&new), Some(2000));
        new.write(("ann".into(), 1)).wait().expect("written").expect("paid");
        block_on(new.shutdown()).expect("a clean stop");
        let log: String = log.try_iter().collect();
        let warning = "commands version 1, but they were written under version 0";
        assert_eq!(log.contains(warning), is_replay, "{log}");
    }
}

#[test]
fn a_release_stops_at_an_entry_whose_code_it_has_deleted() {
    let site = crashed_after_paying_bob();

    let failure = match site.alone().start::<Ledger<TIDY>>() {
        Ok(node) => block_on(node.ended()).expect_err("a failure"),
        Err(failure) => failure,
    };
    assert!(failure.what.contains("applies only version 1 and later"), "{failure}");

    // Follow the advice.
    let previous = site.alone().start::<Ledger<CAREFUL>>().expect("a node").with_timeout(TIMEOUT);
    assert_eq!(finish_upgrade(&previous), 1);
    block_on(previous.shutdown()).expect("a clean stop");
    let new = site.alone().start::<Ledger<TIDY>>().expect("a node").with_timeout(TIMEOUT);
    assert_eq!(paid_to_bob(&new), Some(2000));
}

#[test]
fn a_release_without_old_code_can_start_a_new_cluster() {
    let site = Site::new();
    let nodes = [0, 1, 2].map(|member| site.start::<TIDY>(member));
    nodes[0].write(("bob".into(), 1)).wait().expect("written").expect("paid");
    nodes.iter().for_each(|node| assert_eq!(paid_to_bob(node), Some(1)));
}

/// A release of [`Ledger`] whose new field lacks `#[serde(default)]`.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct LedgerWithFees {
    paid: BTreeMap<String, u64>,
    fees: u64,
}

impl State for LedgerWithFees {
    const NAME: &str = "ledger";
    type Codec = Json;
    type Command = (String, u64);
    type Response = ();

    fn apply(&mut self, _: Entry<(String, u64)>) {
        self.fees += 1;
    }
}

#[test]
fn a_release_that_cannot_decode_the_snapshot_does_not_replay_the_log_instead() {
    let site = Site::new();
    let alone = || site.builder(0).cluster([site.0[0].address().clone()]);
    let old = alone().start::<Ledger<FIRST>>().expect("a node").with_timeout(TIMEOUT);
    old.write(("bob".into(), 1)).wait().expect("written").expect("paid");
    block_on(old.shutdown()).expect("a clean stop");

    let failure = match alone().start::<LedgerWithFees>() {
        Ok(node) => {
            node.with_timeout(TIMEOUT).write(("ann".into(), 1)).wait().expect_err("no service");
            block_on(node.ended()).expect_err("a failure")
        }
        Err(failure) => failure,
    };
    assert!(failure.what.contains("missing field `fees`"), "{failure}");
}

#[test]
fn a_changed_response_stops_its_member_although_the_states_are_equal() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    block_on(old[0].ready()).expect("ready");
    let careless = site.upgrade::<CARELESS_RECEIPT>(0, &old[0]);
    old[1].write(("bob".into(), 1)).wait().expect("written").expect("paid");
    let began = std::time::Instant::now();
    while careless.status().wait().expect("a status").diverged_at.is_none() {
        assert!(began.elapsed() < TIMEOUT, "nobody has compared the responses");
    }
    assert_eq!(paid_to_bob(&old[2]), Some(1));
}

#[test]
fn a_fix_takes_effect_on_all_members_when_the_upgrade_is_finished() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    block_on(old[0].ready()).expect("ready");
    let new = [0, 1, 2].map(|member| {
        let node = site.upgrade::<CAREFUL>(member, &old[member]);
        assert_eq!(node.write(("bob".into(), 2000)).wait(), Ok(Ok(Receipt { index: None })));
        node
    });
    assert_eq!(finish_upgrade(&new[0]), 1);
    assert_eq!(new[1].write(("bob".into(), 2000)).wait(), Ok(Err("above the limit".into())));
    new.iter().for_each(|node| assert_eq!(paid_to_bob(node), Some(6000)));
}

#[test]
fn a_client_goes_on_from_a_member_that_has_diverged_during_an_upgrade() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    block_on(old[0].ready()).expect("ready");
    let careless = site.upgrade::<CARELESS_LIMIT>(0, &old[0]);
    let _paid_or_not = old[1].write(("bob".into(), 2000)).wait().expect("written");
    let began = std::time::Instant::now();
    while careless.status().wait().expect("a status").diverged_at.is_none() {
        assert!(began.elapsed() < TIMEOUT, "nobody has compared the states");
    }

    let endpoints = site.0.iter().map(|port| port.address().clone());
    let mut options = ClientOptions::default();
    options.timeout = TIMEOUT;
    let client = TypedClient::<Ledger<CAREFUL>>::new(endpoints, options).expect("a client");
    client.write(("ann".into(), 1)).wait().expect("written").expect("paid");
}

#[test]
fn a_release_without_the_code_of_the_agreed_version_is_not_ready() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| site.start::<FIRST>(member));
    old.iter().for_each(|node| assert_eq!(paid_to_bob(node), None));
    let new = site.upgrade::<TIDY>(0, &old[0]);
    // It may already have met an entry, and stopped.
    let began = std::time::Instant::now();
    loop {
        let why = block_on(new.readiness()).expect_err("never ready").to_string();
        if why.contains("applies only version 1 and later") || new.has_ended() {
            break;
        }
        assert!(began.elapsed() < TIMEOUT, "{why}");
    }
}

#[test]
fn a_recovery_with_the_new_release_finishes_the_upgrade() {
    let site = crashed_after_paying_bob();
    let recovery = site.alone().restore::<Ledger<CAREFUL>>(Source::survivor());
    let recovery = recovery.expect("a readable member");
    let old_id = format!("{:032x}", recovery.survivor.as_ref().expect("a survivor").old_id);
    recovery.confirm(&old_id).expect("confirmed").create().expect("a new cluster");
    let new = site.alone().start::<Ledger<TIDY>>().expect("a node").with_timeout(TIMEOUT);
    assert_eq!(paid_to_bob(&new), Some(2000));
}

#[test]
fn a_finished_upgrade_is_followed_by_a_snapshot() {
    let site = crashed_after_paying_bob();
    let mut limits = SnapshotLimits::default();
    limits.interval_ms = u64::MAX;
    let node = site.alone().snapshots(limits).start::<Ledger<CAREFUL>>().expect("a node");
    let node = node.with_timeout(TIMEOUT);
    finish_upgrade(&node);
    let began = std::time::Instant::now();
    while node.status().wait().expect("a status").snapshots.newest.index.0 == 0 {
        assert!(began.elapsed() < TIMEOUT, "no snapshot");
    }
}

#[test]
fn a_changed_state_gets_a_snapshot_after_the_interval() {
    let site = Site::new();
    let mut limits = SnapshotLimits::default();
    limits.interval_ms = 100;
    let builder = site.builder(0).cluster([site.0[0].address().clone()]).snapshots(limits);
    let node = builder.start::<Ledger<FIRST>>().expect("a node").with_timeout(TIMEOUT);
    node.write(("bob".into(), 1)).wait().expect("written").expect("paid");
    let began = std::time::Instant::now();
    loop {
        let status = node.status().wait().expect("a status");
        if status.snapshots.newest.index == status.applied_index {
            break;
        }
        assert!(began.elapsed() < TIMEOUT / 2, "no snapshot");
    }
}

fn payment(random: &mut Random) -> (String, u64) {
    (random.below(3).to_string(), random.below(1500))
}

#[test]
fn the_check_of_an_upgrade_finds_a_changed_effect_and_a_changed_response() {
    check_upgrade::<Ledger<FIRST>, Ledger<CAREFUL>>(payment).expect("a safe release");

    let error = check_upgrade::<Ledger<FIRST>, Ledger<CARELESS_LIMIT>>(payment).expect_err("found");
    assert_eq!(error.cause, Cause::ChangedEffect, "{error}");
    assert!(error.to_string().contains("the states of the two releases differ"), "{error}");
    let error =
        check_upgrade::<Ledger<FIRST>, Ledger<CARELESS_RECEIPT>>(payment).expect_err("found");
    assert_eq!(error.cause, Cause::ChangedResponse, "{error}");
}

/// A release whose new field has no default, or that forgets to raise its version.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Extended<Extra, const VERSION: u32> {
    #[serde(flatten)]
    ledger: Ledger<FIRST>,
    extra: Extra,
}

impl<Extra, const VERSION: u32> State for Extended<Extra, VERSION>
where
    Extra:
        Clone + Default + PartialEq + Serialize + for<'a> Deserialize<'a> + Send + Sync + 'static,
{
    const NAME: &str = "ledger";
    const VERSION: u32 = VERSION;
    type Codec = Json;
    type Command = (String, u64);
    type Response = Result<Receipt, String>;

    fn apply(&mut self, entry: Entry<(String, u64)>) -> Result<Receipt, String> {
        self.ledger.apply(entry)
    }
}

#[test]
fn the_check_of_an_upgrade_finds_a_changed_encoding() {
    check_upgrade::<Ledger<FIRST>, Extended<Option<u8>, 1>>(payment).expect("a safe release");
    for result in [
        check_upgrade::<Ledger<FIRST>, Extended<u8, 1>>(payment),
        check_upgrade::<Ledger<FIRST>, Extended<Option<u8>, 0>>(payment),
    ] {
        assert_eq!(result.map_err(|error| error.cause), Err(Cause::ChangedEncoding));
    }
}

#[test]
fn the_check_reports_the_command_that_breaks_an_invariant() {
    let invariant = |it: &Ledger<FIRST>| assert!(it.paid.len() < 3, "too many payees");
    let error = check(payment, invariant).expect_err("found");
    assert!(error.cause == Cause::Invariant && error.entry >= 3, "{error}");
    assert!(error.to_string().contains("too many payees"), "{error}");
}
