//! Tests corruption of one server's simulated disk. Each kind of corruption must hit the intended
//! data, and the next startup must either recover correctly or reject the disk.

use std::collections::BTreeMap;

use bytes::Bytes;
use raftwright_core::{HardState, Index, NodeId, Random, Term};
use raftwright_log::{
    DataDir, InitialMember, Kind, LockHolder, Log, MemberIdentity, NodeState, OpenError, Options,
    ReadError, Write, encode_entry,
};
use raftwright_sim::disk::{CorruptedPart, CorruptionKind, SimulatedDisk};

fn open(sim_disk: &SimulatedDisk, seed: u64) -> Result<(DataDir, Log), OpenError> {
    let holder = LockHolder { pid: 1, address: ":1".into() };
    let mut dir = DataDir::open_seeded(sim_disk.mount(), holder, Some(7))?;
    if let NodeState::New { incarnation } = *dir.identity() {
        let (cluster, id, address) = (5, NodeId(1), ":1".to_owned());
        let initial_members = vec![InitialMember { address: address.clone(), incarnation }];
        let me = MemberIdentity {
            incarnation,
            cluster,
            id,
            address,
            initial_members,
            lineage: Default::default(),
        };
        dir.set_identity(NodeState::Member(me)).expect("an undamaged disk");
    }
    let bytes = 32 * 1024;
    let options = Options {
        segment_bytes_start: bytes,
        segment_bytes_max: bytes,
        spares: 1,
        seed: Some(seed),
    };
    dir.open_log(options).map(|log| (dir, log))
}

fn payload(index: u64) -> Bytes {
    Bytes::from(format!("entry {index} ").repeat(100))
}

fn entry(index: u64) -> Write {
    let entry = encode_entry(Index(index), Term(1), Kind::COMMAND, &[&payload(index)]);
    Write { first: Index(index), count: 1, entries: vec![entry], ..Write::default() }
}

fn vote(start: u64) -> Write {
    let hard_state = HardState { term: Term(start + 1), voted_for: Some(NodeId(1)) };
    Write { hard_state: Some(hard_state), ..Write::default() }
}

/// Returns a disk that has been through several restarts, and the index of its last entry.
fn used(seed: u64) -> (SimulatedDisk, u64) {
    let sim_disk = SimulatedDisk::new(seed);
    let mut last = 0;
    for start in 0..3 {
        // If a process writes little, the next startup recycles a segment.
        for idle in 0..seed % 4 {
            drop(open(&sim_disk, 10 * start + idle).expect("an undamaged disk"));
            sim_disk.end_process();
        }
        let (_dir, mut log) = open(&sim_disk, 10 * start + 9).expect("an undamaged disk");
        if !seed.is_multiple_of(3) {
            log.writer.write(&[vote(start)]).unwrap();
        }
        for place in 0..7 {
            last += 1;
            // In some runs, the last commit contains only a vote.
            let votes = place == 6 && seed.is_multiple_of(3);
            let write = if votes { vote(start) } else { entry(last) };
            last -= u64::from(votes);
            log.writer.write(&[write]).unwrap();
        }
        sim_disk.end_process();
    }
    (sim_disk, last)
}

/// Opens the log after a power failure. The log must either be correct, or fail to open with an
/// error that names the corrupt file.
fn verdict(sim_disk: &SimulatedDisk, last: u64, forgets: Option<Index>) -> &'static str {
    sim_disk.cut_power();
    let (_dir, log) = match open(sim_disk, 99) {
        Ok(opened) => opened,
        Err(OpenError::Corrupt { file, .. }) => {
            assert!(file.starts_with("/simulated"));
            return "refused";
        }
        Err(error) => panic!("{error}"),
    };
    let held = log.recovered.last_index;
    assert!(held.0 == last || forgets.is_some_and(|from| from <= held.next()), "{held} of {last}");
    assert_eq!(log.recovered.hard_state.term, Term(3), "the vote is kept");
    let mut index = 0;
    while index < held.0 {
        let range = log
            .reader
            .read(Index(index + 1), held, 1 << 20)
            .expect("this entry was verified at the start");
        for entry in range.entries {
            index += 1;
            assert_eq!((entry.index, entry.payload), (Index(index), payload(index)));
        }
    }
    if held.0 < last { "forgotten" } else { "whole" }
}

