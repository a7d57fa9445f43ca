//! Tests of how readers interpret a backup, with objects that no healthy cluster would write.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use bytes::Bytes;
use futures_util::FutureExt;
use prost::Message;
use raftwright_core::{Index, Term};
use raftwright_log::{Kind, encode_entry};
use raftwright_protocol::backup::{Predecessor, Writer};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use crate::dates::find_stop;
use crate::folder::Folder;
use crate::names::{CheckpointNumber, EntryRange, Name, folder_name};
use crate::objects::{LogHeader, Manifest};
use crate::survey::Survey;
use crate::{ChoiceError, Error, RestoreError, Target, Until, choose_backup, list_all};

/// The date at cluster time 0 if the clock is right, in seconds.
const EPOCH: u64 = 1_000_000;
const HOUR: i64 = 3600;
const FIRST: Writer = Writer { since: 1, tag: 1 };

/// A target in memory. Entry n has the cluster time n seconds, and the revision n.
#[derive(Default)]
struct Memory {
    objects: RefCell<BTreeMap<String, Bytes>>,
    reads: Cell<usize>,
    /// The ID of the backup that the helpers use.
    id: String,
}

impl Target for Memory {
    async fn create(&self, name: &str, bytes: Bytes) -> Result<(), Error> {
        self.objects.borrow_mut().insert(name.into(), bytes);
        Ok(())
    }

    async fn read(&self, name: &str) -> Result<Bytes, Error> {
        self.reads.update(|reads| reads + 1);
        self.objects.borrow().get(name).cloned().ok_or_else(|| Error::Missing(name.into()))
    }

    async fn list(&self, folder: &str, after: &str) -> Result<Vec<String>, Error> {
        let (objects, prefix) = (self.objects.borrow(), format!("{folder}/"));
        let names = objects.keys().filter_map(|name| name.strip_prefix(&prefix));
        Ok(names.filter(|name| *name > after).map(str::to_owned).collect())
    }

    async fn folders(&self) -> Result<Vec<String>, Error> {
        let objects = self.objects.borrow();
        Ok(Vec::from_iter(BTreeSet::from_iter(objects.keys().map(|name| name[..16].to_owned()))))
    }

    async fn remove(&self, _: Vec<String>) -> Result<(), Error> {
        unreachable!("readers delete nothing")
    }
}

/// Runs a future that waits for nothing but a [`Memory`].
fn run<T>(future: impl Future<Output = T>) -> T {
    let mut future = std::pin::pin!(future);
    std::iter::repeat_with(|| future.as_mut().now_or_never()).flatten().next().unwrap()
}

fn date_ms(second: u64, error: i64) -> u64 {
    (EPOCH + second).strict_add_signed(error) * 1000
}

fn range(indexes: &RangeInclusive<u64>, writer: Writer) -> EntryRange {
    EntryRange { first: Index(*indexes.start()), last: Index(*indexes.end()), writer }
}

fn manifest(index: u64, clock_error: i64) -> Manifest {
    let (time_ms, date_ms) = (index * 1000, date_ms(index, clock_error));
    Manifest {
        index,
        term: 1,
        time_ms,
        date_ms,
        revision: index,
        writer: FIRST,
        ..Manifest::default()
    }
}

impl Memory {
    /// Returns a target with a checkpoint at index 1, and the entries up to 10.
    fn new() -> Self {
        let memory = Self { id: folder_name(1), ..Self::default() };
        memory.checkpoint(1, &manifest(1, 0));
        memory.log(2..=10, FIRST, |_| 0);
        memory
    }

