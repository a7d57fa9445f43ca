//! Finds the log index that corresponds to a date, although the leaders' clocks may have been wrong.
//!
//! Entries and manifests carry two times: the *date* from the leader's wall clock, and the *cluster
//! time*, which runs at the right speed but pauses while the cluster is down. If the clocks are
//! right, the *offset* from cluster time to date can therefore only grow. An offset that falls
//! proves that a clock was wrong, even if the dates themselves are in order.
//!
//! | offsets | conclusion |
//! |---|---|
//! | 0, 0, 1 h, 1 h | The cluster was down for an hour. A clock that jumped ahead for good looks the same, so a date within that hour gets a warning. |
//! | 0, 1 h, 0 in one term | An *excursion*: the leader's clock jumped and returned. Cluster time gives the right dates in between. |
//! | 0, 1 h, 0 in several terms | One leader had another clock. The dates of its entries are uncertain by an hour. |
//! | 1 h, 1 h, 0, 0 | Either the earlier or the later clock was wrong. All dates are uncertain by an hour. |
//!
//! If an entry may lie on either side of the requested date, the search fails and names both
//! candidates.
//!
//! The search compares the clocks in all manifests, in the first and the last log object, and in the
//! log objects that binary searches for the date and for the start of each term read. It therefore
//! sees every leader's clock. It can overlook only an excursion that does not touch the date, and
//! such an excursion does not change the result.

use std::collections::BTreeSet;
use std::ops::Range;

use raftwright_core::{Index, LogId, Term};
use raftwright_protocol::payload::time_of;

use crate::names::{EntryRange, end_of_chain};
use crate::objects::Manifest;
use crate::survey::Survey;
use crate::{Error, Point, RestoreError, Target};

/// Offsets that differ by no more than this many milliseconds count as equal. The clocks of healthy
/// machines differ by less, and an election pauses the cluster time for less.
const TOLERANCE_MS: i128 = 5000;

/// Where a restore to a date has to stop.
pub(crate) struct Stop {
    /// The last entry to apply.
    pub(crate) index: Index,
    /// The date of the last change up to `index`, corrected if it lies in an excursion.
    pub(crate) date_ms: u64,
    /// Whether the entry after `index` is known to be later than the date. Otherwise that entry is
    /// unavailable, or the backup ends at `index`.
    pub(crate) is_before_later_entry: bool,
    pub(crate) warnings: Vec<String>,
}

/// Both clocks of a leader at one moment. Readings sort in the order in which they were taken.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Reading {
    /// The term comes first, because a new leader may continue from an earlier cluster time than
    /// the one in its predecessor's last manifest.
    term: Term,
    cluster_ms: u64,
    index: Index,
    /// Whether the reading comes from a manifest, and so was taken some time after `index`.
    is_checkpoint: bool,
    date_ms: u64,
    /// The revision at `index`, or 0 if it is unknown.
    revision: u64,
}

/// A reading, and the bounds of its true date.
#[derive(Clone, Copy, Debug)]
struct Estimate {
    reading: Reading,
    earliest: i128,
    latest: i128,
}

/// The position of a date among the entries that have been read.
struct Split {
    /// The first entry that may be later than the date.
    first_later: Option<Estimate>,
    /// If the entries from `first_later` on are not all later for certain, the last one that may be
    /// earlier.
    last_doubtful: Option<Estimate>,
}

impl Reading {
    const fn of(manifest: &Manifest) -> Self {
        let Manifest { time_ms: cluster_ms, date_ms, revision, .. } = *manifest;
        let LogId { term, index } = manifest.at();
        Self { term, cluster_ms, index, is_checkpoint: true, date_ms, revision }
    }

    fn offset(&self) -> i128 {
        i128::from(self.date_ms) - i128::from(self.cluster_ms)
    }

    const fn point(&self) -> Point {
        let at = LogId { term: self.term, index: self.index };
        Point { at, date_ms: self.date_ms, revision: self.revision }
    }
}

/// Returns `true` if the dates of the checkpoints prove that a clock was wrong.
pub(crate) fn has_wrong_dates(survey: &Survey<'_, impl Target>) -> bool {
    let mut highest = i128::MIN;
    survey.checkpoints.iter().map(|(_, manifest)| Reading::of(manifest).offset()).any(|offset| {
        highest = highest.max(offset);
        offset < highest - TOLERANCE_MS
    })
}

