//! Creation of a cluster of one member, on the request of an operator.

use raftwright_protocol::bootstrap::{Formed, InitialMember};
use raftwright_protocol::{Answer, InitObstacle, MembershipState, Reason, Refusal};

use super::{End, Joining};
use crate::replica::Origin;
use crate::server::bootstrap::cluster_id;

impl Joining {
    /// Returns `true` if this server has no cluster, and creates one on request.
    pub(super) fn awaits_init(&self) -> bool {
        self.membership_state == MembershipState::New
            && self.settings.needs_init()
            && self.end.is_none()
    }

    /// Handles a request to create a cluster. [`Self::continue_init`] answers it, unless it is
    /// refused at once.
    pub(super) fn handle_init(&mut self, origin: Origin) {
        let has_cluster =
            self.membership_state != MembershipState::New || self.end == Some(End::Member);
        let reason = if !origin.user.is_root() {
            Reason::Denied { what: "only root may create a cluster".into() }
        } else if has_cluster {
            Reason::CannotInit(InitObstacle::HasCluster)
        } else if !self.settings.needs_init() {
            Reason::CannotInit(InitObstacle::Joining)
        } else if self.end.is_some() {
            Reason::ShuttingDown
        } else if self.init.is_some() {
            Reason::Busy { what: "another request creates the cluster".into() }
        } else {
            return self.init = Some(origin);
        };
        self.answer(origin, Refusal::not_applied(reason).into());
    }

    /// Creates the requested cluster, unless another one claims this server's address. A server
    /// that has just started first gives the members of such a cluster time to dial it.
    pub(super) fn continue_init(&mut self) {
        let claim = self.claims.iter().next().map(|claim| claim.by.clone());
        if let Some(by) = claim {
            return self.refuse_waiting_init(InitObstacle::Claimed { by });
        }
        let is_due = self.claims_due.is_none() && self.awaits_init();
        let Some(origin) = self.init.take_if(|_| is_due) else { return };
        let (address, incarnation) = (self.own.address.clone(), self.own.incarnation);
        let initial_members = vec![InitialMember { address, incarnation }];
        let cluster = cluster_id(&initial_members);
        self.join_formed_cluster(Formed { cluster, initial_members });
        self.answer(origin, Answer::Initialized { cluster });
    }

    /// Refuses the request to create a cluster, if one waits.
    pub(super) fn refuse_waiting_init(&mut self, obstacle: InitObstacle) {
        if let Some(origin) = self.init.take() {
            self.answer(origin, Refusal::not_applied(Reason::CannotInit(obstacle)).into());
        }
    }
}
