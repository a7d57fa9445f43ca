//! Tests that a release with an ordinary mistake is harmless, or stops with the data intact.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use raftwright::client::Reason;
use raftwright::testing::Cluster;
use raftwright::{Codec, Consistency, Entry, Json, MessagePack, Node, State, Verdict, block_on};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::TIMEOUT;
use crate::releases::Site;

/// Adds the derives that a state needs to each item.
macro_rules! values {
    ($($item:item)*) => { $(#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)] $item)* };
}

/// Implements `State` for a type with a version, a command, a response and `apply`.
macro_rules! state {
    ($name:ty, $version:literal, |$state:ident, $entry:ident: $command:ty| -> $response:ty $apply:block) => {
        impl State for $name {
            const NAME: &str = "mistakes";
            const VERSION: u32 = $version;
            type Codec = Json;
            type Command = $command;
            type Response = $response;

            fn apply(&mut self, $entry: Entry<$command>) -> $response {
                let $state = self;
                $apply
            }
        }
    };
}

fn start<S: State>(site: &Site, member: usize) -> Node<S> {
    site.builder(member).start().expect("a node").with_timeout(TIMEOUT)
}

fn restart<Old: State, New: State>(site: &Site, member: usize, old: &Node<Old>) -> Node<New> {
    block_on(old.shutdown()).expect("a clean stop");
    start(site, member)
}

fn wait_until(mut is_reached: impl FnMut() -> bool) {
    let began = Instant::now();
    while !is_reached() {
        assert!(began.elapsed() < TIMEOUT, "not within a minute");
        std::thread::yield_now();
    }
}

fn read<S: State>(node: &Node<S>) -> S {
    node.read(Consistency::Linearizable, S::clone).wait().expect("a read")
}

fn wait_until_outvoted<S: State>(node: &Node<S>) {
    wait_until(|| node.status().wait().expect("a status").diverged_at.is_some());
    assert!(block_on(node.readiness()).is_err());
}

fn wait_until_all_agree<S: State>(node: &Node<S>) {
    wait_until(|| {
        let verdicts = Vec::from_iter(
            node.verify().wait().into_iter().flat_map(|it| it.members).map(|it| it.verdict),
        );
        assert!(
            !verdicts.contains(&Verdict::Differs) && !verdicts.contains(&Verdict::HashMismatch)
        );
        verdicts == [Verdict::Agrees; 3]
    });
}

values! {
    struct Owned { owner: Option<String> }
    struct Assigned { assignee: Option<String> }
    struct Owners(Vec<Owned>);
    struct Assignees(Vec<Assigned>);
}
state!(Owners, 0, |it, entry: String| -> () { it.0.push(Owned { owner: Some(entry.command) }) });
state!(Assignees, 1, |it, entry: String| -> () {
    it.0.push(Assigned { assignee: Some(entry.command) });
});

#[test]
fn a_release_with_a_renamed_field_does_not_start_and_can_be_rolled_back() {
    let site = Site::new();
    let old = site.alone().start::<Owners>().expect("a node").with_timeout(TIMEOUT);
    old.write("ann".into()).wait().expect("written");
    let before = read(&old);
    block_on(old.shutdown()).expect("a clean stop");

    let started = site.alone().start::<Assignees>();
    let failure = started.and_then(|node| block_on(node.ended())).expect_err("a failure");
    assert!(failure.what.contains(r#"#[serde(rename = "owner")]"#), "{failure}");
    let old = site.alone().start::<Owners>().expect("a node").with_timeout(TIMEOUT);
    assert_eq!(read(&old), before);
}

/// Returns whether both codecs refuse to decode `input` as a `T` because of the field `old`.
fn would_drop<T: Serialize + DeserializeOwned + PartialEq>(input: &Value) -> bool {
    let json: Result<T, _> = Json::decode(&Json::encode(input).expect("JSON"));
    let packed: Result<T, _> = MessagePack::decode(&MessagePack::encode(input).expect("packed"));
    assert_eq!(json.is_ok(), packed.is_ok());
    let errors = [json.err(), packed.err()];
    errors.iter().flatten().for_each(|it| assert!(it.to_string().contains(r#""old""#), "{it}"));
    errors[0].is_some()
}

#[test]
fn decoding_drops_only_empty_fields_wherever_they_are() {
    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    enum Tagged {
        Job(Owned),
    }
    #[derive(PartialEq, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        Job(Owned),
    }
    values! {
        struct Flat { #[serde(flatten)] job: Owned }
        struct Skipped { owner: String, #[serde(skip)] old: Value }
    }
    let empty = [json!(null), json!(0), json!(false), json!(""), json!([]), json!({ "n": 0.0 })];
    let full = [json!(1), json!(true), json!("x"), json!([0]), json!({ "n": 0.5 })];
    for (values, is_data) in [(&empty[..], false), (&full[..], true)] {
        for old in values {
            let job = json!({ "owner": "ann", "old": old });
            let results = [
                would_drop::<Owned>(&job),
                would_drop::<Flat>(&job),
                would_drop::<Skipped>(&job),
                would_drop::<Untagged>(&job),
                would_drop::<Tagged>(&json!({ "kind": "Job", "owner": "ann", "old": old })),
                would_drop::<HashMap<String, Vec<Owned>>>(&json!({ "q": [{ "old": 0 }, job] })),
            ];
            assert_eq!(results, [is_data; 6], "{old}");
        }
    }
}

#[test]
fn decoding_accepts_a_field_that_is_read_under_another_name_or_not_written() {
    values! {
        struct Aliased { #[serde(alias = "old")] new: u8 }
        struct Old { old: u8 }
        #[serde(from = "Old")] struct Doubled { twice: u8 }
        struct Unwritten { #[serde(skip_serializing)] old: u8 }
    }
    impl From<Old> for Doubled {
        fn from(Old { old }: Old) -> Self {
            Self { twice: 2 * old }
        }
    }
    assert!(!would_drop::<Aliased>(&json!({ "old": 1 })));
    assert!(!would_drop::<Unwritten>(&json!({ "old": 1 })));
    assert_eq!(Json::decode(&r#"{ "old": 1 }"#.into()), Ok(Doubled { twice: 2 }));
}

values! { struct Unordered(HashSet<u64>); }
state!(Unordered, 0, |it, entry: Option<u64>| -> Option<u64> {
    match entry.command {
        Some(job) => it.0.replace(job),
        None => it.0.iter().next().copied().and_then(|job| it.0.take(&job)),
    }
});

#[test]
fn members_that_all_disagree_refuse_writes_until_a_state_is_chosen() {
    let cluster = Cluster::<Unordered>::start();
    let node = cluster.node(0);
    for job in 0..40 {
        node.write(Some(job)).wait().expect("written");
    }
    // The writes go on until the members have noticed.
    let mut next = 40..;
    wait_until(|| {
        let written = node.write(None).wait().and_then(|_| node.write(next.next()).wait());
        written.is_err_and(|error| matches!(error.reason, Some(Reason::StatesDiffer { .. })))
    });
    wait_until(|| cluster.nodes().all(|node| block_on(node.readiness()).is_err()));

    wait_until(|| node.choose_state(cluster.address(0)).wait().is_ok());
    wait_until(|| cluster.nodes().all(|node| block_on(node.readiness()).is_ok()));
    assert_eq!(read(cluster.node(1)), read(node));
}

// A fix refuses large payments, and forgets `entry.version`. The quiet releases do not say so.
values! {
    struct Fund(u64);
    struct Limited(u64);
    struct LimitedWithoutVersion(u64);
    struct Quiet(u64);
    struct QuietlyLimited(u64);
}
fn pay(paid: &mut u64, amount: u64, limit: u64) -> bool {
    *paid += if amount <= limit { amount } else { 0 };
    amount <= limit
}
state!(Fund, 0, |it, entry: u64| -> bool { pay(&mut it.0, entry.command, u64::MAX) });
state!(Limited, 1, |it, entry: u64| -> bool { pay(&mut it.0, entry.command, 1000) });
state!(LimitedWithoutVersion, 0, |it, entry: u64| -> bool { pay(&mut it.0, entry.command, 1000) });
state!(Quiet, 0, |it, entry: u64| -> () { _ = pay(&mut it.0, entry.command, u64::MAX) });
state!(QuietlyLimited, 1, |it, entry: u64| -> () { _ = pay(&mut it.0, entry.command, 1000) });

/// Ships `New` to one member, which gets the payment while it runs or when it catches up.
fn stops_at_its_first_member<Old, New>(pays_while_it_runs: bool)
where
    Old: State<Command = u64, Response: Send> + std::fmt::Debug,
    New: State,
{
    let site = Site::new();
    let old = [0, 1, 2].map(|member| start::<Old>(&site, member));
    read(&old[0]);
    block_on(old[0].shutdown()).expect("a clean stop");
    let pay = || assert!(old[1].write(2000).wait().is_ok());
    if !pays_while_it_runs {
        pay();
    }
    let new = start::<New>(&site, 0);
    if pays_while_it_runs {
        // After this, only the responses can start another comparison.
        wait_until_all_agree(&old[1]);
        pay();
    }
    if !pays_while_it_runs {
        wait_until(|| {
            let why = block_on(new.readiness()).expect_err("it is never ready");
            why.to_string().contains("state hash mismatch")
        });
    }
    wait_until_outvoted(&new);
    pay();

    let rolled_back: Node<Old> = restart(&site, 0, &new);
    wait_until(|| block_on(rolled_back.readiness()).is_ok());
    assert_eq!(read(&rolled_back), read(&old[2]));
    let first = block_on(rolled_back.feed(raftwright::Index(0)).next());
    assert!(matches!(first, Some(Err(_))), "the feed has commands from the wrong state");
    wait_until_all_agree(&old[1]);
}

#[test]
fn a_forgotten_condition_stops_the_first_member_until_it_is_rolled_back() {
    stops_at_its_first_member::<Fund, Limited>(true);
}

#[test]
fn a_forgotten_version_stops_the_first_member_until_it_is_rolled_back() {
    stops_at_its_first_member::<Fund, LimitedWithoutVersion>(true);
}

#[test]
fn a_new_release_is_compared_even_if_its_responses_are_the_same() {
    stops_at_its_first_member::<Quiet, QuietlyLimited>(false);
}

values! {
    struct Sum { sum: u64 }
    struct SumAndLast { sum: u64, #[serde(default)] last: u64 }
}
state!(Sum, 0, |it, entry: u64| -> () { it.sum += entry.command });
state!(SumAndLast, 1, |it, entry: u64| -> () {
    (it.sum, it.last) = (it.sum + entry.command, entry.command);
});

#[test]
fn a_new_field_that_is_set_too_early_stops_one_member_and_not_the_cluster() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| start::<Sum>(&site, member));
    read(&old[0]);
    let first: Node<SumAndLast> = restart(&site, 0, &old[0]);
    wait_until(|| block_on(first.readiness()).is_ok());
    old[1].write(7).wait().expect("written");
    let second: Node<SumAndLast> = restart(&site, 1, &old[1]);
    wait_until_outvoted(&first);
    second.write(1).wait().expect("written");
}

#[test]
fn a_new_release_whose_state_is_not_compared_is_not_ready_with_other_responses() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| start::<Fund>(&site, member));
    read(&old[0]);
    block_on(old[0].shutdown()).expect("a clean stop");
    old[1].write(2000).wait().expect("written");
    let new = site.builder(0).verify_interval(Duration::ZERO).start::<Limited>().expect("a node");
    wait_until(|| {
        let why = block_on(new.readiness()).expect_err("it is never ready");
        why.to_string().contains("state hash mismatch")
    });
}

const fn ten() -> u8 {
    10
}
values! {
    struct Report { #[serde(flatten)] counts: HashMap<String, u64>, names: Vec<String> }
    struct Counts { counts: HashMap<String, u64> }
    struct NewCounts { #[serde(default = "ten")] limit: u8, counts: BTreeMap<String, u64> }
}
fn report(counts: HashMap<String, u64>) -> Report {
    Report { names: Vec::from_iter(counts.keys().cloned()), counts }
}
state!(Counts, 0, |it, entry: String| -> Report {
    *it.counts.entry(entry.command).or_default() += 1;
    report(it.counts.clone())
});
state!(NewCounts, 1, |it, entry: String| -> Report {
    *it.counts.entry(entry.command).or_default() += 1;
    report(it.counts.clone().into_iter().collect())
});

#[test]
fn hash_maps_and_new_fields_stop_no_member() {
    let site = Site::new();
    let old = [0, 1, 2].map(|member| start::<Counts>(&site, member));
    read(&old[0]);
    let new: Node<NewCounts> = restart(&site, 0, &old[0]);
    for key in 0..30 {
        new.write(key.to_string()).wait().expect("written");
    }
    wait_until_all_agree(&new);
}

values! { struct Indexed { names: Vec<String>, #[serde(skip)] ids: HashMap<String, usize> } }

impl State for Indexed {
    const NAME: &str = "mistakes";
    type Codec = Json;
    type Command = String;
    type Response = usize;

    fn apply(&mut self, entry: Entry<String>) -> usize {
        *self.ids.entry(entry.command.clone()).or_insert_with(|| {
            self.names.push(entry.command);
            self.names.len() - 1
        })
    }

    fn rebuild(&mut self) {
        self.ids = self.names.iter().cloned().zip(0..).collect();
    }
}

#[test]
fn a_derived_index_is_rebuilt_after_a_restart() {
    let site = Site::new();
    for names in [["ann", "bob"], ["bob", "ann"]] {
        let node = site.alone().start::<Indexed>().expect("a node").with_timeout(TIMEOUT);
        for name in names {
            assert_eq!(node.write(name.into()).wait(), Ok(usize::from(name == "bob")));
        }
        block_on(node.shutdown()).expect("a clean stop");
    }
}

/// The number of [`Counted`] values that exist, and the most that have existed at once.
static COPIES: [AtomicUsize; 2] = [AtomicUsize::new(0), AtomicUsize::new(0)];

#[derive(Debug, PartialEq)]
struct Counted(());

impl Default for Counted {
    fn default() -> Self {
        COPIES[1].fetch_max(COPIES[0].fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        Self(())
    }
}

impl Clone for Counted {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        COPIES[0].fetch_sub(1, Ordering::SeqCst);
    }
}

values! {
    struct Large {
        text: String,
        nested: Vec<Option<()>>,
        #[serde(skip)] unsaved: bool,
        #[serde(skip)] counted: Counted,
    }
}
state!(Large, 0, |it, entry: (bool, bool)| -> () {
    it.text = "x".repeat(5 << 20);
    (it.nested, it.unsaved) = (vec![entry.command.0.then_some(())], entry.command.1);
});

#[test]
fn a_large_state_is_checked_with_one_copy() {
    let site = Site::new();
    let node = site.alone().start::<Large>().expect("a node").with_timeout(TIMEOUT);
    node.write((false, false)).wait().expect("written");
    let before = COPIES[0].load(Ordering::SeqCst);
    COPIES[1].store(before, Ordering::SeqCst);
    node.verify().wait().expect("compared");
    assert_eq!(COPIES[1].load(Ordering::SeqCst), before);
    node.snapshot().wait().expect("a snapshot");
    assert_eq!(COPIES[1].load(Ordering::SeqCst), before + 1);

    for loss in [(true, false), (false, true)] {
        node.write(loss).wait().expect("written");
        let error = node.snapshot().wait().expect_err("it would lose data");
        assert!(error.to_string().contains("decoded as a different value"), "{error}");
    }
}