/// Finds the last entry that is not later than `date_ms`.
pub(crate) async fn find_stop(
    survey: &mut Survey<'_, impl Target>,
    date_ms: u64,
) -> Result<Stop, RestoreError> {
    let date = i128::from(date_ms);
    let mut readings = Vec::from_iter(survey.checkpoints.iter().map(|(_, it)| Reading::of(it)));
    let mut visited = BTreeSet::new();
    loop {
        readings.sort_unstable();
        let estimates = estimate(&readings);
        let split = Split::of(&estimates, date);

        let unread = |after: Index, before: Index| {
            let is_between = |it: &&EntryRange| it.last > after && it.first < before;
            Vec::from_iter(survey.log.iter().filter(is_between).filter(|it| !visited.contains(*it)))
        };
        let indexes = || entries(&estimates).map(|it| it.reading.index);
        let next = if indexes().next().is_none() {
            // Start with the last object, which shows whether a clock has returned.
            unread(Index(0), Index(u64::MAX)).pop()
        } else {
            let before = split.first_later.map_or(Index(u64::MAX), |it| it.reading.index);
            let after = indexes().filter(|index| *index < before).max().unwrap_or_default();
            let mut between = unread(after, before);
            if let Some(doubtful) = split.last_doubtful.filter(|_| between.is_empty()) {
                let after = doubtful.reading.index;
                let before = indexes().filter(|index| *index > after).min();
                between = unread(after, before.unwrap_or(Index(u64::MAX)));
            }
            between.get(between.len() / 2).copied()
        };

        let mut next = BTreeSet::from_iter(next.copied());
        let mut known =
            Vec::from_iter(entries(&estimates).map(|it| (it.reading.index, it.reading.term)));
        known.sort_unstable();
        if let Some(&(first, _)) = known.first() {
            next.extend(unread(Index(0), first).first().copied());
        }
        for pair in known.windows(2).filter(|pair| pair[0].1 != pair[1].1) {
            let between = unread(pair[0].0, pair[1].0);
            next.extend(between.get(between.len() / 2).copied());
        }
        if next.is_empty() {
            return split.decide(survey, &estimates, date);
        }
        for range in next {
            visited.insert(range);
            readings.extend(read_clocks(survey, range).await?);
        }
    }
}

/// Returns the readings in a log object.
async fn read_clocks(
    survey: &mut Survey<'_, impl Target>,
    range: EntryRange,
) -> Result<Vec<Reading>, Error> {
    let Some((header, entries)) = survey.read(range).await? else { return Ok(Vec::new()) };
    let mut readings: Vec<Reading> = Vec::new();
    for entry in entries.iter().take_while(|entry| entry.index <= survey.end) {
        let Some(time) = time_of(entry.kind, &entry.payload) else { continue };
        // Many entries have the same times. The first and the last of them are enough.
        let is_same = |it: &Reading| (it.cluster_ms, it.date_ms) == (time.cluster_ms, time.date_ms);
        if readings.last_chunk::<2>().is_some_and(|both| both.iter().all(is_same)) {
            readings.pop();
        }
        readings.push(Reading {
            term: entry.term,
            cluster_ms: time.cluster_ms,
            index: entry.index,
            is_checkpoint: false,
            date_ms: time.date_ms,
            revision: 0,
        });
    }
    if let Some(last) = readings.last_mut().filter(|_| range.last <= survey.end) {
        last.revision = header.revision.unwrap_or(0);
    }
    Ok(readings)
}

fn entries(estimates: &[Estimate]) -> impl Iterator<Item = &Estimate> {
    estimates.iter().filter(|it| !it.reading.is_checkpoint)
}

/// Returns the positions of the excursions: stretches of readings whose offsets are further from
/// those of both neighbors than the neighbors are from each other.
fn find_excursions(readings: &[Reading]) -> Vec<Range<usize>> {
    let offset = |at: usize| readings[at].offset();
    let is_jump = |at: &usize| (offset(*at) - offset(at - 1)).abs() > TOLERANCE_MS;
    let jumps = Vec::from_iter((1..readings.len()).filter(is_jump));

    let mut excursions: Vec<Range<usize>> = Vec::new();
    for (number, &start) in jumps.iter().enumerate() {
        if excursions.last().is_some_and(|last| start <= last.end) {
            continue;
        }
        let later = &jumps[number..];
        let is_return = |count: &usize| {
            let (before, after) = (offset(start - 1), offset(later[*count]));
            let is_far = |at: &usize| {
                (before - offset(*at)).max(offset(*at) - after) > (after - before).max(TOLERANCE_MS)
            };
            after >= before - TOLERANCE_MS && later[..*count].iter().all(is_far)
        };
        excursions.extend((1..later.len()).find(is_return).map(|count| start..later[count]));
    }
    excursions
}

