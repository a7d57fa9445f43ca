//! Tests that `check_upgrade` finds renamed variants, and mistakes that show only after an upgrade is
//! finished.

use std::collections::BTreeSet;
use std::marker::PhantomData;

use raftwright::testing::{Cause, CheckError, check_upgrade, check_upgrade_on_disk};
use raftwright::{Entry, Json, State};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::leases::{Leases, random_command};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
enum Original {
    #[default]
    Claim,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
enum Aliased {
    #[default]
    #[serde(alias = "Claim")]
    Lease,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
enum Renamed {
    #[default]
    #[serde(rename = "Claim")]
    Lease,
}

trait Variant:
    Clone + Default + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static
{
}
impl Variant for Original {}
impl Variant for Aliased {}
impl Variant for Renamed {}

/// Has an enum in its command, one in its response, and one in its state.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Job<C, R, S, const VERSION: u32>(Option<S>, PhantomData<(C, R)>);

impl<C: Variant, R: Variant, S: Variant, const VERSION: u32> State for Job<C, R, S, VERSION> {
    const NAME: &str = "job";
    const VERSION: u32 = VERSION;
    type Codec = Json;
    type Command = C;
    type Response = R;

    fn apply(&mut self, _: Entry<C>) -> R {
        self.0 = Some(S::default());
        R::default()
    }
}

fn check_job<C: Variant, R: Variant, S: Variant>() -> Result<(), CheckError> {
    check_upgrade::<Job<Original, Original, Original, 0>, Job<C, R, S, 1>>(|_| Original::Claim)
}

#[test]
fn a_variant_can_be_renamed_with_rename_but_not_with_alias() {
    check_job::<Renamed, Renamed, Renamed>().expect("a safe release");
    for (result, what) in [
        (check_job::<Aliased, Original, Original>(), "the commands of the two releases differ"),
        (check_job::<Original, Aliased, Original>(), "the responses of the two releases differ"),
        (check_job::<Original, Original, Aliased>(), "the old release cannot read"),
    ] {
        let error = result.expect_err(what);
        assert_eq!(error.cause, Cause::ChangedEncoding, "{error}");
        let text = error.to_string();
        assert!([what, "Lease", "serde(alias)"].iter().all(|it| text.contains(it)), "{text}");
    }
}

// The releases of [`Seats`]. From version 1 on, they respond with the number of taken seats.
const FIRST: u8 = 0;
const CORRECT: u8 = 1;
/// Keeps a counter from version 1 on, although seats may have been taken before.
const LATE_COUNTER: u8 = 2;
/// Keeps an index that no snapshot contains, and that nothing rebuilds.
const LOST_INDEX: u8 = 3;

/// Each command takes a free seat, or frees a taken one.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Seats<const RELEASE: u8> {
    taken: BTreeSet<u64>,
    counter: usize,
    #[serde(skip)]
    index: BTreeSet<u64>,
}

impl<const RELEASE: u8> PartialEq for Seats<RELEASE> {
    fn eq(&self, other: &Self) -> bool {
        (&self.taken, self.counter) == (&other.taken, other.counter)
    }
}

impl<const RELEASE: u8> State for Seats<RELEASE> {
    const NAME: &str = "seats";
    const VERSION: u32 = if RELEASE == FIRST { 0 } else { 1 };
    type Codec = Json;
    type Command = u64;
    type Response = usize;

    fn apply(&mut self, entry: Entry<u64>) -> usize {
        let was_taken = self.taken.remove(&entry.command);
        if was_taken {
            self.index.remove(&entry.command);
        } else {
            self.taken.insert(entry.command);
            self.index.insert(entry.command);
        }
        match RELEASE {
            _ if entry.version == 0 => 0,
            LATE_COUNTER => {
                let change = if was_taken { -1 } else { 1 };
                self.counter = self.counter.checked_add_signed(change).expect("a counted seat");
                self.counter
            }
            LOST_INDEX => self.index.len(),
            _ => self.taken.len(),
        }
    }
}

fn check_seats<const RELEASE: u8>() -> Result<(), CheckError> {
    check_upgrade::<Seats<FIRST>, Seats<RELEASE>>(|random| random.below(5))
}

#[test]
fn a_release_may_change_its_results_when_the_upgrade_is_finished() {
    check_seats::<CORRECT>().expect("a safe release");
}

#[test]
fn new_code_that_fails_on_old_data_is_found() {
    let error = check_seats::<LATE_COUNTER>().expect_err("found");
    assert!(error.cause == Cause::Failed && error.entry > 100, "{error}");
    assert!(error.to_string().contains("after the upgrade was finished"), "{error}");
}

#[test]
fn new_code_that_needs_more_than_the_old_snapshot_is_found() {
    let error = check_seats::<LOST_INDEX>().expect_err("found");
    assert!(error.cause == Cause::AfterUpgrade && error.entry > 100, "{error}");
}

#[test]
fn a_database_with_timers_passes() {
    check_upgrade_on_disk(Leases::open, Leases::open, random_command).expect("the same release");
}
