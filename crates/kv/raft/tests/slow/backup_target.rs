//! Tests of how the continuous backup and its readers cope with a target that is slow, refuses
//! requests, corrupts objects or has another writer.

use std::fs;
use std::process::Command;

use raftwright_testkit::e2e::backup::{status, wait_for_error, wait_for_index};
use raftwright_testkit::e2e::etcd::ask;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{
    Cluster, Ended, Process, Server, Signal, append, free_ports, messages_at_the_end, raft, run,
};

use crate::fake_s3::{FakeS3, Fault};

const TARGET: &str = "s3://backups/shop";

/// A single-member cluster that backs up to S3.
struct Backed {
    cluster: Cluster,
    http: u16,
    s3: FakeS3,
}

impl Backed {
    fn new(options: &str) -> Self {
        let mut cluster = Cluster::new(1);
        let http = cluster.add_http_addresses()[0];
        cluster.servers[0].add_arguments(&["--backup", TARGET]);
        cluster.servers[0].add_arguments(&Vec::from_iter(options.split_whitespace()));
        Self { cluster, http, s3: FakeS3::start() }
    }

    /// Starts the member, and waits until the backup has its first message.
    fn running(options: &str) -> Self {
        let mut backed = Self::new(options);
        backed.start(|_| {});
        backed.back_up("first");
        backed
    }

    /// Returns a backup with the messages `first` and `second`, whose cluster is lost.
    fn lost() -> Self {
        let mut backed = Self::running("");
        backed.wait_for_spare();
        backed.back_up("second");
        backed.destroy();
        backed
    }

    fn start(&mut self, change: impl FnOnce(&mut Command)) {
        let mut command = self.s3.connect(self.cluster.servers[0].command());
        change(&mut command);
        self.cluster.servers[0]
            .start_as(command, &self.cluster.test_dir)
            .wait_err("the console is");
        self.cluster.leader();
    }

    fn append(&self, message: &str) -> u64 {
        append(&self.cluster.test_dir, message, self.cluster.port(0)).index()
    }

    /// Appends a message, and waits until it can be restored. Returns the backup ID.
    fn back_up(&self, message: &str) -> String {
        wait_for_index(&self.cluster, self.append(message))
    }

    fn wait_for_spare(&self) {
        wait_until("both copies are verified", || {
            let status = status(&self.cluster);
            status["verified"]["has_spare"] == true && status["repairing"] == ""
        });
    }

    fn destroy(&mut self) {
        self.cluster.kill_all();
        fs::remove_dir_all(self.cluster.servers[0].dir()).expect("removed");
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.s3.connect(raft(line.split_whitespace()));
        command.current_dir(self.cluster.test_dir.path()).env("TMPDIR", ".");
        command
    }

    fn run(&self, line: &str) -> Ended {
        run(&self.cluster.test_dir, self.command(line))
    }

    fn restore_line(&self, options: &str) -> String {
        let port = self.cluster.port(0);
        format!("backup restore {TARGET} --data-dir data-{port} --listen :{port} {options}")
    }

    /// Starts the restored member, and returns its messages.
    fn messages(&mut self) -> Vec<String> {
        self.start(|_| {});
        let messages = messages_at_the_end(&self.cluster).into_iter();
        messages.take_while(|message| message != "so-far").collect()
    }
}

#[test]
fn a_restore_waits_for_an_overloaded_target_and_says_so() {
    let mut backed = Backed::lost();
    backed.s3.set_faults(|it| it.key.contains("chunks/").then_some(Fault::Error(503, "SlowDown")));
    backed.run(&backed.restore_line("--wait 0")).exits(8).says(["SlowDown"]);

    let command = backed.command(&backed.restore_line(""));
    let restore = Process::spawn(command, "restore", &backed.cluster.test_dir.record("restore"));
    assert!(restore.wait_err(&format!("waiting for {TARGET}")).contains("SlowDown"));
    backed.s3.set_faults(|_| None);
    assert_eq!(restore.wait_end().code(), Some(0));
    assert_eq!(backed.messages(), ["first", "second"]);
}

#[test]
fn a_restore_abandons_a_stalled_download() {
    let mut backed = Backed::lost();
    let mut stall = Some(Fault::Stall(100));
    backed.s3.set_faults(move |it| stall.take_if(|_| it.key.contains("chunks/")));
    backed.run(&backed.restore_line("")).exits(0).says(["waiting for", "did not respond"]);
    assert_eq!(backed.messages(), ["first", "second"]);
}

