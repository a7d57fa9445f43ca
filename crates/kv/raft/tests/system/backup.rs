//! Tests of the continuous backup to S3, with SeaweedFS as the S3 server.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use raftwright_testkit::e2e::backup::{status, wait_for_error, wait_for_index};
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Load, Process, Signal, TestDir, append, clean, free_ports, messages_at_the_end, raft,
    require, run,
};

const TARGET: &str = "s3://backups/cluster";
const LOGIN: [(&str, &str); 2] = [("AWS_ACCESS_KEY_ID", "raft"), ("AWS_SECRET_ACCESS_KEY", "beer")];

/// The recovery point objective: the maximum age of an acknowledged write that is missing from the
/// backup.
const LOSS_MAX: Duration = Duration::from_secs(2);

/// An S3 server with one bucket.
struct S3 {
    process: Process,
    ports: [u16; 8],
}

impl S3 {
    fn start(test_dir: &TestDir) -> Self {
        require(&["curl", "weed"]);
        let (dir, ports) = (test_dir.join("s3"), free_ports());
        fs::create_dir(&dir).expect("a new folder");
        let mut weed = clean("weed");
        weed.args(["server", "-s3", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3.port.iceberg=0"]);
        weed.args(["-master.peers=none", "-master.telemetry=false", "-volume.max=100"]);
        for (part, ports) in ["s3", "master", "volume", "filer"].iter().zip(ports.chunks(2)) {
            weed.arg(format!("-{part}.port={}", ports[0]));
            weed.arg(format!("-{part}.port.grpc={}", ports[1]));
        }
        weed.arg("-dir").arg(dir).envs(LOGIN);
        let process = Process::spawn(weed, "weed", &test_dir.record("weed"));

        let s3 = Self { process, ports };
        wait_until("S3 has the bucket", || s3.put("backups", ""));
        s3
    }

    /// Sends a PUT request. Returns `true` if it succeeds.
    fn put(&self, path: &str, body: &str) -> bool {
        let mut curl = clean("curl");
        curl.args(["--fail", "--aws-sigv4", "aws:amz:us-east-1:s3", "--user", "raft:beer"]);
        curl.args([
            "-H",
            "x-amz-content-sha256: UNSIGNED-PAYLOAD",
            "-H",
            "content-type: text/plain",
        ]);
        curl.args(["-X", "PUT", "-d", body, &format!("http://127.0.0.1:{}/{path}", self.ports[0])]);
        curl.output().expect("it starts").status.success()
    }

    /// Adds the S3 endpoint and credentials to a command's environment.
    fn connect(&self, mut command: Command) -> Command {
        command.envs(LOGIN).env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{}", self.ports[0]));
        command
    }

    /// Starts a member that backs up to this S3 server.
    fn start_member(&self, cluster: &mut Cluster, at: usize, variables: &[(&str, &str)]) {
        let mut command = self.connect(cluster.servers[at].command());
        command.env("RAFT_BACKUP", TARGET).envs(variables.iter().copied());
        cluster.servers[at].start_as(command, &cluster.test_dir);
    }

    /// Restores the backup of a stopped cluster into a new cluster with different addresses, and
    /// returns its messages.
    fn restore(self, old: Cluster) -> Vec<String> {
        let mut cluster = Cluster::in_dir(old.test_dir, old.servers.len());
        for server in &cluster.servers {
            let mut restore = raft(["backup", "restore", TARGET, "--token", "monday"]);
            restore.args(["--listen", &server.address(), "--cluster", &cluster.list]);
            restore.arg("--data-dir").arg(server.dir());
            run(&cluster.test_dir, self.connect(restore)).exits(0);
        }
        drop(self);
        cluster.start_all();
        cluster.leader();
        messages_at_the_end(&cluster).into_iter().take_while(|it| it != "so-far").collect()
    }
}

impl Drop for S3 {
    /// Removes the socket files that SeaweedFS creates in `/tmp`, one for each port, regardless of
    /// `TMPDIR`.
    fn drop(&mut self) {
        for file in fs::read_dir("/tmp").into_iter().flatten().flatten() {
            let name = file.file_name().to_string_lossy().into_owned();
            let is_own = self.ports.iter().any(|port| name.ends_with(&format!("-{port}.sock")));
            if is_own && name.starts_with("seaweedfs-") {
                let _removed = fs::remove_file(file.path());
            }
        }
    }
}

#[test]
fn losing_all_volumes_loses_at_most_the_last_seconds_of_writes() {
    let mut cluster = Cluster::new(3);
    let s3 = S3::start(&cluster.test_dir);
    (0..3).for_each(|at| s3.start_member(&mut cluster, at, &[]));
    let leader = cluster.port(cluster.leader());
    wait_for_index(&cluster, append(&cluster.test_dir, "first", leader).index());

    let load = Load::start(&cluster.running(), 4);
    // Marker messages that are interleaved with the load, with the times at which they were
    // acknowledged.
    let mut marks: Vec<(String, Instant)> = Vec::new();
    for seconds in [2, 1, 2, 4] {
        let killed = cluster.leader();
        cluster.servers[killed].kill();
        s3.start_member(&mut cluster, killed, &[]);
        let leader = cluster.port(cluster.leader());
        let end = Instant::now() + Duration::from_secs(seconds);
        while Instant::now() < end {
            let mark = format!("mark-{}", marks.len());
            append(&cluster.test_dir, &mark, leader).exits(0);
            marks.push((mark, Instant::now()));
        }
    }
    let destroyed = Instant::now();
    cluster.kill_all();
    cluster.servers.iter().for_each(|it| fs::remove_dir_all(it.dir()).expect("removed"));

    run(&cluster.test_dir, s3.connect(raft(["backup", "verify", TARGET]))).exits(0);
    let report = load.finish();
    let restored = s3.restore(cluster);
    let of_load = restored.iter().filter(|it| it.starts_with('m') && !it.starts_with("mark"));
    let certain = Vec::from_iter(of_load.filter(|message| !report.unknown.contains(message)));
    let history = Vec::from_iter(report.acknowledged.values());
    assert!(!certain.is_empty() && history.starts_with(&certain), "the state is no prefix");

    let kept = Vec::from_iter(restored.iter().filter(|message| message.starts_with("mark")));
    assert!(marks.iter().map(|(mark, _)| mark).take(kept.len()).eq(kept.iter().copied()));
    let loss = marks.get(kept.len()).map_or(Duration::ZERO, |(_, time)| destroyed - *time);
    eprintln!("the backup lacks the last {loss:?}");
    assert!(loss <= LOSS_MAX, "the backup lacks the last {loss:?}");
}

#[test]
fn credentials_from_a_file_rotate_and_need_no_permission_to_delete() {
    let mut cluster = Cluster::new(1);
    let s3 = S3::start(&cluster.test_dir);
    let (file, port) = (cluster.test_dir.join("credentials"), cluster.port(0));
    let write = |secret| {
        let text = format!("[default]\naws_access_key_id=raft\naws_secret_access_key={secret}\n");
        fs::write(&file, text).expect("written");
    };
    write("beer");
    let variables = [
        ("AWS_ACCESS_KEY_ID", ""),
        ("AWS_SHARED_CREDENTIALS_FILE", file.to_str().expect("text")),
        ("RAFT_BACKUP_RETENTION", "1s"),
    ];
    s3.start_member(&mut cluster, 0, &variables);
    cluster.leader();
    wait_for_index(&cluster, append(&cluster.test_dir, "first", port).index());

    write("water");
    let index = append(&cluster.test_dir, "refused", port).index();
    wait_for_error(&cluster, "SignatureDoesNotMatch");
    assert_eq!(status(&cluster)["is_append_only"], false);
    write("beer");
    wait_for_index(&cluster, index);

    let policy = r#"{"Version": "2012-10-17", "Statement": [{
        "Effect": "Deny", "Principal": "*", "Action": ["s3:DeleteObject"],
        "Resource": ["arn:aws:s3:::backups", "arn:aws:s3:::backups/*"]
    }]}"#;
    assert!(s3.put("backups?policy=", policy));
    let index = append(&cluster.test_dir, "immutable", port).index();
    wait_until("the refused deletion is no error", || {
        let status = status(&cluster);
        status["is_append_only"] == true && status["error"] == ""
    });
    wait_for_index(&cluster, index);
    cluster.kill_all();
    assert_eq!(s3.restore(cluster), ["first", "refused", "immutable"]);
}

