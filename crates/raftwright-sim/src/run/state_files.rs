//! Final checks for runs in which the key-value store keeps its data in files. A member with a
//! corrupt file must resync from a snapshot, and no member may leak files.
//!
//! A *checkpoint* is a snapshot that lists the store's files instead of containing their data. A
//! file has leaked if it stays on disk although the newest checkpoint does not list it.

use raftwright_protocol::Request;
use raftwright_server::replica::Origin;
use raftwright_server::server::LOCAL;

use crate::checkers::unlisted_files;
use crate::cluster::Cluster;
use crate::host::observed_store::StoreContents;
use crate::host::{Host, Incoming};

/// How much time resyncs may add to a recovery, in election timeouts. The limit is high because a
/// member that has given up on a resync serves for 60 election timeouts before it retries.
pub(super) const RESYNC_TIMEOUTS_MAX: u64 = 200;

/// The leak check writes up to six checkpoints. These are the pauses before each one, in
/// milliseconds.
///
/// Several checkpoints are needed because each one can trigger more background work. The long pause
/// is needed because a snapshot transfer to a machine without power keeps its files for a minute.
const CHECKPOINT_PAUSES: [u64; 6] = [0, 0, 0, 70_000, 0, 0];

impl Cluster {
    /// Returns `true` if the member on `host` has detected a corrupt file and is able to resync,
    /// because the other running members have a quorum without it.
    pub(super) fn needs_resync(&self, host: &Host) -> bool {
        let Some(replica) = host.member().map(|member| member.replica()) else { return false };
        let others =
            || self.hosts.iter().filter(|it| it.index != host.index).filter_map(Host::raft);
        replica.machine().damage().is_some()
            && replica.raft().membership().is_quorum(|id| others().any(|raft| raft.id() == id))
    }

    /// Returns `true` if any member needs a resync, or has already stopped serving in order to
    /// resync.
    pub(super) fn is_resyncing(&self) -> bool {
        let is_damaged = |host: &Host| {
            host.member().is_some_and(|member| member.replica().machine().damage().is_some())
        };
        self.hosts
            .iter()
            .any(|host| self.needs_resync(host) || is_damaged(host) && host.has_stopped_serving())
    }

    /// Reads the whole key-value store on each member, as a client could. If a member detects
    /// corruption in the process, waits for the cluster to recover.
    pub(super) fn read_all_files(&mut self) {
        if self.world.settings.has_files {
            let serving = self.hosts.iter().filter(|host| host.member().is_some());
            let contents: Vec<StoreContents> = serving.filter_map(Host::store_contents).collect();
            if contents.iter().flat_map(|it| &it.map).any(|map| !map.is_whole()) {
                self.check_corruption_is_reported();
                self.wait_for_agreement(self.recovery_timeout());
            }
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
    fn write_checkpoint(&mut self, host: usize) {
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
