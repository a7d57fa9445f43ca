//! Tests of volumes that are smaller than the quota. Updates must keep working, a full volume must
//! reject new data, and the space of deleted keys must be reclaimed automatically. With the default
//! quota, every recovery must fit.

use std::fs;
use std::ops::Range;
use std::path::Path;
use std::time::Instant;

use raftwright::client::{Client, ClientOptions, Reason};
use raftwright_log::disk_budget::{DiskBudget, DiskUsage, Volume};
use raftwright_protocol::fill;
use raftwright_store::{Command, Keys, StoreAnswer, Txn, TxnOp};
use raftwright_testkit::e2e::backup::{status, wait_for_error, wait_for_index};
use raftwright_testkit::e2e::corruption::Block;
use raftwright_testkit::e2e::health::{assert_healthy_but_for_load, get, wait_for_metric};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Image, Process, Rng, TIMEOUT, TestDir, append, free_ports, may_poll_again, raft,
    require, run, shell,
};
use serde_json::Value;

const MIB: u64 = 1 << 20;

/// Total size of the values in one transaction, in bytes.
const BATCH_BYTES: u64 = 64 << 10;

struct Volumes {
    client: Client,
    cluster: Cluster,
    value_bytes: u64,
}

impl Volumes {
    fn start(members: usize, mebibytes: u64, value_bytes: u64) -> Self {
        let mut cluster = Cluster::on_images_of(TestDir::new(), members, mebibytes);
        cluster.servers.iter_mut().for_each(|server| server.add_arguments(&["--quota", "8GiB"]));
        cluster.start_all();
        cluster.leader();
        Self { client: client_of(&cluster), cluster, value_bytes }
    }

    /// Starts members with the default quota on 64 MiB each, and fills nine tenths of the quota.
    fn nearly_at_default_quota(members: usize) -> Self {
        let mut cluster = Cluster::on_images_of(TestDir::new(), members, 64);
        cluster.start_all();
        cluster.leader();
        let volumes = Self { client: client_of(&cluster), cluster, value_bytes: BATCH_BYTES };
        volumes.rewrite_all();
        volumes
    }

    /// Writes the keys that take nine tenths of the default quota.
    fn rewrite_all(&self) {
        let size = Volume::of(self.cluster.images[0].path()).size;
        let quota = DiskBudget::of(DiskUsage { size, ..DiskUsage::default() }).default_quota;
        assert!((0..quota / 10 * 9 / BATCH_BYTES).all(|batch| self.put(batch)));
    }

    /// Repeats a `raft` command until the member `at` has served it.
    fn ask(&self, at: usize, line: &str) {
        let address = self.cluster.servers[at].address();
        wait_until(line, || {
            let command = raft(line.split(' ').chain(["--endpoints", &address]));
            run(&self.cluster.test_dir, command).code == Some(0)
        });
    }

    /// Runs a script on the first volume. `$DIR` is the data directory.
    fn shell(&self, script: &str) {
        let mut command = shell(script);
        command
            .current_dir(self.cluster.images[0].path())
            .env("DIR", self.cluster.servers[0].dir());
        run(&self.cluster.test_dir, command).exits(0);
    }

    fn restart(&mut self) {
        self.cluster.kill_all();
        self.cluster.start_all();
        self.cluster.leader();
        self.client = client_of(&self.cluster);
    }

    /// Returns the response to a command, or `None` if it is rejected because the disks are full.
    fn write(&self, command: impl Into<Command>) -> Option<StoreAnswer> {
        match self.client.write(command.into().encode()).wait() {
            Ok(written) => Some(StoreAnswer::decode(&written.response).expect("an answer")),
            Err(error) if error.reason == Some(Reason::DiskFull) => None,
            Err(error) => panic!("{error}"),
        }
    }

