//! Tests how members agree on the backup's configuration, and on the member that uploads. The tests
//! play the uploader.

use std::io::{self, Read};

use bytes::Bytes;
use raftwright_core::NodeId;
use raftwright_log::MemberIdentity;
use raftwright_protocol::backup::{
    BackupChange, BackupConfig, BackupStart, LocalBackup, VerifiedPoint,
};
use raftwright_protocol::report::backup::BackupStatus;
use raftwright_protocol::verification::Verdict;
use raftwright_protocol::{Answer, Request};
use raftwright_replica::replica::{BackupNeeds, BackupView, Limits};
use raftwright_replica::server::{Member, Settings};
use raftwright_replica::{
    Codec, Entry, Extensions, Hosted, Raw, Snapshot, StateMachine, StoreHooks,
};
use tempfile::TempDir;

use super::init::ask;
use super::net::{Net, T, settings};
use super::verification::open;
use super::{LIST, identity};

/// A state machine that has only a revision, which the command `put` raises and `reset` sets to 0.
/// The command `renew` is a keep-alive.
#[derive(Default)]
struct Leases(u64);

impl StateMachine for Leases {
    const NAME: &str = "echo";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_store_hooks();
    type Codec = Raw;
    type Command = Bytes;
    type Response = ();

    fn apply(&mut self, entry: Entry) -> io::Result<()> {
        match &entry.command[..] {
            b"put" => self.0 += 1,
            b"reset" => self.0 = 0,
            _ => {}
        }
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Raw::encode(&self.0)?))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.0 = Raw::read_from(from)?;
        Ok(())
    }
}

impl StoreHooks for Leases {
    fn revision(&self) -> u64 {
        self.0
    }

    fn is_keep_alive(command: &Bytes) -> bool {
        command == "renew"
    }
}

/// Parses settings: `-`, `off`, `TARGET`, `TARGET/KEY` or `TARGET/none`.
fn local(text: &str) -> LocalBackup {
    let (target, key) = text.split_once('/').unwrap_or((text, ""));
    let is_plain_text_wanted = key == "none";
    let key = if is_plain_text_wanted { "" } else { key }.into();
    let config = BackupConfig { target: target.into(), key, retention_ms: 9, interval_ms: 1000 };
    match text {
        "-" => LocalBackup::Unset,
        "off" => LocalBackup::Off,
        _ => LocalBackup::On { config, is_plain_text_wanted },
    }
}

/// Three members, which the tests name by their position.
struct Cluster {
    net: Net,
    directories: [TempDir; 3],
}

impl Cluster {
    fn start(locals: [&str; 3]) -> Self {
        let directories = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let mut cluster = Self { net: Net::default(), directories };
        cluster.restart_all(locals);
        cluster
    }

    /// Starts three members whose checks pass, with a verified backup that the first one writes.
    fn with_backup() -> Self {
        let mut cluster = Self::start(["a/k"; 3]);
        cluster.lead(0);
        (0..3).for_each(|at| cluster.check(at, true));
        cluster.commit(BackupChange::Start(BackupStart { id: 7, ..BackupStart::default() }));
        cluster.commit(BackupChange::AddWriter { id: 7, tag: 1 });
        cluster.verify();
        // The members repeat their checks once there is a checkpoint to look for.
        (0..3).for_each(|at| cluster.check(at, true));
        cluster
    }

    fn launch(&mut self, at: usize, text: &str) {
        let (address, id) = (LIST[at], at as u64 + 1);
        self.net.kill(address);
        let me = MemberIdentity {
            incarnation: id.into(),
            id: NodeId(id),
            address: address.into(),
            ..identity(&LIST)
        };
        let settings = Settings { backup: local(text), ..settings(address, &LIST) };
        let machine = Box::new(Hosted::new(Leases::default));
        self.net.start_from(
            open(&self.directories[at], me),
            settings,
            (machine, Limits::default()),
        );
    }

