//! Tests of `Rejections`, the list of recently rejected requests.

use raftwright_core::{REJECTIONS_MAX, Rejections, RepeatedRejection, SameKind, Time};

#[derive(Clone, Debug, PartialEq, Eq)]
struct Note(u64, &'static str);

impl SameKind for Note {
    fn is_same_kind(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

fn kept(rejections: &Rejections<Note>) -> Vec<(u64, &'static str, u64, u64, u64)> {
    let tuple = |kept: &RepeatedRejection<Note>| {
        (kept.what.0, kept.what.1, kept.count, kept.first.0, kept.last.0)
    };
    rejections.iter().map(tuple).collect()
}

#[test]
fn repeated_rejections_are_counted_and_keep_the_latest_details() {
    let mut rejections = Rejections::default();
    rejections.note(Time(1), Note(1, "a"));
    rejections.note(Time(2), Note(2, "b"));
    rejections.note(Time(5), Note(1, "c"));
    assert_eq!(kept(&rejections), [(2, "b", 1, 2, 2), (1, "c", 2, 1, 5)]);
}

#[test]
fn the_list_of_rejections_is_bounded() {
    let mut rejections = Rejections::default();
    let many = REJECTIONS_MAX as u64 + 3;
    for number in 0..many {
        rejections.note(Time(number), Note(number, "a"));
    }
    assert_eq!(rejections.iter().count(), REJECTIONS_MAX);
    assert_eq!(kept(&rejections)[0].0, 3);
    // Repeating a kind of rejection that is already listed does not evict another kind.
    rejections.note(Time(many), Note(3, "again"));
    assert_eq!(kept(&rejections)[0].0, 4);
    assert_eq!(kept(&rejections)[REJECTIONS_MAX - 1], (3, "again", 2, 3, many));
}