    /// Puts the keys of a batch. Returns `false` if the disks are too full.
    fn put(&self, batch: u64) -> bool {
        let value = vec![batch as u8; self.value_bytes as usize];
        let put = |number| Txn::put(format!("{batch}/{number}"), value.clone()).success;
        let success = (0..BATCH_BYTES / self.value_bytes).flat_map(put).collect();
        self.write(Txn { success, ..Txn::default() }).is_some()
    }

    /// Repeatedly overwrites the same 1 MiB of data, until `bytes` bytes have been written.
    fn update(&self, bytes: u64) {
        for number in 0..bytes / BATCH_BYTES {
            let is_put = self.put(number % (MIB / BATCH_BYTES));
            assert!(is_put, "refused after {} MiB", number * BATCH_BYTES / MIB);
        }
    }

    /// Adds keys until a write is rejected. The number of bytes written must be within `expected`.
    fn add_until_rejected(&self, expected: Range<u64>) {
        let batches = (0..=expected.end / BATCH_BYTES).take_while(|batch| self.put(*batch)).count();
        let bytes = batches as u64 * BATCH_BYTES;
        assert!(bytes < expected.end, "still not refused after {} MiB", bytes / MIB);
        assert!(bytes >= expected.start, "refused after {} MiB", bytes / MIB);
    }

    fn delete_and_compact(&self) {
        let delete = Txn { success: vec![TxnOp::Delete(Keys::prefix(""))], ..Txn::default() };
        let Some(StoreAnswer::Txn { revision, .. }) = self.write(delete) else {
            panic!("the deletion is refused");
        };
        self.write(Command::DiscardHistory(revision)).expect("room for a compaction");
    }

    /// Waits until each member's data directory is at most `bytes_max` in size, and the member
    /// reports that size correctly.
    fn wait_until_shrunk(&self, bytes_max: u64) {
        let deadline = Instant::now() + 2 * TIMEOUT;
        for server in &self.cluster.servers {
            loop {
                let (reported, bytes) = (self.disk_used(&server.address()), bytes_in(server.dir()));
                if reported == Some(bytes) && bytes <= bytes_max {
                    break;
                }
                assert!(may_poll_again(deadline), "{bytes} bytes, reported as {reported:?}");
            }
        }
    }

    fn disk_used(&self, address: &str) -> Option<u64> {
        let command = raft(["status", "-o", "json", "--endpoints", address]);
        let status: Value = serde_json::from_str(&run(&self.cluster.test_dir, command).out).ok()?;
        let row = status["members"].as_array()?.iter().find(|row| row["address"] == address)?;
        row["stats"]["disk_used"].as_u64()
    }
}

fn client_of(cluster: &Cluster) -> Client {
    let addresses = cluster.servers.iter().map(|it| it.address().parse().expect("an address"));
    Client::new(addresses, fill!(ClientOptions { timeout: TIMEOUT })).expect("a client")
}

/// Returns the size of a file, or of all files in a directory. Ignores files that the server
/// removes during the scan.
fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_in(&entry.path())).sum(),
        Err(_) => fs::metadata(path).map_or(0, |file| file.len()),
    }
}

#[test]
fn a_small_store_takes_updates_of_several_times_its_volume() {
    let volumes = Volumes::start(1, 64, 8192);
    volumes.cluster.servers[0].process().wait_err("may leave no room for a recovery");
    volumes.update(200 * MIB);
}

#[test]
fn a_full_store_has_room_to_catch_up_and_to_be_repaired() {
    let mut volumes = Volumes::nearly_at_default_quota(3);
    let at = volumes.cluster.follower();
    volumes.ask(at, "get 0/0");
    volumes.cluster.servers[at].kill();
    volumes.rewrite_all();
    volumes.cluster.servers[at].start(&volumes.cluster.test_dir);
    for line in ["get 0/0", "put a <corrupt>", "get a", "put b later", "get b"] {
        volumes.ask(at, line);
    }

    let server = &mut volumes.cluster.servers[at];
    server.terminate();
    Block::with("<corrupt>", server.dir()).flip();
    // What an earlier repair has kept leaves no room for the leader's files.
    let earlier = server.dir().join("member/damaged-n0/snap");
    let free = Volume::of(server.dir()).free.as_limit();
    fs::create_dir_all(&earlier).expect("a directory");
    fs::write(earlier.join("0.data"), vec![1; (free - 8 * MIB) as usize]).expect("written");
    server.start(&volumes.cluster.test_dir).wait_err("deleting the old files");
    volumes.ask(at, "get b");
}

