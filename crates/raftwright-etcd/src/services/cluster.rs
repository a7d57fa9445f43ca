//! The service Cluster: the list of members, and its changes.

use std::sync::PoisonError;
use std::time::Duration;

use raftwright::users::AdminCommand;
use raftwright::{ClientError, new_secret_advice};
use raftwright_protocol::{
    Address, Changed, KnownMember, MemberChange, MemberName, NodeStatus, Outcome, Reason,
};
use tokio::time::timeout;

use crate::messages::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse,
};
use crate::services::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status, precondition};

/// Time that a new member has to get its vote before the call returns. With much data it takes longer,
/// and continues without the call.
const VOTE_TIMEOUT: Duration = Duration::from_secs(3);

/// Time for another member to tell its HTTP address.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(1);

/// Name and client URL of a member. Each member knows only its own.
#[derive(Clone, Debug, Default)]
pub(crate) struct Description {
    name: String,
    client_url: Option<String>,
}

/// A member, an invited server, or a member whose invitation has not ended yet.
struct Server {
    address: String,
    member: Option<KnownMember>,
    /// `None` without an invitation.
    invited_as_learner: Option<bool>,
}

fn invalid_urls() -> Status {
    Status::new(Code::InvalidArgument, "given member URLs are invalid")
        .because("a member has one peer URL, http://HOST:PORT, which the other members can reach")
}

fn not_found() -> Status {
    Status::new(Code::NotFound, "member not found")
        .because("no member has this id; see: etcdctl member list")
}

/// Converts the error of a membership change.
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

fn name_of(member: &KnownMember) -> MemberName {
    member.id.map_or_else(|| MemberName::Address(member.address.clone()), MemberName::Id)
}

impl Etcd {
    /// Returns the status of the server at an address, if it answers.
    async fn status_at(&self, address: &str) -> Option<NodeStatus> {
        let client = (self.connect)(address.parse().ok()?).ok()?;
        timeout(MEMBER_TIMEOUT, client.status()).await.ok()?.ok()
    }

    /// Asks a member for its name and client URL. If it does not answer, its last answer counts.
    async fn describe(&self, own: &NodeStatus, member: &KnownMember) -> Member {
        let status = match own.address == member.address {
            true => Some(own.clone()),
            false => self.status_at(&member.address).await,
        };
        let id = member.id.map_or(0, |id| id.0);
        let mut known = self.descriptions.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(status) = status {
            let client_url = Some(status.stats.client_url).filter(|url| !url.is_empty());
            known.insert(id, Description { name: status.stats.name, client_url });
        }
        let Description { name, client_url } = known.get(&id).cloned().unwrap_or_default();
        Member {
            id,
            // Clients take a member without a name for one that has never started.
            name: if name.is_empty() { member.address.clone() } else { name },
            peer_ur_ls: vec![peer_url(&member.address)],
            client_ur_ls: client_url
                .iter()
                .flat_map(|urls| urls.split(','))
                .map(Into::into)
                .collect(),
            is_learner: !member.voter,
        }
    }

    pub(crate) async fn list_members(
        &self,
        request: MemberListRequest,
    ) -> Result<MemberListResponse, Status> {
        if request.linearizable {
            self.node.ready().await?;
        }
        Ok(MemberListResponse { header: self.header(0).await?, members: self.members().await? })
    }

    /// Returns the members that this one knows, and the invited servers.
    async fn members(&self) -> Result<Vec<Member>, Status> {
        // Each question needs a thread.
        let _turn = self.member_questions.acquire().await.map_err(|_| Status::timed_out())?;
        // An invitation ends after its server is a member. In this order, the server is in one of the two.
        let users = self.node.users();
        let own = self.node.status().await?;
        let asked = own.members.iter().map(|member| self.describe(&own, member));
        let mut members = futures_util::future::join_all(asked).await;
        for (address, is_learner) in &users.whole_view().invitations {
            let invited = invited_member(address, *is_learner);
            match members.iter_mut().find(|member| member.peer_ur_ls == invited.peer_ur_ls) {
                Some(member) => member.is_learner |= is_learner,
                None => members.push(invited),
            }
        }
        Ok(members)
    }

