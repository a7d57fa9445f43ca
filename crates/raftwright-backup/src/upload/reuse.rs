//! Chooses the files of the last checkpoint that serve the next one.
//!
//! A backup is like a member that lags: it needs no file whose [span](raftwright_log::Span) its own files cover. So a new
//! leader, whose files are all different, uploads little, and so does one that has cleaned its files. But nobody cleans
//! the files of a backup. They are replaced when they cost twice as much as the leader's.

use raftwright_log::{ChosenFile, ListedFile, Span, choose_files};

use crate::objects::FileRef;

/// Each file costs this share of a chunk in addition to its bytes, as a divisor. So many small files give way to one.
const FILE_COST_SHARE: u64 = 4;

/// The span of a file, and its cost.
type Costed = (Option<Span>, u64);

/// Returns the list of a new checkpoint. The earlier files are its "own".
pub(super) fn choose_reused(
    offered: &[ListedFile],
    earlier: &[&FileRef],
    chunk_bytes: u64,
) -> Vec<ChosenFile> {
    let cost = |bytes: u64| bytes + chunk_bytes / FILE_COST_SHARE;
    let offered: Vec<Costed> = offered.iter().map(|it| (it.span, cost(it.file.bytes()))).collect();
    choose(&offered, earlier.iter().map(|file| (file.span(), cost(file.bytes()))).collect())
}

fn choose(offered: &[Costed], mut earlier: Vec<Costed>) -> Vec<ChosenFile> {
    let spans = |files: &[Costed]| Vec::from_iter(files.iter().map(|(span, _)| *span));
    loop {
        let chosen = choose_files(&spans(offered), &spans(&earlier));
        let wasteful = find_wasteful(offered, &earlier, &chosen);
        if wasteful.is_empty() {
            return chosen;
        }
        // Their neighbours may then cover less, and so become wasteful, too.
        wasteful.into_iter().for_each(|at| earlier[at].0 = None);
    }
}

/// Returns the chosen earlier files that save less than half of their cost. The cost of an offered file is saved by all
/// that cover it, in the proportion of their own costs.
fn find_wasteful(offered: &[Costed], earlier: &[Costed], chosen: &[ChosenFile]) -> Vec<usize> {
    let own = |file: &ChosenFile| match file {
        ChosenFile::Own(at, span) => Some((*at, *span)),
        ChosenFile::Offered(_) => None,
    };
    let reused: Vec<(usize, Span)> = chosen.iter().filter_map(own).collect();
    let mut saved = vec![0; earlier.len()];
    for (span, cost) in offered.iter().filter_map(|(span, cost)| Some(((*span)?, *cost))) {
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
    fn the_files_of_another_leader_serve() {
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
