//! Tests of power failures. Each server has its own disk, and one, two or all disks lose power at a
//! random moment. Afterwards, every acknowledged message must be present exactly once, at the same
//! position on every server.
//!
//! The disks are real file systems on devices that lose unflushed data. Some of the tests in this
//! file verify that the devices do lose it.

use std::fs::{self, File};
use std::io::Write;
use std::time::Instant;

use raftwright_log::{Disk, RealDisk};

use raftwright_testkit::e2e::{
    Cluster, Image, Load, Rng, TestDir, Tracer, agree, append, messages_at_the_end, require,
};

#[test]
fn a_power_cut_removes_only_unsynced_data() {
    let test_dir = TestDir::new();
    let image = Image::new(&test_dir, "disk", 16);
    let path = |name: &str| image.path().join(name);
    let directory = File::open(image.path()).unwrap();
    let mut synced = File::create(path("synced")).unwrap();
    synced.write_all(b"on the disk").unwrap();
    fs::write(path("old-name"), b"moved").unwrap();
    File::open(path("old-name")).unwrap().sync_all().unwrap();
    synced.sync_all().unwrap();
    directory.sync_all().unwrap();
    // Nothing is synced after this line.
    synced.write_all(b", and in the cache").unwrap();
    fs::write(path("new"), b"in the cache").unwrap();
    fs::rename(path("old-name"), path("new-name")).unwrap();
    Image::cut([&image], 0);
    assert!(
        synced.write_all(b"!").and_then(|()| synced.sync_all()).is_err(),
        "the file system still works"
    );
    drop((synced, directory));
    image.mount_anew();
    assert_eq!(fs::read(path("synced")).unwrap(), b"on the disk");
    assert_eq!(fs::read(path("old-name")).unwrap(), b"moved");
    assert!(!path("new-name").exists() && !path("new").exists(), "unsynced names are lost");
}

/// The log is written with direct I/O, which bypasses the page cache. Merely shutting down the file
/// system would not lose such data, so the device's cache must be discarded too.
#[test]
fn a_power_cut_removes_data_that_was_not_flushed() {
    let test_dir = TestDir::new();
    let image = Image::new(&test_dir, "disk", 16);
    let data = image.path().join("data");
    let disk = RealDisk::open(&data).unwrap();
    let [synced, written] = ["synced", "written"].map(|name| {
        let file = disk.create(name).unwrap();
        file.write_at(&[&[0; 16 * 1024]], 0).unwrap();
        file.sync_all().unwrap();
        file
    });
    disk.sync_dir(".").unwrap();
    synced.write_pages(&[&[1; 4096]], 4096).unwrap();
    synced.sync_data().unwrap();
    written.write_pages(&[&[1; 4096]], 4096).unwrap();
    Image::cut([&image], 0);
    drop((synced, written, disk));
    image.mount_anew();
    let second_page = |name: &str| fs::read(data.join(name)).unwrap()[4096];
    assert_eq!((second_page("synced"), second_page("written")), (1, 0));
}

/// A new segment is allocated but not filled with zeros. This is safe only if two things hold. The
/// allocated space must read as zeros and not as old disk contents, because recovery treats zeros
/// as unwritten sectors. And `fdatasync` must be enough to make a write to that space durable.
#[test]
fn allocated_space_keeps_synced_pages_and_is_zero_elsewhere_after_a_power_cut() {
    const BYTES: usize = 4 << 20;
    const PAGE_AT: usize = BYTES / 2;
    let test_dir = TestDir::new();
    let image = Image::new(&test_dir, "disk", 16);
    let data = image.path().join("data");
    let disk = RealDisk::open(&data).unwrap();
    let old = disk.create("old").unwrap();
    old.write_at(&[&vec![9; 2 * BYTES]], 0).unwrap();
    old.sync_all().unwrap();
    drop(old);
    disk.remove("old").unwrap();
    disk.sync_dir(".").unwrap();

    let segment = disk.create("segment").unwrap();
    segment.allocate(BYTES as u64).unwrap();
    segment.sync_all().unwrap();
    disk.sync_dir(".").unwrap();
    segment.write_pages(&[&[1; 4096]], PAGE_AT as u64).unwrap();
    segment.sync_data().unwrap();
    segment.write_pages(&[&[2; 4096]], PAGE_AT as u64 + 4096).unwrap();
    Image::cut([&image], 0);
    drop((segment, disk));
    image.mount_anew();

    let mut expected = vec![0; BYTES];
    expected[PAGE_AT..PAGE_AT + 4096].fill(1);
    assert!(fs::read(data.join("segment")).unwrap() == expected);
}

