//! Says what to use with etcd's flags in place of each flag of `raft server`.
//!
//! The server's messages name its own flags, most of which `raft etcd` rejects. They are renamed in
//! one place, so that a new message cannot lead an operator to a flag that does not exist.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use clap::{Args, Command};

use super::table;
use crate::commands::server::args::ServerOptions;

/// The flags of `raft server` that have an equivalent among etcd's flags.
const EQUIVALENTS: &[(&str, &str)] = &[
    ("bind", "listen-peer-urls"),
    ("cert", "cert-file"),
    ("client-ca", "trusted-ca-file"),
    ("client-crl", "client-crl-file"),
    ("client-url", "advertise-client-urls"),
    ("cluster", "initial-cluster"),
    ("cluster-state", "initial-cluster-state"),
    ("common-name-users", "client-cert-auth"),
    ("health", "listen-metrics-urls"),
    ("history", "auto-compaction-retention"),
    ("http", "listen-client-urls"),
    ("key", "key-file"),
    ("listen", "initial-advertise-peer-urls"),
    ("peer-ca", "peer-trusted-ca-file"),
    ("peer-cert", "peer-cert-file"),
    ("peer-key", "peer-key-file"),
    ("quota", "quota-backend-bytes"),
    ("verify-interval", "corrupt-check-time"),
    ("watch-progress-interval", "watch-progress-notify-interval"),
];

/// Returns etcd's flag, or else the environment variable, for the flag `name` of `raft server`.
/// Returns `None` if `raft etcd` has that flag too, or has nothing in its place.
pub(super) fn replacement(name: &str) -> Option<&'static str> {
    static ALL: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
        let mut all = BTreeMap::from([("secret-file".into(), "RAFT_SECRET_FILE".into())]);
        for flag in ServerOptions::augment_args(Command::new("raft")).get_arguments() {
            if let (Some(name), Some(variable)) = (flag.get_long(), flag.get_env())
                && table::find(name).is_none()
                // `raft etcd` rejects these variables.
                && !name.starts_with("peer-")
            {
                all.insert(name.to_owned(), variable.to_string_lossy().into_owned());
            }
        }
        for (own, of_etcd) in EQUIVALENTS {
            all.insert((*own).into(), format!("--{of_etcd}"));
        }
        all
    });
    ALL.get(name).map(String::as_str)
}

/// Renames the flags of `raft server` in a message.
///
/// A flag stays if it belongs to a suggested command, which extends to the end of its clause, or if
/// the clause names the replacement too.
pub(crate) fn rename(message: &str) -> String {
    let mut renamed = String::new();
    for clause in message.split_inclusive("; ").flat_map(|part| part.split_inclusive(". ")) {
        let mut is_command = false;
        for word in clause.split_inclusive([' ', '(']) {
            is_command |= matches!(word.trim_start_matches('`'), "raft " | "etcdctl " | "etcdutl ");
            let flag = word.strip_prefix("--").unwrap_or_default();
            let end = flag.find(|it: char| it != '-' && !it.is_ascii_lowercase());
            let (name, rest) = flag.split_at(end.unwrap_or(flag.len()));
            if !is_command
                && !name.is_empty()
                && let Some(other) = replacement(name)
                && !clause.contains(other)
            {
                renamed.extend([other, rest]);
            } else {
                renamed.push_str(word);
            }
        }
    }
    renamed
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_equivalent_is_a_supported_flag_of_etcd() {
        for (own, of_etcd) in EQUIVALENTS {
            let (.., row) = table::find(of_etcd).unwrap();
            assert_eq!(row.treatment, table::Treatment::Supported, "{of_etcd}");
            assert!(table::find(own).is_none(), "{own}");
        }
    }

    #[test]
    fn flags_become_etcds_flags_or_variables() {
        for (message, expected) in [
            ("an issuer in --client-ca", "an issuer in --trusted-ca-file"),
            ("start it with --cert and --key.", "start it with --cert-file and --key-file."),
            ("11 MiB (--client-memory)", "11 MiB (RAFT_CLIENT_MEMORY)"),
            ("run: raft why; or set --backup-key", "run: raft why; or set RAFT_BACKUP_KEY"),
        ] {
            assert_eq!(rename(message), expected);
        }
    }

    #[test]
    fn commands_and_shared_flags_stay() {
        for message in [
            "stop this server, and run: raft backup restore b --listen a:1 --backup-key k",
            "pass them as in `etcdctl --cert FILE`",
            "use another directory with --data-dir, or add --audit-log FILE",
            "a larger --quota (--quota-backend-bytes)",
            "the key a--cert, -- and --é",
        ] {
            assert_eq!(rename(message), message);
        }
    }
}
