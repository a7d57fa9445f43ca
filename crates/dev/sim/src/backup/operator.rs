//! A simulated operator, who gives each server its backup settings and sometimes gets them wrong.
//!
//! During the fault phase of some runs, the operator restarts members with a mistake, corrects them,
//! and rolls out new settings one member at a time. Crashes mix with all of that, because a server
//! always starts with the settings that are assigned to it at that moment.

use std::collections::BTreeMap;

use raftwright_core::Random;
use raftwright_protocol::backup::{BackupConfig, LocalBackup};

use crate::cluster::Cluster;
use crate::world::World;
use crate::world::clock::ScheduledEvent;
use crate::world::random::pick;

/// Everything about a server's environment that matters for the backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Setup {
    pub(super) local: LocalBackup,
    pub(super) access: Access,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Granted,
    /// The store rejects the server's credentials.
    Denied,
    /// The target is a directory that only this server sees.
    Unshared,
}

#[derive(Debug)]
pub(crate) struct Operator {
    /// The settings that all servers should have.
    pub(super) intended: Setup,
    /// The servers that get other settings at their next start.
    pub(super) mistakes: BTreeMap<usize, Setup>,
    /// The settings of each server's latest start.
    pub(super) running: BTreeMap<usize, Setup>,
    /// Whether the operator interferes during the fault phase.
    pub(super) is_busy: bool,
}

impl Setup {
    /// Returns the correct settings for a configuration.
    pub(super) fn of(config: BackupConfig) -> Self {
        let is_plain_text_wanted = config.key.is_empty();
        Self::with(LocalBackup::On { config, is_plain_text_wanted })
    }

    pub(super) const fn with(local: LocalBackup) -> Self {
        Self { local, access: Access::Granted }
    }

    /// Returns the settings of a server that was given `config`, but whose key has gone missing.
    pub(super) fn without_key(config: &BackupConfig) -> Self {
        let config = BackupConfig { key: String::new(), ..config.clone() };
        Self::with(LocalBackup::On { config, is_plain_text_wanted: false })
    }

    /// Returns settings that differ from `config` in one respect.
    pub(super) fn draw_other(config: &BackupConfig, random: &mut Random) -> Self {
        let mut other = config.clone();
        let other_of = |own: &str, [one, two]: [&str; 2]| if own == one { two } else { one }.into();
        match random.below(10) {
            0 | 1 => other.target = other_of(&config.target, ["/a", "/b"]),
            2 => other.key = other_of(&config.key, ["k1", "k2"]),
            3 => other.key = other_of(&config.key, ["", "k1"]),
            4 => other.retention_ms = if config.retention_ms == 1 { 10_000 } else { 1 },
            5 => return Self::with(LocalBackup::Off),
            6 => return Self::with(LocalBackup::Unset),
            7 => return Self { access: Access::Denied, ..Self::of(other) },
            _ => return Self::without_key(config),
        }
        Self::of(other)
    }
}

impl Operator {
    pub(super) fn assigned_to(&self, host: usize) -> &Setup {
        self.mistakes.get(&host).unwrap_or(&self.intended)
    }
}

impl World {
    /// Returns the backup settings for a process that is starting on `host`.
    pub(crate) fn start_with_backup(&mut self, host: usize) -> LocalBackup {
        let Some(backup) = &mut self.backup else { return LocalBackup::Unset };
        let setup = backup.operator.assigned_to(host).clone();
        backup.operator.running.insert(host, setup.clone());
        self.checkers.backups.note_settings(host, &setup.local);
        self.trace(format_args!("host {host} has the backup settings {setup:?}"));
        setup.local
    }
}

impl Cluster {
    /// Takes the operator's next step of the fault phase, and schedules the one after it.
    pub(crate) fn operate_backup(&mut self) {
        let Some(backup) = self.world.backup.as_mut().filter(|_| !self.world.faults_ended) else {
            return;
        };
        let (operator, random) = (&mut backup.operator, &mut backup.random);
        let config = operator.intended.local.config().unwrap_or(&backup.first_config).clone();
        let host = random.below(self.hosts.len() as u64) as usize;
        let pause = random.below(self.world.settings.t);
        let fault = pick(random, [0, 0, 0, 0, 0, 0, 0, 0, 1, 1, 2, 3]);
        match fault {
            1 => drop(operator.mistakes.insert(host, Setup::draw_other(&config, random))),
            2 => operator.mistakes.clear(),
            3 => {
                operator.intended = Setup::draw_other(&config, random);
                operator.mistakes.clear();
            }
            _ => {}
        }
        if let Some(&host) = self.hosts_with_outdated_setup().first() {
            self.world.count_backup_fault("restart with other backup settings");
            self.restart(host);
        }
        self.world.clock.schedule_after(pause, ScheduledEvent::OperateBackup);
    }

    /// Assigns the cluster's configuration to all servers, or the run's first configuration if the
    /// cluster has none. Returns `true` if a server had to be restarted.
    pub(crate) fn correct_backup_settings(&mut self) -> bool {
        self.world.advance_target();
        let Some(backup) = &mut self.world.backup else { return false };
        let committed = self.world.checkers.backups.state.config.as_ref();
        backup.operator.intended = Setup::of(committed.unwrap_or(&backup.first_config).clone());
        backup.operator.mistakes.clear();
        let outdated = self.hosts_with_outdated_setup();
        outdated.iter().for_each(|host| self.restart(*host));
        !outdated.is_empty()
    }

    /// Returns the running servers whose settings are not the ones that are assigned to them.
    pub(super) fn hosts_with_outdated_setup(&self) -> Vec<usize> {
        let Some(backup) = &self.world.backup else { return Vec::new() };
        let running = backup.operator.running.iter();
        let outdated =
            running.filter(|(host, setup)| backup.operator.assigned_to(**host) != *setup);
        outdated.map(|(host, _)| *host).filter(|host| self.hosts[*host].process.is_some()).collect()
    }

    pub(super) fn restart(&mut self, host: usize) {
        self.stop_server(host, false);
        self.start_server(host);
    }
}
