//! `raft auth secret`: creates the secret that the servers and clients of a cluster share.

use std::io::ErrorKind;

use raftwright::Secret;
use raftwright::internal::AsOwner;
use serde_json::json;

use crate::context::Context;
use crate::errors::Problem;
use crate::secret;

/// Creates the secret file. An existing file is never overwritten, because a cluster may be using
/// the secret in it.
pub(crate) fn run(context: &Context) -> Result<(), Problem> {
    let file = secret::file_to_create(context.secret_file.as_deref())?;
    let output = &context.output;

    // When running as root, act as the owner of the directory while the file is created.
    let created = match AsOwner::of(&file, None).and_then(|_as_owner| Secret::create_file(&file)) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            secret::read(&file)?;
            false
        }
        Err(error) => return Err(secret::creation_problem(&file, &error)),
    };

    let path = file.display().to_string();
    let text = if created {
        format!("created the cluster secret in {path}")
    } else {
        format!("the cluster secret in {path} already exists and was not changed")
    };
    output.write_line(&text, json!({ "file": path, "created": created }))?;
    output.write_note(
        "next: copy this file to the same path on every machine that runs a server or a client of \
         the cluster. Anyone who can read the file has full access to the cluster",
    );
    Ok(())
}
