//! `raft version`: prints the version of this binary, the etcd API version that it implements, and
//! the newest data format that it supports. For the versions of running servers, see `raft status`.

use raftwright_etcd_api::ETCD_VERSION;
use raftwright_protocol::format::newest_format;
use raftwright_store::COMMANDS_VERSION;
use serde_json::json;

use crate::context::Context;
use crate::errors::Problem;

pub(super) fn run(context: &Context) -> Result<(), Problem> {
    let version = env!("CARGO_PKG_VERSION");
    let format = newest_format(COMMANDS_VERSION);
    let text = format!(
        "raft version: {version}\netcd API version: {ETCD_VERSION}\nnewest data format: {format}"
    );
    let object = json!({ "raft": version, "etcd_api": ETCD_VERSION, "newest_format": format });
    context.output.write_line(&text, object)
}
