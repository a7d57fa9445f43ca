//! Simulates a power failure at every disk operation of flushes, LSM compactions, value-log GC and
//! checkpoints. The newest checkpoint must then contain the state as of its log index, and the
//! store must be able to continue from it.

use std::error::Error;

use bytes::Bytes;
use raftwright_replica::StoreHooks;
use raftwright_store::{Command, Keys, Store, Txn, TxnOp};
use raftwright_testkit::log::{Crash, MemDisk, Random};

use crate::support::member::{Member, TINY, apply_at, empty_store};
use crate::support::saved;

/// Returns commands that overwrite, lease, delete and compact keys, and the expected snapshot after
/// each prefix of these commands.
fn script() -> (Vec<Bytes>, Vec<Vec<u8>>) {
    let mut oracle = empty_store();
    let (mut commands, mut states) = (Vec::new(), vec![saved(&oracle)]);
    let mut random = Random(1);
    for position in 0..70 {
        let key = Bytes::from(format!("key{}", random.below(12)));
        let value = Bytes::from(vec![position as u8; 200]);
        let only = |op| Command::Txn(Txn { success: vec![op], ..Txn::default() });
        let command = match position % 14 {
            0 => Command::GrantLease { id: 1, ttl_ms: 10_000 },
            3 | 7 => only(TxnOp::Update { key, value: Some(value), lease: Some(1) }),
            9 => only(TxnOp::Delete(Keys::One(key))),
            13 => Command::Compact(oracle.revision()),
            _ => Txn::put(key, value).into(),
        };
        commands.push(command.encode());
        apply_at(&mut oracle, position, &command.encode()).unwrap();
        states.push(saved(&oracle));
    }
    (commands, states)
}

/// Applies the remaining commands, and performs all checkpoints and background work that the store
/// requests. Sets `durable` to the number of commands in the last completed checkpoint.
fn run(member: &mut Member, commands: &[Bytes], durable: &mut usize) -> Result<(), Box<dyn Error>> {
    loop {
        member.store.reclaim();
        let needs = Store::file_needs(&member.store);
        if needs.wants_checkpoint {
            member.capture();
            member.try_write_captured()?;
            *durable = member.applied;
        } else if let Some(work) = needs.work {
            work.step()?;
        } else if let Some(command) = commands.get(member.applied) {
            apply_at(&mut member.store, member.applied, command)?;
            member.applied += 1;
        } else {
            return Ok(());
        }
    }
}

/// Returns the number of files that the newest checkpoint lists.
fn listed_files(member: &Member) -> usize {
    let newest = member.snapshots.open(member.snapshots.list().unwrap()[0]).unwrap();
    newest.verify().unwrap();
    newest.state_files().unwrap().len()
}

#[test]
fn the_store_goes_on_after_a_power_cut_at_any_operation() {
    let (commands, states) = script();
    for cut in 0.. {
        let mut member = Member::on(MemDisk::default(), 1, TINY);
        member.use_files();
        member.disk.cut_after(cut);
        let mut durable = 0;
        if run(&mut member, &commands, &mut durable).is_ok() {
            assert!(cut > 150, "only {cut} operations");
            assert!(member.file_bytes() < 12_000, "nothing was cleaned: {}", member.file_bytes());
            return;
        }

        for crash in [Crash::Process, Crash::PowerNothing, Crash::PowerTorn(512)] {
            let mut next = Member::on(member.disk.crash(crash, &mut Random(cut)), 2, TINY);
            next.use_files();
            next.restart().unwrap();
            assert!(next.applied >= durable, "{crash:?} at {cut} lost a checkpoint");
            assert!(saved(&next.store) == states[next.applied], "{crash:?} at {cut}");

            run(&mut next, &commands, &mut 0).unwrap();
            next.checkpoint();
            assert!(Some(&saved(&next.store)) == states.last(), "after {crash:?} at {cut}");
            assert_eq!(next.file_names().len(), listed_files(&next), "after {crash:?} at {cut}");
        }
    }
}
