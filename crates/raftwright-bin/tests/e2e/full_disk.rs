//! Tests of full disks: refused writes are never applied, a minority with full disks does not stop
//! the cluster, and the cluster continues by itself when there is space again.

use std::fs::{self, File};
use std::path::PathBuf;
use std::time::Instant;

use rustix::fs::{FallocateFlags, fallocate};
use serde_json::Value;

use crate::support::{
    Cluster, Ended, Image, Load, Report, Scene, TIMEOUT, address_list, agree, append, raft, remove,
    run,
};

/// Three servers with separate disks. Returns `None` if this machine does not support it.
fn cluster() -> Option<Cluster> {
    let scene = Scene::new();
    if !Image::are_possible(&scene) {
        return None;
    }
    let mut cluster = Cluster::on_images(scene, 3);
    cluster.start_all();
    cluster.leader();
    (0..3).for_each(|at| cluster.wait_for_spare(at));
    Some(cluster)
}

#[test]
fn a_full_disk_of_the_leader_does_not_stop_the_cluster() {
    let Some(cluster) = cluster() else { return };
    stops_nobody(&cluster, cluster.leader());
}

#[test]
fn a_full_disk_of_a_follower_does_not_stop_the_cluster() {
    let Some(cluster) = cluster() else { return };
    stops_nobody(&cluster, cluster.follower());
}

fn stops_nobody(cluster: &Cluster, full: usize) {
    cluster.fill(full);
    let large = |client: usize, count: u64| format!("m{client}-{count}-{}", "x".repeat(20_000));
    let load = Load::of(&cluster.running(), 4, large);
    cluster.wait_until_told(full);
    load.wait_for_more(100);
    assert_ne!(cluster.leader(), full, "the server with the full disk is still leader");
    // Messages that were written before there is space increase the work of catching up.
    let report = load.finish();
    assert!(report.refused.is_empty() && report.unknown.is_empty(), "some messages were refused");
    cluster.make_room(full);
    cluster.wait_until_well();
    agree(cluster, &report);
}

#[test]
fn full_disks_of_a_majority_refuse_and_recover() {
    let Some(cluster) = cluster() else { return };
    let mut report = Report::default();
    let full = [cluster.leader(), cluster.follower()];
    full.iter().for_each(|&at| cluster.fill(at));
    append_until_refused(&cluster, &mut report);
    // Space on one disk is sufficient.
    cluster.make_room(full[1]);
    append_again(&cluster, &mut report);
    cluster.make_room(full[0]);
    cluster.wait_until_well();
    agree(&cluster, &report);
}

#[test]
fn full_disks_everywhere_still_elect_and_change_members() {
    let Some(mut cluster) = cluster() else { return };
    let mut report = Report::default();
    (0..3).for_each(|at| cluster.fill(at));
    append_until_refused(&cluster, &mut report);
    let old = cluster.leader();
    cluster.servers[old].kill();
    let new = cluster.leader();
    assert_ne!(new, old);
    append_until_refused(&cluster, &mut report);
    remove(&cluster.scene, cluster.port(old), cluster.port(new)).exits(0);
    // The removed server waits for space, and then learns about its removal.
    cluster.start_all();
    (0..3).for_each(|at| cluster.make_room(at));
    append_again(&cluster, &mut report);
    cluster.servers.remove(old);
    agree(&cluster, &report);
}

/// Appends large messages until one is refused. It must be reported as not applied.
fn append_until_refused(cluster: &Cluster, report: &mut Report) {
    for _ in 0..400 {
        let (message, ended) = append_large(cluster, report);
        if ended.code != Some(0) {
            ended.exits(1).shows_nothing().says(["disk"]);
            report.refused.push(message);
            return;
        }
    }
    panic!("all messages were accepted, although the disks are full");
}

/// Appends until it succeeds again. This must happen soon and without help.
fn append_again(cluster: &Cluster, report: &mut Report) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let (message, ended) = append_large(cluster, report);
        if ended.code == Some(0) {
            return;
        }
        report.refused.push(message);
        assert!(
            Instant::now() < deadline,
            "there is space, but the message is refused: {:?}",
            ended.exits(1)
        );
    }
}

fn append_large(cluster: &Cluster, report: &mut Report) -> (String, Ended) {
    let number = report.acknowledged.len() + report.refused.len();
    let message = format!("m{number}-{}", "x".repeat(100_000));
    let list = address_list(&cluster.running());
    let ended = run(&cluster.scene, raft(["-C", "clientcommand", "-m", &message, "-S", &list]));
    if ended.code == Some(0) {
        report.acknowledged.insert(ended.index(), message.clone());
    }
    (message, ended)
}

impl Cluster {
    fn filler(&self, at: usize) -> PathBuf {
        self.images[at].path().join("filler")
    }

    /// Uses all free space on the disk of a server.
    pub(crate) fn fill(&self, at: usize) {
        let file = File::create(self.filler(at)).expect("a file");
        let (mut offset, mut step) = (0, 64 << 20);
        while step >= 4096 {
            match fallocate(&file, FallocateFlags::empty(), offset, step) {
                Ok(()) => offset += step,
                Err(_) => step /= 2,
            }
        }
    }

    pub(crate) fn make_room(&self, at: usize) {
        fs::remove_file(self.filler(at)).expect("the file that used the space");
    }

    fn status(&self) -> Value {
        let list = address_list(&self.running());
        let status = run(&self.scene, raft(["status", "-o", "json", "--endpoints", &list]));
        serde_json::from_str(&status.out).unwrap_or_else(|error| panic!("{error}: {status:?}"))
    }

    fn status_of(&self, at: usize) -> Value {
        let address = self.servers[at].address();
        let status = self.status();
        let rows = status["members"].as_array().expect("members");
        rows.iter().find(|row| row["address"] == address).expect("a row").clone()
    }

    /// Waits until the log has its second segment, of 2 MiB. Otherwise a server whose disk is full
    /// earlier would have less space than the others.
    fn wait_for_spare(&self, at: usize) {
        let deadline = Instant::now() + TIMEOUT;
        while self.status_of(at)["stats"]["free_log_bytes"].as_u64() < Some(2_000_000) {
            assert!(Instant::now() < deadline, "no segment was prepared: {}", self.status_of(at));
        }
    }

    /// Waits until the prepared segments are full and `raft status` reports the full disk.
    fn wait_until_told(&self, at: usize) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let row = self.status_of(at);
            let problems = row["problems"].as_array().expect("a list").iter();
            let is_told = problems.filter_map(Value::as_str).any(|text| text.contains("disk"));
            // The next entries from a leader may need 256 KiB.
            if is_told && row["stats"]["free_log_bytes"].as_u64() < Some(300_000) {
                return;
            }
            assert!(Instant::now() < deadline, "the full disk is not reported: {row}");
        }
    }

    /// Waits until no server lacks space or entries. Slow disks are ignored, because they are
    /// normal on a busy machine.
    fn wait_until_well(&self) {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let status = self.status();
            let rows = status["members"].as_array().expect("members");
            let is_full = |row: &Value| row["problems"].to_string().contains("full");
            if rows.iter().all(|row| row["lag"] == 0 && !is_full(row)) {
                return;
            }
            assert!(Instant::now() < deadline, "a server still has a problem: {status}");
            append(&self.scene, "so-far", self.running()[0]);
        }
    }
}
