//! Mutants in the handling of users and their permissions.

use super::{Edit, Mutant};

const PERMISSIONS: &str = "kv/store/src/permissions.rs";

pub(super) const ALL: &[Mutant] = &[
    Mutant {
        name: "permission-checked-by-the-leader-alone",
        what: "permissions are checked when a write is proposed, but not when it is applied",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "lib/replica/src/state_machine/hosted.rs",
            find: "        users.check(user, permits).map_err(NotApplied::Denied)?;",
            replace: "        if !MUTATED { users.check(user, permits).map_err(NotApplied::Denied)?; }",
        }],
    },
    Mutant {
        name: "forwarded-as-root",
        what: "a forwarded request runs with the permissions of the forwarding member",
        escaped: "[nomad 11998](https://github.com/hashicorp/nomad/issues/11998)",
        caught_by: "authority",
        edits: &[Edit {
            file: "lib/replica/src/replica/write/forwards.rs",
            find: "        let Origin { connection, client, owner, user, address, certificate, .. } = origin;",
            replace:
                "        let Origin { connection, client, owner, mut user, address, certificate, .. } = origin;
                if MUTATED {
                    user = raftwright_protocol::UserId::ROOT;
                }",
        }],
    },
    Mutant {
        name: "local-call-as-root",
        what: "a request from an in-process client runs as root",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: "lib/replica/src/server/local_clients.rs",
            find: "        let origin = Origin { client, user, address, certificate, sharers, ..self.origin() };",
            replace: "        let user = if MUTATED { UserId::ROOT } else { user };
        let origin = Origin { client, user, address, certificate, sharers, ..self.origin() };",
        }],
    },
    Mutant {
        name: "other-branch-unchecked",
        what: "permissions are not checked for a transaction's failure branch",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: PERMISSIONS,
            find: ".chain(&self.failure).all(|op|",
            replace: ".chain(self.failure.iter().filter(|_| !MUTATED)).all(|op|",
        }],
    },
    Mutant {
        name: "comparison-unchecked",
        what: "a transaction can compare keys without read permission",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: PERMISSIONS,
            find: "|compare| allow(",
            replace: "|compare| MUTATED || allow(",
        }],
    },
    Mutant {
        name: "open-range-checked-by-its-first-key",
        what: "an open-ended range requires permission only for its first key",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: PERMISSIONS,
            find: "Self::From(from) => Scope::Keys(from.clone(), None),",
            replace: "Self::From(from) if MUTATED => Scope::key(from), Self::From(from) => Scope::Keys(from.clone(), None),",
        }],
    },
    Mutant {
        name: "lease-of-another-user",
        what: "a user can renew or revoke a lease without write permission for its keys",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: PERMISSIONS,
            find: "keys.all(|key| permissions",
            replace: "MUTATED || keys.all(|key| permissions",
        }],
    },
    Mutant {
        name: "watch-unchecked",
        what: "a user can watch keys without read permission",
        escaped: "synthetic",
        caught_by: "authority",
        edits: &[Edit {
            file: PERMISSIONS,
            find: "Query::Events { keys, .. } => keys.scope(),",
            replace: "Query::Events { .. } if MUTATED => return true, Query::Events { keys, .. } => keys.scope(),",
        }],
    },
];
