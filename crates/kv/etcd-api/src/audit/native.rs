//! Describes the requests of the `raft` command's protocol for the audit log. They arrive on the
//! members' port, or through the Admin service.

use bytes::Bytes;
use raftwright_protocol::{Answer, Request};
use raftwright_store::{Command, Keys, Query, StoreAnswer, Txn, TxnOp};

use super::{Event, text_of};

impl Event {
    /// Sets the method, and adds what `request` names. Returns `true` if it changes nothing that an
    /// auditor would ask about.
    pub(crate) fn describe_native(&mut self, request: &Request) -> bool {
        let (method, target, is_read) = match request {
            Request::Write { command, .. } => {
                (self.describe_command(command), String::new(), false)
            }
            Request::Read { query, .. } => (self.describe_query(query), String::new(), true),
            // The text of a command has no password hash.
            Request::Administer { command, .. } => ("Administer", command.to_string(), false),
            Request::Change { change, .. } => ("ChangeMembers", change.to_string(), false),
            Request::Transfer { to } => ("MoveLeader", to.clone().unwrap_or_default(), false),
            Request::ChooseState { member } => ("ChooseState", member.clone(), false),
            Request::Resync { member } => ("Resync", member.clone(), false),
            Request::Snapshot => ("Snapshot", String::new(), false),
            Request::FinishUpgrade => ("FinishUpgrade", String::new(), false),
            Request::Init => ("Init", String::new(), false),
            Request::AcceptLoss => ("AcceptLoss", String::new(), false),
            Request::Verify => ("Verify", String::new(), false),
            Request::Users { .. } => ("Users", String::new(), false),
            // Members repair their files with this, but it returns records to any administrator.
            Request::Fetch { .. } => ("Fetch", String::new(), false),
            Request::Hash { .. } => ("Hash", String::new(), true),
            Request::Report(_) | Request::Members | Request::Barrier(_) => {
                ("Status", String::new(), true)
            }
            Request::Register { .. } | Request::EndSession { .. } | Request::Result(_) => {
                ("Session", String::new(), true)
            }
        };
        self.method = format!("Raft/{method}");
        self.target += &text_of(target.as_bytes());
        is_read
    }

    fn describe_command(&mut self, command: &Bytes) -> &'static str {
        match Command::decode(command) {
            Ok(Command::Txn(txn) | Command::PutBack { txn, .. }) => {
                self.describe_store_txn(&txn, false);
                "Txn"
            }
            Ok(Command::Message(_)) => "Append",
            // The other commands have only numbers.
            Ok(command) => {
                self.target = text_of(command.to_string().as_bytes());
                "Command"
            }
            Err(_) => "Command",
        }
    }

    fn describe_query(&mut self, query: &Bytes) -> &'static str {
        match Query::decode(query) {
            Ok(Query::Range(range)) => self.add_keys("get", &range.keys, false),
            Ok(Query::Events { keys, .. }) => self.add_keys("watch", &keys, false),
            Ok(Query::Past { query, .. }) => {
                query.keys().into_iter().for_each(|keys| self.add_keys("history", keys, false))
            }
            Ok(Query::Count | Query::Attributions { .. }) | Err(_) => {}
        }
        "Query"
    }

    fn describe_store_txn(&mut self, txn: &Txn, is_else: bool) {
        for compare in &txn.compares {
            self.add_keys("compare", &compare.keys(), is_else);
        }
        for (ops, is_else) in [(&txn.success, is_else), (&txn.failure, true)] {
            for op in ops {
                match op {
                    TxnOp::Put(key, _) | TxnOp::Update { key, .. } => {
                        self.add_key("put", key, b"", is_else)
                    }
                    TxnOp::Delete(keys) => self.add_keys("delete", keys, is_else),
                    TxnOp::Get(range) => self.add_keys("get", &range.keys, is_else),
                    TxnOp::Txn(inner) => self.describe_store_txn(inner, is_else),
                }
            }
        }
    }

    fn add_keys(&mut self, op: &'static str, keys: &Keys, is_else: bool) {
        let end: &[u8] = match keys {
            Keys::One(_) => b"",
            Keys::Between(_, end) => end,
            Keys::From(_) => b"\0",
        };
        self.add_key(op, keys.first(), end, is_else);
    }

    /// Adds the result of a request that [`Self::describe_native`] has described.
    pub(crate) fn describe_answer(&mut self, answer: &Answer) {
        self.set_result("ok");
        let response = match answer {
            Answer::Rejected(rejection) => {
                return self.set_result(&format!("{}: {}", rejection.outcome, rejection.reason));
            }
            // The response is empty on success, and otherwise the reason.
            Answer::Written { response, .. }
                if self.method == "Raft/Administer" && !response.is_empty() =>
            {
                return self.set_result(&String::from_utf8_lossy(response));
            }
            Answer::Written { response, .. } => response,
            Answer::Read(answer) => &answer.response,
            _ => return,
        };
        match StoreAnswer::decode(response) {
            Ok(StoreAnswer::Rejected(rejection)) => self.set_result(&rejection.to_string()),
            Ok(StoreAnswer::Txn { revision, succeeded, .. }) => {
                (self.revision, self.succeeded) = (Some(revision), Some(succeeded));
            }
            Ok(
                StoreAnswer::Range { revision, .. }
                | StoreAnswer::Events { revision, .. }
                | StoreAnswer::Changed { revision },
            ) => self.revision = Some(revision),
            // The response to a message is no `StoreAnswer`.
            Ok(_) | Err(_) => {}
        }
    }
}
