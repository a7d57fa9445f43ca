//! Tests of data directories on read-only file systems.

use std::path::Path;

use raftwright_testkit::e2e::{Cluster, Load, TestDir, agree, append, rejected};

fn text(path: &Path) -> String {
    path.display().to_string()
}

#[test]
fn the_error_names_a_read_only_disk() {
    let test_dir = TestDir::new();
    let mut cluster = Cluster::on_images(test_dir, 1);
    cluster.start_all();
    append(&cluster.test_dir, "precious", cluster.port(0));
    cluster.servers[0].terminate();
    cluster.images[0].set_read_only(true);
    let dir = text(cluster.servers[0].dir());
    rejected(&cluster.test_dir, &mut cluster.servers[0]).exits(8).says([&*dir, "Read-only"]);
    cluster.images[0].set_read_only(false);
    cluster.start_all();
    append(&cluster.test_dir, "count", cluster.port(0));
    cluster.servers[0].wait_shown("Count 2");
}

#[test]
fn a_server_exits_when_its_disk_becomes_read_only() {
    let test_dir = TestDir::new();
    let mut cluster = Cluster::on_images(test_dir, 3);
    cluster.start_all();
    let leader = cluster.leader();
    let load = Load::start(&cluster.running(), 4);
    load.wait_for_more(20);
    // ext4 becomes read-only when it detects an error in its own metadata.
    cluster.images[leader].find_an_error();
    let seen = cluster.servers[leader].process().wait_end();
    assert_eq!(seen.code(), Some(8), "{}", seen.story());
    cluster.servers[leader].ended(seen);
    load.wait_for_more(20);
    cluster.images[leader].mount_anew();
    cluster.start_all();
    load.wait_for_more(20);
    agree(&cluster, &load.finish());
}
