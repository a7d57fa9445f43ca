//! Checks the backup after the faults have ended.
//!
//! The backup must heal: the verified point catches up with the log, can be restored from both
//! checkpoints without any excuse, and the uploads cease. The diagnosis must then be silent.
//!
//! The faults of the fault phase are short and overlap, so they rarely show what a lasting mistake
//! does. Some runs therefore end with a *drill*, which tests one mistake or change in a cluster that
//! is otherwise healthy.

use std::rc::Rc;

use raftwright_core::Time;
use raftwright_protocol::Request;
use raftwright_protocol::backup::{BackupConfig, LocalBackup};
use raftwright_protocol::client_core::Op;
use raftwright_protocol::health::Finding;
use raftwright_protocol::report::problem::ProblemKind;

use super::Backup;
use super::operator::{Access, Setup};
use crate::cluster::Cluster;
use crate::world::random::{pick, random_stream, shuffle};

/// How long the backup may take to heal, in election timeouts. The limit is generous, because the
/// scrub reads only a few tiny chunks per audit, and repeated repairs back off.
const HEALING_TIMEOUTS: u64 = 600;

/// How long the diagnosis may take to become right, in election timeouts.
const DIAGNOSIS_TIMEOUTS: u64 = 40;

/// How long the leader waits before it reports a refusal, in milliseconds, with a margin.
const REJECTION_MS: u64 = 6000;

impl Cluster {
    /// Runs the final tests of the backup, if the run has one.
    pub(crate) fn check_backup(&mut self) {
        if self.world.backup.is_none() {
            return;
        }
        self.await_repaired_backup();
        let store = Rc::clone(&self.backup().store);
        self.world.checkers.check_whole_backup(&store.borrow().bucket);
        self.test_lifecycle_rule();
        self.clean_up_target();

        let random = &mut random_stream(self.world.plan.seed, "backup drill", 0);
        self.settle();
        let config = self.world.checkers.backups.state.config.clone();
        let (Some(members), Some(config)) = (self.intact_members(), config) else { return };
        let mut hosts = Vec::from_iter(members.iter().map(|(host, _)| *host));
        hosts.retain(|host| self.is_voter(*host));
        shuffle(random, &mut hosts);
        let other = Setup::draw_other(&config, random);
        match random.below(12) {
            0..3 => self.drill_mistake(hosts[0], &config, other),
            3 => {
                let access = pick(random, [Access::Unshared, Access::Denied]);
                self.drill_mistake(
                    hosts[0],
                    &config,
                    Setup { access, ..Setup::of(config.clone()) },
                );
            }
            4 | 5 if other.access == Access::Granted => self.drill_rolling_change(&config, other),
            6 => self.drill_first_configuration(hosts[0], &config),
            7 => {
                let store = &mut *store.borrow_mut();
                store.faults.extend(store.bucket.harm_an_object(random));
            }
            _ => return,
        }
        self.await_repaired_backup();
        self.clean_up_target();
        self.settle();
    }

    const fn backup(&mut self) -> &mut Backup {
        self.world.backup.as_mut().expect("the run has a backup")
    }

    fn is_voter(&self, host: usize) -> bool {
        self.hosts[host].raft().is_some_and(|raft| raft.membership().is_voter(raft.id()))
    }

    fn settle(&mut self) {
        self.wait_for_agreement(DIAGNOSIS_TIMEOUTS * self.world.settings.t);
    }

    /// Runs the cluster until `check` passes. Reports its error if that takes longer than `limit`
    /// milliseconds.
    fn expect_within(
        &mut self,
        limit: u64,
        checker: &'static str,
        mut check: impl FnMut(&mut Self) -> Result<(), String>,
    ) {
        let give_up = self.world.time() + limit;
        while self.world.checkers.violation().is_none() {
            self.world.advance_target();
            match check(self) {
                Ok(()) => return,
                Err(what) if self.world.time() > give_up => self.world.checkers.fail(checker, what),
                Err(_) => self.run_until(self.world.time() + self.world.settings.t / 2),
            }
        }
    }

