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
    every voter and start this server on its data directory, or start etcd here again to give up. If a \
    voter is permanently lost, start etcd again on the others, and remove it first: etcdctl member \
    remove";

/// How a member that took no part in the import joins the new cluster.
const JOIN_ADVICE: &str = "stop this server, move member/ out of its data directory, run etcdctl \
    member add unless that cluster lists this member, and start it with --initial-cluster-state \
    existing and an --initial-cluster that lists all members";

/// Logs which members the import is waiting for, without repeating the message in every round.
#[derive(Default)]
pub(super) struct WaitLog {
    /// The message from the last round.
    text: String,
    /// When `text` last changed, or `None` if it has already been logged.
    since: Option<Instant>,
}

impl WaitLog {
    pub(super) fn text(&self) -> &str {
        &self.text
    }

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
        return format!(
            "the import is waiting, because {address} already belongs to a cluster that was created \
             without this member, and may lack this member's writes. If that server was restored, \
             restore the same snapshot here. If it was started on the wrong data, stop it, and \
             correct its data directory or remove it from etcd. To join its cluster and get the data \
             from there, {JOIN_ADVICE}"
        );
    }
    if missing.is_empty() {
        return format!(
            "the import leaves out this member, because it is a learner or was removed. etcd's files \
             are unchanged. To join the new cluster once it serves, {JOIN_ADVICE}"
        );
    }

    let members = missing.iter().map(|(id, member)| {
        let describe =
            |address: &String| format!(" at {address}: {}", describe_answer(own, address, answers));
        let reasons: Vec<_> = member.addresses.iter().map(describe).collect();
        format!("etcd member {id:x}{}", reasons.join(","))
    });
    let advice = match own.stage {
        Stage::Moved(_) => {
            "The members have agreed on the import, so restart the missing server. If it is \
             permanently lost and etcd has not run since, stop all other servers and start one of them \
             with --force-new-cluster; they all have the same data"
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
            format!(
                "it cannot be reached at {address}, which is its address in its own files; if it has \
                 moved, run etcdctl member update, and let it catch up in etcd"
            )
        }
        Some(Answer::Importing(_)) => "it is not ready yet; see its log".into(),
        Some(Answer::Node(_)) => "it was started without etcd's data".into(),
        Some(Answer::Other(why) | Answer::Silent(why)) => why.clone(),
        None => "it has not been contacted yet".into(),
    }
}
