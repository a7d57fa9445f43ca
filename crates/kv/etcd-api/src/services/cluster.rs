//! The Cluster service: lists, adds, removes, updates and promotes members.

use std::time::Duration;

use raftwright::internal::new_secret_advice;
use raftwright::{ClientError, PeerTrust};
use raftwright_handlers::status::{Code, Status, invalid, precondition};
use raftwright_handlers::{Backend, REQUEST_TIMEOUT};
use raftwright_protocol::wire::ADDRESS_BYTES_MAX;
use raftwright_protocol::{
    Address, Changed, KnownMember, MemberChange, MemberName, NodeId, NodeStatus, Outcome, Reason,
};
use tokio::time::timeout;

use crate::messages::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use crate::services::Call;
use crate::{MEMBER_CLIENT_URLS, MEMBER_NAME};

/// How long a call waits for a new member to catch up and become a voter. With a large data set
/// that takes longer, and the change then continues after the call has returned.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long `MemberAdd` waits for the new server to respond to a probe. Some clients allow only 1 s
/// for the whole call.
const PROBE_TIMEOUT: Duration = Duration::from_millis(500);

pub(crate) async fn list_members(
    call: &Call,
    request: MemberListRequest,
) -> Result<MemberListResponse, Status> {
    if request.linearizable {
        call.node().ready().await?;
    }
    Ok(MemberListResponse { header: call.header(0).await?, members: members(call).await? })
}

/// Adds a member.
///
/// A server that is already running is added as a voter. A learner, or a server that is not
/// running yet, is invited instead: it gets a member ID now, and joins when it connects to the
/// leader.
pub(crate) async fn add_member(
    call: &Call,
    request: MemberAddRequest,
) -> Result<MemberAddResponse, Status> {
    let server = peer_address(call, &request.peer_ur_ls).await?;
    let address = server.to_string();
    check_address_unused(call, &server, None).await?;

    let urls = peer_urls(call, &address);
    let is_learner = request.is_learner;
    if is_learner || !is_running(call, &server).await {
        change_members(call, MemberChange::Invite { address, is_learner }).await?;
    } else {
        add_voter(call, &address).await?;
    }

    let members = changed_members(call).await?;
    let member = members.iter().find(|member| member.peer_ur_ls == urls);
    let member = Some(member.ok_or_else(Status::timed_out)?.clone());
    Ok(MemberAddResponse { header: call.header(0).await?, member, members })
}

pub(crate) async fn remove_member(
    call: &Call,
    request: MemberRemoveRequest,
) -> Result<MemberRemoveResponse, Status> {
    let member = find_member(call, request.id).await?;
    // Build the member list before the change, because this member may be the one that is
    // removed.
    let mut members = members(call).await?;
    members.retain(|member| member.id != request.id);
    change_members(call, MemberChange::Remove(MemberName::Id(NodeId(request.id)))).await?;
    if !member.invited && matches!(call.node().peers(), PeerTrust::Secret) {
        // The response has no field for advice to the operator, so log it.
        tracing::warn!(target: "raft", "{}", new_secret_advice(&member.address));
    }
    let header = call.header(0).await?;
    if header.is_some_and(|header| header.member_id != request.id) {
        members = changed_members(call).await?;
    }
    Ok(MemberRemoveResponse { header, members })
}

pub(crate) async fn update_member(
    call: &Call,
    request: MemberUpdateRequest,
) -> Result<MemberUpdateResponse, Status> {
    let member = find_member(call, request.id).await?;
    let server = peer_address(call, &request.peer_ur_ls).await?;
    let address = server.to_string();
    if address != member.address {
        check_address_unused(call, &server, Some(&member)).await?;
        let member = MemberName::Id(NodeId(request.id));
        change_members(call, MemberChange::Update { member, address }).await?;
    }
    let members = changed_members(call).await?;
    Ok(MemberUpdateResponse { header: call.header(0).await?, members })
}

/// Promotes a learner to a voter, provided that it is up.
pub(crate) async fn promote_member(
    call: &Call,
    request: MemberPromoteRequest,
) -> Result<MemberPromoteResponse, Status> {
    let member = find_member(call, request.id).await?;
    if !member.stays_learner {
        return Err(precondition("can only promote a learner member"));
    }

    let view = call.node().members().await?;
    if !view.members.iter().any(|row| row.id.0 == request.id && row.up) {
        let text = "can only promote a learner member which is in sync with leader";
        return Err(precondition(text));
    }

    if !add_voter(call, &member.address).await? {
        return Err(Status::timed_out());
    }
    let members = changed_members(call).await?;
    Ok(MemberPromoteResponse { header: call.header(0).await?, members })
}

/// Converts a member's address to peer URLs. The scheme is `https` if this member requires peer
/// certificates.
fn peer_urls(call: &Call, address: &str) -> Vec<String> {
    let peers = call.node().peers();
    let is_https = matches!(peers, PeerTrust::Certificates(_)) && !peers.admits_everybody();
    // An address that is not valid has no URLs.
    address.parse::<Address>().map(|address| address.urls(is_https)).unwrap_or_default()
}

/// Returns `true` if a server responds at `address` within [`PROBE_TIMEOUT`].
async fn is_running(call: &Call, address: &Address) -> bool {
    let Ok(client) = (call.etcd().connect)(address.clone()) else { return false };
    matches!(timeout(PROBE_TIMEOUT, client.status()).await, Ok(Ok(_)))
}