    fn folder(&self) -> Folder<'_, Self> {
        Folder { target: self, id: &self.id }
    }

    fn checkpoint(&self, number: u32, manifest: &Manifest) {
        run(self.folder().create(&CheckpointNumber(number), &[&manifest.encode_to_vec()])).unwrap();
    }

    /// Adds a log object of term 1. `clock_error` gives the error of each entry's date in seconds.
    fn log(&self, indexes: RangeInclusive<u64>, writer: Writer, clock_error: impl Fn(u64) -> i64) {
        self.log_in_term(Term(1), indexes, writer, clock_error);
    }

    fn log_in_term(
        &self,
        term: Term,
        indexes: RangeInclusive<u64>,
        writer: Writer,
        clock_error: impl Fn(u64) -> i64,
    ) {
        let (name, last) = (range(&indexes, writer), *indexes.end());
        let header =
            LogHeader { date_ms: date_ms(last, 0), revision: Some(last), ..LogHeader::default() };
        let mut body = header.encode_length_delimited_to_vec();
        for index in indexes {
            let times = [index * 1000, date_ms(index, clock_error(index))].map(u64::to_le_bytes);
            body.extend(encode_entry(Index(index), term, Kind::TIME, &[times.as_flattened()]));
        }
        run(self.folder().create(&name, &[&body])).unwrap();
    }

    /// Adds the entries 11 to 5010 in 500 objects.
    fn long_log(&self, clock_error: impl Fn(u64) -> i64) {
        for first in (11..5010).step_by(10) {
            self.log(first..=first + 9, FIRST, &clock_error);
        }
    }

    /// Adds the entries of one leader in objects of ten. Its clock is wrong by `clock_error` seconds.
    fn lead(&self, term: u64, indexes: RangeInclusive<u64>, clock_error: i64) {
        let end = *indexes.end();
        for first in indexes.step_by(10) {
            self.log_in_term(Term(term), first..=end.min(first + 9), FIRST, |_| clock_error);
        }
    }

    fn garbage(&self, name: &impl Name) {
        run(self.create(&self.folder().name_of(name), "garbage".into())).unwrap();
    }

    /// Returns the end of the backup, and whether it has a fork.
    fn end(&self) -> (u64, bool) {
        let survey = run(Survey::of(self, &self.id)).unwrap();
        (survey.end.0, survey.fork.is_some())
    }

    /// Returns the index at which a restore to this second stops, or else the candidates.
    fn stop(&self, second: u64) -> Result<u64, Vec<u64>> {
        let mut survey = run(Survey::of(self, &self.id)).unwrap();
        match run(find_stop(&mut survey, date_ms(second, 0))) {
            Ok(stop) => Ok(stop.index.0),
            Err(RestoreError::UncertainDate { candidates, .. }) => {
                Err(candidates.iter().map(|point| point.at.index.0).collect())
            }
            Err(error) => panic!("{error}"),
        }
    }

    /// Starts the backup `id` at index `index`. It replaces the previous one.
    fn succeed(&mut self, id: u64, index: u64, member: &str) {
        let end = run(self.folder().end()).unwrap().0;
        let replaces = Some(Predecessor { id: id - 1, end });
        self.id = folder_name(id);
        let (cluster, members) = (u128::from(id).into(), vec![member.into()]);
        self.checkpoint(1, &Manifest { cluster, members, replaces, ..manifest(index, 0) });
    }

    /// Returns the ID of the chosen backup, or else the number of candidates.
    fn choice(&self, until: Until) -> Result<u64, usize> {
        match choose_backup(&run(list_all(self)).unwrap(), until) {
            Ok(backup) => Ok(backup.id.parse().unwrap()),
            Err(ChoiceError::Ambiguous(candidates)) => Err(candidates.len()),
            Err(ChoiceError::NoBackup) => Err(0),
        }
    }
}

#[test]
fn overlapping_uploads_of_two_leaders_are_not_a_fork() {
    let memory = Memory::new();
    memory.log(11..=14, FIRST, |_| 0);
    memory.log(11..=20, Writer { since: 16, tag: 2 }, |_| 0);
    assert_eq!(memory.end(), (20, false));
}

#[test]
fn restorable_entries_end_at_a_fork_of_any_kind() {
    // The entries differ, although the names are in order.
    let memory = Memory::new();
    memory.log(11..=14, FIRST, |_| 0);
    memory.log(11..=20, Writer { since: 16, tag: 2 }, |index| i64::from(index >= 13));
    assert_eq!(memory.end(), (12, true));

    // The copy has uploaded only a checkpoint, and the original has passed the copy's writer.
    let memory = Memory::new();
    memory.log(11..=30, FIRST, |_| 0);
    memory.checkpoint(2, &Manifest { writer: Writer { since: 12, tag: 2 }, ..manifest(40, 0) });
    assert_eq!(memory.end(), (11, true));

    let memory = Memory::new();
    memory.log(11..=14, Writer { since: 12, tag: 2 }, |_| 0);
    memory.log(15..=20, Writer { since: 12, tag: 3 }, |_| 0);
    assert_eq!(memory.end(), (10, true));
}

#[test]
fn garbage_objects_neither_count_as_a_fork_nor_end_the_backup() {
    let memory = Memory::new();
    memory.garbage(&CheckpointNumber(u32::MAX));
    memory.garbage(&range(&(2..=10), Writer { since: 1, tag: 9 }));
    memory.garbage(&range(&(11..=12), Writer { since: 5, tag: 9 }));
    memory.garbage(&range(&(900..=999), FIRST));
    memory.garbage(&range(&(1..=1 << 60), FIRST));
    assert_eq!(memory.end(), (10, false));
    assert_eq!(memory.stop(5), Ok(5));

    // These could be the next uploads, so a restore must not stop before them without an error.
    memory.garbage(&range(&(11..=12), FIRST));
    memory.garbage(&range(&(13..=15), Writer { since: 14, tag: 9 }));
    assert_eq!(memory.end(), (15, false));
}

