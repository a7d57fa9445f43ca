//! Final checks for runs in which the key-value store keeps its data in files. A member with a
//! corrupt file must repair it, even if all other members have one too, and no member may leak
//! files.
//!
//! A *checkpoint* is a snapshot that lists the store's files instead of containing their data. A
//! file has leaked if it stays on disk although the newest checkpoint does not list it.

use std::io::Read;

use raftwright_core::Random;
use raftwright_log::ListedFile;
use raftwright_protocol::Request;
use raftwright_replica::replica::Origin;
use raftwright_replica::server::LOCAL;
use raftwright_store::{Keys, Query, Range, Record, StoreAnswer, has_messages};

use crate::checkers::{corruption_on_disk, files_of_checkpoint, path_of, unlisted_files};
use crate::cluster::Cluster;
use crate::disk::CorruptionRecord;
use crate::host::observed_store::StoreContents;
use crate::host::{Host, Incoming};
use crate::probes::Probe;
use crate::world::random::{random_stream, shuffle};

/// How much time the repair of files may add to a recovery, in election timeouts. It allows for
/// several attempts with the longest pause between them.
pub(super) const REPAIR_TIMEOUTS_MAX: u64 = 100;

/// The scrub finds corruption in a small store within this many milliseconds.
const SCRUB_MS: u64 = 12_000;

/// The leak check writes up to six checkpoints. These are the pauses before each one, in
/// milliseconds.
///
/// Several checkpoints are needed because each one can trigger more background work. The long pause
/// is needed because a snapshot transfer to a machine without power keeps its files for a minute.
const CHECKPOINT_PAUSES: [u64; 6] = [0, 0, 0, 70_000, 0, 0];

/// What every member loses while it runs.
#[derive(Clone, Copy, Debug)]
pub(super) enum Loss {
    /// All files of the store. Only the open handles still lead to the data.
    StateFiles,
    /// The same, and the snapshots too.
    Directory,
    /// The end of each value-log file, with the root page but without any record.
    Ends,
}

impl Cluster {
    /// Returns `true` if any member knows of a corrupt file.
    pub(super) fn is_repairing_files(&self) -> bool {
        let mut members = self.hosts.iter().filter_map(Host::member);
        members.any(|member| member.replica().summary().corruption().is_some())
    }

    /// Corrupts the store of every member, in a way that leaves an intact copy of all data
    /// somewhere. Checks that all members repair their files and keep their IDs.
    pub(super) fn test_corruption_on_all_members(&mut self) {
        let random = &mut random_stream(self.world.plan.seed, "all corrupt", 0);
        let members = self.find_agreeing_members().unwrap_or_default();
        let mut hosts: Vec<usize> = members.iter().map(|(host, _)| *host).collect();
        // Earlier corruption may not have been noticed yet, and could hit the remaining copy.
        let is_intact = hosts.iter().all(|host| !self.world.checkers.is_corrupt(*host));
        if !self.world.settings.has_files || hosts.len() < 2 || !is_intact || random.below(2) == 0 {
            return;
        }
        for host in &hosts {
            self.write_checkpoint(*host);
        }
        shuffle(random, &mut hosts);
        let ids = |cluster: &Self| {
            Vec::from_iter(
                hosts.iter().map(|host| cluster.hosts[*host].raft().map(|raft| raft.id())),
            )
        };
        let ids_before = ids(self);

        // A file that is deleted on all members survives only where it is open.
        let are_all_open = self.world.settings.open_files_max.is_none();
        match random.below(6) {
            0 if are_all_open => self.lose_files_everywhere(&hosts, Loss::StateFiles),
            1 if are_all_open => self.lose_files_everywhere(&hosts, Loss::Directory),
            2 => self.lose_files_everywhere(&hosts, Loss::Ends),
            _ => self.corrupt_files_everywhere(&hosts, random),
        }
        let until = self.wait_for_agreement(self.recovery_timeout());
        self.write_through_all_members(until);
        self.finish_and_compare_members();
        if ids(self) != ids_before {
            let what = format!("the IDs changed from {ids_before:?} to {:?}", ids(self));
            self.world.checkers.fail("state files", what);
        }
    }