/// Returns the bounds of the true date of each of the sorted `readings`.
fn estimate(readings: &[Reading]) -> Vec<Estimate> {
    // The lowest and the highest offset that each reading may really have.
    let mut offsets = Vec::from_iter(readings.iter().map(|it| (it.offset(), it.offset())));
    let mut is_trusted = vec![true; readings.len()];
    for excursion in find_excursions(readings) {
        let (before, after) = (readings[excursion.start - 1], readings[excursion.end]);
        let has_paused = after.offset() - before.offset() > TOLERANCE_MS;
        let (low, high) = (before.offset(), if has_paused { after } else { before }.offset());
        for at in excursion {
            let own = readings[at].offset();
            // Of two machines, the one that led before and after may be the one that is wrong.
            let is_one_clock = before.term == after.term;
            offsets[at] = if is_one_clock { (low, high) } else { (low.min(own), high.max(own)) };
            is_trusted[at] = false;
        }
    }

    // If an earlier reading is right, no offset after it is lower. If a later reading is right, no
    // offset before it is higher.
    let (mut highest, mut lowest) = (i128::MIN, i128::MAX);
    for at in 0..readings.len() {
        if highest > offsets[at].1 + TOLERANCE_MS {
            offsets[at].1 = highest;
        }
        if is_trusted[at] {
            highest = highest.max(readings[at].offset());
        }
    }
    for at in (0..readings.len()).rev() {
        if lowest < offsets[at].0 - TOLERANCE_MS {
            offsets[at].0 = lowest;
        }
        if is_trusted[at] {
            lowest = lowest.min(readings[at].offset());
        }
    }

    let bounds = |(&reading, (low, high)): (&Reading, (i128, i128))| {
        let cluster_ms = i128::from(reading.cluster_ms);
        Estimate { reading, earliest: cluster_ms + low, latest: cluster_ms + high }
    };
    readings.iter().zip(offsets).map(bounds).collect()
}

impl Split {
    fn of(estimates: &[Estimate], date: i128) -> Self {
        let index = |it: &&Estimate| it.reading.index;
        let first_later = entries(estimates).filter(|it| it.latest > date).min_by_key(index);
        let may_be_earlier = |it: &&Estimate| {
            it.earliest <= date && first_later.is_some_and(|first| index(it) >= index(&first))
        };
        // Dates that are out of order within the tolerance are no reason for doubt.
        let has_doubt = entries(estimates).filter(may_be_earlier).any(|it| it.earliest < it.latest);
        let last = entries(estimates).filter(may_be_earlier).max_by_key(index);
        Self {
            first_later: first_later.copied(),
            last_doubtful: last.filter(|_| has_doubt).copied(),
        }
    }

    /// Returns the result of the search, once the objects around the split have been read.
    fn decide(
        &self,
        survey: &Survey<'_, impl Target>,
        estimates: &[Estimate],
        date: i128,
    ) -> Result<Stop, RestoreError> {
        let last = self.first_later.map_or(survey.end, |it| it.reading.index.previous());
        let earlier = estimates.iter().filter(|it| it.latest <= date && it.reading.index <= last);
        let earlier = earlier.max_by_key(|it| it.reading.index);
        if let Some(doubtful) = self.last_doubtful {
            let start = survey.checkpoints.first().map(|(_, manifest)| manifest.last_index());
            let candidates = earlier.into_iter().chain([&doubtful]).map(|it| it.reading.point());
            let candidates = Vec::from_iter(candidates.filter(|it| Some(it.at.index) >= start));
            if candidates.is_empty() {
                return Err(RestoreError::TooEarly);
            }
            let by_ms = entries(estimates).map(|it| it.latest - it.earliest).max().unwrap_or(0);
            return Err(RestoreError::UncertainDate { by_ms: by_ms as u64, candidates });
        }

        let earlier = earlier.ok_or(RestoreError::TooEarly)?;
        let index = end_of_chain(earlier.reading.index, &survey.log).min(last);
        Ok(Stop {
            index,
            date_ms: earlier.latest.max(0) as u64,
            is_before_later_entry: index == last && self.first_later.is_some(),
            warnings: self.warnings(estimates, earlier, date),
        })
    }

