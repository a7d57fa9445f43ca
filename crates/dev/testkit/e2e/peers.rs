//! Servers that are started the way etcd members are: with an initial cluster state, and without a
//! cluster secret.

use std::time::Instant;

use serde_json::{Value, json};

use super::etcd::ask;
use super::{ELECTION_TIMEOUT, Process, TIMEOUT, TestDir, free_ports, may_poll_again, raft};

/// The peer port and the HTTP port of one server on 127.0.0.1.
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

    /// Starts a server in the test directory. `name` is used for both the member and its data
    /// directory.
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

    /// Waits until this server lists a member that has this ID and satisfies `is`. Returns the
    /// member.
    pub fn wait_listed(self, id: &Value, is: impl Fn(&Value) -> bool) -> Value {
        let until = Instant::now() + TIMEOUT;
        loop {
            let list = self.call("cluster/member/list", json!({}));
            let mut members = list["members"].as_array().into_iter().flatten();
            if let Some(member) = members.find(|member| member["ID"] == *id && is(member)) {
                return member.clone();
            }
            assert!(may_poll_again(until), "{id} is not as expected: {list}");
        }
    }

    /// Promotes a learner as soon as it has caught up.
    pub fn promote(self, id: &Value) {
        let until = Instant::now() + TIMEOUT;
        while self.wait_listed(id, |_| true)["isLearner"] == true {
            let answer = self.call("cluster/member/promote", json!({ "ID": id }));
            assert!(may_poll_again(until), "{answer}");
        }
    }
}