    /// Takes files away from all running members, which must recreate them before the power fails.
    pub(super) fn lose_files_everywhere(&mut self, hosts: &[usize], loss: Loss) {
        for &host in hosts {
            for corruption in self.lose_files(host, loss) {
                let text = self.world.checkers.disk_corrupted(host, corruption);
                self.world.trace(format_args!("{text}"));
            }
        }
        self.wait_for_intact_disks(hosts);
        self.blackout();
    }

    fn lose_files(&self, host: usize, loss: Loss) -> Vec<CorruptionRecord> {
        let sim_disk = &self.hosts[host].sim_disk;
        let files = files_of_checkpoint(sim_disk).into_iter();
        match loss {
            Loss::Directory => sim_disk.remove_all_snapshot_files(),
            Loss::StateFiles => {
                files.map(|it| sim_disk.remove_snapshot_file(path_of(&it))).collect()
            }
            // A compressed record is unreadable without the pointer to its page.
            Loss::Ends if self.world.may_compress() => Vec::new(),
            Loss::Ends => files
                .filter(|it| it.span.is_some() && !has_messages(it))
                .filter_map(|it| sim_disk.truncate_snapshot_file(path_of(&it), it.file.bytes() - 1))
                .collect(),
        }
    }

    /// Corrupts different data on each member, and waits for the repairs.
    pub(super) fn corrupt_files_everywhere(&mut self, hosts: &[usize], random: &mut Random) {
        let mut records = Vec::new();
        if random.below(2) == 0 {
            self.hosts[hosts[0]].read_store(|state| {
                if let StoreAnswer::Range { found, .. } =
                    state.store.ask(&Query::Range(Range::of(Keys::prefix(""))))
                {
                    records.extend(found.records);
                }
            });
        }
        let (first_kind, mut count) = (random.below(3) as usize, 0);
        for (position, host) in hosts.iter().enumerate() {
            let corruption = if records.is_empty() {
                // The first three members lose different kinds of files, so each kind has a member
                // on which it is intact.
                self.corrupt_any_file(*host, (first_kind + position) % 3, random)
            } else {
                records.get(position).and_then(|record| self.corrupt_record(*host, record, random))
            };
            if let Some(corruption) = corruption {
                let text = self.world.checkers.disk_corrupted(*host, corruption);
                self.world.trace(format_args!("{text}"));
                count += 1;
            }
        }
        self.world.checkers.probe_if(count > 1, Probe::AllFilesCorrupt);

        // The members find the corruption at startup or at run time. Some crash during the repair.
        for _ in 0..random.below(3) {
            self.blackout();
            self.run_until(self.world.time() + random.below(4 * self.world.settings.t));
        }
        self.wait_for_intact_disks(hosts);
    }

    /// Corrupts, truncates or deletes a value-log file (`kind` 0), a sorted run (1) or a message file (2).
    pub(super) fn corrupt_any_file(
        &self,
        host: usize,
        kind: usize,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let sim_disk = &self.hosts[host].sim_disk;
        let kind_of = |listed: &ListedFile| match listed.span {
            Some(_) if has_messages(listed) => 2,
            Some(_) => 0,
            None => 1,
        };
        let mut files = files_of_checkpoint(sim_disk);
        files.retain(|listed| kind_of(listed) == kind);
        shuffle(random, &mut files);
        let listed = files.first()?;
        let (path, bytes) = (path_of(listed), listed.file.bytes());
        match random.below(4) {
            0 => Some(sim_disk.remove_snapshot_file(path)),
            1 => sim_disk.truncate_snapshot_file(path, random.below(bytes)),
            _ => sim_disk.flip_bit_in_snapshot_file(path, 0..bytes, random),
        }
    }

    /// Flips a bit in a member's copy of `record`, unless that copy is compressed.
    fn corrupt_record(
        &self,
        host: usize,
        record: &Record,
        random: &mut Random,
    ) -> Option<CorruptionRecord> {
        let (sim_disk, wanted) = (&self.hosts[host].sim_disk, record.as_bytes());
        files_of_checkpoint(sim_disk).iter().find_map(|listed| {
            let mut bytes = Vec::new();
            listed.file.reader().read_to_end(&mut bytes).ok()?;
            let at = bytes.windows(wanted.len()).position(|it| it == wanted)? as u64;
            sim_disk.flip_bit_in_snapshot_file(
                path_of(listed),
                at..at + wanted.len() as u64,
                random,
            )
        })
    }

