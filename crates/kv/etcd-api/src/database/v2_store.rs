//! Reads etcd's v2 store, a tree that etcd saves as JSON in its `.snap` files.
//!
//! | path | content |
//! |---|---|
//! | `/0/members/ID/raftAttributes` | a member. Before etcd 3.6, only this list is reliable |
//! | `/1/KEY` | a key of the v2 API |
//! | `/2/users/NAME`, `/2/roles/NAME` | the users and roles of the v2 API |

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use bytes::Bytes;
use prost::Message;
use serde::Deserialize;

use super::corrupt;
use super::members::StoredMember;
use crate::messages::{SnapContent, SnapFile, WalV2Request};

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Tree {
    root: Node,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Node {
    path: String,
    value: String,
    /// `None` for a key, as opposed to a directory.
    children: Option<BTreeMap<String, Self>>,
}

/// The parts of the v2 store that an import needs.
#[derive(Debug, Default)]
pub(super) struct V2Store {
    pub(super) members: Vec<StoredMember>,
    /// The paths of the keys, users and roles that clients may have stored.
    pub(super) client_paths: BTreeSet<String>,
}

impl V2Store {
    /// Decodes a `.snap` file.
    pub(super) fn decode(file: Bytes) -> io::Result<Self> {
        let SnapFile { crc, data } = SnapFile::decode(file)?;
        if crc != crc32c::crc32c(&data) {
            return Err(corrupt("the file does not match its checksum"));
        }
        let Tree { root } = serde_json::from_slice(&SnapContent::decode(data)?.store)?;

        let mut store = Self::default();
        let mut waiting = vec![root];
        while let Some(Node { path, value, children }) = waiting.pop() {
            if let Some(children) = children {
                waiting.extend(children.into_values());
            } else if is_client_path(&path) {
                store.client_paths.insert(path);
            } else if let Some(id) = member_id(&path) {
                let mut member: StoredMember = serde_json::from_str(&value)?;
                member.id = id;
                store.members.push(member);
            }
        }
        Ok(store)
    }

    /// Applies a request to [`Self::client_paths`]. Conditions are not evaluated, so in case of
    /// doubt, a key counts as stored.
    pub(super) fn apply(&mut self, request: &WalV2Request) {
        let path = String::from_utf8_lossy(&request.path);
        match &*request.method {
            "PUT" if is_client_path(&path) && !request.dir => {
                self.client_paths.insert(path.into());
            }
            // This method creates a key with a generated name in the directory.
            "POST" if is_client_path(&path) => {
                self.client_paths.insert(format!("{path}/*"));
            }
            "DELETE" if request.prev_value.is_empty() && request.prev_index == 0 => {
                self.client_paths.remove(&*path);
                if request.recursive {
                    let prefix = format!("{path}/");
                    self.client_paths.retain(|known| !known.starts_with(&prefix));
                }
            }
            _ => {}
        }
    }
}

fn is_client_path(path: &str) -> bool {
    path == "/1" || path.starts_with("/1/") || path.starts_with("/2/")
}

fn member_id(path: &str) -> Option<u64> {
    let id = path.strip_prefix("/0/members/")?.strip_suffix("/raftAttributes")?;
    u64::from_str_radix(id, 16).ok()
}