    fn restart(&mut self, at: usize, text: &str) {
        self.launch(at, text);
        self.net.run(4 * T);
    }

    fn restart_all(&mut self, locals: [&str; 3]) {
        locals.into_iter().enumerate().for_each(|(at, text)| self.launch(at, text));
        self.net.run(10 * T);
    }

    fn member(&mut self, at: usize) -> &mut Member {
        self.net.servers.get_mut(LIST[at]).and_then(|it| it.member_mut()).expect("a member")
    }

    fn leader(&self) -> usize {
        let id = LIST.into_iter().find_map(|address| self.net.leader(address)).expect("a leader");
        id.0 as usize - 1
    }

    fn lead(&mut self, at: usize) {
        let answer = ask(&mut self.net, LIST[at], Request::Transfer { to: Some(LIST[at].into()) });
        assert!(matches!(answer, Answer::Transferred { .. }), "{answer:?}");
        self.net.run(T);
    }

    fn check(&mut self, at: usize, passes: bool) {
        let now = self.net.now;
        self.member(at)
            .replica_mut()
            .set_backup_check(now, if passes { Ok(()) } else { Err("denied".into()) });
        self.net.run(T / 5);
    }

    fn view(&mut self) -> Option<BackupView> {
        self.member(self.leader()).replica().backup_view()
    }

    fn commit(&mut self, change: BackupChange) {
        let (now, term) = (self.net.now, self.view().expect("a view").term);
        let needs = BackupNeeds { term, change: Some(change), ..BackupNeeds::default() };
        self.member(self.leader()).replica_mut().set_backup_needs(now, needs);
        self.net.run(T);
    }

    /// Commits a verified point that has all entries.
    fn verify(&mut self) {
        let BackupView { applied, time_ms, .. } = self.view().expect("a view");
        let point = VerifiedPoint { index: applied.0, time_ms, ..VerifiedPoint::default() };
        self.commit(BackupChange::Verify { id: 7, point: Some(point) });
    }

    fn write(&mut self, command: &'static str) {
        let leader = LIST[self.leader()];
        let Answer::Registered { session } =
            ask(&mut self.net, leader, Request::Register { one_shot: false })
        else {
            panic!("no session")
        };
        let write = Request::write(session, 1, 1, command.into());
        assert!(matches!(ask(&mut self.net, leader, write), Answer::Written { .. }));
    }

    fn status(&mut self, at: usize) -> BackupStatus {
        self.member(at).replica().status().stats.backup.unwrap_or_default()
    }

    /// Returns the cluster's configuration as `TARGET/KEY`, and why the leader refuses another.
    fn outcome(&mut self) -> (String, String) {
        self.net.run(6 * T);
        let BackupStatus { config, rejection, .. } = self.status(self.leader());
        (config.map(|it| format!("{}/{}", it.target, it.key)).unwrap_or_default(), rejection)
    }
}

#[test]
fn the_first_backup_configuration_needs_a_majority_and_must_not_drop_a_key() {
    for (locals, config, rejection) in [
        (["a", "a", "b"], "a/", ""),
        (["-", "a/k", "a/k"], "a/k", ""),
        (["a/k", "a", "a/k"], "a/k", ""),
        (["-", "-", "off"], "", ""),
        (["a", "-", "-"], "", "--backup (RAFT_BACKUP) is set on :1"),
        (["a", "b", "c"], "", "no majority"),
        (["a/none", "a/none", "a/k"], "", "there is one on :3"),
    ] {
        let found = Cluster::start(locals).outcome();
        let is_expected = found.1.contains(rejection) && found.1.is_empty() == rejection.is_empty();
        assert!(found.0 == config && is_expected, "{locals:?}: {found:?}");
    }
}

#[test]
fn members_without_settings_send_no_reports() {
    assert!(!Cluster::start(["-"; 3]).net.said.contains(&"BackupReport".to_owned()));
}

