//! Randomized tests that compare the core's data structures with simple, slow reference models.
//!
//! A failure prints its seed. To replay only that seed, narrow `SEEDS` to it.

extern crate std;

use alloc::boxed::Box;
use alloc::collections::VecDeque;
use alloc::vec::Vec;
use core::ops::Range;

use crate::interface::config::Config;
use crate::interface::types::{
    EntryKind, EntryMeta, HardState, Index, LogId, NoTerm, NodeId, Term, Time, WriteId,
};
use crate::random::Random;
use crate::state::log::LogMetadata;
use crate::state::pending_writes::PendingWrites;
use crate::state::progress::Inflight;

const SEEDS: Range<u64> = 0..500;

fn for_each_seed(property: impl Fn(&mut Random) + std::panic::RefUnwindSafe) {
    for seed in SEEDS {
        let run = || property(&mut Random::new(seed));
        std::panic::catch_unwind(run).unwrap_or_else(|_| panic!("failed with seed {seed}"));
    }
}

/// Reference model for [`LogMetadata`]: a vector of all entries, and counts of how many the real
/// log has evicted and compacted.
#[derive(Default)]
struct NaiveLog {
    entries: Vec<EntryMeta>,
    evicted: usize,
    compacted: u64,
}

impl NaiveLog {
    fn term_at(&self, index: u64) -> Result<Term, NoTerm> {
        match index {
            _ if index < self.compacted => Err(NoTerm::Compacted),
            0 => Ok(Term(0)),
            _ => self.entries.get(index as usize - 1).map_or(Err(NoTerm::Missing), |e| Ok(e.term)),
        }
    }

    fn last_at_or_below(&self, id: LogId) -> LogId {
        (0..=id.index.0)
            .rev()
            .find_map(|i| {
                self.term_at(i).ok().filter(|t| *t <= id.term).map(|t| LogId::new(i, t.0))
            })
            .unwrap_or_default()
    }
}

fn some_entries(random: &mut Random, mut term: u64) -> Vec<EntryMeta> {
    (0..random.below(6))
        .map(|_| {
            term = term.max(1) + random.below(2);
            let kind = if random.below(5) == 0 { EntryKind::Noop } else { EntryKind::Command };
            EntryMeta { term: Term(term), size: 1 + random.below(50) as u32, kind }
        })
        .collect()
}

#[test]
fn log_is_a_vector_of_entries() {
    for_each_seed(|random| {
        let (mut log, mut naive) =
            (LogMetadata::restore(LogId::default(), Index(0), Vec::new()), NaiveLog::default());
        for _ in 0..60 {
            let last = naive.entries.len() as u64;
            match random.below(5) {
                0 | 1 => {
                    let term = naive.term_at(last).map_or(0, |term| term.0);
                    for entry in some_entries(random, term) {
                        log.append(entry.clone());
                        naive.entries.push(entry);
                    }
                }
                2 => {
                    let from = 1 + random.below(last + 1).max(naive.evicted as u64);
                    log.truncate_from(Index(from));
                    naive.entries.truncate(from as usize - 1);
                }
                3 => {
                    let index = naive.compacted.max(random.below(last + 1));
                    let term = naive.term_at(index).expect("the index is within the log");
                    log.compact(LogId { term, index: Index(index) });
                    naive.compacted = index;
                    naive.evicted = naive.evicted.max(index as usize);
                }
                _ => {
                    let (limit, bytes_max) = (random.below(last + 1), random.below(300));
                    log.evict_oldest_entries(Index(limit), bytes_max);
                    let bytes = |naive: &NaiveLog| -> u64 {
                        naive.entries[naive.evicted..].iter().map(|e| u64::from(e.size)).sum()
                    };
                    while bytes(&naive) > bytes_max && (naive.evicted as u64) < limit {
                        naive.evicted += 1;
                    }
                }
            }
            compare(random, &log, &naive);
        }
    });
}