    /// Corrects the settings, and waits until the backup is intact and nothing is being uploaded.
    fn await_repaired_backup(&mut self) {
        let limit = HEALING_TIMEOUTS * self.world.settings.t;
        let (store, sizes) = (Rc::clone(&self.backup().store), self.backup().sizes.clone());
        let mut quiet_ms = sizes.checkpoint_ms + 2 * sizes.audit_ms + sizes.interval_ms;
        if store.borrow().forbids_deletions {
            // Each of the two copies is uploaded again as often as every fourth checkpoint interval.
            quiet_ms = sizes.checkpoint_ms;
        }
        let mut last_upload = (0, Time(0));
        self.expect_within(limit, "backup rests", |cluster| {
            // A configuration that was proposed during the faults may be committed only now.
            if cluster.correct_backup_settings() {
                cluster.settle();
            }
            let (bucket, now) = (&store.borrow().bucket, cluster.world.time());
            if bucket.created != last_upload.0 || bucket.has_late_writes(cluster.world.settings.t) {
                last_upload = (bucket.created, now);
            }
            let is_quiet = now - last_upload.1 >= quiet_ms;
            is_quiet.then_some(()).ok_or_else(|| "an idle cluster keeps uploading".into())
        });

        // Restores are slow, so try again only if something has changed.
        let mut last_attempt = None;
        self.expect_within(limit, "backup liveness", |cluster| {
            if cluster.correct_backup_settings() {
                cluster.settle();
            }
            cluster.check_caught_up()?;
            let (bucket, checkers) = (&store.borrow().bucket, &mut cluster.world.checkers);
            let subject = (bucket.created, checkers.backups.state.verified);
            if last_attempt.as_ref().is_none_or(|(tried, _)| *tried != subject) {
                last_attempt = Some((subject, checkers.check_intact_backup(bucket, Time(0))));
            }
            last_attempt.as_ref().map_or(Ok(()), |(_, result)| result.clone())
        });
    }

    /// Checks that the verified point has a spare and includes every change.
    fn check_caught_up(&self) -> Result<(), String> {
        let leader = self.current_leader().map(|host| &self.hosts[host]);
        let view = leader.and_then(|host| host.member()?.replica().backup_view());
        let progress = leader.and_then(|host| host.backup_progress());
        let last_change = self.world.checkers.backups.last_write;
        let last_change =
            last_change.max(view.as_ref().map(|it| it.last_change).unwrap_or_default());
        let verified = self.world.checkers.backups.state.verified;
        let is_done = verified.is_some_and(|it| it.has_spare && it.index >= last_change.0)
            && view.is_some_and(|view| view.state.unverified_since_ms.is_none())
            && progress.as_ref().is_some_and(|it| it.is_restorable() && it.uploading.is_none());
        if is_done {
            return Ok(());
        }
        Err(format!("the backup lacks entry {last_change} or a spare: {verified:?}, {progress:?}"))
    }

    /// If deletions are forbidden, checks that the newest state needs no object that a lifecycle
    /// rule of three retention periods would have deleted.
    fn test_lifecycle_rule(&mut self) {
        let (store, sizes) = (Rc::clone(&self.backup().store), self.backup().sizes.clone());
        let config = self.world.checkers.backups.state.config.as_ref();
        let Some(config) = config.filter(|_| store.borrow().forbids_deletions) else { return };
        let period_ms = config.retention_ms.max(4 * sizes.checkpoint_ms);
        let since = self.world.time();
        self.run_until(since + 3 * period_ms);
        let result = self.world.checkers.check_intact_backup(&store.borrow().bucket, since);
        if let Err(what) = result {
            self.world.checkers.fail("backup keeps", format!("with a lifecycle rule, {what}"));
        }
    }

    /// Requires a warning about a copy of the cluster. Then deletes what the warnings ask the
    /// operator to delete, and requires that the diagnosis is silent about the backup.
    fn clean_up_target(&mut self) {
        let store = Rc::clone(&self.backup().store);
        let backups = &self.world.checkers.backups;
        if backups.has_left_a_copy(&store.borrow().bucket) {
            self.expect_findings("beside a copy", |findings| {
                findings.iter().any(|finding| finding.kind == ProblemKind::BackupWarning)
            });
        }
        let Some(folder) = self.world.checkers.backups.current_folder() else { return };
        store.borrow_mut().bucket.clean_up(&folder);
        self.expect_findings("after the faults", <[_]>::is_empty);
    }

    /// Requires that the findings about the backup soon satisfy `is_right`.
    fn expect_findings(&mut self, when: &str, is_right: impl Fn(&[Finding]) -> bool) {
        use ProblemKind as Kind;
        let limit = DIAGNOSIS_TIMEOUTS * self.world.settings.t;
        self.expect_within(limit, "backup diagnosis", |cluster| {
            let members = cluster.agreeing_members().ok_or("the members do not agree")?;
            let diagnosis = cluster.diagnose_members(&members);
            let about_backup = diagnosis.findings().filter(|finding| {
                matches!(
                    finding.kind,
                    Kind::Backup
                        | Kind::BackupSettings
                        | Kind::BackupTakeover
                        | Kind::BackupRejected
                        | Kind::BackupUnverified
                        | Kind::BackupRepair
                        | Kind::BackupWarning
                )
            });
            let findings = Vec::from_iter(about_backup.cloned());
            let texts = Vec::from_iter(findings.iter().map(ToString::to_string));
            is_right(&findings).then_some(()).ok_or(format!("{when}, the findings are {texts:?}"))
        });
    }