#[test]
fn backup_commands_do_not_retry_permanent_s3_errors() {
    let backed = Backed::new("");
    for (status, code) in
        [(403, "InvalidAccessKeyId"), (403, "AccessDenied"), (404, "NoSuchBucket")]
    {
        backed.s3.set_faults(move |_| Some(Fault::Error(status, code)));
        let ended = backed.run(&format!("backup ls {TARGET}")).exits(8).says([code]);
        assert!(!ended.err.contains("waiting"), "{ended:?}");
    }

    let [closed] = free_ports();
    let mut command = backed.command(&format!("backup verify {TARGET}"));
    command.env("AWS_ENDPOINT_URL", format!("http://127.0.0.1:{closed}"));
    let verify = Process::spawn(command, "verify", &backed.cluster.test_dir.record("verify"));
    assert!(verify.wait_err("waiting for").contains("refused"));
}

#[test]
fn a_second_restore_downloads_only_what_is_missing_or_corrupt() {
    let mut backed = Backed::running("");
    backed.wait_for_spare();
    backed.back_up("second");
    let log_object = backed.s3.requested("PUT", "/log/").pop().expect("an upload");
    backed.back_up("third");
    backed.destroy();

    // Interrupt the restore after the checkpoint, when it downloads the log.
    backed.s3.set_faults(move |it| (it.key == log_object).then_some(Fault::Error(503, "SlowDown")));
    let command = backed.command(&backed.restore_line(""));
    let restore = Process::spawn(command, "restore", &backed.cluster.test_dir.record("restore"));
    restore.wait_err("waiting for");
    restore.kill();
    backed.run(&backed.restore_line("--wait 0")).exits(8).says(["restore-downloads"]);

    // Replace one download with another, which is valid except for its name.
    let dir = backed.cluster.servers[0].dir().join("restore-downloads");
    let mut files = Vec::from_iter(fs::read_dir(&dir).expect("kept").flatten().map(|it| it.path()));
    files.retain(|file| file.to_string_lossy().contains("_chunks_"));
    fs::copy(&files[0], &files[1]).expect("copied");
    backed.s3.set_faults(|_| None);
    backed.run(&backed.restore_line("")).exits(0);
    let [again] = &backed.s3.requested("GET", "chunks/")[..] else { panic!("not one download") };
    assert!(files[1].to_string_lossy().ends_with(again.rsplit('/').next().expect("a name")));
    assert!(!dir.exists());
    assert_eq!(backed.messages(), ["first", "second", "third"]);
}

#[test]
fn an_archived_or_oversized_object_counts_as_corrupt() {
    let backed = Backed::lost();
    for (fault, why) in [
        (Fault::Error(403, "InvalidObjectState"), "archive storage class"),
        (Fault::Stall(1 << 40), "exceeds the limit"),
    ] {
        backed.s3.set_faults(move |it| it.key.contains("chunks/").then_some(fault));
        backed.run(&backed.restore_line("")).exits(7).says([why]);
    }
}

#[test]
fn a_backup_stays_restorable_from_its_spare_if_s3_fails_for_one_object() {
    let mut backed = Backed::running("");
    backed.wait_for_spare();
    wait_until("the check has run", || !backed.s3.requested("GET", "/probe").is_empty());
    backed.destroy();
    let rejected = ["chunks/0000000002", "checkpoints/0000000002"];
    for (part, fault) in rejected
        .into_iter()
        .zip([Fault::Error(403, "AccessDenied"), Fault::Error(500, "InternalError")])
    {
        backed.s3.set_faults(move |it| it.key.contains(part).then_some(fault));
        let verified = backed.run(&format!("backup verify {TARGET} --wait 0"));
        verified.exits(7).says([part, "can still be restored"]);
    }
}

#[test]
fn odd_names_and_contents_do_not_prevent_a_restore() {
    let mut backed = Backed::lost();
    let manifest = backed.s3.requested("PUT", "/checkpoints/").pop().expect("an upload");
    let (folder, _) = manifest.split_once("/checkpoints/").expect("a folder");
    let names = [
        "shop//notes.txt".into(),
        format!("{folder}/log/00000000000000000009//x"),
        format!("{folder}/checkpoints/0000000000"),
    ];
    for name in names {
        backed.s3.bucket().objects.insert(name, b"not a backup object".into());
    }
    backed.run(&backed.restore_line("")).exits(0);
    assert_eq!(backed.messages(), ["first", "second"]);
}