    /// Runs the cluster until the checkpoints of all `hosts` are intact.
    pub(super) fn wait_for_intact_disks(&mut self, hosts: &[usize]) {
        let t = self.world.settings.t;
        let give_up = self.world.time() + SCRUB_MS + REPAIR_TIMEOUTS_MAX * t;
        while let Some(what) = hosts.iter().find_map(|host| self.find_fault_on_disk(*host)) {
            if self.world.time() >= give_up {
                self.world.checkers.fail("liveness", format!("no member has repaired {what}"));
            }
            if self.world.checkers.violation().is_some() {
                return;
            }
            for host in hosts {
                self.deliver_input(*host, Incoming::SnapshotCheckDue);
            }
            self.run_until(self.world.time() + t);
        }
    }

    /// Describes a snapshot that is corrupt, or the lack of any, on a host that has written one.
    fn find_fault_on_disk(&self, host: usize) -> Option<String> {
        let sim_disk = &self.hosts[host].sim_disk;
        let snapshots =
            sim_disk.durable_files(|name| name.starts_with("snap/") && !name.contains('.'));
        if snapshots.names().next().is_none() {
            return Some(format!("the missing snapshot of host {host}"));
        }
        corruption_on_disk(sim_disk)
    }

    /// Reads the whole key-value store on each member, as a client could. If a member detects
    /// corruption in the process, waits for the cluster to recover.
    ///
    /// A read stops at the first corrupt file, so it is repeated after each repair.
    pub(super) fn read_all_files(&mut self) {
        const ROUNDS_MAX: u32 = 8;
        if !self.world.settings.has_files {
            return;
        }
        for _ in 0..ROUNDS_MAX {
            let serving = self.hosts.iter().filter(|host| host.member().is_some());
            let contents: Vec<StoreContents> = serving.filter_map(Host::store_contents).collect();
            if contents.iter().flat_map(|it| &it.map).all(|map| map.is_whole()) {
                return;
            }
            self.check_corruption_is_reported();
            self.wait_for_agreement(self.recovery_timeout());
        }
    }

    /// Compares the past of each member with the model. Without files, all members know the same, so
    /// one is enough.
    pub(super) fn check_past_of_members(&mut self) {
        let members = self.find_agreeing_members().unwrap_or_default();
        let count = if self.world.settings.has_files { members.len() } else { 1 };
        for (host, _) in members.into_iter().take(count) {
            self.hosts[host].check_past(&mut self.world);
        }
    }

    /// Checks that each member eventually deletes all files that its newest checkpoint does not
    /// list.
    pub(super) fn check_no_file_leaks(&mut self) {
        let members = self.find_agreeing_members().unwrap_or_default();
        if !self.world.settings.has_files {
            return;
        }
        for (host, _) in members {
            let mut unlisted = unlisted_files(&self.hosts[host].sim_disk);
            for pause in CHECKPOINT_PAUSES {
                if !unlisted.is_empty() {
                    self.run_until(self.world.time() + pause);
                    self.write_checkpoint(host);
                    unlisted = unlisted_files(&self.hosts[host].sim_disk);
                }
            }
            if !unlisted.is_empty() && self.hosts[host].member().is_some() {
                let what = format!("host {host} leaked {unlisted:?}, which no checkpoint needs");
                self.world.checkers.fail("no file leaks", what);
            }
        }
    }

    /// Commits a new entry, makes the member on `host` write a checkpoint, and waits until its
    /// background work on files has finished.
    pub(super) fn write_checkpoint(&mut self, host: usize) {
        let client = self.write_through_host(host);
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        self.wait_for_agreement(self.recovery_timeout());
        let origin = Origin { connection: LOCAL, request: u64::MAX, ..Origin::default() };
        self.deliver_input(host, Incoming::Request(Box::new((origin, Request::Snapshot))));

        let give_up = self.world.time() + self.recovery_timeout();
        // The member must stay idle for longer than a slow event loop can delay its inputs.
        let pause = 2 * self.world.settings.input_delay_max + 10;
        let mut idle_at = self.world.time() + pause;
        while self.world.time() < idle_at.min(give_up) && self.run_briefly() {
            if self.hosts[host].works_on_files() {
                idle_at = self.world.time() + pause;
            }
        }
    }
}
