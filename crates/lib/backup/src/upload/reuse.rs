//! Chooses which state files of an earlier checkpoint a new checkpoint can reuse.
//!
//! Each member has different files, and value-log GC keeps rewriting them. Uploading every new file
//! would therefore repeat most of the data after a leader change or a GC run. Instead, the backup
//! behaves like a lagging member that receives a snapshot: it skips every file whose
//! [span](raftwright_log::Span) (the range of records that the file covers) is already covered by
//! its own files.
//!
//! The files in a backup are never garbage collected, so more and more of their records become
//! dead. They are replaced once they cost more than twice as much as the leader's files for the
//! same span. The cost of a file is its size plus a fixed overhead.
//!
//! # Example
//!
//! ```text
//! span              0..10      10..20     20..30
//! backup's files    cost 100   cost 100   cost 100
//! leader's files    cost 90 (one file)    cost 60
//! ```
//!
//! For the span 0..20, the backup's files cost 200, which is more than twice 90, so the leader's
//! file is uploaded. For the span 20..30, the backup's file costs less than twice 60, so it is
//! reused.

use raftwright_log::{ChosenFile, ListedFile, Span, choose_files};

use crate::objects::FileRef;

/// The fixed overhead of each file is 1/4 of the chunk size. It causes many small files to be
/// replaced by one large file.
const FILE_COST_SHARE: u64 = 4;

/// The span of a file and its cost.
type Costed = (Option<Span>, u64);

/// Chooses the files for a new checkpoint. `offered` are the leader's files, and `earlier` are the
/// files of the checkpoint that it builds on, which the result refers to as [`ChosenFile::Own`].
pub(super) fn choose_reused(
    offered: &[ListedFile],
    earlier: &[&FileRef],
    chunk_bytes: u64,
) -> Vec<ChosenFile> {
    let cost = |bytes: u64| bytes + chunk_bytes / FILE_COST_SHARE;
    let offered: Vec<Costed> = offered.iter().map(|it| (it.span, cost(it.file.bytes()))).collect();
    choose(&offered, earlier.iter().map(|file| (file.span(), cost(file.bytes()))).collect())
}

/// Reuses as many earlier files as possible, and then excludes wasteful ones until none is left.
fn choose(offered: &[Costed], mut earlier: Vec<Costed>) -> Vec<ChosenFile> {
    let spans = |files: &[Costed]| Vec::from_iter(files.iter().map(|(span, _)| *span));
    loop {
        let chosen = choose_files(&spans(offered), &spans(&earlier));
        let wasteful = find_wasteful(offered, &earlier, &chosen);
        if wasteful.is_empty() {
            return chosen;
        }
        // Exclude these files and choose again. Their neighbors may then cover less, and become
        // wasteful too.
        for at in wasteful {
            earlier[at].0 = None;
        }
    }
}

/// Returns the positions of the reused files that save less than half of their own cost.
///
/// Reuse saves the cost of an offered file. That saving is divided among the earlier files that
/// cover the offered file, in proportion to their costs.
fn find_wasteful(offered: &[Costed], earlier: &[Costed], chosen: &[ChosenFile]) -> Vec<usize> {
    let own = |file: &ChosenFile| match file {
        ChosenFile::Own(at, span) => Some((*at, *span)),
        ChosenFile::Offered(_) => None,
    };
    let reused: Vec<(usize, Span)> = chosen.iter().filter_map(own).collect();
    let mut saved = vec![0; earlier.len()];
    for &(span, cost) in offered {
        let Some(span) = span else { continue };
        let first = reused.partition_point(|(_, it)| it.is_before(span));
        let covering = || reused[first..].iter().take_while(|(_, it)| !span.is_before(*it));
        let sum: u128 = covering().map(|(at, _)| u128::from(earlier[*at].1)).sum();
        for (at, _) in covering() {
            saved[*at] += u128::from(cost) * u128::from(earlier[*at].1) / sum.max(1);
        }
    }
    let positions = reused.iter().map(|(at, _)| *at);
    positions.filter(|at| 2 * saved[*at] < earlier[*at].1.into()).collect()
}

#[cfg(test)]
mod tests {
    use super::ChosenFile::{Offered, Own};
    use super::*;

    const fn span(start: u128, end: u128) -> Span {
        Span { sequence: 0, start, end }
    }

    fn files(files: &[(u128, u128, u64)]) -> Vec<Costed> {
        files.iter().map(|&(start, end, cost)| (Some(span(start, end)), cost)).collect()
    }

    #[test]
    fn the_files_of_another_leader_are_reused() {
        let offered = files(&[(0, 10, 100), (10, 20, 100), (20, 30, 100)]);
        let chosen = choose(&offered, files(&[(0, 8, 80), (8, 16, 80), (16, 24, 80)]));
        let reused = [Own(0, span(0, 8)), Own(1, span(8, 16)), Own(2, span(16, 20))];
        assert_eq!(chosen, [&reused[..], &[Offered(2)]].concat());
    }

    #[test]
    fn files_that_are_mostly_dead_are_replaced() {
        let earlier = files(&[(0, 10, 100), (10, 20, 100), (20, 30, 100)]);
        let chosen = choose(&files(&[(0, 20, 90), (20, 30, 60)]), earlier);
        assert_eq!(chosen, [Offered(0), Own(2, span(20, 30))]);
    }
}
