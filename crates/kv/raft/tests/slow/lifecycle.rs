//! Follows operators through disasters and mistakes, with etcd's flags: a failover, a restore that is
//! undone, reverted machines, and servers whose flags do not fit their cluster.

use std::fs;
use std::sync::Arc;

use serde_json::json;

use raftwright_log::{DataDir, LockHolder, NodeState, RealDisk};
use raftwright_testkit::e2e::as_etcd::{READY, command};
use raftwright_testkit::e2e::http::get;
use raftwright_testkit::e2e::leases::wait_until;
use raftwright_testkit::e2e::{Ended, Process, Signal, run};

use crate::copies::copy;
use crate::force_new_cluster::{FORCE, Servers, expect_replaced};

const EXISTING: &str = "--initial-cluster-state existing";

impl Servers {
    /// Writes a key through a server, once that server accepts writes.
    fn put(&self, at: usize, key: &str) {
        let put = || self.peers[at].call("kv/put", json!({ "key": key }));
        wait_until("a write succeeds", || put()["header"].is_object());
    }

    fn has(&self, at: usize, key: &str) -> bool {
        let range = || self.peers[at].call("kv/range", json!({ "key": key }));
        let mut found = json!({});
        wait_until("a read succeeds", || {
            found = range();
            found["header"].is_object()
        });
        found["count"] == "1"
    }

    fn why(&self, at: usize) -> String {
        let why = self.raft(&format!("why --endpoints http://127.0.0.1:{}", self.peers[at].http));
        why.out + &why.err
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.test_dir.join(from), self.test_dir.join(to)).expect("renamed");
    }

    fn wipe(&self, at: usize) {
        fs::remove_dir_all(self.test_dir.join(format!("m{at}"))).expect("removed");
    }

    /// Restores the first server as a cluster of its own, and keeps its directory as `old`.
    fn restore_first(&self, more: &str) {
        self.rename("m0", "old");
        let own = self.peers[0].address();
        self.raft(&format!("backup restore saved.db --data-dir m0 --listen {own} {more}")).exits(0);
    }

    fn run(&self, at: usize, more: &str) -> Ended {
        run(&self.test_dir, command(&self.test_dir, &self.flags(at, 3, more)))
    }
}

#[test]
fn after_a_failover_the_old_site_stops_although_it_has_a_leader() {
    let servers = Servers::new();
    let [first, old_site @ ..] = servers.start_cluster();
    first.kill();
    servers.put(1, "oldA");
    old_site.iter().for_each(|server| server.signal(Signal::STOP));
    let _recovered = servers.start(0, 3, FORCE);
    servers.put(0, "newA");

    old_site.iter().for_each(|server| server.signal(Signal::CONT));
    old_site.iter().for_each(expect_replaced);
    assert!(servers.has(0, "newA"));
    servers.put(0, "newB");
}

#[test]
fn a_replacement_by_mistake_is_undone_by_a_restart() {
    let servers = Servers::new();
    let [first, others @ ..] = servers.start_cluster();
    servers.export();
    servers.put(0, "kept");
    first.kill();
    servers.restore_first("--replace-old-cluster");
    let mistake = servers.start(0, 3, "");
    others.iter().for_each(expect_replaced);

    mistake.kill();
    let others = [1, 2].map(|at| servers.spawn(at, 3, ""));
    others.iter().for_each(|server| _ = server.wait_err(READY));
    assert!(servers.has(1, "kept"));
}

#[test]
fn a_restore_and_the_old_cluster_both_serve_and_both_explain_the_split_brain() {
    let servers = Servers::new();
    let [first, _others @ ..] = servers.start_cluster();
    servers.export();
    first.kill();
    servers.restore_first("--bump-revision 500");
    let _restored = servers.start(0, 3, "");
    servers.put(1, "oldA");

    let [own, second, third] = servers.peers.map(|peer| peer.address());
    let mut old = [second, third];
    old.sort();
    for at in [0, 1] {
        wait_until("the diagnosis compares the clusters", || {
            let why = servers.why(at);
            why.contains("split brain")
                && why.contains(&format!("revision 502, members {own} (leader)\n"))
                && why.contains(&format!("to keep it, stop {} and {},", old[0], old[1]))
                && why.contains(&format!("to keep it, stop {own},"))
        });
    }
    servers.put(0, "newA");
    servers.put(2, "oldB");
    assert!(!servers.has(0, "oldA") && !servers.has(1, "newA"));
}

#[test]
fn a_restore_can_be_undone_one_machine_after_another() {
    let servers = Servers::new();
    let mut all = servers.start_cluster();
    servers.export();
    for (at, server) in all.iter_mut().enumerate() {
        server.kill();
        servers.rename(&format!("m{at}"), &format!("old{at}"));
        servers.restore_member(at);
        *server = servers.spawn(at, 3, "");
        if at == 0 {
            servers.put(1, "kept");
        }
    }
    all.iter().for_each(|server| _ = server.wait_err(READY));
    assert!(!servers.has(0, "kept"));

    for (at, server) in all.iter_mut().enumerate() {
        server.kill();
        servers.wipe(at);
        servers.rename(&format!("old{at}"), &format!("m{at}"));
        *server = servers.spawn(at, 3, "");
        if at < 2 {
            server.wait_err("two clusters");
        }
    }
    all.iter().for_each(|server| _ = server.wait_err(READY));
    assert!(servers.has(0, "kept"));
}

