//! The service Admin, which carries the requests of `raft` through a client URL.
//!
//! It adds no rights. Each call gets its user like any other, and the server checks that user as it does at its own
//! port. The client keeps its sessions and repeats its requests itself, so a write still takes effect once.

use bytes::Bytes;
use raftwright::frontend::Frontend;
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, Reason, Refusal, Reply, Request, Sections, UserId};
use raftwright_store::Command;

use crate::message::{Kind, Message};
use crate::messages::{ConnectResponse, MemberStatusRequest, SendRequest, SendResponse};
use crate::method::Method;
use crate::services::{Etcd, decode, encode};
use crate::status::{Code, Status};

/// Passes the requests of one caller on to the server.
pub(crate) struct AdminService<'a> {
    pub(crate) etcd: &'a Etcd,
}

impl AdminService<'_> {
    pub(super) async fn call(&self, method: Method, request: Bytes) -> Result<Message, Status> {
        Ok(match method {
            Method::Connect => encode(&self.connect().await?),
            Method::Send => self.send(decode(request)?).await?,
            Method::MemberStatus => self.member_status(decode(request)?).await?,
            _ => return Err(Status::unknown_method()),
        })
    }

    async fn connect(&self) -> Result<ConnectResponse, Status> {
        let status = self.etcd.own.status().await?;
        let cluster = status.cluster.ok_or_else(Status::starting)?;
        Ok(ConnectResponse {
            address: status.address,
            cluster: cluster.to_be_bytes().to_vec().into(),
        })
    }

    async fn send(&self, sent: SendRequest) -> Result<Message, Status> {
        let secret = sent.secret[..].try_into().map_err(Status::malformed)?;
        let Some(Frame::Request { request, .. }) = Frame::from_bytes(&sent.frame) else {
            return Err(Status::malformed("the frame is no request"));
        };
        if !self.knows_users_for(&request).await {
            return Ok(response_with(Refusal::not_applied(Reason::NoLeader).into()));
        }
        if needs_administrator(&request) {
            self.etcd.check_administrator(self.etcd.node.user())?;
        }
        let kind = if request.rules().needs_sessions { Kind::Write } else { Kind::Read };
        // A new leader refuses all but root until it has committed an entry, which may be just what the operator looks into.
        let node = if is_diagnosis(&request) {
            &self.etcd.node.as_user(UserId::ROOT)
        } else {
            &self.etcd.node
        };
        let frame = node.relay(u128::from_be_bytes(secret), &sent.frame)?.await?;
        let mut response = encode(&SendResponse { frame });
        response.kind = kind;
        Ok(response)
    }

    /// Returns `true` if the users that this member has are new enough to decide on a request.
    async fn knows_users_for(&self, request: &Request) -> bool {
        let etcd = self.etcd;
        match request {
            // An operator needs these while there is no leader. They show no keys.
            Request::AcceptLoss => true,
            _ if is_diagnosis(request) => true,
            // As for a range.
            Request::Read { .. } => etcd.wait_for_users().await,
            // The leader does not see these. A member that is cut off may still know a removed administrator.
            _ if request.rules().is_local => {
                etcd.wait_for_users().await && etcd.has_latest_users().await
            }
            // The leader checks the user, and a member without a leader says so.
            _ => !etcd.is_serving() || etcd.wait_for_users().await,
        }
    }

    /// Returns the status of a server that cannot tell who may see it, such as a new or a damaged one.
    async fn member_status(&self, request: MemberStatusRequest) -> Result<Message, Status> {
        // This server asks with its own rights, so it must still learn of changes of the users.
        if self.etcd.own.status().await?.is_out_of_service() {
            return Err(Status::starting());
        }
        let address = request.address.parse().map_err(Status::malformed)?;
        let unavailable = |why| Status::with_text(Code::Unavailable, why);
        let client =
            (self.etcd.connect)(address).map_err(|error| unavailable(error.to_string()))?;
        let report =
            client.report(Sections::STATUS).await.map_err(|error| unavailable(error.what))?;
        Ok(response_with(Answer::Report(Box::new(report))))
    }
}

const fn is_diagnosis(request: &Request) -> bool {
    matches!(request, Request::Report(Sections::STATUS | Sections::DIAGNOSIS))
}

/// Returns `true` if this port asks for more rights than the server does at its own.
fn needs_administrator(request: &Request) -> bool {
    match request {
        // As for `/v1/status`.
        Request::Report(_) => true,
        // The store lets a writer of all keys compact and set alarms, and etcd's API does not.
        Request::Write { command, .. } => {
            !matches!(Command::decode(command), Ok(Command::Txn(_) | Command::Message(_)))
        }
        _ => false,
    }
}

fn response_with(answer: Answer) -> Message {
    let reply = Reply { answer, forwarded_to: None };
    encode(&SendResponse { frame: Frame::Reply { id: 0, reply }.to_bytes() })
}

#[cfg(test)]
mod tests {
    use raftwright_store::Txn;

    use super::*;

    #[test]
    fn users_send_no_command_that_etcd_keeps_for_root() {
        let needs_root = |command: Command| {
            needs_administrator(&Request::Write {
                session: 1,
                sequence: 1,
                lowest_unacknowledged: 1,
                key: None,
                command: command.encode(),
            })
        };
        assert!(!needs_root(Txn::put("beer", "cold").into()));
        assert!(needs_root(Command::Compact(2)));
        assert!(needs_root(Command::SetAlarm { member: 1, is_on: true }));
    }
}
