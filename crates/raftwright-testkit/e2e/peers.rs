//! Servers that are started as etcd's are: with a cluster state, and without a secret.

use std::time::Instant;

use serde_json::{Value, json};

use super::etcd::ask;
use super::{ELECTION_TIMEOUT, Process, TIMEOUT, TestDir, free_ports, raft};

/// The ports of such a server on 127.0.0.1.
#[derive(Clone, Copy)]
pub struct Peer {
    pub port: u16,
    pub http: u16,
}

impl Peer {
    pub fn reserve() -> Self {
        let [port, http] = free_ports();
        Self { port, http }
    }

    pub fn address(self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// Starts a server in the folder of the directory. Its name is also that of its data directory.
    pub fn start(self, test_dir: &TestDir, name: &str, list: &[Self], options: &str) -> Process {
        let list = list.iter().map(|peer| peer.address()).collect::<Vec<_>>().join(",");
        let (own, http) = (self.address(), self.http);
        let args = format!(
            "server --name {name} --listen {own} --cluster {list} --http :{http} \
             --election-timeout {ELECTION_TIMEOUT} {options} --data-dir"
        );
        let mut command = raft(args.split(' '));
        command.arg(test_dir.join(name)).current_dir(test_dir.path());
        Process::spawn(command, name, &test_dir.record(name))
    }

    pub fn call(self, path: &str, request: Value) -> Value {
        ask(self.http, path, &request.to_string())
    }

    /// Waits until this server lists the member with this id, and `is` holds for it.
    pub fn wait_listed(self, id: &Value, is: impl Fn(&Value) -> bool) -> Value {
        let until = Instant::now() + TIMEOUT;
        loop {
            let list = self.call("cluster/member/list", json!({}));
            let mut members = list["members"].as_array().into_iter().flatten();
            if let Some(member) = members.find(|member| member["ID"] == *id && is(member)) {
                return member.clone();
            }
            assert!(Instant::now() < until, "{id} is not as expected: {list}");
        }
    }

    /// Promotes a learner as soon as it has caught up.
    pub fn promote(self, id: &Value) {
        let until = Instant::now() + TIMEOUT;
        while self.wait_listed(id, |_| true)["isLearner"] == true {
            let answer = self.call("cluster/member/promote", json!({ "ID": id }));
            assert!(Instant::now() < until, "{answer}");
        }
    }
}
