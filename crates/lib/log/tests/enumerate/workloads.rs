//! The scripts for the crash enumeration. Together they use every feature of the disk format, with
//! small segments.

use crate::life::{Part, Step, Workload};
use raftwright_testkit::log::Random;

/// The smallest segment size, which leaves four pages for blocks.
const SMALL: u64 = 32 << 10;
/// Random scripts with this seed or a higher one are used only in long runs.
pub const DRAWN: u64 = 9;

/// The name, segment size and steps of each script.
///
/// A step that is not a command is a group commit. For example, `+10,20` appends two entries with
/// 10 and 20 bytes of payload, `-2+30` replaces the last two entries with a new one, and `peers3`
/// writes a table of three peers. A 3936-byte payload exactly fills a one-page block, and a
/// 352-byte payload exactly fills the block's first sector.
#[rustfmt::skip]
const SCRIPTS: [(&str, u64, &str); 22] = [
    ("founding", SMALL,
        "enter|stop|enter|found|stop|start|vote|+10|commit +20|show|stop|start|stop|start"),
    ("removal", SMALL,
        "found|vote +10,300|commit +5|show|remove|stop|enter|stop|start|vote|+7,700|remove"),
    ("pages", SMALL, "found|vote +3936|+3937|stop|+3935|+4096,1"),
    ("sectors", 2 * SMALL, "found|vote|+352|+353|+1024,512|+2500|attest|+2000,1400,500"),
    ("truncations", 2 * SMALL,
        "found|vote +10,20,30|term -2+40|vote -1+50,60|-3|+70 -1+80 -1+600,90|stop|term -2+100"),
    ("votes", SMALL, "found|vote|term|vote|stop|start|term|vote|stop|start|vote term vote|stop"),
    ("peers", SMALL, "found|vote peers3|peers11 +10|stop|peers5|term peers96|stop|start|stop"),
    ("turnover", SMALL,
        "found|spare|vote +3000|+3000,700|spare|+3000,3000,3000|attest|vote +9000|commit +100\
         |show|stop|+9000"),
    ("recycling", SMALL,
        "found|vote +1000|stop|+1500|stop|+30|stop|vote +20|stop|start|stop|+700|stop|start"),
    ("attests", SMALL,
        "found|vote +10|attest|attest|+20|attest|stop|attest|+30|attest|+40|attest|stop|start"),
    ("large", SMALL, "found|vote +40000|+10|stop|start|+30|stop|start"),
    ("full_tail", 2 * SMALL, "found|vote +8000|+7000|+4000,3000|stop|+100|stop|start"),
    ("groups", 2 * SMALL,
        "found|vote +10 +20 peers2|+500 commit -9+30 term|+400 +3000 +2000 commit|attest\
         |+1 -1+2 vote peers9 +2500"),
    ("snapshots", SMALL,
        "found|vote +10,300|commit|snapshot|+20|commit|snapshot|stop|+30 commit|snapshot|stop|start"),
    ("compaction", SMALL,
        "found|vote +3000|+3000,3000,3000|commit|snapshot|compact|+3000,3000,3000|stop|+3000,3000\
         |commit|snapshot|compact|attest|+9000|-1+3000,3000|stop|start"),
    ("compaction_after_start", SMALL,
        "found|vote +3000|+3000,3000,3000|+3000|+3000|commit|stop|snapshot|compact|+30|+40|commit\
         |stop|snapshot|compact|attest|vote +50|stop|start"),
    ("installation", SMALL,
        "found|vote +10,300|commit +5|install3|+30|commit|snapshot|stop|install2|stop|start|+9000"),
    ("given_up", SMALL,
        "found|vote +3000|+3000,3000 commit|snapshot|term +3000,3000|-2+9000|install1|+3000\
         |+3000,3000|commit|snapshot|compact|+9000|stop|+9000|stop|start"),
    ("checkpoints", SMALL,
        "found|vote +10 commit|checkpoint|+20 commit|checkpoint|checkpoint|stop|+30 commit|import\
         |stop|checkpoint|stop|start"),
    ("catch_up", SMALL,
        "found|vote +10,300 commit|checkpoint|catchup3|+30 commit|checkpoint|stop|catchup2|stop|start"),
    ("shrinking", SMALL,
        "found|vote +9000|+9000|+9000|+9000|+9000|+9000|+9000|+10 commit|snapshot|compact|shrink|attest\
         |shrink|+9000|stop|shrink|+9000|stop|start"),
    ("erasure", SMALL,
        "found|vote +9000|+10 commit|stale|spare|spare|attest|snapshot|compact|spare|+20|shrink|stop\
         |start"),
];

/// Returns the fixed scripts and a few random ones.
pub fn workloads() -> Vec<Workload> {
    let scripts = SCRIPTS.iter().map(|(name, segment_bytes, script)| Workload {
        name: (*name).to_owned(),
        segment_bytes: *segment_bytes,
        steps: script.split('|').map(step).collect(),
    });
    scripts.chain((1..DRAWN).map(drawn)).collect()
}

fn step(text: &str) -> Step {
    match text {
        "enter" => Step::Enter,
        "found" => Step::Found,
        "remove" => Step::Remove,
        "start" => Step::Start,
        "attest" => Step::Attest,
        "spare" => Step::Spare,
        "show" => Step::Show,
        "snapshot" => Step::Snapshot,
        "compact" => Step::Compact,
        "checkpoint" => Step::Checkpoint,
        "import" => Step::Import,
        "shrink" => Step::Shrink,
        "stale" => Step::MarkStale,
        "stop" => Step::Stop,
        text if text.starts_with("catchup") => {
            Step::CatchUp(text["catchup".len()..].parse().expect("so many entries more"))
        }
        text if text.starts_with("install") => {
            Step::Install(text["install".len()..].parse().expect("so many entries more"))
        }
        writes => Step::Commit(writes.split(' ').map(part).collect()),
    }
}

fn part(text: &str) -> Part {
    let number = |text: &str| text.parse().unwrap_or_else(|_| panic!("{text} is not a number"));
    let sizes = |text: &str| {
        let sizes = text.split(',').filter(|size| !size.is_empty());
        sizes.map(|size| usize::try_from(number(size)).expect("a size")).collect()
    };
    match text {
        "vote" => Part::Vote,
        "term" => Part::Term,
        "commit" => Part::Commit,
        _ => {
            if let Some(entries) = text.strip_prefix('+') {
                return Part::Entries(sizes(entries));
            }
            if let Some(replaced) = text.strip_prefix('-') {
                let (count, by) = replaced.split_once('+').unwrap_or((replaced, ""));
                return Part::Replace(number(count), sizes(by));
            }
            let peers = text.strip_prefix("peers");
            Part::Peers(number(peers.unwrap_or_else(|| panic!("{text} is not a write"))))
        }
    }
}

/// Generates a script with random steps.
pub fn drawn(seed: u64) -> Workload {
    let mut random = Random(seed);
    let mut steps = vec![Step::Found, Step::Commit(vec![Part::Vote])];
    for _ in 0..10 {
        steps.push(match random.below(15) {
            0 => Step::Attest,
            1 => Step::Spare,
            2 => Step::Show,
            3 | 4 => Step::Stop,
            5 => Step::Commit(vec![Part::Any(3000), Part::Any(300)]),
            6 => Step::Snapshot,
            7 => Step::Compact,
            8 => Step::Install(1 + random.below(3)),
            _ => Step::Commit(vec![Part::Any(6000)]),
        });
    }
    let segment_bytes = SMALL << random.below(2);
    Workload { name: format!("drawn_{seed}"), segment_bytes, steps }
}