#[test]
fn a_full_store_has_room_for_a_salvage_and_for_repeated_recoveries() {
    let mut volumes = Volumes::nearly_at_default_quota(1);
    volumes.ask(0, "backup snapshot");
    volumes.cluster.servers[0].terminate();
    // This leaves room for one more copy of the store, but not for two.
    let filler = Volume::of(volumes.cluster.images[0].path()).free.as_limit() - 18 * MIB;
    volumes.shell(&format!("head -c {filler} /dev/zero >filler"));
    volumes.shell("$RAFT backup salvage $DIR --data-dir new && rm -r new filler");
    // Six copies of the store would not fit.
    for _ in 0..6 {
        volumes.shell("$RAFT backup recover $DIR --force-new-cluster --yes");
    }
    volumes.cluster.start_all();
    volumes.client = client_of(&volumes.cluster);
    volumes.ask(0, "get 0/0");
    volumes.rewrite_all();
    volumes.cluster.servers[0].process().wait_err("deleting the old files");
    volumes.cluster.servers[0].terminate();
    volumes.shell("$RAFT log verify $DIR");
}

#[test]
fn a_small_store_accepts_updates_on_a_nearly_full_volume() {
    let volumes = Volumes::start(1, 512, 8192);
    volumes.update(60 * MIB);
    let image = &volumes.cluster.images[0];
    let room = image.path().join("room");
    fs::write(&room, vec![1; 32 << 20]).expect("written");
    image.fill();
    fs::remove_file(room).expect("removed");
    volumes.update(250 * MIB);
}

fn fills_and_recovers(mut volumes: Volumes, expected: Range<u64>) {
    volumes.add_until_rejected(expected.clone());
    volumes.restart();
    volumes.delete_and_compact();
    volumes.wait_until_shrunk(16 * MIB);
    volumes.add_until_rejected(expected);
}

#[test]
fn a_full_volume_has_room_to_restart_delete_and_compact() {
    fills_and_recovers(Volumes::start(1, 64, 8192), 25 * MIB..64 * MIB);
}

#[test]
fn three_full_volumes_have_room_to_restart_delete_and_compact() {
    fills_and_recovers(Volumes::start(3, 64, 8192), 25 * MIB..64 * MIB);
}

#[test]
fn a_volume_full_of_small_keys_has_room_to_delete_them() {
    fills_and_recovers(Volumes::start(1, 64, 256), 12 * MIB..64 * MIB);
}

#[test]
fn the_log_frees_its_spare_segments_when_another_file_fills_the_volume() {
    let mut volumes = Volumes::start(1, 512, 8192);
    // The later writes must not overwrite these keys. If the log frees its space in time, there is
    // room for any number of updates, and only new keys are rejected.
    let batches = 100 * MIB / BATCH_BYTES;
    assert!((batches..2 * batches).all(|batch| volumes.put(batch)));
    volumes.cluster.images[0].fill();
    volumes.add_until_rejected(0..64 * MIB);
    volumes.restart();
    volumes.delete_and_compact();
    // The limit allows 8 MiB for the newest segment, 20 MiB for the segments before the checkpoint,
    // and 16 MiB for spare segments. Before, the log used at least 50 MiB.
    volumes.wait_until_shrunk(45 * MIB);
    volumes.update(20 * MIB);
}

