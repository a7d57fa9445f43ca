//! Describes the clusters of a split brain side by side, so that the operator can choose one.
//!
//! ```text
//! cluster 5f0c...: revision 100000352, members 10.0.0.1:2380 (leader) and 10.0.0.4:2380
//!   to keep it, stop 10.0.0.2:2380 and 10.0.0.3:2380, and keep the data there, ...
//! cluster 91aa...: revision 55, members 10.0.0.1:2380, 10.0.0.2:2380 (leader) and 10.0.0.3:2380
//!   to keep it, stop 10.0.0.1:2380 and 10.0.0.4:2380, and keep the data there, ...
//! ```
//!
//! The revisions do not say which cluster is newer, because a restore adds to the revision.

use std::collections::{BTreeMap, BTreeSet};

use raftwright_protocol::{Address, NodeStatus, Sections, join_words};

use super::evidence::{Evidence, Statement, Subject};
use crate::client::ClientConfig;
use crate::commands::status::survey::{SurveyedServer, ask_servers};
use crate::errors::Problem;

/// Queries the servers of the related clusters that share an address with the surveyed ones.
pub(super) fn survey_rivals(
    config: &ClientConfig,
    surveyed: &[SurveyedServer],
) -> Result<Vec<SurveyedServer>, Problem> {
    let mut rivals: Vec<SurveyedServer> = Vec::new();
    // The first round finds one member of each cluster, and the second finds its other members.
    for _ in 0..2 {
        let seen = || surveyed.iter().chain(&rivals);
        let statuses = || seen().filter_map(SurveyedServer::status);
        let callers = statuses().flat_map(|it| &it.claims).filter(|it| it.is_related);
        if callers.clone().next().is_none() {
            break;
        }
        let members = statuses().flat_map(|status| &status.members).map(|it| &it.address);
        let names: BTreeSet<&String> = callers.map(|claim| &claim.by).chain(members).collect();
        // Of a server with another secret, only the IP address is known.
        let addresses = names.into_iter().filter_map(|name| name.parse::<Address>().ok());
        let new = addresses.filter(|it| !seen().any(|seen| seen.address.is_same_address(it)));
        let answers = ask_servers(config, &new.collect::<Vec<_>>(), Sections::STATUS)?;
        rivals.extend(answers);
    }
    Ok(rivals)
}

/// Returns a note about each cluster of a split brain, or nothing if there is none.
pub(super) fn compare_clusters<'a>(
    seen: impl Iterator<Item = &'a SurveyedServer>,
) -> Vec<Statement> {
    let statuses: Vec<&NodeStatus> = seen.filter_map(SurveyedServer::status).collect();
    // The servers that are known to run in each cluster.
    let mut running: BTreeMap<u128, BTreeSet<&str>> = BTreeMap::new();
    for status in &statuses {
        for claim in status.claims.iter().filter(|claim| claim.is_related) {
            running.entry(claim.cluster).or_default().insert(&claim.by);
            if let Some(own) = status.cluster {
                running.entry(own).or_default();
            }
        }
    }
    for status in &statuses {
        // A claim may be from a server that has since been restored.
        running.values_mut().for_each(|servers| _ = servers.remove(&*status.address));
    }
    for status in statuses.iter().filter(|status| !status.address.is_empty()) {
        if let Some(servers) = status.cluster.and_then(|cluster| running.get_mut(&cluster)) {
            servers.insert(&status.address);
        }
    }

    running.retain(|_, servers| !servers.is_empty());
    if running.len() < 2 {
        return Vec::new();
    }

    let mut notes = Vec::new();
    for (cluster, own) in &running {
        let (ours, theirs): (Vec<&NodeStatus>, Vec<&NodeStatus>) =
            statuses.iter().partition(|status| status.cluster == Some(*cluster));
        // A member that does not respond may be running too, unless this cluster has its address.
        let theirs =
            theirs.iter().filter(|it| it.cluster.is_some_and(|it| running.contains_key(&it)));
        let listed = theirs.flat_map(|status| &status.members).map(|member| &*member.address);
        let others = running.values().flatten().copied().chain(listed);
        let others: BTreeSet<&str> = others.filter(|address| !own.contains(address)).collect();
        let keep = format!(
            "to keep it, stop {}, and keep the data there, which may have the only copy of some writes",
            join_words(&Vec::from_iter(others))
        );
        let newest =
            ours.iter().max_by_key(|status| (status.leader.is_some(), status.applied_index));
        let about = match newest {
            Some(status) => describe(status),
            None => format!("no status from {}", join_words(&Vec::from_iter(own.iter().copied()))),
        };
        let note = Statement::note(Subject::Leader, format!("cluster {cluster:032x}: {about}"));
        notes.push(note.with_evidence(vec![Evidence::current("", keep)]));
    }
    notes
}

fn describe(status: &NodeStatus) -> String {
    let leader = status.leader.as_ref().map(|(id, _)| *id);
    let mut members = Vec::new();
    for member in &status.members {
        let role = if member.id == leader { " (leader)" } else { "" };
        members.push(format!("{}{role}", member.address));
    }
    let members = join_words(&Vec::from_iter(members.iter().map(String::as_str)));
    let state = if leader.is_some() { "" } else { ", no leader" };
    match status.revision {
        // Only the built-in state machine has revisions.
        0 => format!("unknown revision{state}, members {members}"),
        revision => format!("revision {revision}{state}, members {members}"),
    }
}
