//! Tests of the hourly backup: the script that `raft-backup.timer` runs, and what it writes.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use raftwright_testkit::e2e::health::get;
use raftwright_testkit::e2e::{Cluster, append, clean, free_ports, raft, run};

/// The backups in the folder, the oldest first.
fn list(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder).expect("a folder").flatten();
    let mut files: Vec<PathBuf> = files.map(|file| file.path()).collect();
    files.sort();
    files
}

/// The age of the newest backup in the metrics.
fn age(http: u16) -> f64 {
    let (_, metrics) = get(http, "/metrics");
    let line = metrics.lines().find_map(|line| line.strip_prefix("raft_backup_age_seconds "));
    line.and_then(|age| age.parse().ok()).unwrap_or_else(|| panic!("no age: {metrics}"))
}

#[test]
fn the_newest_backup_becomes_a_cluster_of_three() {
    let mut cluster = Cluster::new(3);
    let [http] = free_ports();
    let folder = cluster.test_dir.join("backups");
    fs::create_dir(&folder).expect("a new folder");
    let folder_name = folder.to_str().expect("text");
    let arguments = ["--http", &format!(":{http}"), "--backup-dir", folder_name];
    cluster.servers[0].add_arguments(&arguments);
    cluster.start_all();
    append(&cluster.test_dir, "I like beer.", cluster.port(0));
    assert_eq!(age(http), f64::INFINITY);

    let yesterday = SystemTime::now() - Duration::from_secs(86_400);
    for hour in 10..60 {
        let old = File::create(folder.join(format!("2020-01-01T{hour}-00-00Z.snap")));
        old.expect("made").set_modified(yesterday).expect("set");
    }
    assert!(age(http) >= 86_400.0);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../packaging/backup");
    let programs = raftwright_testkit::profile_dir().display().to_string();
    let mut backup = clean(script);
    backup.env("PATH", format!("{programs}:{}", std::env::var("PATH").unwrap_or_default()));
    backup.env("RAFT_DATA_DIR", cluster.servers[0].dir()).env("RAFT_BACKUP_DIR", &folder);
    backup.env("RAFT_LISTEN", cluster.servers[0].address());
    run(&cluster.test_dir, backup).exits(0);
    assert!(age(http) < 3_600.0);
    let backups = list(&folder);
    assert_eq!(backups.len(), 48, "{backups:?}");
    assert!(backups[0].ends_with("2020-01-01T13-00-00Z.snap"), "{backups:?}");

    let Cluster { servers, test_dir, .. } = cluster;
    drop(servers);
    let mut restored = Cluster::in_dir(test_dir, 3);
    for server in &restored.servers {
        let mut restore = raft(["snapshot", "restore"]);
        restore.arg(&backups[47]).arg("--data-dir").arg(server.dir());
        restore.args(["--listen", &server.address(), "--cluster", &restored.list]);
        run(&restored.test_dir, {
            restore.args(["--token", "monday"]);
            restore
        })
        .exits(0);
    }
    restored.start_all();
    append(&restored.test_dir, "print", restored.port(0));
    restored.servers.iter().for_each(|server| {
        server.wait_shown_where("the message", |line| line.contains("I like beer."));
    });
}