    /// Describes what was unusual about the clocks. `earlier` is the last reading before the date.
    fn warnings(&self, estimates: &[Estimate], earlier: &Estimate, date: i128) -> Vec<String> {
        let mut warnings = Vec::new();
        let error = |it: &Estimate| {
            let date = i128::from(it.reading.date_ms);
            (date - it.earliest).max(it.latest - date)
        };
        if let Some(worst) = estimates.iter().max_by_key(|it| error(it)).filter(|it| error(it) > 0)
        {
            warnings.push(format!(
                "near entry {}, a leader's clock disagreed with the other dates in the backup by \
                 {} s, so the cluster time was used to find the point",
                worst.reading.index,
                error(worst) / 1000
            ));
        }

        let Some(later) = self.first_later else { return warnings };
        let (from, to) = (earlier.reading.index, later.reading.index);
        let elapsed = i128::from(later.reading.cluster_ms) - i128::from(earlier.reading.cluster_ms);
        let pause = later.latest - earlier.latest - elapsed;
        if pause > TOLERANCE_MS && earlier.latest + elapsed <= date {
            warnings.push(format!(
                "the dates jump by {} s between the entries {from} and {to}. That is normal if the \
                 cluster was down or restarted. If a clock jumped ahead instead, the restored \
                 state lacks writes from before the requested time",
                pause / 1000
            ));
        }
        if entries(estimates).any(|it| it.reading.index > to && it.latest <= date) {
            warnings.push(format!(
                "the dates after entry {from} are out of order by a few seconds. The restore \
                 stopped before the first entry with a later date"
            ));
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes a term and an offset in seconds for one entry every 10 s of cluster time, starting
    /// with entry 1 at 10 s. Returns the first entry that may be later than `date`, and the last
    /// entry that is in doubt.
    fn split(entries: &[(u64, i64)], date: i64) -> (Option<u64>, Option<u64>) {
        const EPOCH: i64 = 1_000_000;
        let reading = |(index, &(term, offset)): (u64, &(u64, i64))| Reading {
            term: Term(term),
            cluster_ms: index * 10_000,
            index: Index(index),
            is_checkpoint: false,
            date_ms: index * 10_000 + (EPOCH + offset).cast_unsigned() * 1000,
            revision: 0,
        };
        let readings = Vec::from_iter((1..).zip(entries).map(reading));
        let split = Split::of(&estimate(&readings), i128::from(EPOCH + date) * 1000);
        let index = |it: Estimate| it.reading.index.0;
        (split.first_later.map(index), split.last_doubtful.map(index))
    }

    #[test]
    fn outages_and_small_clock_skews_leave_a_restore_time_unambiguous() {
        let entries = [(1, 0), (2, 600), (3, 596), (4, 600), (5, 9000)];
        assert_eq!(split(&entries, 300), (Some(2), None));
        assert_eq!(split(&entries, 628), (Some(4), None));
        assert_eq!(split(&entries, 9050), (None, None));
    }

    #[test]
    fn cluster_time_corrects_a_clock_that_jumped_and_returned() {
        for wrong in [3600, -3600, 8] {
            let entries = [(1, 0), (1, wrong), (1, 2 * wrong), (1, 0), (1, 0)];
            for (date, first_later) in [(15, 2), (25, 3), (35, 4), (45, 5)] {
                assert_eq!(split(&entries, date), (Some(first_later), None), "{wrong} {date}");
            }
        }
    }

    #[test]
    fn a_skewed_leader_clock_makes_only_nearby_restore_times_ambiguous() {
        let entries = [(1, 0), (2, 25), (3, 2), (3, 2), (3, 2), (3, 2)];
        assert_eq!(split(&entries, 15), (Some(2), None));
        assert_eq!(split(&entries, 35), (Some(2), Some(3)));
        assert_eq!(split(&entries, 55), (Some(6), None));
    }

    #[test]
    fn a_clock_that_stays_set_back_makes_earlier_and_later_restore_times_ambiguous() {
        // The dates are in order: 10, 20, 22, 32, 42.
        let entries = [(1, 0), (1, 0), (1, -8), (1, -8), (1, -8)];
        assert_eq!(split(&entries, 15), (Some(2), Some(2)));
        assert_eq!(split(&entries, 45), (Some(5), Some(5)));
        assert_eq!(split(&entries, 50), (None, None));
    }
}