/// Converts a member to etcd's `Member` message.
fn describe(call: &Call, member: &KnownMember) -> Member {
    // As in etcd, an empty name means that the member has not started yet. A running member
    // without a name is therefore listed under its address.
    let name = match member.data.get(MEMBER_NAME) {
        Some(name) if !name.is_empty() => name.clone(),
        _ if member.invited => String::new(),
        _ => member.address.clone(),
    };
    let urls = member.data.get(MEMBER_CLIENT_URLS).into_iter().flat_map(|urls| urls.split(','));
    Member {
        id: member.id.map_or(0, |id| id.0),
        name,
        peer_ur_ls: peer_urls(call, &member.address),
        client_ur_ls: urls.filter(|url| !url.is_empty()).map(Into::into).collect(),
        is_learner: member.stays_learner,
    }
}

/// Returns this member's local view of the member list.
async fn members(call: &Call) -> Result<Vec<Member>, Status> {
    let status = call.node().status().await?;
    if status.corruption.is_some() {
        // A member with corrupt files may have only an outdated member list, and no users.
        return Err(Status::starting());
    }
    Ok(status.members.iter().map(|member| describe(call, member)).collect())
}

/// Returns the member list after a successful change. Every error is reported as a timeout
/// (unknown outcome), because it must not suggest that the change was not applied.
async fn changed_members(call: &Call) -> Result<Vec<Member>, Status> {
    call.node().ready().await.map_err(|_| Status::timed_out())?;
    members(call).await.map_err(|_| Status::timed_out())
}

/// Looks up a member by ID, after catching up with the leader.
async fn find_member(call: &Call, id: u64) -> Result<KnownMember, Status> {
    call.writer().ready().await?;
    let mut members = call.node().status().await?.members.into_iter();
    members.find(|member| member.id.is_some_and(|known| known.0 == id)).ok_or_else(not_found)
}

/// Fails if `address` overlaps with the address of any member other than `owner`.
async fn check_address_unused(
    call: &Call,
    address: &Address,
    owner: Option<&KnownMember>,
) -> Result<(), Status> {
    call.writer().ready().await?;
    let members = call.node().status().await?.members;
    let others = members.iter().filter(|member| owner.is_none_or(|owner| owner.id != member.id));
    let mut taken = others.filter_map(|member| member.address.parse::<Address>().ok());
    if taken.any(|other| other.is_same_address(address)) {
        return Err(precondition("Peer URLs already exists"));
    }
    Ok(())
}

/// Converts one member's peer URLs to an address in the form that this cluster uses.
///
/// A cluster on a single machine may use addresses without a host, such as `:9990`. Such a
/// cluster accepts only loopback URLs.
async fn peer_address(call: &Call, urls: &[String]) -> Result<Address, Status> {
    let parsed = urls.iter().map(|url| Address::parse_url(url).map(|(address, _)| address));
    let parsed: Vec<Address> = parsed.collect::<Result<_, _>>().map_err(|_| invalid_urls())?;
    let address = Address::any_of(parsed).ok_or_else(invalid_urls)?;
    if address.to_string().len() > ADDRESS_BYTES_MAX {
        return Err(invalid_urls());
    }

    let is_hostless = call.node().status().await?.address.starts_with(':');
    match (is_hostless, address.is_loopback()) {
        (true, true) if urls.len() == 1 => Ok(Address::local(address.port())),
        (true, false) => Err(invalid_urls()),
        _ => Ok(address),
    }
}

/// Applies a membership change, waiting at most [`REQUEST_TIMEOUT`].
async fn change_members(call: &Call, change: MemberChange) -> Result<(), Status> {
    let changed = timeout(REQUEST_TIMEOUT, call.writer().change_members(change)).await;
    changed.map_err(|_| Status::timed_out())?.map_err(change_error)?;
    Ok(())
}

/// Makes a server a voter as soon as it has caught up with the log. Returns `false` if that
/// takes longer than [`VOTE_TIMEOUT`], in which case the change continues in the background.
async fn add_voter(call: &Call, address: &str) -> Result<bool, Status> {
    let change = call.writer().change_members(MemberChange::Add(address.to_owned()));
    match timeout(VOTE_TIMEOUT, change).await {
        Ok(Ok(Changed::Undone { .. })) => Err(not_enough_started()),
        Ok(Ok(_)) => Ok(true),
        Ok(Err(error)) => Err(change_error(error)),
        // The time is up, and the change continues.
        Err(_) => Ok(false),
    }
}

fn invalid_urls() -> Status {
    invalid("given member URLs are invalid").because(
        "peer URLs must have the form http[s]://HOST:PORT and be reachable from the other members",
    )
}

fn not_found() -> Status {
    Status::new(Code::NotFound, "member not found")
        .because("no member has this ID; see: etcdctl member list")
}

/// Maps a failed membership change to the closest etcd error.
fn change_error(error: ClientError) -> Status {
    let status = match error.reason {
        _ if error.outcome == Outcome::Unknown => return error.into(),
        Some(Reason::NotMember { .. }) => not_found(),
        Some(Reason::AddressTaken { .. } | Reason::HasData { .. }) => {
            precondition("Peer URLs already exists")
        }
        Some(Reason::HostlessCluster { .. }) => invalid_urls(),
        Some(Reason::Unreachable { .. } | Reason::NoNewQuorum { .. } | Reason::LastMember) => {
            not_enough_started()
        }
        Some(Reason::ChangeInProgress | Reason::LeaderNotReady) => {
            Status::new(Code::Unavailable, "unhealthy cluster")
        }
        _ => return error.into(),
    };
    status.because(format_args!("{error}; run: raft why"))
}

fn not_enough_started() -> Status {
    precondition("re-configuration failed due to not enough started members")
}

/// Returns `true` if this server is a learner that stays one until it is promoted. Returns `false`
/// for a server that is only catching up before it becomes a voter automatically.
pub(crate) fn is_learner(status: &NodeStatus) -> bool {
    status.members.iter().any(|member| member.id == status.id && member.stays_learner)
}
