//! Tests the step of a member repair that moves the corrupt files aside.

use raftwright_core::{Index, NodeId};
use raftwright_log::{DataDir, MemberIdentity, NodeState, OpenError, inspect};
use raftwright_testkit::log::model::{entries, vote};
use raftwright_testkit::log::{
    CloneDisk, Crash, MemDisk, Random, format, holder, identity, open, small,
};

const NEW: NodeId = NodeId(40);

fn begin_again(dir: &mut DataDir) -> std::io::Result<()> {
    dir.begin_again_as(MemberIdentity { id: NEW, ..identity(dir.identity().incarnation()) })
}

#[test]
fn a_crash_during_a_repair_neither_shortens_the_log_of_the_old_id_nor_loses_files() {
    let original = MemDisk::default();
    let (dir, mut log) = open(&original, 1).unwrap();
    log.writer.write(&[vote(1, Some(1)), entries(1, 30, 1, 4000)]).unwrap();
    drop((dir, log));
    let enter = |disk: &MemDisk| DataDir::open(disk.shared(), holder()).unwrap();

    for operations in 0.. {
        let disk = original.fork();
        let mut dir = enter(&disk);
        disk.cut_after(operations);
        let is_done = begin_again(&mut dir).is_ok();
        for crash in [Crash::Process, Crash::PowerNothing, Crash::PowerTorn(512)] {
            let disk = disk.crash(crash, &mut Random(operations));
            let mut dir = enter(&disk);
            if matches!(dir.identity(), NodeState::Member(me) if me.id != NEW) {
                assert!(!is_done);
                if let Ok(found) = inspect(&disk.shared(), &mut |_| {}) {
                    assert_eq!(found.log.last_index, Index(30));
                }
                match open(&disk.fork(), 2) {
                    Ok((_, log)) => assert_eq!(log.recovered.last_index, Index(30)),
                    Err(error) => assert!(matches!(error, OpenError::Corrupt { .. }), "{error}"),
                }
                begin_again(&mut dir).unwrap();
            }
            assert_eq!(dir.open_log(small(3)).unwrap().recovered.last_index, Index(0));
            assert_eq!(dir.repairs().unwrap(), 1);
            for name in format::segments(&original) {
                assert!(disk.read(&format!("damaged-n1/{name}")) == original.read(&name));
            }
        }
        if is_done {
            break;
        }
    }
}