    /// Returns the members after a change. An error must not say that the change was not applied.
    async fn changed_members(&self) -> Result<Vec<Member>, Status> {
        self.node.ready().await.map_err(|_| Status::timed_out())?;
        self.members().await.map_err(|_| Status::timed_out())
    }

    /// Finds a member or an invited server by its id. The id of an invitation also names the member that has
    /// accepted it, because clients keep the id that they got when they added it.
    async fn find_server(&self, id: u64) -> Result<Server, Status> {
        self.node.ready().await?;
        let users = self.node.users();
        let invitations = &users.whole_view().invitations;
        let has_id = |member: &KnownMember| {
            member.id.is_some_and(|known| known.0 == id) || invitation_id(&member.address) == id
        };
        let member = self.node.status().await?.members.into_iter().find(has_id);
        let invited = || invitations.keys().find(|address| invitation_id(address) == id);
        let address = member.as_ref().map(|member| &member.address).or_else(invited).cloned();
        let address = address.ok_or_else(not_found)?;
        Ok(Server { invited_as_learner: invitations.get(&address).copied(), address, member })
    }

    /// Refuses the address of a member or of an invited server.
    async fn check_free(&self, address: &str) -> Result<(), Status> {
        self.node.ready().await?;
        let is_invited = self.node.users().whole_view().invitations.contains_key(address);
        let members = self.node.status().await?.members;
        match is_invited || members.iter().any(|member| member.address == address) {
            true => Err(precondition("Peer URLs already exists")),
            false => Ok(()),
        }
    }

    /// Begins or ends an invitation.
    async fn change_invitations(&self, command: AdminCommand) -> Result<(), Status> {
        let (changed, _) = self.node.administer(command).await?;
        changed.map_err(|text| Status::refusal(Code::FailedPrecondition, text))
    }

    /// Returns the address in a peer URL, written like the addresses of the members.
    async fn peer_address(&self, urls: &[String]) -> Result<Address, Status> {
        let [url] = urls else { return Err(invalid_urls()) };
        let address = url.strip_prefix("http://").or_else(|| url.strip_prefix("https://"));
        let address: Option<Address> = address.and_then(|address| address.parse().ok());
        let address = address.filter(|address| !address.is_hostless()).ok_or_else(invalid_urls)?;
        let is_hostless = self.node.status().await?.address.starts_with(':');
        match (is_hostless, address.is_loopback()) {
            (true, true) => Ok(Address::local(address.port())),
            (true, false) => Err(invalid_urls()),
            (false, _) => Ok(address),
        }
    }

    /// Changes the members, within the time limit of a request.
    async fn change_members(&self, change: MemberChange) -> Result<(), Status> {
        let changed = timeout(REQUEST_TIMEOUT, self.node.change_members(change)).await;
        changed.map_err(|_| Status::timed_out())?.map_err(change_error)?;
        Ok(())
    }

    /// Gives a server a vote, as soon as it has the log. Returns `false` if that takes longer than this
    /// call, but continues.
    async fn give_vote(&self, address: &str) -> Result<bool, Status> {
        let change = self.node.change_members(MemberChange::Add(address.to_owned()));
        match timeout(VOTE_TIMEOUT, change).await {
            Ok(Ok((Changed::Undone { .. }, _))) => Err(not_enough_started()),
            Ok(changed) => changed.map(|_| true).map_err(change_error),
            Err(_) => Ok(false),
        }
    }