/// A control test: if a server's syncs are turned into no-ops, it does lose acknowledged data on
/// these disks.
#[test]
fn a_server_without_syncs_loses_acknowledged_data() {
    let test_dir = TestDir::new();
    require(&["strace"]);
    let mut cluster = Cluster::on_images(test_dir, 1);
    cluster.start_all();
    let port = cluster.port(0);
    append(&cluster.test_dir, "synced", port);
    cluster.servers[0].terminate();
    let record = cluster.test_dir.record("strace");
    let command = Tracer::command(&cluster.servers[0], "fdatasync,fsync:retval=0", &record);
    cluster.servers[0].start_as(command, &cluster.test_dir);
    append(&cluster.test_dir, "written", port);
    Image::cut([&cluster.images[0]], 0);
    cluster.servers[0].kill();
    cluster.images[0].mount_anew();
    cluster.start_all();
    let messages = messages_at_the_end(&cluster);
    assert!(messages.iter().any(|message| message == "synced"), "{messages:?}");
    assert!(messages.iter().all(|message| message != "written"), "{messages:?}");
}

#[test]
fn a_power_cut_of_all_servers_loses_no_data() {
    lose_power(15, |_| vec![0, 1, 2]);
}

#[test]
fn a_power_cut_of_one_or_two_servers_loses_no_data() {
    lose_power(25, |rng| {
        let first = rng.below(3) as usize;
        let second = rng.below(3) as usize;
        if first == second { vec![first] } else { vec![first, second] }
    });
}

/// Cuts the power to the servers that `choose` selects, `rounds` times, both under load and during
/// startup.
fn lose_power(rounds: u64, choose: fn(&mut Rng) -> Vec<usize>) {
    // The disks are small and the log only grows, so a long run has to use several clusters.
    let clusters = if raftwright_testkit::is_long() { 25 } else { 1 };
    let mut rng = Rng::new();
    for _ in 0..clusters {
        let test_dir = TestDir::new();
        lose_power_of(test_dir, rounds, choose, &mut rng);
    }
}

fn lose_power_of(
    test_dir: TestDir,
    rounds: u64,
    choose: fn(&mut Rng) -> Vec<usize>,
    rng: &mut Rng,
) {
    let begun = Instant::now();
    let mut cluster = Cluster::on_images(test_dir, 3);
    cluster.start_all();
    cluster.leader();
    let load = Load::start(&cluster.running(), 4);
    for _ in 0..rounds {
        // One in four power failures happens while the servers are starting or recovering from the
        // previous one.
        if rng.below(4) > 0 {
            load.wait_for_more(1 + rng.below(40));
        }
        let victims = choose(rng);
        let images = victims.iter().map(|&at| &cluster.images[at]);
        Image::cut(images, rng.below(20_000));
        if victims.len() == 1 && rng.below(2) == 0 {
            load.wait_for_more(1 + rng.below(20));
        }
        for at in victims {
            cluster.servers[at].kill();
            cluster.images[at].mount_anew();
        }
        cluster.start_all();
    }
    load.wait_for_more(30);
    let report = load.finish();
    eprintln!("{rounds} cuts in {:.1?}", begun.elapsed());
    agree(&cluster, &report);
}
