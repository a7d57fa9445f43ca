//! The facts about an object that decide whether, and in which order, it can be restored.

use std::collections::BTreeSet;

use crate::escape::escape_bytes;
use crate::tree::Node;

/// A summary of a Kubernetes object.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Object {
    /// The kind, such as `Deployment`. A custom resource may have the name of a built-in kind.
    pub kind: String,
    /// The UID, or an empty string if the object has none.
    pub uid: String,
    /// The UIDs of the owners. The garbage collector deletes an object whose owners are all missing.
    pub owners: Vec<String>,
    /// `true` if the object has a `deletionTimestamp`.
    pub is_terminating: bool,
    /// What a Service holds exclusively in the cluster, such as `cluster IP 10.96.0.5` and
    /// `node port 30080`.
    pub claims: Vec<String>,
    /// The PersistentVolume to which a PersistentVolumeClaim is bound.
    pub volume: Option<String>,
}

impl Object {
    /// Decodes an object from protobuf or JSON. Returns `None` for any other value, such as one that
    /// is encrypted at rest. All strings are safe to print.
    pub fn decode(value: &[u8]) -> Option<Self> {
        let root = super::decode(value)?;
        let kind = root.string("kind")?;
        let mut object = Self { kind: printable(kind), ..Self::default() };
        if let Some(metadata) = root.get("metadata") {
            object.uid = printable(metadata.string("uid").unwrap_or_default());
            let owners = metadata.items("ownerReferences").iter();
            object.owners = owners.filter_map(|owner| owner.string("uid")).map(printable).collect();
            object.is_terminating = metadata.string("deletionTimestamp").is_some();
        }
        match (root.string("apiVersion"), kind, root.get("spec")) {
            (Some("v1"), "Service", Some(spec)) => object.claims = claims_of_service(spec),
            (Some("v1"), "PersistentVolumeClaim", Some(spec)) => {
                object.volume = spec.string("volumeName").map(printable);
            }
            _ => {}
        }
        Some(object)
    }
}

fn claims_of_service(spec: &Node<'_>) -> Vec<String> {
    // `clusterIPs` repeats `clusterIP`, and TCP and UDP may share a node port.
    let mut claims = BTreeSet::new();
    for address in spec.items("clusterIPs").iter().chain(spec.get("clusterIP")) {
        if let Node::String(address) = address
            && !matches!(&**address, "" | "None")
        {
            claims.insert(format!("cluster IP {}", printable(address)));
        }
    }
    let ports = spec.items("ports").iter().filter_map(|port| port.get("nodePort"));
    for port in ports.chain(spec.get("healthCheckNodePort")) {
        if let Node::Literal(port) = port
            && !matches!(&**port, "0" | "null")
        {
            claims.insert(format!("node port {port}"));
        }
    }
    claims.into_iter().collect()
}

fn printable(text: &str) -> String {
    escape_bytes(text.as_bytes())
}