    /// Adds a server that runs. Any other one is invited, and so is a learner: such a server adds itself.
    pub(crate) async fn add_member(
        &self,
        request: MemberAddRequest,
    ) -> Result<MemberAddResponse, Status> {
        let address = self.peer_address(&request.peer_ur_ls).await?.to_string();
        self.check_free(&address).await?;
        let (urls, is_learner) = ([peer_url(&address)], request.is_learner);
        if is_learner || self.status_at(&address).await.is_none() {
            self.change_invitations(AdminCommand::Invite { address, is_learner }).await?;
        } else {
            self.give_vote(&address).await?;
        }
        let members = self.changed_members().await?;
        let member = members.iter().find(|member| member.peer_ur_ls == urls).cloned();
        if member.is_none() {
            return Err(Status::timed_out());
        }
        Ok(MemberAddResponse { header: self.header(0).await?, member, members })
    }

    pub(crate) async fn remove_member(
        &self,
        request: MemberRemoveRequest,
    ) -> Result<MemberRemoveResponse, Status> {
        let server = self.find_server(request.id).await?;
        let id = server.member.as_ref().and_then(|member| member.id).map_or(request.id, |id| id.0);
        // Afterwards, this member may be the removed one.
        let mut members = self.members().await?;
        members.retain(|member| member.id != id);
        if server.invited_as_learner.is_some() {
            self.change_invitations(AdminCommand::EndInvitation(server.address)).await?;
        }
        if let Some(member) = &server.member {
            self.change_members(MemberChange::Remove(name_of(member))).await?;
            // The response has no place for advice.
            tracing::warn!(target: "raft", "{}", new_secret_advice(&member.address));
        }
        Ok(MemberRemoveResponse { header: self.header(0).await?, members })
    }

    pub(crate) async fn update_member(
        &self,
        request: MemberUpdateRequest,
    ) -> Result<MemberUpdateResponse, Status> {
        let server = self.find_server(request.id).await?;
        let address = self.peer_address(&request.peer_ur_ls).await?.to_string();
        if address != server.address {
            self.check_free(&address).await?;
            if let Some(member) = server.member.as_ref().map(name_of) {
                let address = address.clone();
                self.change_members(MemberChange::Update { member, address }).await?;
            }
            if let Some(is_learner) = server.invited_as_learner {
                self.change_invitations(AdminCommand::Invite { address, is_learner }).await?;
                self.change_invitations(AdminCommand::EndInvitation(server.address)).await?;
            }
        }
        let members = self.changed_members().await?;
        Ok(MemberUpdateResponse { header: self.header(0).await?, members })
    }

    pub(crate) async fn promote_member(
        &self,
        request: MemberPromoteRequest,
    ) -> Result<MemberPromoteResponse, Status> {
        let server = self.find_server(request.id).await?;
        let is_learner = server.member.is_some_and(|member| !member.voter);
        if !server.invited_as_learner.unwrap_or(is_learner) {
            return Err(precondition("can only promote a learner member"));
        }
        // An invitation ends when its server has caught up.
        if server.invited_as_learner.is_some() || !self.give_vote(&server.address).await? {
            let text = "can only promote a learner member which is in sync with leader";
            return Err(precondition(text));
        }
        let members = self.changed_members().await?;
        Ok(MemberPromoteResponse { header: self.header(0).await?, members })
    }
}

/// Returns the id that an invited server has until it is a member. The ids of members are much lower.
fn invitation_id(address: &str) -> u64 {
    (1 << 62) | u64::from(crc32c::crc32c(address.as_bytes()))
}

/// Returns an invited server as a member. As in etcd, it has no name and no client URL before it starts.
fn invited_member(address: &str, is_learner: bool) -> Member {
    let (id, peer_ur_ls) = (invitation_id(address), vec![peer_url(address)]);
    Member { id, peer_ur_ls, is_learner, ..Member::default() }
}

/// Returns the URL for the address of a member. A URL needs a host.
fn peer_url(address: &str) -> String {
    let host = if address.starts_with(':') { "127.0.0.1" } else { "" };
    format!("http://{host}{address}")
}
