//! Tests of the crate's public API.
//!
//! The fixtures are the values that kube-apiserver 1.34 stored in etcd. `deployment-before.yaml` is
//! the output of `kubectl get -o yaml` without `resourceVersion`, which is not stored.

mod kubernetes;
mod malformed;
mod namespaces;
mod plain;

use std::fs;
use std::path::Path;

use raftwright_values::{Sign, difference};

fn fixture(name: &str) -> Vec<u8> {
    fs::read(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures").join(name)).unwrap()
}

/// Returns the lines of a difference with their signs.
fn diff(old: impl AsRef<[u8]>, new: impl AsRef<[u8]>) -> Vec<String> {
    let lines = difference(old.as_ref(), new.as_ref()).into_iter().map(|line| match line.sign {
        Sign::Same => format!("  {}", line.text),
        Sign::Removed => format!("- {}", line.text),
        Sign::Added => format!("+ {}", line.text),
        Sign::Gap => line.text,
    });
    lines.collect()
}

/// Encodes a length-delimited protobuf field.
fn field(number: u32, value: impl AsRef<[u8]>) -> Vec<u8> {
    let mut encoded = Vec::new();
    prost::encoding::bytes::encode(number, &value.as_ref().to_vec(), &mut encoded);
    encoded
}

/// Encodes an object as the API server stores it.
fn protobuf(api_version: &str, kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    let type_meta = [field(1, api_version), field(2, kind)].concat();
    [b"k8s\0".to_vec(), field(1, type_meta), field(2, fields.concat())].concat()
}

fn custom_resource(spec: &str) -> String {
    format!(r#"{{"apiVersion":"example.com/v1","kind":"Widget","spec":{spec}}}"#)
}