#[test]
fn a_backup_on_the_data_volume_fails_before_it_blocks_writes() {
    let mut cluster = Cluster::on_images_of(TestDir::new(), 1, 256);
    let target = cluster.images[0].path().join("backup");
    cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
    cluster.start_all();
    cluster.leader();
    let volumes = Volumes { client: client_of(&cluster), cluster, value_bytes: BATCH_BYTES };
    let mut random = Rng::new();
    let noise = Vec::from_iter((0..4 * MIB).map(|_| random.below(256) as u8));
    // Overwrite a few keys with incompressible data, until more has been written than fits on the
    // volume.
    for (number, value) in noise.chunks(BATCH_BYTES as usize).cycle().take(5000).enumerate() {
        let put = Txn::put(format!("{}", number % 16), value.to_vec());
        assert!(volumes.write(put).is_some(), "refused after {number} puts");
    }
    wait_for_error(&volumes.cluster, "enlarge the volume");
}

#[test]
fn a_backup_keeps_a_fifth_of_its_volume_free_and_resumes_after_retention() {
    let mut cluster = Cluster::new(1);
    let image = Image::new(&cluster.test_dir, "backups", 16);
    let target = image.path().join("backup");
    let target = target.to_str().expect("text");
    cluster.servers[0].add_arguments(&["--backup", target]);
    cluster.start_all();
    cluster.leader();
    let mut volumes = Volumes { client: client_of(&cluster), cluster, value_bytes: BATCH_BYTES };
    let (cluster, mut random) = (&volumes.cluster, Rng::new());
    wait_for_index(cluster, append(&cluster.test_dir, "first", cluster.port(0)).index());
    let noise = Vec::from_iter((0..4 * MIB).map(|_| random.below(256) as u8));
    let assert_room = || {
        let Volume { size, free } = Volume::of(image.path());
        assert!(free.as_limit() >= size.as_limit() / 5, "{free:?} of {size:?}");
    };
    // These values are in the branch that does not run, so they fill the log but not the state.
    for value in noise.chunks(MIB as usize / 2).cycle().take(40) {
        let failure = Txn::put("key", value.to_vec()).success;
        assert!(volumes.write(Txn { failure, ..Txn::default() }).is_some());
        assert_room();
    }
    wait_for_error(cluster, "enlarge the volume");
    assert_room();

    volumes.cluster.servers[0].add_arguments(&["--backup-retention", "1s"]);
    volumes.restart();
    let cluster = &volumes.cluster;
    let free = || Volume::of(image.path()).free.as_limit();
    wait_until("the log has expired", || {
        assert_room();
        status(cluster)["error"] == "" && free() > 8 * MIB
    });
    wait_for_index(cluster, append(&cluster.test_dir, "last", cluster.port(0)).index());
    assert_room();
}

#[test]
fn a_file_system_that_reports_no_size_is_not_full() {
    require(&["unshare", "mount"]);
    let test_dir = TestDir::new();
    let volume = test_dir.join("volume");
    fs::create_dir(&volume).expect("a directory");
    let [port, http] = free_ports();
    let own = format!(":{port}");
    let mut command = shell("exec unshare --map-root-user --mount sh -c \"$0\" sh \"$@\"");
    command.arg("mount -t ramfs none \"$1\" && shift && exec \"$RAFT\" \"$@\"").arg(&volume);
    command.args(["-c", &own, "-p", &own, "--http", &format!(":{http}"), "--data-dir"]);
    command.arg(volume.join("data"));
    let server = Process::spawn(command, &own, &test_dir.record("server"));
    server.wait_err("listening at");
    append(&test_dir, "before the server has looked at its disk", port);

    wait_for_metric(http, "raft_data_dir_bytes", |bytes| bytes > 0);
    append(&test_dir, "and afterwards", port);
    let (_, metrics) = get(http, "/metrics");
    assert!(metrics.contains("\nraft_disk_free_bytes NaN\n"), "{metrics}");
    let status = run(&test_dir, raft(["status", "-o", "json", "--endpoints", &own]));
    assert_healthy_but_for_load(&status);
}
