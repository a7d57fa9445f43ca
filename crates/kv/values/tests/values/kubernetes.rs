//! Decoding and comparing Kubernetes objects.

use raftwright_values::kubernetes::Object;
use raftwright_values::{Format, readable};

use crate::{custom_resource, diff, field, fixture, protobuf};

#[test]
fn a_deployment_looks_as_in_kubectl() {
    let shown = readable(&fixture("deployment-before.pb"));
    assert_eq!(shown.format, Format::Kubernetes);
    assert_eq!(shown.text + "\n", String::from_utf8(fixture("deployment-before.yaml")).unwrap());
}

#[test]
fn changed_fields_are_shown_with_their_paths() {
    assert_eq!(
        diff(fixture("deployment-before.pb"), fixture("deployment-after.pb")),
        [
            "- metadata.generation: 1",
            "+ metadata.generation: 2",
            "- spec.replicas: 3",
            "+ spec.replicas: 5",
            "+ spec.template.spec.containers[web].args[0]: --verbose",
            "- spec.template.spec.containers[web].image: nginx:1.27",
            "+ spec.template.spec.containers[web].image: nginx:1.28",
        ]
    );
}

#[test]
fn a_file_in_a_config_map_is_compared_by_lines() {
    assert_eq!(
        diff(fixture("configmap-before.pb"), fixture("configmap-after.pb")),
        [
            "  data.app.conf: |",
            "    listen 80",
            "-   workers 4",
            "+   workers 8",
            "    log info",
            "- data.mode: fast",
            "+ data.mode: slow",
        ]
    );
}

#[test]
fn a_deletion_shows_the_whole_object() {
    let lines = diff(fixture("configmap-before.pb"), "");
    assert_eq!(lines[..4], ["- apiVersion: v1", "- data:", "-   app.conf: |", "-     listen 80"]);
    assert_eq!(lines.len(), 13);
}

#[test]
fn managed_fields_are_hidden() {
    let value = String::from_utf8(fixture("custom-resource.bin")).unwrap();
    let shown = readable(value.as_bytes());
    assert_eq!(shown.format, Format::Kubernetes);
    assert!(shown.text.ends_with("\nspec:\n  size: 3") && !shown.text.contains("managedFields"));
    assert_eq!(
        diff(&value, value.replace("kubectl-create", "helm")),
        ["  (only metadata.managedFields or the encoding changed)"]
    );
}

#[test]
fn changes_of_order_type_and_presence_are_visible() {
    let changed = |old, new| diff(custom_resource(old), custom_resource(new));
    assert_eq!(
        changed(r#"[{"name":"a"},{"name":"b"}]"#, r#"[{"name":"b"},{"name":"a"},{"name":"c"}]"#),
        ["- spec (order): a, b", "+ spec (order): b, a", "+ spec[c].name: c"]
    );
    assert_eq!(changed("1", r#""1""#), ["- spec: 1", r#"+ spec: "1""#]);
    assert_eq!(changed(r#"{"a":1,"a":2}"#, r#"{"a":1,"b":{}}"#), ["- spec.a: 2", "+ spec.b: {}"]);
}

#[test]
fn unknown_kinds_and_fields_are_shown_by_number() {
    let metadata = field(1, [field(1, "app"), field(99, "new")].concat());
    let spec = field(2, [field(1, "a"), field(1, "b"), vec![0x10, 7], field(3, [0xff])].concat());
    assert_eq!(
        readable(&protobuf("future/v1", "Widget", &[metadata, spec])).text,
        "apiVersion: future/v1\nkind: Widget\nmetadata:\n  name: app\n  \"99\": new\n\
         \"2\":\n  \"1\":\n  - a\n  - b\n  \"2\": 7\n  \"3\": /w=="
    );
}

#[test]
fn wrapper_messages_look_as_in_kubectl() {
    let text = |api_version, kind, field| readable(&protobuf(api_version, kind, &[field])).text;
    let revision = text("apps/v1", "ControllerRevision", field(2, field(1, r#"{"a":[1]}"#)));
    assert_eq!(revision, "apiVersion: apps/v1\ndata:\n  a:\n  - 1\nkind: ControllerRevision");
    let lease = text("coordination.k8s.io/v1", "Lease", field(2, field(4, [8, 60, 16, 0])));
    assert!(lease.ends_with("renewTime: \"1970-01-01T00:01:00.000000Z\""), "{lease}");
    let extra = field(2, field(6, [field(1, "key"), field(2, field(1, "value"))].concat()));
    let request = text("certificates.k8s.io/v1", "CertificateSigningRequest", extra);
    assert!(request.ends_with("extra:\n    key:\n    - value"), "{request}");
}

#[test]
fn an_encrypted_value_says_so() {
    let (old, new) = (b"k8s:enc:aescbc:v1:key1:\x01\xff", b"k8s:enc:aescbc:v1:key1:\x02\xff");
    assert_eq!(readable(old).text, "(encrypted at rest with aescbc:v1:key1, 25 bytes)");
    assert_eq!(diff(old, new), ["  (changed, but encrypted at rest with aescbc:v1:key1)"]);
    assert_eq!(Object::decode(old), None);
}

#[test]
fn an_object_has_the_facts_that_a_restore_needs() {
    let object = |name| Object::decode(&fixture(name)).unwrap();
    assert_eq!(object("service.pb").claims, ["cluster IP 10.96.0.5", "node port 30080"]);
    assert_eq!(object("claim.pb").volume.as_deref(), Some("disk-1"));
    assert!(object("namespace.pb").is_terminating);
    let deployment = object("deployment-before.pb");
    assert_eq!((&*deployment.kind, deployment.is_terminating), ("Deployment", false));
    assert_eq!(object("custom-resource.bin").owners, [deployment.uid]);

    let headless = br#"{"apiVersion":"v1","kind":"Service","spec":{"clusterIP":"None"}}"#;
    assert!(Object::decode(headless).unwrap().claims.is_empty());
}
