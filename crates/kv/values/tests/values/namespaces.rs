//! Selecting and ordering the objects of a namespace.

use raftwright_values::kubernetes::{Object, is_in_namespace, namespace_key, restore_order};

const PREFIX: &[u8] = b"/registry/";

#[test]
fn a_namespace_has_exactly_its_objects() {
    let namespaces = ["shop", "shop2", "jobs", "services", "specs", "ingress", "apiservices"];
    let namespaced =
        ["pods", "jobs", "ingress", "services/specs", "services/endpoints", "example.com/jobs"];
    let cluster_scoped = [
        "minions",
        "clusterroles",
        "example.com/specs",
        "apiregistration.k8s.io/apiservices",
        "apiextensions.k8s.io/customresourcedefinitions",
    ];
    for selected in namespaces {
        let is_selected = |key: String| is_in_namespace(PREFIX, selected, key.as_bytes());
        for name in namespaces {
            assert_eq!(is_selected(format!("/registry/namespaces/{name}")), name == selected);
            assert!(!is_selected(format!("/other/pods/{selected}/{name}")));
            for resource in cluster_scoped {
                assert!(!is_selected(format!("/registry/{resource}/{name}")), "{resource}/{name}");
            }
            for resource in namespaced {
                for namespace in namespaces {
                    let key = format!("/registry/{resource}/{namespace}/{name}");
                    assert_eq!(is_selected(key.clone()), namespace == selected, "{key}");
                }
            }
        }
    }
    assert_eq!(namespace_key(PREFIX, "shop"), b"/registry/namespaces/shop");
}

/// Orders objects that are given as their resource, which is also their UID, and their owners.
fn ordered<'a>(resources: &[(&'a str, &[&str])], is_encrypted: bool) -> Vec<&'a str> {
    let stored: Vec<_> = resources
        .iter()
        .map(|(resource, owners)| {
            let owners = owners.iter().map(ToString::to_string).collect();
            let object = Object { uid: resource.to_string(), owners, ..Object::default() };
            (format!("/registry/{resource}/shop"), object)
        })
        .collect();
    let objects: Vec<_> =
        stored.iter().map(|(key, it)| (key.as_bytes(), (!is_encrypted).then_some(it))).collect();
    restore_order(&objects, PREFIX).into_iter().map(|index| resources[index].0).collect()
}

#[test]
fn owners_and_prerequisites_come_first_and_the_namespace_last() {
    let resources: [(&str, &[&str]); 7] = [
        ("configmaps", &["pods"]),
        ("deployments", &["x.io/apps"]),
        ("namespaces", &[]),
        ("pods", &["replicasets"]),
        ("replicasets", &["deployments", "missing"]),
        ("secrets", &["namespaces"]),
        ("x.io/apps", &[]),
    ];
    assert_eq!(
        ordered(&resources, false).join(" "),
        "secrets x.io/apps deployments replicasets pods configmaps namespaces"
    );
    assert_eq!(
        ordered(&resources, true).join(" "),
        "configmaps secrets x.io/apps deployments replicasets pods namespaces"
    );
}

#[test]
fn a_long_cycle_of_owners_is_broken_once() {
    const COUNT: usize = 50_000;
    let object = |index: usize| Object {
        uid: index.to_string(),
        owners: vec![((index + 1) % COUNT).to_string()],
        ..Object::default()
    };
    let chain: Vec<_> = (0..COUNT).map(object).collect();
    let objects: Vec<_> = chain.iter().map(|it| (&b"/registry/pods/a/b"[..], Some(it))).collect();
    assert!(restore_order(&objects, PREFIX).into_iter().eq((0..COUNT).rev()));
}
