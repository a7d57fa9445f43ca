//! Turns the calls of the `raft` command's protocol into records. They arrive on the members' port, or
//! through the Admin service.

use std::net::IpAddr;
use std::time::{Duration, Instant};

use raftwright::internal::{EndedCall, Monitor, Recorded};
use raftwright_handlers::{Code, Status};
use raftwright_protocol::{Answer, Outcome, Request, UserId};
use raftwright_store::{Command, Query, StoreAnswer, TxnOp};
use serde_json::Value;

use super::Observers;
use super::record::{CallRecord, Pace};
use super::subject::Subject;
use crate::locked;

/// Returns the name of a request for the audit log, and whether it changes nothing that an auditor would ask about.
const fn method_of(request: &Request) -> (&'static str, bool) {
    match request {
        Request::Write { .. } => ("Raft/Command", false),
        Request::Read { .. } => ("Raft/Query", true),
        Request::Administer { .. } => ("Raft/Administer", false),
        Request::Change { .. } => ("Raft/ChangeMembers", false),
        Request::Transfer { .. } => ("Raft/MoveLeader", false),
        Request::ChooseState { .. } => ("Raft/ChooseState", false),
        Request::Resync { .. } => ("Raft/Resync", false),
        Request::Snapshot => ("Raft/Snapshot", false),
        Request::FinishUpgrade => ("Raft/FinishUpgrade", false),
        Request::Init => ("Raft/Init", false),
        Request::AcceptLoss => ("Raft/AcceptLoss", false),
        Request::Verify => ("Raft/Verify", false),
        Request::Users { .. } => ("Raft/Users", false),
        // Members repair their files with this, but it returns records to any administrator.
        Request::Fetch { .. } => ("Raft/Fetch", false),
        Request::Hash { .. } => ("Raft/Hash", true),
        Request::Report(_) | Request::Members | Request::Barrier(_) => ("Raft/Status", true),
        Request::Register { .. } | Request::EndSession { .. } | Request::Result(_) => {
            ("Raft/Session", true)
        }
    }
}

fn target_of(request: &Request, command: Option<&Command>) -> Option<String> {
    match (request, command) {
        (_, Some(Command::Txn(_) | Command::PutBack { .. } | Command::Message(_))) => None,
        // The other commands have only numbers.
        (_, Some(command)) => Some(command.to_string()),
        // The text of a command has no password hash.
        (Request::Administer { command, .. }, _) => Some(command.to_string()),
        (Request::Change { change, .. }, _) => Some(change.to_string()),
        (Request::Transfer { to }, _) => to.clone(),
        (Request::ChooseState { member } | Request::Resync { member }, _) => Some(member.clone()),
        _ => None,
    }
}

/// Sets the name, the subject and the size of a write or a read. Returns the command of a write.
fn describe_request(record: &mut CallRecord, request: &Request) -> Option<Command> {
    let bytes = match request {
        Request::Write { command, .. } => command,
        Request::Read { query, wait, .. } => {
            let decoded = Query::decode(query);
            record.set_subject(decoded.iter().find_map(Subject::of_query));
            record.request_bytes = query.len();
            record.pace = if wait.is_some() { Pace::Waits } else { record.pace };
            record.name = match decoded {
                Ok(Query::Range(_)) => "Range",
                Ok(Query::Events { .. }) => "Watch",
                _ => "Query",
            };
            return None;
        }
        _ => return None,
    };
    (record.name, record.request_bytes) = ("Command", bytes.len());
    // The leader rejects a malformed command.
    let command = Command::decode(bytes).ok()?;
    let method = match &command {
        Command::Txn(txn) | Command::PutBack { txn, .. } => {
            record.set_subject(Subject::of_txn(txn));
            record.name = match (&*txn.compares, txn.success.first()) {
                ([], Some(TxnOp::Put(..) | TxnOp::Update { .. })) => "Put",
                ([], Some(TxnOp::Delete(_))) => "DeleteRange",
                _ => "Txn",
            };
            "Raft/Txn"
        }
        Command::Message(_) => {
            record.name = "Append";
            "Raft/Append"
        }
        _ => "Raft/Command",
    };
    if let Some(effects) = &mut record.effects {
        effects.method = method.into();
    }
    Some(command)
}

