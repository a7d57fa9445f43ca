//! Tests backup, restore and recovery, for in-memory and on-disk state machines.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bytes::Bytes;
use raftwright::backup::{BackupKey, BackupTarget, Restore, Source, Until};
use raftwright::testing::FreePort;
use raftwright::{
    Builder, Codec, Consistency, DiskStateMachine, Entry, Failure, FailureClass, Node, Raw,
    Snapshot, StateMachine, block_on,
};
use raftwright_protocol::report::backup::BackupStatus;

use crate::TIMEOUT;

/// The amount that a revision bump adds to the sum.
const BUMP: u64 = raftwright::backup::DEFAULT_REVISION_BUMP;

#[derive(Clone, Copy, PartialEq)]
enum State {
    InMemory,
    OnDisk,
}

/// A state machine that adds up numbers. The on-disk variant stores the committed sum and the
/// commit record in a file.
#[derive(Default)]
struct Sum {
    sum: u64,
    database: Option<PathBuf>,
}

/// A different state machine that could decode the commands and snapshots of [`Sum`].
struct Other;

/// The files and the address of a member.
struct Member {
    state: State,
    port: FreePort,
    home: tempfile::TempDir,
}

impl Sum {
    fn read_database(&self) -> Option<(u64, Bytes)> {
        let bytes = Bytes::from(fs::read(self.database.as_ref()?).ok()?);
        Some((u64::from_be_bytes(*bytes.first_chunk()?), bytes.slice(8..)))
    }

    fn committed_sum(&self) -> u64 {
        self.read_database().map_or(0, |(sum, _)| sum)
    }
}

impl StateMachine for Sum {
    const NAME: &str = "sum";
    type Codec = Raw;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> io::Result<u64> {
        self.sum += entry.command;
        Ok(self.sum)
    }

    fn bump_counters(&mut self, amount: u64) {
        self.sum += amount;
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        // An on-disk snapshot behaves like a read transaction: it omits uncommitted changes.
        Ok(Box::new(Raw::encode(&if self.database.is_some() {
            self.committed_sum()
        } else {
            self.sum
        })?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.sum = Raw::read_from(from)?;
        Ok(())
    }
}

impl DiskStateMachine for Sum {
    fn committed(&self) -> io::Result<Option<Bytes>> {
        Ok(self.read_database().map(|(_, record)| record))
    }

    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        let database = self.database.as_ref().expect("on disk");
        fs::write(database, [&self.sum.to_be_bytes(), record].concat())
    }
}

impl StateMachine for Other {
    const NAME: &str = "other";
    type Codec = Raw;
    type Command = u64;
    type Response = ();

    fn apply(&mut self, _: Entry<u64>) -> io::Result<()> {
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::new()))
    }

    fn restore(&mut self, _: &mut dyn Read) -> io::Result<()> {
        Ok(())
    }
}