#[test]
fn a_date_is_found_with_few_reads() {
    let memory = Memory::new();
    memory.long_log(|index| if index > 4000 { HOUR } else { 0 });
    assert_eq!(memory.stop(1234), Ok(1234));
    assert!(memory.reads.get() < 15, "{}", memory.reads.get());
    assert_eq!(
        [6000, 7700, 9999].map(|second| memory.stop(second)),
        [Ok(4000), Ok(4100), Ok(5010)]
    );
}

#[test]
fn a_brief_clock_error_does_not_change_the_restore_point() {
    for error in [HOUR, -HOUR] {
        let memory = Memory::new();
        memory.long_log(|index| if (2500..2600).contains(&index) { error } else { 0 });
        memory.checkpoint(2, &manifest(2550, error));
        for second in [100, 2499, 2520, 2580, 2600, 4000] {
            assert_eq!(memory.stop(second), Ok(second), "{error}");
        }
    }
}

#[test]
fn a_time_that_occurs_twice_reports_both_candidate_restore_points() {
    let memory = Memory::new();
    memory.long_log(|index| if index > 3000 { -600 } else { 0 });
    assert_eq!(memory.stop(2700), Err(vec![2700, 3300]));
    assert_eq!(memory.stop(4000), Err(vec![4000, 4600]));

    // Only the last checkpoint has seen the other clock.
    let memory = Memory::new();
    memory.checkpoint(2, &manifest(10, -HOUR));
    assert_eq!(memory.stop(5), Err(vec![5, 10]));
}

/// The leader of term 2 has no checkpoint, and the binary search for the date misses its entries.
#[test]
fn a_restore_by_time_compares_the_clock_of_a_leader_in_the_middle_of_the_log() {
    for (error, stop) in [(0, Ok(1234)), (-HOUR, Err(vec![1234, 4100]))] {
        let memory = Memory::new();
        memory.lead(1, 11..=4000, 0);
        memory.lead(2, 4001..=4100, error);
        memory.lead(3, 4101..=5010, 0);
        assert_eq!(memory.stop(1234), stop, "{error}");
    }
}

#[test]
fn a_restore_by_time_compares_the_clock_of_the_leader_at_the_start_of_the_log() {
    for (error, stop) in [(0, Ok(2000)), (HOUR, Err(vec![1, 2000]))] {
        let memory = Memory::new();
        memory.lead(2, 2..=10, error);
        memory.lead(3, 11..=5010, 0);
        assert_eq!(memory.stop(2000), stop, "{error}");
    }
}

#[test]
fn only_a_single_current_backup_is_chosen() {
    let mut memory = Memory::new();
    memory.checkpoint(1, &Manifest { members: vec!["a".into()], ..manifest(1, 0) });
    memory.succeed(2, 100, "a");
    assert_eq!(memory.choice(Until::Newest), Ok(2));
    for (point, id) in [(5, 1), (50, 2), (100, 2)] {
        assert_eq!(memory.choice(Until::Revision(point)), Ok(id));
        assert_eq!(memory.choice(Until::Date(date_ms(point, 0))), Ok(id));
    }

    // A restore on other machines may be a drill.
    memory.succeed(3, 200, "lab");
    assert_eq!(memory.choice(Until::Newest), Err(2));

    // The first cluster is still running.
    memory.id = folder_name(1);
    memory.log(11..=12, FIRST, |_| 0);
    assert_eq!(memory.choice(Until::Newest), Err(3));
}

#[test]
fn an_unfinished_backup_with_later_changes_is_reported_as_a_possible_successor() {
    let mut memory = Memory::new();
    memory.id = folder_name(2);
    memory.garbage(&CheckpointNumber(u32::MAX));
    for (last, successor) in [(9, None), (20, Some(folder_name(2)))] {
        memory.log(last..=last, FIRST, |_| 0);
        let all = run(list_all(&memory)).unwrap();
        assert_eq!(choose_backup(&all, Until::Newest).unwrap().possible_successor, successor);
    }
}

#[test]
fn an_object_of_a_newer_format_is_not_called_corrupt() {
    let memory = Memory::new();
    let name = memory.folder().name_of(&CheckpointNumber(2));
    let mut object = b"raftbak\x04".to_vec();
    object.extend(xxh3_64_with_seed(&object, xxh3_64(name.as_bytes())).to_le_bytes());
    run(memory.create(&name, object.into())).unwrap();
    let error = run(list_all(&memory)).unwrap_err();
    assert!(matches!(&error, Error::Unsupported(why) if why.contains("format 4")), "{error}");
}

#[test]
fn an_ambiguous_choice_describes_each_candidate() {
    let mut memory = Memory::new();
    memory.succeed(2, 200, "lab");
    memory.id = folder_name(1);
    memory.log(11..=12, FIRST, |_| 0);
    let text =
        choose_backup(&run(list_all(&memory)).unwrap(), Until::Newest).unwrap_err().to_string();
    for part in ["2 backups could", "up to entry 12", "members lab, up to entry 200"] {
        assert!(text.contains(part), "{text}");
    }
}