#[test]
fn the_error_page_of_a_proxy_is_not_an_empty_target() {
    let mut backed = Backed::new("");
    backed.s3.set_faults(|_| Some(Fault::Error(200, "Maintenance")));
    let command = backed.s3.connect(backed.cluster.servers[0].command());
    let server = backed.cluster.servers[0].start_as(command, &backed.cluster.test_dir);
    server.wait_err("is not a listing of an S3 bucket");
}

#[test]
fn a_listing_that_stalls_is_reported_as_a_failure() {
    let mut backed = Backed::running("");
    backed.cluster.kill_all();
    backed.s3.set_faults(|it| (it.verb == "LIST").then_some(Fault::Stall(100)));
    backed.start(|_| {});
    wait_for_error(&backed.cluster, "did not respond within");
}

/// Opening a named pipe blocks, like any call to a network file system whose server is down.
#[test]
fn a_directory_that_hangs_is_reported() {
    let mut cluster = Cluster::new(1);
    let target = cluster.test_dir.join("target");
    cluster.servers[0].add_arguments(&["--backup", target.to_str().expect("text")]);
    cluster.start_all();
    cluster.leader();
    let id = wait_for_index(&cluster, append(&cluster.test_dir, "first", cluster.port(0)).index());
    wait_until("the check has run", || target.join(&id).join("probe").exists());
    cluster.kill_all();
    let probe = target.join(&id).join("probe");
    fs::remove_file(&probe).expect("removed");
    assert!(Command::new("mkfifo").arg(probe).status().expect("runs").success());
    cluster.start_all();
    cluster.servers[0].process().wait_err("did not respond within");
    assert_eq!(cluster.servers[0].terminate().code(), Some(0));
}

#[test]
fn credentials_are_rotated_without_a_restart() {
    let mut backed = Backed::new("");
    let file = backed.cluster.test_dir.join("credentials");
    let write = |id| {
        let text = format!("[shop]\naws_access_key_id = {id}\naws_secret_access_key = beer\n");
        fs::write(&file, text).expect("written");
    };
    let accept = |s3: &FakeS3, id| {
        let wanted = format!("credential={id}/");
        let rejection = Fault::Error(403, "InvalidAccessKeyId");
        s3.set_faults(move |it| (!it.headers.contains(&wanted)).then_some(rejection));
    };
    write("old");
    accept(&backed.s3, "old");
    backed.start(|command| {
        command.env_remove("AWS_ACCESS_KEY_ID").env_remove("AWS_SECRET_ACCESS_KEY");
        command.env("AWS_SHARED_CREDENTIALS_FILE", &file).env("AWS_PROFILE", "shop");
    });
    backed.back_up("first");

    accept(&backed.s3, "new");
    backed.append("second");
    wait_for_error(&backed.cluster, "InvalidAccessKeyId");
    write("new");
    backed.back_up("third");
}

#[test]
fn only_a_rejected_deletion_means_that_the_target_is_append_only() {
    let backed = Backed::running("--backup-retention 1s");
    let reject = |code| {
        backed.s3.set_faults(move |it| (it.verb == "DELETE").then_some(Fault::Error(403, code)));
    };
    reject("ExpiredToken");
    backed.append("second");
    wait_for_error(&backed.cluster, "ExpiredToken");
    assert_eq!(status(&backed.cluster)["is_append_only"], false);

    reject("AccessDenied");
    wait_until("the refusal is no error", || {
        let status = status(&backed.cluster);
        status["is_append_only"] == true && status["error"] == ""
    });
}

