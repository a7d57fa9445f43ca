//! Orders objects for a restore into a running cluster.
//!
//! Controllers react to each object as it appears. The garbage collector deletes an object whose
//! owner is missing, and a pod cannot start without its service account, secrets and volumes. The
//! Namespace comes last, because the API server refuses to create objects in a missing namespace,
//! which keeps controllers from creating duplicates of objects that are not restored yet.

use std::collections::HashMap;

use super::Object;
use super::keys::split_resource;

/// Returns the indexes of all objects in the order in which to restore them.
///
/// Each item is a key and its object, or `None` if the value cannot be decoded. Owners come before
/// the objects that they own, except that a cycle is broken at some point and that Namespaces are
/// always last. Apart from that, the keys alone determine the order.
pub fn restore_order(objects: &[(&[u8], Option<&Object>)], prefix: &[u8]) -> Vec<usize> {
    let mut stages: Vec<_> = objects.iter().map(|(key, _)| Stage::of(prefix, key)).collect();
    let mut by_uid = HashMap::new();
    for (index, (_, object)) in objects.iter().enumerate() {
        if let Some(object) = object
            && stages[index] != Stage::Namespace
        {
            by_uid.insert(object.uid.as_str(), index);
        }
    }
    let owners_of = |index: usize| {
        let uids = objects[index].1.into_iter().flat_map(|object| &object.owners);
        uids.filter_map(|uid| by_uid.get(uid.as_str()).copied())
    };

    // A depth-first search finishes an object after its owners. It has its own stack, because a
    // chain of owners can be arbitrarily long.
    let mut by_stage = vec![Vec::new(); Stage::Namespace as usize + 1];
    let mut is_visited = vec![false; objects.len()];
    let mut stack = Vec::new();
    for start in 0..objects.len() {
        if !is_visited[start] {
            is_visited[start] = true;
            stack.push((start, owners_of(start)));
        }
        while let Some((index, owners)) = stack.last_mut() {
            let index = *index;
            if let Some(owner) = owners.find(|&owner| !is_visited[owner]) {
                is_visited[owner] = true;
                stack.push((owner, owners_of(owner)));
                continue;
            }
            // An object is postponed to the stage of its latest owner.
            stages[index] = owners_of(index).map(|it| stages[it]).fold(stages[index], Stage::max);
            by_stage[stages[index] as usize].push(index);
            stack.pop();
        }
    }
    by_stage.concat()
}

/// The groups of resources, in the order in which they are restored.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    /// What pods need, and the policies that restrict them.
    Prerequisite,
    /// Custom resources, which often own workloads, and all resources that are not listed.
    Other,
    Workload,
    /// What a workload owns in order to create pods.
    PodController,
    Pod,
    /// What refers to pods.
    Endpoint,
    Namespace,
}

impl Stage {
    fn of(prefix: &[u8], key: &[u8]) -> Self {
        let Some((resource, _)) = split_resource(prefix, key) else { return Self::Other };
        match resource {
            b"serviceaccounts"
            | b"secrets"
            | b"configmaps"
            | b"persistentvolumes"
            | b"persistentvolumeclaims"
            | b"resourceclaims"
            | b"resourceclaimtemplates"
            | b"roles"
            | b"rolebindings"
            | b"clusterroles"
            | b"clusterrolebindings"
            | b"limitranges"
            | b"resourcequotas"
            | b"networkpolicies"
            | b"services/specs"
            | b"storageclasses"
            | b"priorityclasses"
            | b"runtimeclasses"
            | b"apiextensions.k8s.io/customresourcedefinitions" => Self::Prerequisite,
            b"deployments" | b"statefulsets" | b"daemonsets" | b"cronjobs" => Self::Workload,
            // ReplicationControllers are stored as `controllers`.
            b"replicasets" | b"jobs" | b"controllers" | b"controllerrevisions" => {
                Self::PodController
            }
            b"pods" => Self::Pod,
            b"services/endpoints" | b"endpointslices" => Self::Endpoint,
            b"namespaces" => Self::Namespace,
            _ => Self::Other,
        }
    }
}
