//! Tests of the size limit of the message log (`--text-log-max`).

use serde_json::Value;

use raftwright_testkit::e2e::{Cluster, Ended, Report, address_list, agree, append, raft, run};

/// Appends a message that uses a tenth of the limit.
fn appended(cluster: &Cluster, number: usize) -> (String, Ended) {
    let message = format!("m{number:09}-{}", "x".repeat(86));
    let list = address_list(&cluster.running());
    let ended = run(&cluster.test_dir, raft(["-C", "clientcommand", "-m", &message, "-S", &list]));
    (message, ended)
}

/// Appends nine messages, and checks that the tenth is rejected.
fn rejects_the_tenth(cluster: &Cluster, first: usize, report: &mut Report) {
    for number in first..first + 9 {
        let (message, ended) = appended(cluster, number);
        report.acknowledged.insert(ended.exits(0).index(), message);
    }
    rejects(cluster, first + 9, report);
}

fn rejects(cluster: &Cluster, number: usize, report: &mut Report) {
    let (message, ended) = appended(cluster, number);
    ended.exits(1).shows_nothing().says([
        "not applied: ",
        "the message log is full: ",
        " bytes are used",
        "start the servers with a larger --text-log-max",
    ]);
    report.rejected.push(message);
}

#[test]
fn a_full_message_log_rejects_messages_until_its_limit_is_raised() {
    let mut cluster = Cluster::new(3);
    for server in &mut cluster.servers {
        server.add_arguments(&["--text-log-max", "1009"]);
    }
    cluster.start_all();
    let mut report = Report::default();
    rejects_the_tenth(&cluster, 0, &mut report);
    let list = address_list(&cluster.running());
    let put = ["put", "beer", "cold", "--endpoints", &list];
    run(&cluster.test_dir, raft(put)).exits(0);
    let status =
        run(&cluster.test_dir, raft(["status", "-o", "json", "--endpoints", &list])).exits(3);
    let status: Value = serde_json::from_str(&status.out).expect("a document");
    for row in status["members"].as_array().expect("a list of members") {
        let usage = &row["stats"]["usage"][0];
        assert_eq!((&usage["what"], &usage["bytes_max"]), (&"text log".into(), &1009.into()));
        let problem = "text log nearly full: using 909 of 1009 bytes";
        assert!(row["problems"].to_string().contains(problem), "{row}");
    }
    // A new leader has not seen the earlier rejection, but must also reject the message. The same
    // applies after a restart.
    let leader = cluster.leader();
    cluster.servers[leader].kill();
    rejects(&cluster, 10, &mut report);
    cluster.kill_all();
    for server in &mut cluster.servers {
        server.add_arguments(&["--text-log-max", "1918B"]);
    }
    cluster.start_all();
    rejects_the_tenth(&cluster, 11, &mut report);
    // Short messages still fit. `agree` needs to append a few.
    append(&cluster.test_dir, "short", cluster.port(0));
    agree(&cluster, &report);
}
