//! The end of a run with files: members with damaged ones must heal, and no file may leak.

use raftwright_protocol::Request;
use raftwright_server::replica::Origin;
use raftwright_server::server::LOCAL;

use crate::checkers::unlisted_files;
use crate::cluster::Cluster;
use crate::host::observed_store::StoreContents;
use crate::host::{Host, Incoming};

/// Election timeouts that healing may add to a recovery. A member that has given up first serves for sixty.
pub(super) const HEALING_TIMEOUTS_MAX: u64 = 200;

/// Milliseconds before each of the checkpoints after which no file may be left over. Each may make more background work
/// due. A transfer to a machine without power keeps its files for a minute.
const CHECKPOINT_PAUSES: [u64; 6] = [0, 0, 0, 70_000, 0, 0];

impl Cluster {
    /// Returns `true` if a member knows of a damaged file, and the others that run are a majority without it.
    pub(super) fn must_heal(&self, host: &Host) -> bool {
        let Some(replica) = host.member().map(|member| member.replica()) else { return false };
        let others =
            || self.hosts.iter().filter(|it| it.index != host.index).filter_map(Host::raft);
        replica.machine().damage().is_some()
            && replica.raft().membership().is_quorum(|id| others().any(|raft| raft.id() == id))
    }

    /// Returns `true` if a member must heal, or has stopped serving in order to.
    pub(super) fn is_healing(&self) -> bool {
        let is_damaged = |host: &Host| {
            host.member().is_some_and(|member| member.replica().machine().damage().is_some())
        };
        self.hosts
            .iter()
            .any(|host| self.must_heal(host) || is_damaged(host) && host.has_stopped_serving())
    }

    /// Reads the whole map at each member, as a client may, and waits for those that find damage.
    pub(super) fn read_all_files(&mut self) {
        if self.world.settings.has_files {
            let serving = self.hosts.iter().filter(|host| host.member().is_some());
            let contents: Vec<StoreContents> = serving.filter_map(Host::store_contents).collect();
            if contents.iter().flat_map(|it| &it.map).any(|map| !map.is_whole()) {
                self.wait_for_agreement(self.recovery_timeout());
            }
        }
    }

    /// Checks that each member removes all files that its newest checkpoint does not list.
    pub(super) fn check_no_file_leaks(&mut self) {
        let members = self.find_agreeing_members().ok().filter(|_| self.world.settings.has_files);
        for (host, _) in members.unwrap_or_default() {
            let mut unlisted = unlisted_files(&self.hosts[host].sim_disk);
            for pause in CHECKPOINT_PAUSES {
                if !unlisted.is_empty() {
                    self.run_until(self.world.time() + pause);
                    self.write_checkpoint(host);
                    unlisted = unlisted_files(&self.hosts[host].sim_disk);
                }
            }
            if !unlisted.is_empty() && self.hosts[host].member().is_some() {
                let what = format!("host {host} keeps {unlisted:?}, which no checkpoint needs");
                self.world.checkers.fail("no file leaks", what);
            }
        }
    }

    /// Makes a member write a checkpoint of a new entry, and waits until its threads have nothing left to do.
    fn write_checkpoint(&mut self, host: usize) {
        let client = self.write_through_host(host);
        while self.clients[client].pending() > 0 && self.run_briefly() {}
        self.wait_for_agreement(self.recovery_timeout());
        let origin = Origin { connection: LOCAL, request: u64::MAX, ..Origin::default() };
        self.deliver_input(host, Incoming::Request(Box::new((origin, Request::Snapshot))));

        let give_up = self.world.time() + self.recovery_timeout();
        // A slow event loop takes its inputs late.
        let pause = 2 * self.world.settings.input_delay_max + 10;
        let mut idle_at = self.world.time() + pause;
        while self.world.time() < idle_at.min(give_up) && self.run_briefly() {
            if self.hosts[host].works_on_files() {
                idle_at = self.world.time() + pause;
            }
        }
    }
}
