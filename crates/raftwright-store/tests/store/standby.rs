//! Tests the individual rules for a standby, which is a read-only replica of a source cluster, and
//! for the fence that stops writes during a cutover. `raft sim --standby` tests the rules in
//! combination.

use bytes::Bytes;
use raftwright_server::{
    Admission, Entry, Index, LogId, Maintenance, NotAdmitted, Output, Queries, StateMachine,
};
use raftwright_store::standby::{Phase, Reimport, Standby, Step, UNKNOWN_TTL_MS};
use raftwright_store::{
    Answer, Command, Keys, LeaseTtl, Limits, Record, RecordMeta, Refusal, Store, Txn, message,
};

use crate::support::{apply, saved};

/// The ID of the source cluster, and the first epoch of a standby that begins at wall-clock time 0.
const SOURCE: u64 = 7;
const EPOCH: u64 = 1;

/// A key with its `create_revision`, `mod_revision`, version and lease.
type Change = (&'static str, [u64; 4]);

fn encode(changes: &[Change]) -> Bytes {
    let piece = |&(key, [create_revision, mod_revision, version, lease]): &Change| {
        let meta = RecordMeta { create_revision, mod_revision, version, lease };
        let record = Record::checked(key.as_bytes(), b"", meta).expect("a record");
        [&(record.as_bytes().len() as u32).to_le_bytes(), record.as_bytes()].concat()
    };
    changes.iter().flat_map(piece).collect()
}

fn publish(changes: &[Change]) -> Step {
    Step::Publish { after: 0, bytes: encode(changes) }
}

fn import(source: u64, compacted: u64, changes: &[Change]) -> Step {
    Step::Import { after: 0, source, compacted, bytes: encode(changes) }
}

fn stop(epoch: u64, revision: u64) -> Step {
    Step::Stop { epoch, revision, addresses: vec!["a:1".into()] }
}

fn run(store: &mut Store, command: impl Into<Command>) -> Answer {
    Answer::decode(&apply(store, &command.into().encode())).expect("an answer")
}

/// Returns a standby that has applied `steps`. Panics if it rejects one of them.
fn after(steps: &[Step]) -> Store {
    let mut store = Store::default();
    for step in [Step::Begin].iter().chain(steps) {
        let answer = run(&mut store, Command::Standby(step.clone()));
        assert!(matches!(answer, Answer::Standby(_)), "{step}: {answer:?}");
    }
    store
}

/// Like `after`, but the standby first imports the key `a` at revision 2.
fn following(steps: &[Step]) -> Store {
    after(&[&[import(SOURCE, 1, &[("a", [2, 2, 1, 0])]), Step::Users(1)], steps].concat())
}

fn state(store: &Store) -> &Standby {
    store.standby().expect("a standby")
}

#[track_caller]
fn refuses(mut store: Store, step: Step) {
    let before = saved(&store);
    assert_eq!(run(&mut store, Command::Standby(step)), Answer::Refused(Refusal::StaleStep));
    assert!(saved(&store) == before, "a refused step has changed the store");
}

const FENCE: Step = Step::Fence { epoch: EPOCH };
const ABORT: Step = Step::Abort { epoch: EPOCH };
const FENCED: u64 = EPOCH + 1;
const PROMOTE: Step = Step::Promote { epoch: FENCED };

#[test]
fn only_an_unused_store_becomes_a_standby() {
    refuses(after(&[]), Step::Begin);
    refuses(Store::default(), ABORT);
    for command in [Txn::put("a", "").into(), Command::GrantLease { id: 1, ttl_ms: 1 }] {
        let mut store = Store::default();
        run(&mut store, command);
        refuses(store, Step::Begin);
    }
    let new = Store::new(Limits { has_source: true, ..Limits::default() });
    assert_eq!(new.leader_proposal(0), Some(Command::Standby(Step::Begin).encode()));
    assert!(new.admits(&Command::from(Txn::put("a", "")).encode(), 0).is_err());
}

#[test]
fn all_begins_with_an_import_of_one_source() {
    for step in [publish(&[("a", [2, 2, 1, 0])]), FENCE, Step::PromoteAlone] {
        refuses(after(&[Step::Users(1)]), step);
    }
    refuses(following(&[]), import(SOURCE + 1, 9, &[]));
}

#[test]
fn a_step_counts_only_in_its_phase_and_epoch() {
    let of = |epoch| {
        let hold = Step::Hold { epoch, address: "a:1".into() };
        let leases = Step::Leases { epoch, ttls_ms: Vec::new() };
        let (fence, promote) = (Step::Fence { epoch }, Step::Promote { epoch });
        [
            Step::Lifted { epoch },
            leases,
            fence,
            Step::Abort { epoch },
            stop(epoch, 2),
            hold,
            promote,
        ]
    };
    let way = [FENCE, stop(FENCED, 2), PROMOTE];
    for (count, allowed) in
        [&[0, 1, 2, 3][..], &[1, 2, 3, 4], &[3, 5, 6], &[]].into_iter().enumerate()
    {
        let epoch = state(&following(&way[..count])).epoch;
        for (place, step) in of(epoch).into_iter().enumerate() {
            match allowed.contains(&place) {
                true => drop(following(&[&way[..count], &[step]].concat())),
                false => refuses(following(&way[..count]), step),
            }
        }
        for step in [of(epoch - 1), of(epoch + 1)].concat() {
            refuses(following(&way[..count]), step);
        }
    }
    for step in [Step::PromoteAlone, publish(&[]), Step::Compact(2)] {
        refuses(following(&way), step);
    }
}

#[test]
fn users_are_copied_before_the_fence() {
    refuses(following(&[Step::InvalidateUsers]), FENCE);
    refuses(following(&[FENCE]), Step::Users(2));
}

#[test]
fn a_cutover_needs_all_of_the_source() {
    refuses(following(&[FENCE]), stop(FENCED, 3));
    let (newer, diverged) = (Step::Seen { revision: 3, date_ms: 0 }, Step::Diverged("why".into()));
    for step in [newer, diverged, publish(&[("b", [3, 3, 1, 0])])] {
        refuses(following(&[FENCE, step.clone()]), stop(FENCED, 2));
        refuses(following(&[FENCE, stop(FENCED, 2), step]), PROMOTE);
    }
    refuses(following(&[FENCE, publish(&[("b", [3, 3, 1, 5])])]), stop(FENCED, 3));
}

#[test]
fn a_revision_that_does_not_fit_ends_following() {
    let (next, gap) = (("b", [3, 3, 1, 0]), ("c", [4, 4, 1, 0]));
    for wrong in [publish(&[gap]), publish(&[next, ("a", [2, 3, 1, 0])])] {
        let diverged = || following(std::slice::from_ref(&wrong));
        assert!(state(&diverged()).has_diverged, "{wrong}");
        assert_eq!((diverged().revision(), diverged().map_view().records().count()), (2, 1));
        refuses(diverged(), publish(&[next]));
        refuses(diverged(), import(SOURCE, 9, &[]));
        refuses(diverged(), Step::Problem(String::new()));
    }
}

const REIMPORT: Step = Step::Reimport { epoch: EPOCH };
const UPLOAD: Step = Step::Stage { after: 0, bytes: Bytes::new() };

/// Imports a different, empty source. It is valid in the first upload after [`following`].
const REPLACE: Step =
    Step::Import { after: 2, source: SOURCE + 1, compacted: 1, bytes: Bytes::new() };

#[test]
fn a_new_import_replaces_everything_but_only_at_its_end() {
    let lease = Step::Leases { epoch: EPOCH, ttls_ms: vec![LeaseTtl { id: 5, ttl_ms: 10 }] };
    let mut store = following(&[lease, Step::Diverged("wiped".into())]);
    let version = store.version(Index(0));
    for step in [REIMPORT, UPLOAD, REPLACE] {
        assert_eq!((store.revision(), store.lease_count()), (2, 1));
        run(&mut store, Command::Standby(step));
        store.restore(&mut &*saved(&store)).expect("a valid snapshot");
    }
    assert_eq!((store.revision(), store.lease_count()), (1, 0));
    let state = state(&store);
    assert_eq!((state.source, state.source_revision, state.diagnose(0)), (SOURCE + 1, 1, None));
    assert!(store.version(Index(0)) > version, "those who wait for a change are woken");
}

#[test]
fn the_permission_to_import_again_is_for_one_attempt_that_begins_soon() {
    let of_same_source =
        Step::Import { after: 2, source: SOURCE, compacted: 9, bytes: Bytes::new() };
    for end in [
        UPLOAD,
        Step::Problem("failed".into()),
        Step::Abort { epoch: EPOCH + 1 },
        Step::PromoteAlone,
    ] {
        let store = following(&[REIMPORT, UPLOAD, end]);
        assert_eq!(state(&store).reimport, Reimport::No);
        refuses(store, of_same_source.clone());
    }
    for step in [REIMPORT, Step::Fence { epoch: EPOCH + 1 }, publish(&[]), import(SOURCE, 9, &[])] {
        refuses(following(&[REIMPORT]), step);
    }
    refuses(following(&[FENCE]), Step::Reimport { epoch: FENCED });

    let mut store = following(&[REIMPORT]);
    let output = &mut Output::default();
    let mut late = Entry::new(LogId::new(1, 1), Command::Standby(UPLOAD).encode(), output);
    late.date_ms = 31_000;
    store.apply(late).expect("a known command");
    refuses(store, REPLACE);
}

#[test]
fn a_standby_that_gets_answers_but_no_revisions_has_a_problem() {
    let diagnose =
        |revision| state(&following(&[Step::Seen { revision, date_ms: 21_000 }])).diagnose(21_000);
    assert_eq!(diagnose(2), None);
    for revision in [0, 3] {
        assert!(diagnose(revision).is_some_and(|text| text.contains("has not caught up")));
    }
}

#[test]
fn a_second_import_needs_a_permission() {
    let history = [("a", [2, 2, 1, 0]), ("b", [3, 3, 1, 0])];
    for snapshot in [&[], &history[..1], &history] {
        refuses(following(&[]), import(SOURCE, 1, snapshot));
    }
}

#[test]
fn a_no_op_changes_nothing() {
    for steps in [&[][..], &[FENCE], &[FENCE, stop(FENCED, 2)], &[Step::Diverged("why".into())]] {
        assert!(saved(&following(steps)) == saved(&following(&[steps, &[Step::NoOp]].concat())));
    }
}

#[test]
fn a_key_that_is_put_and_then_deleted_in_a_revision_ends_the_history() {
    let deleted = [("a", [2, 3, 2, 0]), ("a", [0, 3, 0, 0])];
    let put_again = [("a", [0, 3, 0, 0]), ("a", [3, 3, 1, 0])];
    for (twice, version, oldest) in [(deleted, None, 3), (put_again, Some(1), 1)] {
        let store = following(&[publish(&twice), publish(&[("b", [4, 4, 1, 0])])]);
        let mut again = Store::default();
        again.restore(&mut &*saved(&store)).expect("a valid snapshot");
        for store in [store, again] {
            assert_eq!((store.oldest_revision(), store.revision()), (oldest, 4));
            let record = store.read_view(0).get(b"a", raftwright_store::ReadMode::Fast).unwrap();
            assert_eq!(record.as_ref().map(Record::version), version);
        }
    }
}

#[test]
fn the_lag_ends_only_with_the_revision_that_was_seen() {
    let seen = Step::Seen { revision: 3, date_ms: 500 };
    let behind = following(std::slice::from_ref(&seen));
    assert_eq!((state(&behind).lag_ms(600), state(&behind).lag_revisions()), (600, 1));
    let current = following(&[seen, publish(&[("b", [3, 3, 1, 0])])]);
    assert_eq!((state(&current).lag_ms(600), state(&current).lag_revisions()), (100, 0));
}

#[test]
fn the_quota_limits_staged_and_published_bytes() {
    let stage = |after| Step::Stage { after, bytes: vec![0; 600].into() };
    let is_full = |steps: &[Step], next| {
        let mut store = following(steps);
        store.set_limits(Limits { map_bytes_max: 1000, ..Limits::default() });
        matches!(store.admits(&Command::Standby(next).encode(), 0), Err(NotAdmitted::Full(_)))
    };
    assert!(!is_full(&[stage(0)], stage(2)));
    assert!(is_full(&[stage(0), stage(2)], stage(3)));
    assert!(!is_full(&[stage(0), stage(2)], stage(0)), "a new attempt frees them");
    assert!(is_full(&[], Step::Publish { after: 0, bytes: vec![0; 1000].into() }));
    assert!(!is_full(&[stage(0), stage(2)], ABORT));
}

#[test]
fn a_standby_and_a_fenced_store_refuse_all_changes() {
    let fence = |id, is_on| Command::SetFence { id, is_on };
    let mut fenced = Store::default();
    for command in [Command::GrantLease { id: 5, ttl_ms: 10 }, fence(1, true), fence(2, true)] {
        run(&mut fenced, command);
    }
    run(&mut fenced, fence(1, false));
    let mut standby =
        following(&[Step::Leases { epoch: EPOCH, ttls_ms: vec![LeaseTtl { id: 5, ttl_ms: 10 }] }]);
    for (store, why) in [(&mut fenced, Refusal::Fenced), (&mut standby, Refusal::Standby)] {
        let (put, delete) = (Txn::put("a", "").into(), Txn::delete(Keys::prefix("")).into());
        let grant = Command::GrantLease { id: 6, ttl_ms: 10 };
        for command in [put, delete, grant, Command::RevokeLease(5), Command::Compact(2)] {
            assert_eq!(run(store, command), Answer::Refused(why));
        }
        assert_eq!(store.next_wake(), None);
        assert!(store.admits(&message(b"beer"), 0).is_err());
    }
    let renew = Command::RenewLeases(vec![5]);
    assert_eq!(run(&mut standby, renew.clone()), Answer::Refused(Refusal::Standby));
    assert_eq!(run(&mut fenced, renew), Answer::Renewed { revision: 1, ttls_ms: vec![10] });
    run(&mut fenced, fence(2, false));
    assert_eq!(fenced.next_wake(), Some(10));
}

#[test]
fn a_restored_standby_remains_one_but_forgets_its_cutover() {
    let mut store = following(&[FENCE, stop(FENCED, 2)]);
    run(&mut store, Command::SetFence { id: 1, is_on: true });
    store.bump_revision(0);
    assert_eq!((state(&store).phase, store.revision()), (Phase::Following, 2));
    assert_eq!(store.fences().count(), 0);
    refuses(store, PROMOTE);
}

#[test]
fn an_unknown_lease_outlasts_the_loss_of_the_source() {
    let store = following(&[publish(&[("b", [3, 3, 1, 5])]), Step::PromoteAlone]);
    assert_eq!(store.next_wake(), Some(UNKNOWN_TTL_MS));
    assert!(store.revision() > 1_000_000_000 && !store.is_standby());
}

/// Each line of the golden file contains a step and the snapshot after it. Set
/// `UPDATE_GOLDENFILES=1` to regenerate the file.
#[test]
fn steps_and_snapshots_keep_their_bytes() {
    let begin = [
        Step::Begin,
        Step::InvalidateUsers,
        import(SOURCE, 1, &[("a", [2, 2, 1, 0])]),
        Step::Users(5),
        Step::Seen { revision: 3, date_ms: 900 },
        publish(&[("b", [3, 3, 1, 8])]),
        Step::Leases { epoch: EPOCH, ttls_ms: vec![LeaseTtl { id: 8, ttl_ms: 6000 }] },
        Step::Compact(2),
        Step::NoOp,
        FENCE,
    ];
    let planned = [stop(FENCED, 3), Step::Hold { epoch: FENCED, address: "a:1".into() }, PROMOTE];
    let forced = [
        Step::Abort { epoch: FENCED },
        Step::Lifted { epoch: FENCED + 1 },
        Step::Stage { after: 0, bytes: encode(&[("c", [4, 4, 1, 0])]) },
        Step::Problem("slow".into()),
        Step::Diverged("restored".into()),
        Step::PromoteAlone,
    ];
    let mut lines = String::new();
    for steps in [[&begin[..], &planned].concat(), [&begin[..], &forced].concat()] {
        let mut store = Store::default();
        for command in steps.into_iter().map(Command::Standby) {
            assert!(matches!(run(&mut store, command.clone()), Answer::Standby(_)), "{command:?}");
            let snapshot = saved(&store);
            lines += &format!("{} {}\n", hex(&command.encode()), hex(&snapshot));
            store = Store::default();
            store.restore(&mut &*snapshot).expect("restored");
        }
    }
    let golden = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/standby_golden.txt");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(golden, &lines).expect("a writable golden file");
    }
    assert_eq!(lines, std::fs::read_to_string(golden).expect("a readable golden file"));
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
