//! Fuzzes what a member receives from the others during an import of etcd's data directories: their
//! statuses, and the end of the winner's log. The target `etcd_database` covers the database.

use std::io::{Seek, Write};

use bytes::Bytes;
use raftwright_etcd_api::{Database, LogTail};
use raftwright_import::import::{Round, Stage, Status, Step, next_step};

use crate::etcd_database::check_usable;
use crate::etcd_wal::database_file;
use crate::{Part, Verdict, text};

pub const PARTS: &[Part] = &[statuses, log_tail];

/// Decides a member's next step. The input is a JSON array of statuses, whose last is its own.
///
/// Whatever the others say, a member moves etcd's files only after all members of its plan have
/// prepared that plan, and serves only after all of them have moved.
fn statuses(input: &[u8]) -> Verdict {
    let mut statuses: Vec<Status> = serde_json::from_slice(input).map_err(text)?;
    let own = statuses.pop().ok_or("no status")?;
    let round = Round { statuses, peer_is_serving: false };
    let all_have = |is_reached: &dyn Fn(&Stage) -> bool| {
        let plan = own.stage.plan().expect("the member has prepared");
        let all = round.statuses.iter().chain([&own]);
        plan.offers.iter().all(|offer| {
            all.clone().any(|status| status.offer == *offer && is_reached(&status.stage))
        })
    };
    match next_step(&own, &round).map_err(text)? {
        Step::Prepare(plan) => {
            assert!(plan.offers.contains(&own.offer));
            assert_eq!(plan.offers.len(), plan.winner.voters().count());
        }
        Step::Move => assert!(all_have(&|stage| stage.plan() == own.stage.plan())),
        Step::Serve => {
            assert!(matches!(own.stage, Stage::Moved(_)));
            assert!(all_have(&|stage| *stage == own.stage));
        }
        Step::Wait(_) | Step::Withdraw | Step::MoveBack => {}
    }
    Ok(())
}

/// Applies downloaded entries to a fixed database. The result must be a usable state.
fn log_tail(input: &[u8]) -> Verdict {
    let tail = LogTail::decode(Bytes::copy_from_slice(input)).map_err(text)?;
    let mut file = tempfile::tempfile().expect("a file");
    file.write_all(database_file()).and_then(|()| file.rewind()).expect("written");
    let progress = &mut |_, _| {};
    let mut database = Database::open_with_wal(file, progress).expect("an intact database");
    database.tail = tail;
    check_usable(&database.import(true, u64::MAX).map_err(text)?);
    Ok(())
}