#[test]
fn corrupt_or_outdated_data_is_rejected_or_harmless() {
    let mut seen = BTreeMap::<(CorruptionKind, CorruptedPart), BTreeMap<&str, u32>>::new();
    for seed in 0..600 {
        let (sim_disk, last) = used(seed);
        let kind = if seed % 2 == 0 { CorruptionKind::Rot } else { CorruptionKind::Stale };
        let Some(record) =
            sim_disk.corrupt_random_place(kind, Some(&|_, _| true), &mut Random::new(seed))
        else {
            continue;
        };
        let verdict = verdict(&sim_disk, last, record.forgets);
        assert!(verdict != "forgotten" || record.part == CorruptedPart::NewestCommit, "{record}");
        *seen.entry((kind, record.part)).or_default().entry(verdict).or_default() += 1;
    }
    let verdicts = |kind, part| seen[&(kind, part)].keys().copied().collect::<Vec<_>>();
    for kind in [CorruptionKind::Rot, CorruptionKind::Stale] {
        assert_eq!(verdicts(kind, CorruptedPart::BlockHeader), ["refused"]);
        assert!(verdicts(kind, CorruptedPart::NewestCommit).contains(&"forgotten"));
        assert!(verdicts(kind, CorruptedPart::BlockBody).contains(&"refused"));
    }
    assert_eq!(
        verdicts(CorruptionKind::Rot, CorruptedPart::SegmentHeader),
        ["refused", "whole"],
        "both copies, or one"
    );
    assert_eq!(
        verdicts(CorruptionKind::Stale, CorruptedPart::SegmentHeader),
        ["whole"],
        "only the other copy is new"
    );
    assert_eq!(verdicts(CorruptionKind::Rot, CorruptedPart::Node), ["refused"]);
    assert_eq!(verdicts(CorruptionKind::Rot, CorruptedPart::Unused), ["whole"]);
}

#[test]
fn the_newest_commit_does_not_vanish_if_a_quorum_needs_it() {
    let mut corrupt = 0;
    for seed in (0..300).filter(|seed: &u64| !seed.is_multiple_of(3)) {
        let (sim_disk, _) = used(seed);
        let record = sim_disk.corrupt_random_place(
            CorruptionKind::Stale,
            Some(&|_, _| false),
            &mut Random::new(seed),
        );
        corrupt += u32::from(record.is_some());
        assert_ne!(record.map(|record| record.part), Some(CorruptedPart::NewestCommit));
    }
    assert!(corrupt > 100, "only {corrupt} disks were damaged");
}

#[test]
fn corrupt_entries_are_never_returned_by_a_read() {
    let mut verdicts = BTreeMap::<CorruptionKind, [u32; 2]>::new();
    for seed in 0..900 {
        let (sim_disk, mut last) = used(seed);
        let (_dir, mut log) = open(&sim_disk, 99).expect("an undamaged disk");
        let kind = [CorruptionKind::Rot, CorruptionKind::Stale, CorruptionKind::Misdirected]
            [seed as usize % 3];
        let record = sim_disk.corrupt_random_place(kind, None, &mut Random::new(seed));
        last += 1;
        log.writer.write(&[entry(last)]).unwrap();
        if record.or(sim_disk.take_misdirected_write()).is_none() {
            continue;
        }
        for index in (1..=last).map(Index) {
            let [right, rejected] = verdicts.entry(kind).or_default();
            match log.reader.read(index, index, 1) {
                Ok(range) => {
                    let read = &range.entries[0];
                    assert_eq!((read.index, &read.payload), (index, &payload(index.0)));
                    *right += 1;
                }
                Err(ReadError::Corrupt { .. }) => *rejected += 1,
                Err(error) => panic!("{error}"),
            }
        }
    }
    assert_eq!(verdicts.len(), 3);
    assert!(verdicts.values().all(|[_, rejected]| *rejected > 20), "{verdicts:?}");
}

#[test]
fn a_misdirected_write_is_detected_after_the_next_write() {
    let mut missed = 0;
    for seed in 0..200 {
        let (sim_disk, mut last) = used(seed);
        let (_dir, mut log) = open(&sim_disk, 50).unwrap();
        let record = sim_disk.corrupt_random_place(
            CorruptionKind::Misdirected,
            Some(&|_, _| true),
            &mut Random::new(seed),
        );
        assert_eq!(record, None, "the fault is only armed");
        last += 1;
        log.writer.write(&[entry(last)]).unwrap();
        let Some(record) = sim_disk.take_misdirected_write() else { continue };
        log.writer.attest().unwrap();
        let (file, _) = record.missed.clone().expect("the file that lacks the write");
        assert!(file.starts_with("wal/"), "{record}");
        assert_eq!(verdict(&sim_disk, last, None), "refused", "{record}");
        missed += 1;
    }
    assert!(missed > 150, "{missed}");
}