impl Observers {
    /// Fills `record` from a request and its answer, or `None` while there is no answer.
    pub(crate) fn describe_native(
        &self,
        record: &mut CallRecord,
        user: UserId,
        request: &Request,
        answer: Option<&Answer>,
    ) {
        let (method, is_read) = method_of(request);
        record.effects = self.effects_of(method, is_read);
        let command = describe_request(record, request);
        let fail = |text: String| Some(Box::new(Status::with_text(Code::Unknown, text)));
        let (mut response, mut is_unknown) = (None, answer.is_none());
        match (request, answer) {
            (_, Some(Answer::Rejected(it))) => {
                is_unknown = it.outcome == Outcome::Unknown;
                record.error = fail(format!("{}: {}", it.outcome, it.reason));
            }
            // The response is empty on success, and otherwise the reason.
            (Request::Administer { .. }, Some(Answer::Written { response, .. }))
                if !response.is_empty() =>
            {
                record.error = fail(String::from_utf8_lossy(response).into());
            }
            (_, Some(Answer::Written { response: it, .. })) => response = Some(it),
            (_, Some(Answer::Read(it))) => response = Some(&it.response),
            _ => {}
        }

        let Some(effects) = &mut record.effects else { return };
        effects.set_target(&target_of(request, command.as_ref()).unwrap_or_default());
        match request {
            Request::Write { command, .. } if is_unknown => {
                effects.proposed = Some(command.clone())
            }
            _ => {
                effects.has_changed = is_unknown && self.node.users().check(user, |_| false).is_ok()
            }
        }
        // The response to a message is no `StoreAnswer`.
        let response = response.filter(|_| !matches!(command, Some(Command::Message(_))));
        let Some(Ok(answer)) = response.map(StoreAnswer::decode) else { return };
        if let Some(command) = &command {
            effects.add_applied(command, &answer);
        }
        match answer {
            StoreAnswer::Rejected(rejection) => record.error = fail(rejection.to_string()),
            StoreAnswer::Txn { revision, .. }
            | StoreAnswer::Range { revision, .. }
            | StoreAnswer::Events { revision, .. }
            | StoreAnswer::Changed { revision } => effects.revision = Some(revision),
            _ => {}
        }
    }

    fn finish_native(
        &self,
        user: UserId,
        address: IpAddr,
        record: &mut CallRecord,
    ) -> Option<Recorded> {
        let mut source = locked(&self.last_native);
        if (source.id, source.address) != (user, address) {
            *source = source.of(user, self.node.users().name(user), address, b"raft");
        }
        self.finish(&source, record)
    }
}

impl Monitor for Observers {
    fn record(&self, call: &EndedCall, took: Duration) -> Option<Recorded> {
        let now = Instant::now();
        let mut record = CallRecord::new("", Pace::Quick, now.checked_sub(took).unwrap_or(now));
        record.responded = call.answer.as_ref().map(|_| now);
        record.response_bytes = call.reply.as_ref().map_or(0, |reply| reply.byte_count());
        self.describe_native(&mut record, call.user, &call.request, call.answer.as_ref());
        self.finish_native(call.user, call.address.unwrap_or([0; 4].into()), &mut record)
    }

    fn record_denial(&self, from: IpAddr, why: &str) {
        let mut record = CallRecord::new("", Pace::Slow, Instant::now());
        record.effects = self.effects_of("Raft/Connect", false);
        record.error = Some(Box::new(Status::with_text(Code::PermissionDenied, why.into())));
        self.finish_native(UserId::ANONYMOUS, from, &mut record);
    }

    fn record_delays(&self, requests: u64) {
        locked(&self.last_native).thread.recorder.record_delays(requests);
    }

    fn report(&self, seconds: u32, done: Box<dyn FnOnce(Value) + Send>) {
        self.top.request_report(seconds, done);
    }
}
