//! Tells the operator what an import is waiting for.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use tracing::warn;

use super::meeting::Answer;
use crate::import::{Listed, Stage, Status};

/// How long the reason for waiting must stay the same before it is logged.
const LOG_DELAY: Duration = Duration::from_millis(500);

/// Advice for an operator whose import is waiting for other members.
const MIGRATION_ADVICE: &str = "etcd's files are unchanged, and no clients are served. Stop etcd on \
    the other members and start this server on their data directories; a majority of the members is \
    enough. Only if a majority is permanently lost or has never started, start one member with \
    --force-new-cluster. To migrate while etcd is serving instead, restart etcd here, set up a \
    standby, and run raft standby cutover";

/// Logs which members the import is waiting for, without repeating the message in every round.
#[derive(Default)]
pub(super) struct WaitLog {
    /// The message from the last round.
    text: String,
    /// When `text` last changed, or `None` if it has already been logged.
    since: Option<Instant>,
}

impl WaitLog {
    pub(super) fn report(
        &mut self,
        own: &Status,
        missing: &BTreeMap<u64, Listed>,
        answers: &BTreeMap<String, Answer>,
    ) {
        let text = describe_wait(own, missing, answers);
        if text != self.text {
            *self = Self { text, since: Some(Instant::now()) };
        } else if self.since.take_if(|since| since.elapsed() >= LOG_DELAY).is_some() {
            warn!(target: "raft", "{text}");
        }
    }
}

fn describe_wait(
    own: &Status,
    missing: &BTreeMap<u64, Listed>,
    answers: &BTreeMap<String, Answer>,
) -> String {
    if let Some((address, _)) = answers.iter().find(|(_, answer)| answer.has_cluster()) {
        let listed = own.offer.members.get(&own.offer.member).map(|it| &it.addresses);
        if let Some(listed) = listed.filter(|listed| !listed.contains(&own.offer.address)) {
            return format!(
                "the import is waiting, because etcd lists this member at {}, but its address is {}; \
                 correct --initial-advertise-peer-urls. etcd's files are unchanged",
                listed.join(" and "),
                own.offer.address
            );
        }
        return format!(
            "the import is waiting, because {address} already belongs to a cluster that does not \
             expect this member. etcd's files are unchanged. To join that cluster with its data, add \
             {} there: etcdctl member add. If that server was started without etcd's data by \
             mistake, stop it and correct its data directory",
            own.offer.address
        );
    }
    if missing.is_empty() {
        return "the import is waiting for the other members to create the new cluster; this member \
                joins it afterward"
            .into();
    }

    let members = missing.iter().map(|(id, member)| {
        let describe =
            |address: &String| format!(" at {address}: {}", describe_answer(own, address, answers));
        let reasons: Vec<_> = member.addresses.iter().map(describe).collect();
        format!("etcd member {id:x}{}", reasons.join(","))
    });
    let has_run = |it: &Answer| matches!(it, Answer::Importing(other) if !other.offer.is_restored);
    let advice = match own.stage {
        Stage::Moved(_) => {
            "The members have agreed on the import, so restart the missing server. If it is \
             permanently lost and etcd has not run since, stop all other servers and start one of them \
             with --force-new-cluster"
        }
        _ if own.offer.is_restored && answers.values().any(has_run) => {
            "This member was restored from a snapshot, but etcd has run on others. If that was \
             after the restore, start this server on a majority of them, and this member joins \
             later. Otherwise, restore the same snapshot there"
        }
        _ if own.offer.is_restored => {
            "Restore the same snapshot on all members, and start this server on each"
        }
        _ => MIGRATION_ADVICE,
    };
    format!("the import is waiting for {}. {advice}", Vec::from_iter(members).join("; and for "))
}

fn describe_answer(own: &Status, address: &str, answers: &BTreeMap<String, Answer>) -> String {
    match answers.get(address) {
        Some(Answer::Importing(other)) if other.offer.cluster != own.offer.cluster => {
            "its data belongs to a different etcd cluster".into()
        }
        Some(Answer::Importing(other))
            if !matches!(answers.get(&other.offer.address), Some(Answer::Importing(_))) =>
        {
            let address = &other.offer.address;
            format!("it cannot be reached at {address}; correct its --initial-advertise-peer-urls")
        }
        Some(Answer::Importing(other)) if other.offer.is_restored && !own.offer.is_restored => {
            "it was restored from a snapshot, and this member was not".into()
        }
        Some(Answer::Importing(other)) if !other.reaches.contains(&own.offer.member) => {
            "it cannot connect to this member".into()
        }
        Some(Answer::Importing(_)) => "it is not ready yet".into(),
        Some(Answer::Node(_)) => "it was started without etcd's data".into(),
        Some(Answer::Other(why) | Answer::Silent(why)) => why.clone(),
        None => "it has not been contacted yet".into(),
    }
}