#[test]
fn a_change_needs_all_voters() {
    let mut cluster = Cluster::start(["a/k"; 3]);
    for (new, before, after) in [("b/k", "a/k", "b/k"), ("b/l", "b/k", "b/l"), ("off", "b/l", "")] {
        cluster.restart(0, new);
        cluster.net.kill(":1");
        cluster.restart(1, new);
        cluster.restart(2, new);
        assert_eq!(cluster.outcome().0, before, "the first member may come back with others");
        cluster.restart(0, "-");
        assert_eq!(cluster.outcome().0, before);
        cluster.restart(0, new);
        assert_eq!(cluster.outcome().0, after);
    }
}

#[test]
fn missing_settings_turn_off_neither_the_backup_nor_its_encryption() {
    let mut cluster = Cluster::with_backup();
    for (locals, config, rejection) in [
        (["-", "-", "-"], "a/k", ""),
        (["a/none", "a", "a/none"], "a/k", "the key is missing on :2;"),
        (["off", "off", "off"], "", ""),
        (["a", "a", "a"], "", "the key is missing on :1, :2 and :3;"),
        (["a/none", "a/none", "a/none"], "a/", ""),
    ] {
        cluster.restart_all(locals);
        let found = cluster.outcome();
        assert!(found.0 == config && found.1.contains(rejection), "{locals:?}: {found:?}");
        assert_eq!(cluster.view().is_some(), config == "a/", "{locals:?}");
    }
}

/// The uploader needs this confirmation to start an unencrypted backup beside an encrypted one.
#[test]
fn plain_text_is_wanted_only_if_all_voters_have_turned_encryption_off() {
    for (locals, is_wanted) in [
        (["a", "a/none", "a/none"], false),
        (["a/none", "a", "a/none"], false),
        (["a/none", "a/none", "a"], false),
        (["a/none", "a/none", "a/none"], true),
    ] {
        let mut cluster = Cluster::start(locals);
        assert_eq!(cluster.outcome().0, "a/", "{locals:?}");
        assert_eq!(cluster.view().expect("a view").is_plain_text_wanted, is_wanted, "{locals:?}");
    }
}

#[test]
fn a_copy_with_its_own_target_never_uses_the_target_of_the_original() {
    let mut cluster = Cluster::with_backup();
    cluster.net.kill(":3");
    (0..2).for_each(|at| cluster.launch(at, "staging/k"));
    let mut targets = Vec::new();
    for step in 0..1000 {
        // The last member starts after the others have elected a leader.
        if step == 400 {
            cluster.launch(2, "staging/k");
        }
        let now = cluster.net.now;
        for at in 0..cluster.net.servers.len() {
            if step % 100 == 0 {
                cluster.member(at).replica_mut().set_backup_check(now, Ok(()));
            }
            let view = cluster.member(at).replica().backup_view();
            targets.extend(view.and_then(|view| Some(view.state.config.clone()?.target)));
        }
        cluster.net.run(10);
    }
    targets.dedup();
    assert_eq!(targets, ["staging"]);
}

#[test]
fn a_new_leader_that_cannot_upload_transfers_leadership() {
    for text in ["a/k", "-", "off", "a", "a/other"] {
        let mut cluster = Cluster::with_backup();
        cluster.restart(2, text);
        if text == "a/k" {
            cluster.check(2, false);
        }
        cluster.lead(2);
        cluster.net.run(3 * T);
        assert_eq!((cluster.leader(), cluster.view()), (2, None), "{text}");
        assert!(cluster.status(2).failure().is_some() && cluster.status(1).failure().is_none());
        cluster.net.run(2 * T);
        assert!(cluster.leader() != 2 && cluster.view().is_some(), "{text}");
    }
}

