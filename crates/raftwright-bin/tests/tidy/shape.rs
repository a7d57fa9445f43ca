//! Rules for manifests.

use crate::tree::{Finding, Tree};

/// A crate, the crates of this project that it may use, and the other crates that it may use.
/// `None` allows all.
type Allowed = (&'static str, &'static [&'static str], Option<&'static [&'static str]>);

/// The crates of this project. ARCHITECTURE.md has the same table.
const CRATES: &[Allowed] = &[
    ("raftwright-core", &[], Some(&[])),
    ("raftwright-log", &["raftwright-core"], Some(&["bytes", "crc32c", "rustix", "thiserror"])),
    (
        "raftwright-protocol",
        &["raftwright-core", "raftwright-log"],
        Some(&["bytes", "crc32c", "prost", "serde", "sha2", "thiserror"]),
    ),
    (
        "raftwright-server",
        &["raftwright-core", "raftwright-log", "raftwright-protocol"],
        Some(&["bytes", "prost", "serde", "serde_json", "thiserror", "xxhash-rust"]),
    ),
    ("raftwright-store", &["raftwright-server"], Some(&["bytes"])),
    (
        "raftwright-sim",
        &[
            "raftwright-core",
            "raftwright-log",
            "raftwright-protocol",
            "raftwright-server",
            "raftwright-store",
        ],
        Some(&["bytes", "crc32c", "xxhash-rust"]),
    ),
    (
        "raftwright",
        &["raftwright-core", "raftwright-log", "raftwright-protocol", "raftwright-server"],
        None,
    ),
    ("raftwright-etcd", &["raftwright", "raftwright-protocol", "raftwright-store"], None),
    (
        "raftwright-cli",
        &[
            "raftwright-etcd",
            "raftwright-log",
            "raftwright",
            "raftwright-protocol",
            "raftwright-server",
            "raftwright-sim",
            "raftwright-store",
        ],
        None,
    ),
];

/// Crates of this project that only the tests of a crate may use.
const TESTS_ONLY: &[(&str, &str)] = &[
    ("raftwright", "raftwright"),
    ("raftwright-sim", "raftwright-sim"),
    ("raftwright-store", "raftwright-core"),
];

/// A dependency in a manifest.
struct Dependency {
    /// Name of the crate.
    name: String,
    /// Line in the manifest.
    line: usize,
    /// `true` for a dependency of tests only.
    dev: bool,
    /// `true` if the root manifest sets its version.
    from_workspace: bool,
}

/// A crate depends only on the crates that [`CRATES`] allows. Its tests may also use crates of
/// other projects.
pub(crate) fn crates_depend_only_on_allowed_crates(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for krate in tree.crates() {
        let path = format!("crates/{krate}/Cargo.toml");
        let Some((_, project, others)) = CRATES.iter().find(|(name, ..)| *name == krate) else {
            findings.push(Finding {
                path,
                line: 1,
                what: format!("the crate `{krate}` is not in the table of crates"),
                why: "without a row, it could depend on any crate",
                remedy: "add a row to CRATES in tidy/shape.rs, and to ARCHITECTURE.md".to_owned(),
            });
            continue;
        };
        for dependency in dependencies(tree.text(&path).unwrap_or_default()) {
            let name = &*dependency.name;
            let allowed = if name.starts_with("raftwright") {
                project.contains(&name)
                    || (dependency.dev && TESTS_ONLY.contains(&(krate.as_str(), name)))
            } else {
                dependency.dev || others.is_none_or(|others| others.contains(&name))
            };
            if !allowed {
                findings.push(Finding {
                    path: path.clone(),
                    line: dependency.line,
                    what: format!("`{krate}` may not depend on `{name}`"),
                    why: "only raftwright has sockets, threads and a clock; the simulator runs all \
                          other parts of a server",
                    remedy: "move the code to a crate that may; see the table in ARCHITECTURE.md"
                        .to_owned(),
                });
            }
        }
    }
    findings
}

/// Every crate takes its lints, versions and other settings from the root manifest.
pub(crate) fn manifests_follow_the_root(tree: &Tree) -> Vec<Finding> {
    let mut findings = Vec::new();
    for krate in tree.crates() {
        let path = format!("crates/{krate}/Cargo.toml");
        let manifest = tree.text(&path).unwrap_or_default();
        let demands = [
            ("lints", "workspace"),
            ("package", "publish.workspace"),
            ("package", "version.workspace"),
            ("package", "edition.workspace"),
            ("package", "license.workspace"),
        ];
        for (section, key) in demands {
            if setting(manifest, section, key) != Some("true") {
                findings.push(Finding {
                    path: path.clone(),
                    line: 1,
                    what: format!("[{section}] lacks `{key} = true`"),
                    why: "all crates must have the same settings",
                    remedy: "add the line".to_owned(),
                });
            }
        }
        for dependency in dependencies(manifest) {
            if !dependency.from_workspace {
                findings.push(Finding {
                    path: path.clone(),
                    line: dependency.line,
                    what: format!("`{}` has its own version here", dependency.name),
                    why: "the root manifest lists all dependencies of the project",
                    remedy: "add it to [workspace.dependencies], and write `workspace = true` here"
                        .to_owned(),
                });
            }
        }
    }
    findings
}

/// The root manifest has the lints and settings that the whole project relies on.
pub(crate) fn the_root_is_strict(tree: &Tree) -> Vec<Finding> {
    let manifest = tree.text("Cargo.toml").unwrap_or_default();
    let demands = [
        ("workspace.lints.rust", "unsafe_code", "\"forbid\""),
        ("workspace.lints.rust", "missing_docs", "\"warn\""),
        ("workspace.lints.clippy", "too_many_lines", "\"warn\""),
        ("workspace.package", "publish", "false"),
    ];
    let missing = demands
        .iter()
        .filter(|(section, key, value)| setting(manifest, section, key) != Some(*value));
    let finding = |(section, key, value): &(&str, &str, &str)| Finding {
        path: "Cargo.toml".to_owned(),
        line: 1,
        what: format!("[{section}] lacks `{key} = {value}`"),
        why: "the project relies on this setting",
        remedy: "add the line".to_owned(),
    };
    missing.map(finding).collect()
}

/// Returns the dependencies in a manifest. Supports only the notations that are used here.
fn dependencies(manifest: &str) -> Vec<Dependency> {
    let mut out: Vec<Dependency> = Vec::new();
    let mut section = String::new();
    for (number, line) in manifest.lines().enumerate() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if let Some(header) = line.strip_prefix('[') {
            section = header.trim_matches(['[', ']']).to_owned();
            // [dependencies.NAME]
            if let Some((table, name)) = section.rsplit_once("dependencies.") {
                out.push(Dependency {
                    name: name.trim_matches('"').to_owned(),
                    line: number + 1,
                    dev: table.ends_with("dev-"),
                    from_workspace: false,
                });
            }
            continue;
        }
        let Some((key, value)) = line.split_once('=') else { continue };
        let (key, value) = (key.trim(), value.trim());
        if section.contains("dependencies.") {
            if let Some(last) = out.last_mut() {
                last.from_workspace |= key == "workspace" && value == "true";
            }
        } else if section.ends_with("dependencies") {
            let (name, field) = key.split_once('.').unwrap_or((key, ""));
            out.push(Dependency {
                name: name.trim_matches('"').to_owned(),
                line: number + 1,
                dev: section.ends_with("dev-dependencies"),
                from_workspace: field == "workspace"
                    || value.replace(' ', "").contains("workspace=true"),
            });
        }
    }
    out
}

/// Returns the value of a key in a section of a manifest.
fn setting<'a>(manifest: &'a str, section: &str, key: &str) -> Option<&'a str> {
    let mut here = false;
    for line in manifest.lines() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if line.starts_with('[') {
            here = line.trim_matches(['[', ']']) == section;
        } else if here
            && let Some((found, value)) = line.split_once('=')
            && found.trim() == key
        {
            return Some(value.trim());
        }
    }
    None
}
