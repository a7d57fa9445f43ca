//! The Admin service, which tunnels the requests of the `raft` command through an etcd client URL.
//! etcd has no such service.
//!
//! The tunnel is for administrators only, because its requests bypass the limits of the etcd API,
//! such as `--max-txn-ops`. The server then applies the same permission checks as on its Raft port.
//! The client manages its own sessions and retries, so a tunneled write is still applied at most once.

use raftwright_handlers::Backend;
use raftwright_handlers::read::lazy_message::LazyMessage;
use raftwright_handlers::status::{Code, Status};
use raftwright_protocol::wire::Frame;
use raftwright_protocol::{Answer, Reason, Rejection, Reply, Request, Sections, UserId};

use crate::messages::{ConnectResponse, MemberStatusRequest, SendRequest, SendResponse};
use crate::services::{Call, encode};

/// Returns this member's peer address and the cluster ID.
pub(crate) async fn connect(call: &Call) -> Result<ConnectResponse, Status> {
    let status = call.etcd().own.status().await?;
    let cluster = status.cluster.ok_or_else(Status::starting)?;
    Ok(ConnectResponse { address: status.address, cluster: cluster.to_be_bytes().to_vec().into() })
}

/// Relays one request of the native protocol to the server, and returns the encoded reply.
pub(crate) async fn send(call: &Call, sent: SendRequest) -> Result<LazyMessage, Status> {
    let secret = sent.secret[..].try_into().map_err(Status::malformed)?;
    let Some(Frame::Request { request, .. }) = Frame::from_bytes(&sent.frame) else {
        return Err(Status::malformed("the frame is not a valid request"));
    };
    let describe = |answer: Option<&Answer>| {
        call.etcd().observers.describe_native(
            &mut call.lock_record(),
            call.user(),
            &request,
            answer,
        )
    };
    if !knows_users_for(call, &request).await {
        let answer = Rejection::not_applied(Reason::NoLeader).into();
        describe(Some(&answer));
        return Ok(response_with(answer));
    }
    // The user may have lost the role while this member caught up.
    call.etcd().check_administrator(call.node().user())?;
    // A new leader rejects every user except root until it has committed an entry. That may be
    // the very problem that the operator is investigating, so run diagnostic requests as root.
    let node =
        if is_diagnosis(&request) { call.node().as_user(UserId::ROOT) } else { call.writer() };
    describe(None);
    let reply = node.relay(u128::from_be_bytes(secret), request.clone()).await?;
    describe(Some(&reply.answer));
    Ok(encode(&SendResponse { frame: Frame::Reply { id: 0, reply }.to_bytes() }))
}

/// Returns `true` if this member's copy of the users is recent enough to authorize `request`.
async fn knows_users_for(call: &Call, request: &Request) -> bool {
    match request {
        // An operator needs these requests while there is no leader, and they reveal no keys.
        Request::AcceptLoss => true,
        _ if is_diagnosis(request) => true,
        // A member that has lost its files never has a leader again, and its state must be saved.
        Request::Snapshot if has_lost_files(call).await => true,
        // Reads have the same requirement as a `Range` call.
        Request::Read { .. } => call.etcd().wait_for_users().await,
        // These requests never reach the leader, so this member has to authorize them itself.
        // If it is partitioned, it may still list an administrator who has since been removed.
        _ if request.rules().is_local => {
            call.etcd().wait_for_users().await && call.etcd().has_latest_users().await
        }
        // The leader authorizes all other requests. If there is no leader, relaying the request
        // reports that.
        _ => !call.etcd().is_serving() || call.etcd().wait_for_users().await,
    }
}

async fn has_lost_files(call: &Call) -> bool {
    call.etcd().own.status().await.is_ok_and(|status| status.lost_files.is_some())
}

/// Fetches another server's status on behalf of the caller.
///
/// This is for servers that cannot authenticate the caller themselves, such as a server that is
/// new or has corrupt data.
pub(crate) async fn member_status(
    call: &Call,
    request: MemberStatusRequest,
) -> Result<LazyMessage, Status> {
    // This member contacts the other server with its own credentials, not the caller's. That is
    // safe only while this member still receives changes to the users and roles, because it
    // relies on them to authorize the caller.
    if call.etcd().own.status().await?.is_out_of_service() {
        return Err(Status::starting());
    }
    let address = request.address.parse().map_err(Status::malformed)?;
    let unavailable = |why| Status::with_text(Code::Unavailable, why);
    let client = (call.etcd().connect)(address).map_err(|error| unavailable(error.to_string()))?;
    let report = client.report(Sections::STATUS).await.map_err(|error| unavailable(error.what))?;
    Ok(response_with(Answer::Report(Box::new(report))))
}

/// Returns `true` if `request` asks for a status or diagnosis report.
const fn is_diagnosis(request: &Request) -> bool {
    matches!(request, Request::Report(Sections::STATUS | Sections::DIAGNOSIS))
}

/// Wraps a locally produced answer in a reply frame.
fn response_with(answer: Answer) -> LazyMessage {
    let reply = Reply { answer, forwarded_to: None };
    encode(&SendResponse { frame: Frame::Reply { id: 0, reply }.to_bytes() })
}