#[test]
fn a_target_check_from_before_the_first_verified_point_is_ignored() {
    let mut cluster = Cluster::start(["a/k"; 3]);
    cluster.lead(0);
    (0..3).for_each(|at| cluster.check(at, true));
    cluster.commit(BackupChange::Start(BackupStart { id: 7, ..BackupStart::default() }));
    cluster.verify();
    cluster.check(0, true);
    cluster.lead(2);
    assert_eq!(cluster.view(), None);
}

#[test]
fn a_leader_hands_over_only_to_a_voter_that_passed_after_its_own_failure() {
    let mut cluster = Cluster::with_backup();
    cluster.check(0, false);
    // A reconnection repeats the old result.
    cluster.net.part(":1", ":2");
    cluster.net.run(30 * T);
    assert!(cluster.leader() == 0 && cluster.view().is_some());
    cluster.check(0, false);
    cluster.check(2, true);
    cluster.net.run(3 * T);
    assert_eq!(cluster.leader(), 0, "the target may have come back for everybody");
    cluster.net.run(3 * T);
    assert_eq!(cluster.leader(), 2);
}

#[test]
fn an_outage_for_all_members_causes_no_transfers() {
    let mut cluster = Cluster::with_backup();
    (0..3).for_each(|at| cluster.check(at, false));
    cluster.lead(1);
    let term = cluster.view().expect("only an upload can repair an emptied target").term;
    for _ in 0..10 {
        (0..3).for_each(|at| cluster.check(at, false));
        cluster.net.run(3 * T);
    }
    assert_eq!(cluster.view().map(|view| view.term), Some(term));
}

#[test]
fn keep_alives_and_internal_entries_do_not_count_as_changes() {
    let mut cluster = Cluster::with_backup();
    let before = cluster.view().expect("a view").last_change;
    cluster.write("renew");
    ask(&mut cluster.net, ":1", Request::Verify);
    let now = cluster.net.now;
    cluster.member(0).replica_mut().skip_time_to(now, 100 * T);
    cluster.net.run(T);
    cluster.restart(0, "a/k");
    (0..3).for_each(|at| cluster.check(at, true));
    assert_eq!(
        (cluster.view().expect("a view").last_change, cluster.status(2).age_ms),
        (before, 0)
    );
    cluster.write("put");
    assert!(cluster.view().expect("a view").last_change > before);
}

/// A restore to a revision would be ambiguous if one backup had two states with that revision.
#[test]
fn a_command_that_lowers_the_revision_ends_the_backup_on_all_members() {
    let mut cluster = Cluster::with_backup();
    for (command, current, previous) in
        [("put", Some(7), None), ("renew", Some(7), None), ("reset", None, Some(7))]
    {
        cluster.write(command);
        cluster.net.run(T);
        for at in 0..3 {
            let state = cluster.member(at).replica().backup_state();
            assert_eq!((state.id(), state.previous), (current, previous), "{command} on {at}");
        }
    }
}

#[test]
fn the_age_grows_on_all_members_and_survives_restarts() {
    let mut cluster = Cluster::with_backup();
    let verified = cluster.status(0).verified;
    cluster.write("put");
    cluster.net.run(60 * T);
    assert!((0..3).all(|at| cluster.status(at).age_ms.abs_diff(60 * T) < T));

    // One member restarts from a snapshot, and the others from their logs.
    ask(&mut cluster.net, ":2", Request::Snapshot);
    cluster.restart_all(["a/k"; 3]);
    for at in 0..3 {
        let status = cluster.status(at);
        assert!((60 * T..70 * T).contains(&status.age_ms), "{status:?}");
        assert_eq!(status.verified, verified);
    }

    cluster.verify();
    assert!((0..3).all(|at| cluster.status(at).age_ms == 0));
    let Answer::Verified(result) = ask(&mut cluster.net, ":1", Request::Verify) else {
        panic!("no comparison")
    };
    assert!(result.members.iter().all(|member| member.verdict == Verdict::Agrees), "{result:?}");
}
