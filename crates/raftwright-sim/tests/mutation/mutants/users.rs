//! Mutants of users and their permissions.

use super::{Edit, Mutant};

const MACHINE: &str = "raftwright-server/src/replica/machine.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "permission-checked-by-the-leader-alone",
        what: "the leader checks the permission before it appends a write, and nobody checks it when \
               the write is applied",
        escaped: "invented for this project",
        caught_by: "authority",
        edits: &[Edit {
            file: MACHINE,
            find: "                    if let Err(why) = machine.permits_now(user, &bytes) {",
            replace: "                    if !MUTATED && let Err(why) = machine.permits_now(user, &bytes) {",
        }],
    },
    Mutant {
        name: "forwarded-as-root",
        what: "a forwarded request has the rights of the member that forwards it",
        escaped: "[nomad 11998](https://github.com/hashicorp/nomad/issues/11998)",
        caught_by: "authority",
        edits: &[Edit {
            file: "raftwright-server/src/replica/forwards.rs",
            find: "        let Origin { connection, client, owner, user, .. } = origin;",
            replace: "        let Origin { connection, client, owner, mut user, .. } = origin;
                if MUTATED {
                    user = raftwright_protocol::UserId::ROOT;
                }",
        }],
    },
    Mutant {
        name: "local-call-as-root",
        what: "an operation of a client inside the process loses its user",
        escaped: "invented for this project",
        caught_by: "authority",
        edits: &[Edit {
            file: "raftwright-server/src/server/local_clients.rs",
            find: "        let origin = Origin { client, user, units, sharers, ..self.origin() };",
            replace: "        let user = if MUTATED { UserId::ROOT } else { user };
        let origin = Origin { client, user, units, sharers, ..self.origin() };",
        }],
    },
];