#[test]
fn a_target_that_hangs_or_denies_the_credentials_does_not_delay_writes() {
    let mut cluster = Cluster::new(1);
    let s3 = S3::start(&cluster.test_dir);
    let port = cluster.port(0);
    // Only a new cluster waits for its target.
    let wrong = [("AWS_SECRET_ACCESS_KEY", "water")];
    s3.start_member(&mut cluster, 0, &wrong);
    cluster.servers[0].process().wait_err("not creating a cluster");
    cluster.kill_all();
    s3.start_member(&mut cluster, 0, &[]);
    cluster.wait_until_all_know_a_leader();
    cluster.kill_all();

    s3.start_member(&mut cluster, 0, &wrong);
    cluster.leader();
    let index = append(&cluster.test_dir, "refused", port).index();
    wait_for_error(&cluster, "SignatureDoesNotMatch");
    assert_eq!(cluster.servers[0].terminate().code(), Some(0));
    s3.start_member(&mut cluster, 0, &[]);
    wait_for_index(&cluster, index);

    s3.process.signal(Signal::STOP);
    let index = append(&cluster.test_dir, "hanging", port).index();
    wait_for_error(&cluster, "did not respond within");
    assert!(status(&cluster)["index"].as_u64() < Some(index));
    let index = append(&cluster.test_dir, "failing", port).index();
    s3.process.signal(Signal::CONT);
    wait_for_index(&cluster, index);
    cluster.kill_all();
    assert_eq!(s3.restore(cluster), ["refused", "hanging", "failing"]);
}