#[test]
fn all_machines_can_be_reverted_one_after_another() {
    let servers = Servers::new();
    let mut all = servers.start_cluster();
    all.iter().for_each(|server| _ = server.kill());
    let dir = |name: &str, at| servers.test_dir.join(format!("{name}{at}"));
    for (at, server) in all.iter_mut().enumerate() {
        copy(&dir("m", at), &dir("snapshot", at));
        *server = servers.spawn(at, 3, "");
    }
    all.iter().for_each(|server| _ = server.wait_err(READY));
    // A member has seen the present startups of its peers once it is connected to all of them.
    for peer in servers.peers {
        wait_until("all are connected", || get(peer.http, "/readyz?rollout").status == 200);
    }
    servers.put(0, "gone");

    for (at, server) in all.iter_mut().enumerate() {
        server.kill();
        servers.wipe(at);
        servers.rename(&format!("snapshot{at}"), &format!("m{at}"));
        *server = servers.spawn(at, 3, "");
        if at < 2 {
            wait_until("a peer rejects the copy", || servers.why(at).contains("rolled back"));
        }
    }
    all.iter().for_each(|server| _ = server.wait_err(READY));
    assert!(servers.has(0, "beer") && !servers.has(0, "gone"));
}

#[test]
fn a_server_joins_although_it_was_added_under_another_name() {
    let servers = Servers::new();
    let _first = servers.start(0, 1, "");
    servers.put(0, "beer");
    let other_name = servers.url(1).replace("127.0.0.1", "127.0.0.2");
    servers.peers[0].call("cluster/member/add", json!({ "peerURLs": [other_name] }));
    let everywhere = servers.url(1).replace("127.0.0.1", "0.0.0.0");
    let _second = servers.start(1, 2, &format!("{EXISTING} --listen-peer-urls {everywhere}"));
    wait_until("the new member is no learner", || {
        get(servers.peers[1].http, "/readyz").status == 200
    });
    servers.check(1, 2);
}

#[test]
fn a_cluster_with_another_token_replaces_the_old_one_server_by_server() {
    let servers = Servers::new();
    let mut new = Vec::new();
    for (at, old) in servers.start_cluster().into_iter().enumerate() {
        old.kill();
        servers.wipe(at);
        if at == 1 {
            // While a server with the old token gives up, the first one has time to do so too.
            servers.run(at, "").exits(1).says(["has already been bootstrapped"]);
            servers.wipe(at);
        }
        new.push(servers.spawn(at, 3, "--initial-cluster-token new"));
        if at == 0 {
            new[0].wait_err("already has a member");
        }
    }
    new.iter().for_each(|server| _ = server.wait_err(READY));
    assert!(!servers.has(0, "beer"));
}

#[test]
fn a_server_exits_where_etcd_does_and_names_the_remedy() {
    let servers = Servers::new();
    let remedy = "etcdctl member add";
    servers.run(2, EXISTING).exits(1).says(["cannot fetch cluster info", remedy]);

    let [_first, _second, third] = servers.start_cluster();
    third.kill();
    servers.wipe(2);
    for state in ["", EXISTING] {
        servers.run(2, state).exits(1).says(["has already been bootstrapped", remedy]);
    }

    let listed = servers.peers[0].call("cluster/member/list", json!({}));
    let members = listed["members"].as_array().expect("a list");
    let id = &members.iter().find(|it| it["name"] == "m2").expect("a member")["ID"];
    wait_until("the member is removed", || {
        servers.peers[0].call("cluster/member/remove", json!({ "ID": id }))["header"].is_object()
    });
    for state in ["", EXISTING] {
        servers.run(2, state).exits(1).says(["is not a member of the cluster", remedy]);
    }

    servers.peers[0].call("cluster/member/add", json!({ "peerURLs": [servers.url(2)] }));
    let _third = servers.start(2, 3, EXISTING);
    assert!(servers.has(2, "beer"));
}

#[test]
fn a_leftover_directory_is_reported_and_the_others_wait_until_it_is_gone() {
    let servers = Servers::new();
    servers.start(0, 1, "").kill();
    let leftover = servers.start(0, 3, "");
    let warning = leftover.wait_err("--initial-cluster is ignored");
    assert!(warning.contains(&format!("m1 ({})", servers.peers[1].address())), "{warning}");

    let others: [Process; 2] = [1, 2].map(|at| servers.spawn(at, 3, ""));
    others.iter().for_each(|server| _ = server.wait_err("left over from an earlier start"));
    leftover.kill();
    servers.wipe(0);
    let first = servers.start(0, 3, "");
    servers.put(0, "beer");
    servers.check(0, 3);

    first.kill();
    let log = servers.start(0, 3, "").kill().story();
    assert!(!log.contains("--initial-cluster is ignored"), "{log}");
}

#[test]
fn a_member_that_the_previous_version_has_superseded_serves_only_if_it_is_forced() {
    let servers = Servers::new();
    servers.start_cluster().iter().for_each(|server| _ = server.kill());
    let disk = RealDisk::open(servers.test_dir.join("m0/member")).expect("a directory");
    let holder = LockHolder { pid: std::process::id(), address: String::new() };
    let mut dir = DataDir::open(Arc::new(disk), holder).expect("a directory");
    let NodeState::Member(mut me) = dir.identity().clone() else { panic!("a member") };
    me.lineage.superseded_by = Some(7);
    dir.set_identity(NodeState::Member(me)).expect("written");
    drop(dir);

    for _ in 0..2 {
        servers.run(0, "").exits(10).says(["marked this member as superseded"]);
    }
    let _first = servers.start(0, 3, FORCE);
    servers.check(0, 1);
}