impl Member {
    fn new(state: State) -> Self {
        Self {
            state,
            port: FreePort::new().expect("a port"),
            home: tempfile::tempdir().expect("a directory"),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    /// Lists the file names in this member's home directory.
    fn names(&self) -> Vec<String> {
        let entries = fs::read_dir(self.home.path()).expect("listed").flatten();
        entries.map(|entry| entry.file_name().to_string_lossy().into()).collect()
    }

    fn builder(&self, cluster: &[&Self]) -> Builder {
        raftwright::node(self.path("data"))
            .bump_revision(BUMP)
            .listen(self.port.address().clone())
            .cluster(cluster.iter().map(|member| member.port.address().clone()))
    }

    fn open_database(&self) -> Sum {
        let empty = Sum { sum: 0, database: Some(self.path("database")) };
        Sum { sum: empty.committed_sum(), ..empty }
    }

    fn start(&self, cluster: &[&Self]) -> Node<Sum> {
        self.start_with(self.builder(cluster))
    }

    fn start_with(&self, builder: Builder) -> Node<Sum> {
        let started = match self.state {
            State::InMemory => builder.start_with(Sum::default),
            State::OnDisk => builder.start_on_disk(self.open_database()),
        };
        started.expect("a node").with_timeout(TIMEOUT)
    }

    fn restore(&self, file: &Path, cluster: &[&Self], token: &str) -> Result<Restore, Failure> {
        self.restore_from(Source::file(file).token(token), cluster)
    }

    fn recover(&self) -> Result<Restore, Failure> {
        self.restore_from(Source::survivor(), &[])
    }

    fn restore_from(&self, source: Source<'_>, cluster: &[&Self]) -> Result<Restore, Failure> {
        let builder = self.builder(cluster);
        match self.state {
            State::InMemory => builder.restore_with(source, Sum::default),
            State::OnDisk => builder.restore_on_disk(source, self.open_database()),
        }
    }

    /// Runs this member as a single-member cluster, and returns the path of a backup in which the
    /// sum is 7.
    fn back_up(&self) -> PathBuf {
        let node = self.start(&[self]);
        add(&node, 7);
        block_on(node.save_snapshot(self.path("backup"))).expect("saved");
        stop([node]);
        self.path("backup")
    }
}

#[track_caller]
fn add(node: &Node<Sum>, number: u64) -> u64 {
    node.write(number).wait().expect("written")
}

#[track_caller]
fn sum(node: &Node<Sum>) -> u64 {
    block_on(node.read(Consistency::Linearizable, |state| state.sum)).expect("read")
}

#[track_caller]
fn stop(nodes: impl IntoIterator<Item = Node<Sum>>) {
    for node in nodes {
        assert_eq!(block_on(node.shutdown()), Ok(()));
    }
}

#[track_caller]
fn rejection<T>(result: Result<T, Failure>) -> FailureClass {
    result.map(drop).expect_err("refused").class
}

/// Runs each test twice, with the state in memory and on disk.
macro_rules! for_both {
    ($($test:ident),*) => {$(
        mod $test {
            #[test]
            fn in_memory() {
                super::$test(super::State::InMemory);
            }

            #[test]
            fn on_disk() {
                super::$test(super::State::OnDisk);
            }
        }
    )*};
}

for_both!(
    three_members_are_restored_from_one_backup,
    a_continuous_backup_is_restored,
    a_restore_that_could_do_harm_is_rejected,
    one_survivor_is_recovered_and_another_member_joins,
    a_recovery_that_could_do_harm_is_rejected
);

fn three_members_are_restored_from_one_backup(state: State) {
    let old = [(); 2].map(|()| Member::new(state));
    let nodes = old.each_ref().map(|member| member.start(&old.each_ref()));
    let safe = tempfile::tempdir().expect("a directory");
    let file = |number: usize| safe.path().join(number.to_string());
    // Save a snapshot on each of the two members, so that a follower saves one of them.
    for (number, (writer, saver)) in nodes.iter().zip(nodes.iter().rev()).enumerate() {
        add(writer, 5);
        block_on(saver.save_snapshot(file(number))).expect("saved");
    }
    add(&nodes[0], 1);
    assert_eq!(rejection(block_on(nodes[0].save_snapshot(file(1)))), FailureClass::Rejected);
    stop(nodes);
    drop(old);

    let new = [(); 3].map(|()| Member::new(state));
    let all = new.each_ref();
    let id = |number, cluster: &[&Member], token| {
        new[0].restore(&file(number), cluster, token).expect("checked").new.id
    };
    let others = [id(0, &all, "monday"), id(1, &all[..2], "monday"), id(1, &all, "friday")];
    assert!(new[0].names().is_empty(), "nothing is written before `create`");
    let ids = all.map(|member| {
        member.restore(&file(1), &all, "monday").and_then(Restore::create).expect("restored").id
    });
    assert!(ids == [ids[0]; 3] && !others.contains(&ids[0]), "{ids:?} {others:?}");
    for expected in [BUMP + 11, BUMP + 12] {
        let nodes = all.map(|member| member.start(&all));
        assert_eq!(add(&nodes[0], 1), expected);
        assert_eq!(nodes.each_ref().map(sum), [expected; 3]);
        stop(nodes);
    }
}

fn a_continuous_backup_is_restored(state: State) {
    let (old, new) = (Member::new(state), Member::new(state));
    let target = BackupTarget::new(old.path("target").to_str().expect("text")).expect("a target");
    let node = old.start_with(old.builder(&[&old]).backup(target.clone()));
    add(&node, 7);
    let deadline = Instant::now() + TIMEOUT;
    while block_on(node.status()).expect("a status").stats.backup.is_none_or(|it| it.index == 0) {
        assert!(Instant::now() < deadline, "there is no checkpoint");
    }
    // This write follows the checkpoint, so the backup contains it only as a log entry.
    add(&node, 20);
    stop([node]);

    let [backup] = &target.backups().expect("listed")[..] else { panic!("not one backup") };
    let foreign = new.builder(&[]).restore_with(Source::backup(backup, Until::Newest), || Other);
    assert!(foreign.is_err(), "it is of another state machine");
    let restore = new.restore_from(Source::backup(backup, Until::Newest), &[]).expect("restored");
    let report = restore.report.as_ref().expect("a report");
    assert!(report.hash.is_some_and(|hash| hash.recorded == hash.restored), "{report:?}");
    restore.create().expect("created");
    for expected in [BUMP + 28, BUMP + 29] {
        let node = new.start(&[&new]);
        assert_eq!(add(&node, 1), expected);
        stop([node]);
    }
}

#[test]
fn only_an_explicit_setting_ends_the_encryption_or_the_backup() {
    let member = Member::new(State::InMemory);
    BackupKey::create_file(member.path("key")).expect("created");
    let key = BackupKey::read(member.path("key")).expect("a key");
    let target = BackupTarget::new(member.path("target").to_str().expect("text")).expect("valid");
    let target = target.interval(Duration::from_millis(100)).expect("valid");
    let run_until = |builder, is_reached: fn(&BackupStatus) -> bool| {
        let node = member.start_with(builder);
        add(&node, 1);
        let deadline = Instant::now() + TIMEOUT;
        while let status = block_on(node.status()).expect("a status").stats.backup
            && !is_reached(&status.clone().unwrap_or_default())
        {
            assert!(Instant::now() < deadline, "{status:?}");
        }
        stop([node]);
    };
    let builder = || member.builder(&[&member]);

    run_until(builder().backup(target.clone().key(key)), |it| it.verified.is_some());
    run_until(builder().backup(target.clone()), |it| it.failure().is_some());
    assert_eq!(target.backups().expect("listed").len(), 1);
    run_until(builder().backup(target.clone().unencrypted()), |it| {
        it.verified.is_some() && it.config.as_ref().is_some_and(|config| config.key.is_empty())
    });
    assert_eq!(target.backups().expect("listed").len(), 2);
    run_until(builder(), |it| it.config.is_some() && !it.takeover_error.is_empty());
    run_until(builder().backup_off(), |it| it.config.is_none());
}

fn a_restore_that_could_do_harm_is_rejected(state: State) {
    let (old, new, other) = (Member::new(state), Member::new(state), Member::new(state));
    let file = old.back_up();
    let used = old.builder(&[]).restore_with(Source::file(&file), Sum::default);
    assert_eq!(rejection(used), FailureClass::Identity);
    assert_eq!(rejection(new.restore(&old.path("absent"), &[], "")), FailureClass::NotFound);
    assert_eq!(rejection(new.restore(&file, &[&new, &other], "")), FailureClass::Usage);
    assert_eq!(rejection(new.restore(&file, &[&old, &other], "token")), FailureClass::Usage);
    assert_eq!(rejection(new.restore(&file, &[&new, &new], "token")), FailureClass::Usage);
    let foreign = new.builder(&[]).restore_with(Source::file(&file), || Other);
    assert_eq!(rejection(foreign), FailureClass::OtherStateMachine);
    let bytes = fs::read(&file).expect("read");
    for place in (0..bytes.len()).step_by(7) {
        let mut corrupt = bytes.clone();
        corrupt[place] ^= 1;
        fs::write(old.path("damaged"), corrupt).expect("written");
        assert!(new.restore(&old.path("damaged"), &[], "").is_err(), "byte {place}");
    }
    if state == State::OnDisk {
        let used = new.builder(&[]).restore_on_disk(Source::file(&file), old.open_database());
        assert_eq!(rejection(used), FailureClass::OtherDatabase);
    }
    assert!(!new.path("data/member").exists() && new.path("data/RESTORING").exists());

    // A directory that is filled between the check and the creation must not be overwritten either.
    let late = new.restore(&file, &[], "").expect("checked");
    new.restore(&file, &[], "").and_then(Restore::create).expect("restored");
    assert_eq!(rejection(late.create()), FailureClass::Directory);
    assert_eq!(new.names(), ["data"]);
    let node = new.start(&[]);
    assert_eq!(sum(&node), BUMP + 7);
    stop([node]);
}

fn one_survivor_is_recovered_and_another_member_joins(state: State) {
    // In a two-member cluster, each member has every acknowledged write.
    let (survivor, lost) = (Member::new(state), Member::new(state));
    let both = [&survivor, &lost];
    let run = |number| {
        let nodes = both.map(|member| member.start(&both));
        add(&nodes[0], number);
        sum(&nodes[0]);
        stop(nodes);
    };
    run(5);
    let database = fs::read(survivor.path("database"));
    run(2);
    if state == State::OnDisk {
        // Roll back the database, so that the last write is only in the log, as after a crash.
        fs::write(survivor.path("database"), database.expect("read")).expect("written");
    }

    let recovery = survivor.recover().expect("read");
    let facts = recovery.survivor.clone().expect("a survivor");
    assert_eq!(facts.other_voters, [lost.port.address().to_string()]);
    let old_id = format!("{:032x}", facts.old_id);
    let new_id = format!("{:032x}", recovery.new.id);
    assert!(facts.to_string().contains(&old_id));
    let new = recovery.confirm(&old_id).and_then(Restore::create).expect("recovered");
    let kept = new.old_files.expect("the old files");
    assert!(kept.ends_with("data/member/before-recovery") && kept.join("NODE").exists());
    let first = survivor.start(&both);
    assert_eq!(add(&first, 1), BUMP + 8);
    let joiner = Member::new(state);
    let second = joiner.start(&[]);
    first.add_member(joiner.port.address()).wait().expect("added");
    assert_eq!(sum(&second), BUMP + 8);
    stop([first, second]);

    let again = survivor.recover().and_then(|recovery| recovery.confirm(&old_id));
    let again = again.expect_err("a setting that was left behind");
    assert_eq!(again.class, FailureClass::Rejected);
    assert!(!again.what.contains(&new_id), "an operator would confirm this one: {again}");
    let nodes = [survivor.start(&both), joiner.start(&[])];
    assert_eq!(add(&nodes[1], 1), BUMP + 9);
    stop(nodes);
}

fn a_recovery_that_could_do_harm_is_rejected(state: State) {
    let (member, other) = (Member::new(state), Member::new(state));
    assert_eq!(rejection(member.recover()), FailureClass::NotFound);
    assert!(member.names().is_empty());
    let node = member.start(&[&member]);
    add(&node, 3);
    assert_eq!(rejection(member.recover()), FailureClass::Locked);
    stop([node]);
    let foreign = member.builder(&[]).restore_with(Source::survivor(), || Other);
    assert_eq!(rejection(foreign), FailureClass::OtherStateMachine);
    let unconfirmed = member.recover().and_then(|recovery| recovery.confirm(""));
    assert_eq!(rejection(unconfirmed), FailureClass::Rejected);
    assert_eq!(rejection(member.recover().and_then(Restore::create)), FailureClass::Rejected);
    if state == State::OnDisk {
        other.back_up();
        let mixed = member.builder(&[]).restore_on_disk(Source::survivor(), other.open_database());
        assert_eq!(rejection(mixed), FailureClass::OtherDatabase);
    }
    assert!(!member.names().iter().any(|name| name.starts_with("data.")));
    let node = member.start(&[&member]);
    assert_eq!(sum(&node), 3);
    stop([node]);
}
