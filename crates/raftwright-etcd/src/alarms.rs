//! The alarm `NOSPACE`, and `/health`, which reports it.
//!
//! There is an alarm while writes fail with "database space exceeded": a client has set it, the store of
//! the leader is full, or too many disks are. The leader decides about writes, so every member asks it for
//! the last two. They end by themselves when there is room again.

use std::collections::BTreeSet;
use std::time::Duration;

use raftwright_protocol::{Consistency, UserId};
use raftwright_store::{Command, Store};

use crate::messages::alarm_request::AlarmAction;
use crate::messages::{AlarmMember, AlarmRequest, AlarmResponse, AlarmType};
use crate::service::{Etcd, REQUEST_TIMEOUT};
use crate::status::{Code, Status};

/// Time for the leader to tell its alarms, in a call that must also work without a leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Options of `/health`, as in etcd.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct HealthQuery {
    /// `exclude=NOSPACE`: the alarm does not count.
    excludes_alarm: bool,
    /// `serializable=true`: this member needs no leader.
    is_serializable: bool,
}

impl HealthQuery {
    /// Reads the query of a URL. Unknown parameters are ignored.
    pub(crate) fn parse(query: &str) -> Self {
        let has = |wanted| query.split('&').any(|parameter| parameter == wanted);
        Self { excludes_alarm: has("exclude=NOSPACE"), is_serializable: has("serializable=true") }
    }
}

impl Etcd {
    /// Lists, sets or clears alarms. The response to a change has the alarm that it concerns.
    pub(crate) async fn alarm(&self, request: AlarmRequest) -> Result<AlarmResponse, Status> {
        if request.action() != AlarmAction::Get {
            self.check_administrator(self.node.user())?;
        }
        let read = |store: &Store| (store.revision(), store.alarms().collect::<BTreeSet<_>>());
        let (revision, mut members) = self.node.read(Consistency::Linearizable, read).await?;
        let member = request.member_id;
        members.extend(self.members_out_of_space(REQUEST_TIMEOUT).await?);
        match (request.action(), request.alarm()) {
            (AlarmAction::Get, AlarmType::None | AlarmType::Nospace) => {}
            (AlarmAction::Activate, AlarmType::Nospace) => {
                self.write(Command::SetAlarm { member, is_on: true }).await?;
                members = BTreeSet::from([member]);
            }
            (AlarmAction::Deactivate, AlarmType::Nospace) if members.contains(&member) => {
                self.write(Command::SetAlarm { member, is_on: false }).await?;
                members = BTreeSet::from([member]);
            }
            (AlarmAction::Activate, AlarmType::Corrupt) => {
                return Err(Status::refusal(
                    Code::Unimplemented,
                    "only the alarm NOSPACE can be set",
                ));
            }
            _ => members.clear(),
        }
        let alarm = |member_id| AlarmMember { member_id, alarm: AlarmType::Nospace.into() };
        let alarms = members.into_iter().map(alarm).collect();
        Ok(AlarmResponse { header: self.header(revision).await?, alarms })
    }

    /// Returns the members with an alarm. If no leader answers, these are only the ones that clients have set.
    pub(crate) async fn known_alarms(&self) -> Result<BTreeSet<u64>, Status> {
        let mut members = BTreeSet::new();
        if *self.has_leader.borrow() {
            // A client may have set or cleared an alarm through another member just now.
            let node = self.node.with_timeout(LEADER_TIMEOUT);
            let (_caught_up, full) =
                tokio::join!(node.ready(), self.members_out_of_space(LEADER_TIMEOUT));
            members.extend(full.unwrap_or_default());
        }
        self.node.read(Consistency::Local, |store| members.extend(store.alarms())).await?;
        Ok(members)
    }

    /// Returns `true` if the leader refuses writes for lack of space.
    pub(crate) async fn is_out_of_space(&self) -> Result<bool, Status> {
        Ok(!self.members_out_of_space(REQUEST_TIMEOUT).await?.is_empty())
    }

    /// Asks the leader because of which members it refuses writes.
    async fn members_out_of_space(&self, time_limit: Duration) -> Result<Vec<u64>, Status> {
        // `/health` needs no login.
        let view = self.node.as_user(UserId::ROOT).with_timeout(time_limit).members().await?;
        Ok(view.out_of_space.iter().map(|id| id.0).collect())
    }

    /// Checks the health of this member. The error is the reason, in the words of etcd.
    pub(crate) async fn health(&self, query: HealthQuery) -> Result<(), String> {
        let unreadable = |status: Status| format!("RANGE ERROR:{}", status.text);
        if !query.excludes_alarm && !self.known_alarms().await.map_err(unreadable)?.is_empty() {
            return Err("ALARM NOSPACE".into());
        }
        let status = self.node.as_user(UserId::ROOT).status().await;
        match status.map_err(|error| unreadable(error.into()))?.leader {
            // A restored member answers no read before the first leader, and must not be restarted for that.
            _ if query.is_serializable => Ok(()),
            None => Err("RAFT NO LEADER".into()),
            Some(_) => self.node.ready().await.map_err(|error| unreadable(error.into())),
        }
    }
}
