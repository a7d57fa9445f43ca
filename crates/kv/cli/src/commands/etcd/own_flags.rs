//! Says what to use with etcd's flags in place of each flag of `raft server`.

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
}