fn compare(random: &mut Random, log: &LogMetadata, naive: &NaiveLog) {
    let last = naive.entries.len() as u64;
    assert!(log.is_consistent());
    assert_eq!(log.last_index(), Index(last));
    assert_eq!(Ok(log.last_log_id().term), naive.term_at(last));
    assert_eq!(log.tail_start(), Index(naive.evicted as u64 + 1));
    for index in 0..last + 3 {
        assert_eq!(log.term_at(Index(index)), naive.term_at(index));
        let held = index as usize > naive.evicted;
        let entry = if held { naive.entries.get(index as usize - 1).cloned() } else { None };
        assert_eq!(log.entries(Index(index), 0).0.pop(), entry);
    }
    let id = LogId::new(random.below(last + 4), random.below(12));
    assert_eq!(log.last_at_or_below(id), naive.last_at_or_below(id));
    let first = 1 + random.below(last + 2);
    let bytes_max = random.below(120);
    let (entries, bytes) = log.entries(Index(first), bytes_max);
    assert_eq!(bytes, entries.iter().map(|entry| u64::from(entry.size)).sum::<u64>());
    assert!(bytes <= bytes_max || entries.len() == 1);
    if first as usize > naive.evicted {
        assert!(naive.entries[(first as usize - 1).min(last as usize)..].starts_with(&entries));
        assert!(!entries.is_empty() || first > last);
    }
}

#[test]
fn comparing_entries_finds_the_first_difference() {
    for_each_seed(|random| {
        let held = some_entries(random, 0);
        let mut log = LogMetadata::restore(LogId::default(), Index(0), Vec::new());
        for entry in &held {
            log.append(entry.clone());
        }
        let prev = random.below(held.len() as u64 + 1) as usize;
        let mut sent: Vec<_> = held[prev..].to_vec();
        sent.truncate(random.below(6) as usize);
        sent.extend(some_entries(random, 1));
        let compared = log.compare_entries(Index(prev as u64), &sent);
        let same = sent.iter().zip(&held[prev..]).take_while(|(a, b)| a.term == b.term).count();
        assert_eq!(compared.known, same);
        assert_eq!(compared.conflict, same < sent.len() && prev + same < held.len());
    });
}

#[test]
fn inflight_window_is_a_queue_with_a_sum() {
    for_each_seed(|random| {
        let (max_bytes, max) = (100, 4);
        let config = Config {
            inflight_bytes_max: max_bytes,
            inflight_appends_max: max,
            ..Config::new(NodeId(1))
        };
        let (mut window, mut naive) = (Inflight::default(), VecDeque::new());
        let mut last = 0;
        for _ in 0..40 {
            let sum: u64 = naive.iter().map(|(_, bytes)| bytes).sum();
            let full = sum >= max_bytes || naive.len() >= max;
            let room = (naive.is_empty() || !full).then_some(max_bytes.saturating_sub(sum));
            assert_eq!(window.free_window_bytes(&config), room);
            assert_eq!(window.bytes(), sum);
            if random.below(2) == 0 && room.is_some() {
                last += 1 + random.below(3);
                let bytes = random.below(60);
                window.record_append(Index(last), bytes);
                naive.push_back((last, bytes));
            } else {
                let acknowledged = random.below(last + 1);
                window.acknowledge(Index(acknowledged));
                naive.retain(|(index, _)| *index > acknowledged);
            }
        }
    });
}

/// Compares the durable index with a simulated disk that completes writes in order. Each write
/// stores the log as it was when the write was issued.
#[test]
fn durable_index_never_covers_replaced_entries() {
    for_each_seed(|random| {
        let mut pending_writes = PendingWrites::restore(Term(1), Index(0));
        // The log in memory, on disk and in each pending write. Every entry is a unique number.
        let (mut log, mut disk): (Vec<u64>, Vec<u64>) = (Vec::new(), Vec::new());
        let mut pending: VecDeque<(WriteId, Box<[u64]>)> = VecDeque::new();
        let mut number = 0;
        for _ in 0..40 {
            let last = log.len() as u64;
            if random.below(3) == 0 && last > 0 {
                let from = 1 + random.below(last);
                log.truncate(from as usize - 1);
                pending_writes.record_truncation(Index(from));
            }
            for _ in 0..random.below(3) {
                number += 1;
                log.push(number);
                pending_writes.record_appended_entries(Index(log.len() as u64));
            }
            let state = HardState { term: Term(1), voted_for: None };
            if let Some(persist) =
                pending_writes.issue_write(state, Index(log.len() as u64), Time(0))
            {
                pending.push_back((persist.write_id, log.clone().into_boxed_slice()));
            }
            if random.below(2) == 0
                && let Some((write_id, whole)) = pending.pop_front()
            {
                disk = whole.into_vec();
                pending_writes.confirm_writes(write_id);
            }
            let equal = log.iter().zip(&disk).take_while(|(a, b)| a == b).count();
            assert!(pending_writes.durable_index() <= Index(equal as u64));
            assert!(
                !pending.is_empty() || pending_writes.durable_index() == Index(log.len() as u64)
            );
        }
    });
}
