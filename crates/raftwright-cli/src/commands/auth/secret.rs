//! `raft auth secret`: creates the secret that the servers and clients of a cluster share.

use std::io::ErrorKind;

use raftwright::Secret;
use raftwright::backup::AsOwner;
use serde_json::json;

use crate::context::Context;
use crate::errors::Problem;
use crate::secret;

/// Creates the file, unless it exists. It is never overwritten: the cluster may use the secret.
pub(crate) fn run(context: &Context) -> Result<(), Problem> {
    let file = secret::file_to_create(context.secret_file.as_deref())?;
    let output = &context.output;
    let create = |_as_owner| Secret::create_file(&file);
    let created = match AsOwner::of(&file, None).and_then(create) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            secret::read(&file)?;
            false
        }
        Err(error) => return Err(secret::creation_problem(&file, &error)),
    };
    let path = file.display().to_string();
    let text = match created {
        true => format!("created the secret in {path}"),
        false => format!("the secret in {path} exists already, and was not changed"),
    };
    output.write_line(&text, json!({ "file": path, "created": created }))?;
    output.write_note(
        "next: copy this file to the same place on each machine whose servers or clients belong to \
         the cluster. Whoever has it can use the cluster",
    );
    Ok(())
}