    /// Restarts the servers whose assigned settings have changed, one at a time.
    fn restart_in_turn(&mut self) {
        for host in self.hosts_with_outdated_setup() {
            self.restart(host);
            self.settle();
        }
    }

    /// One member has wrong settings. It must be named, and the backup must go on if it is elected.
    fn drill_mistake(&mut self, victim: usize, config: &BackupConfig, mistake: Setup) {
        self.world.count_backup_fault("drill with one mistake");
        let when = format!("with {mistake:?} on host {victim}");
        let cannot_upload = mistake.access != Access::Granted
            || mistake
                .local
                .config()
                .is_none_or(|own| !config.key.is_empty() && own.key != config.key);
        let differs = mistake.local != LocalBackup::Unset && mistake.local.config() != Some(config);
        self.backup().operator.mistakes.insert(victim, mistake);
        self.restart_in_turn();

        let own = self.hosts[victim].raft().and_then(|it| it.membership().members.get(&it.id()));
        let Some(address) = own.map(|member| member.address.clone()) else { return };
        let client = self.add_client_of_host(victim);
        self.submit(client, Op::Send(Request::Transfer { to: Some(address.clone()) }));
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        self.writes_through(victim);
        let limit = HEALING_TIMEOUTS * self.world.settings.t;
        self.expect_within(limit, "backup liveness", |cluster| {
            cluster.check_caught_up().map_err(|what| format!("{when}, {what}"))
        });
        self.expect_findings(&when, |findings| {
            let has = |kind| findings.iter().any(|finding| finding.kind == kind);
            findings.iter().all(|finding| finding.member.as_ref() == Some(&address))
                && has(ProblemKind::BackupTakeover) == cannot_upload
                && has(ProblemKind::BackupSettings) == differs
        });
    }

    /// All members are restarted with other settings. Those must take effect, unless they are
    /// missing altogether or merely lack the key.
    fn drill_rolling_change(&mut self, config: &BackupConfig, setup: Setup) {
        self.world.count_backup_fault("drill with a rolling change");
        let is_rejected = !config.key.is_empty() && setup == Setup::without_key(config);
        let expected = match &setup.local {
            LocalBackup::Off => None,
            LocalBackup::On { config, .. } if !is_rejected => Some(config.clone()),
            _ => Some(config.clone()),
        };
        self.backup().operator.intended = setup;
        self.restart_in_turn();
        if is_rejected {
            self.expect_rejection("without the key");
        }
        self.expect_config(expected.as_ref());
    }

    /// The backup is turned off and on again, but only one member gets the key. The majority must
    /// not start an unencrypted backup.
    fn drill_first_configuration(&mut self, keeper: usize, config: &BackupConfig) {
        self.world.count_backup_fault("drill with a first configuration");
        self.backup().operator.intended = Setup::with(LocalBackup::Off);
        self.restart_in_turn();
        self.expect_config(None);
        let encrypted = Setup::of(BackupConfig { key: "k1".into(), ..config.clone() });
        self.backup().operator.mistakes.insert(keeper, encrypted);
        self.restart_in_turn();
        self.backup().operator.intended = Setup::without_key(config);
        self.restart_in_turn();
        self.run_until(self.world.time() + REJECTION_MS);
        self.world.advance_target();
        if let Some(config) = &self.world.checkers.backups.state.config {
            let what = format!("host {keeper} has a key, but the cluster has adopted {config:?}");
            self.world.checkers.fail("backup settings", what);
        }
        self.expect_rejection("with one key");
    }

    fn expect_rejection(&mut self, when: &str) {
        self.expect_findings(when, |findings| {
            findings.iter().any(|finding| finding.kind == ProblemKind::BackupRejected)
        });
    }

    fn expect_config(&mut self, expected: Option<&BackupConfig>) {
        let limit = DIAGNOSIS_TIMEOUTS * self.world.settings.t;
        self.expect_within(limit, "backup settings", |cluster| {
            let config = cluster.world.checkers.backups.state.config.as_ref();
            let what = || format!("after a rolling restart, {config:?} should be {expected:?}");
            (config == expected).then_some(()).ok_or_else(what)
        });
    }
}
