//! Checks the invariants of the table of etcd's flags.

use std::collections::BTreeSet;

use raftwright_cli::etcd_flags::{OTHERS, Row, SECURITY, Treatment};

#[test]
fn a_security_flag_is_ignored_only_if_that_grants_no_access() {
    let ignored = SECURITY.iter().filter(|row| row.treatment == Treatment::Ignored);
    for (name, _) in ignored.flat_map(Row::flags) {
        // Ignoring the first flag grants no additional access. The others configure
        // connections that this server never opens.
        let harmless = ["tls-max-version", "client-cert-file", "client-key-file"];
        assert!(harmless.contains(&name) || name.starts_with("discovery-"), "{name}");
    }
    for (name, _) in OTHERS.iter().flat_map(Row::flags) {
        let words = ["auth", "cert", "key", "tls", "ca", "crl", "cipher", "password", "insecure"];
        assert!(!name.split('-').any(|word| words.contains(&word)), "{name}");
    }
}

#[test]
fn each_flag_has_one_row_and_supported_flags_are_read() {
    let code = [
        include_str!("../../src/commands/etcd.rs"),
        include_str!("../../src/commands/etcd/api.rs"),
        include_str!("../../src/commands/etcd/peers.rs"),
        include_str!("../../src/commands/etcd/settings.rs"),
        include_str!("../../src/commands/etcd/translate.rs"),
    ];
    let mut names = BTreeSet::new();
    for row in SECURITY.iter().chain(OTHERS) {
        for (name, _) in row.flags() {
            assert!(names.insert(name.trim_start_matches("experimental-")), "{name} has two rows");
            let is_read = code.iter().any(|code| code.contains(&format!("\"{name}\"")));
            assert!(is_read || row.treatment != Treatment::Supported, "{name} is never read");
        }
    }
}