#[test]
fn keep_alives_cause_no_uploads() {
    let backed = Backed::running("--backup-interval 100ms");
    assert_eq!(ask(backed.http, "lease/grant", r#"{"ID":7,"TTL":600}"#)["ID"], "7");
    backed.wait_for_spare();
    backed.back_up("second");
    backed.s3.set_faults(|_| None);
    let age_ms = || status(&backed.cluster)["age_ms"].clone();
    wait_until("the last change is verified", || {
        ask(backed.http, "lease/keepalive", r#"{"ID":7}"#);
        age_ms() == 0
    });
    for _ in 0..20 {
        assert_eq!(ask(backed.http, "lease/keepalive", r#"{"ID":7}"#)["result"]["TTL"], "600");
        assert_eq!(age_ms(), 0);
    }
    // The upload of this message proves that the uploader has seen the keep-alives.
    backed.back_up("third");
    assert_eq!(backed.s3.requested("PUT", "/log/").len(), 1);
}

#[test]
fn the_interval_limits_the_uploads() {
    let mut backed = Backed::new("--backup-interval 1h");
    let server = format!("server --listen :{} --backup {TARGET}", backed.cluster.port(0));
    for interval in ["99ms", "61m"] {
        let line = format!("{server} --data-dir refused --backup-interval {interval}");
        backed.run(&line).exits(2).says(["between 100 ms and 1 hour"]);
    }

    backed.start(|_| {});
    backed.wait_for_spare();
    backed.s3.set_faults(|_| None);
    let mut written = Vec::new();
    wait_until("the default interval has passed three times", || {
        written.push(written.len().to_string());
        backed.append(written.last().expect("a message"));
        status(&backed.cluster)["age_ms"].as_u64() > Some(3000)
    });
    assert!(backed.s3.requested("PUT", "/log/").len() <= 1);
    // A member that stops does not wait for the interval.
    assert_eq!(backed.cluster.servers[0].terminate().code(), Some(0));
    backed.destroy();
    backed.run(&backed.restore_line("")).exits(0);
    assert_eq!(backed.messages(), written);
}

#[test]
fn a_flipped_bit_in_an_old_chunk_is_found_and_repaired() {
    let mut backed = Backed::running("--backup-retention 4s");
    backed.wait_for_spare();
    // The cluster is idle, so it keeps using the chunks of its two newest checkpoints.
    wait_until("the last change is verified", || status(&backed.cluster)["age_ms"] == 0);
    let chunks = |(name, _): &(&String, _)| name.contains("chunks/");
    backed.s3.bucket().objects.iter_mut().filter(chunks).for_each(|(_, chunk)| {
        let middle = chunk.len() / 2;
        chunk[middle] ^= 1;
    });
    wait_until("it is found", || status(&backed.cluster)["bad_objects"].as_u64() > Some(0));
    wait_until("it is repaired", || backed.run(&format!("backup verify {TARGET}")).code == Some(0));
    backed.back_up("second");
    backed.destroy();
    backed.run(&backed.restore_line("")).exits(0);
    assert_eq!(backed.messages(), ["first", "second"]);
}

#[test]
fn a_clone_does_not_replace_the_backup_of_the_original() {
    let mut backed = Backed::running("--backup-retention 4s");
    backed.wait_for_spare();
    let old_id = status(&backed.cluster)["id"].clone();
    let (test_dir, original) = (&backed.cluster.test_dir, &backed.cluster.servers[0]);
    let (copy, [port]) = (test_dir.join("copy"), free_ports());
    original.process().signal(Signal::STOP);
    let copied = Command::new("cp").arg("-a").arg(original.dir()).arg(&copy).status();
    assert!(copied.expect("runs").success());
    original.process().signal(Signal::CONT);

    let mut clone = Server::with_dir(&backed.cluster.list, original.port, &copy);
    clone.add_arguments(&["--bind", &format!(":{port}")]);
    clone.add_arguments(&["--backup", TARGET, "--backup-retention", "4s"]);
    clone.start_as(backed.s3.connect(clone.command()), test_dir).wait_err(" is the leader in term");
    append(test_dir, "staging", port).exits(0);
    wait_until("the original has moved to a new backup", || {
        let status = status(&backed.cluster);
        status["id"] != old_id && status["warning"].as_str().is_some_and(|it| it.contains("copy"))
    });
    clone.kill();

    let id = backed.back_up("production");
    backed.cluster.servers[0]
        .process()
        .wait_err(&format!("backup {id} in {TARGET} needs attention"));
    backed.destroy();
    backed.run(&backed.restore_line("")).exits(2).says(["--backup-id"]);
    backed.run(&backed.restore_line(&format!("--backup-id {id}"))).exits(0);
    assert_eq!(backed.messages(), ["first", "production"]);
}
