//! Lets an administrator authenticate on a member that has lost quorum, in order to diagnose the
//! cluster or to take a snapshot of that member.
//!
//! Such a member may have missed a password change, and so accept an old password. The resulting
//! token is bound to the old password hash (or, for a JWT, to the old auth revision), so every
//! member that has applied the change rejects the token.

use raftwright_handlers::Backend;
use raftwright_handlers::status::Status;
use raftwright_protocol::MembershipState;
use raftwright_store::Store;

use super::{not_enabled, wrong_password};
use crate::messages::{AuthPasswordRequest, AuthenticateResponse};
use crate::services::Call;

impl Call {
    /// Issues a token if there is no quorum and this member's copy of the users confirms an
    /// administrator's password.
    ///
    /// Returns `None` in all other cases, including a wrong password. The caller then authenticates
    /// the normal way, because even a rejection has to be based on the latest users. Only a
    /// diagnosis is rejected here, because it cannot wait for a quorum.
    pub(super) async fn log_in_without_quorum(
        &self,
        AuthPasswordRequest { name, password, .. }: &AuthPasswordRequest,
    ) -> Result<Option<AuthenticateResponse>, Status> {
        let etcd = self.etcd();
        let is_diagnosis = self.connection.credentials.is_diagnosis;
        if etcd.is_serving() {
            return Ok(None);
        }
        if !etcd.requires_logins() {
            return if is_diagnosis { Err(not_enabled()) } else { Ok(None) };
        }
        let users = self.users();
        let user = users.whole_view().users.get(name);
        let permission = user.map(|user| etcd.check_administrator(user.id(name)));
        let is_right = async {
            if !is_diagnosis && permission != Some(Ok(())) {
                return Ok(false);
            }
            let hash = user.map(|user| user.password_hash.as_str());
            etcd.passwords.verify(self.caller().address, name, hash, password).await
        };
        // If this member has not reached a quorum since startup, the connection has already waited
        // for one, so do not wait again.
        let lacks_quorum = async { !etcd.handlers.is_current() || etcd.lacks_quorum().await };
        // Run both checks concurrently, because `etcdctl` allows only 2 s for authentication.
        let (lacks_quorum, is_right) = tokio::join!(lacks_quorum, is_right);
        if !lacks_quorum {
            return Ok(None);
        }
        if !is_right? {
            let advice = "this member has no quorum, so it may have missed a new password";
            return if is_diagnosis { Err(wrong_password(advice)) } else { Ok(None) };
        }
        permission.transpose()?;
        // A member that does not report its status may still be the only survivor.
        let status = etcd.own_status().await.ok();
        let state = status.as_ref().map(|status| status.membership_state);
        // A member that is just joining or leaving must not issue a token that only it accepts,
        // because the client would take it to the other members.
        if etcd.is_serving() || matches!(state, Some(MembershipState::Removed { .. })) {
            return Ok(None);
        }
        // A restored member serves no reads before its first leader, but has a status.
        let revision = match status {
            Some(status) => status.revision,
            None => self.read_own(Store::revision).await?,
        };
        let header = self.header(revision).await?;
        let token = etcd.issue_jwt(&users, name).await?;
        let token = token.or_else(|| etcd.issue_local_token(users.whole_view(), name));
        Ok(token.map(|token| AuthenticateResponse { header, token }))
    }
}
