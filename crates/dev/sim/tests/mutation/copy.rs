//! Copies the sources, applies all mutants to the copy, and builds it once. At run time, an
//! environment variable selects which mutant is active. The real sources therefore never contain
//! any mutant code.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::mutants::{Edit, Mutant};

/// The environment variable that names the active mutant.
pub(crate) const VARIABLE: &str = "RAFT_MUTANT";

/// The `is_mutated` switch, which is added to the copy of raftwright-core.
const SWITCH: &str = r#"
extern crate std;

/// Returns true if this fault is active.
pub fn is_mutated(name: &str) -> bool {
    static NAME: std::sync::OnceLock<std::string::String> = std::sync::OnceLock::new();
    NAME.get_or_init(|| std::env::var("RAFT_MUTANT").unwrap_or_default()) == name
}
"#;

/// Returns the root of the repository.
pub(crate) fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

/// Checks that the lines that an edit replaces appear exactly once in the file.
fn find_once(text: &str, edit: &Edit) -> Result<(), String> {
    match text.matches(edit.find).count() {
        1 => Ok(()),
        count => Err(format!(
            "crates/{} has these lines {count} times, not once; if they changed, put the fault \
             into what they became:\n{}",
            edit.file, edit.find
        )),
    }
}

/// Returns the text of a file with the mutant applied.
pub(crate) fn mutate(text: &str, name: &str, edit: &Edit) -> Result<String, String> {
    find_once(text, edit).map_err(|what| format!("{name}: {what}"))?;
    let question = format!("{}::is_mutated({name:?})", home_of_switch(edit.file));
    Ok(text.replace(edit.find, &edit.replace.replace("MUTATED", &question)))
}

/// Returns the crate from which a file imports the switch. `path` is relative to `crates/`.
fn home_of_switch(path: &str) -> &'static str {
    match path.split('/').nth(1) {
        Some("core") => "crate",
        Some("store") => "raftwright_replica",
        Some("handlers") => "raftwright_store",
        _ => "raftwright_core",
    }
}

/// Copies the sources into `target`, applies all mutants, and returns the path of the copy.
pub(crate) fn mutate_all(mutants: &[Mutant], target: &Path) -> PathBuf {
    let copy = target.join("source");
    let mut files = BTreeSet::new();
    for name in ["Cargo.toml", "Cargo.lock", "rust-toolchain.toml"] {
        files.insert(PathBuf::from(name));
    }
    let members = |folder: &'static str| {
        list(&root().join(folder)).into_iter().map(move |name| Path::new(folder).join(name))
    };
    for krate in ["crates/lib", "crates/kv", "crates/dev", "examples"]
        .into_iter()
        .flat_map(members)
        .chain(["fuzz".into()])
    {
        let single = ["Cargo.toml", "build.rs", "README.md"].map(|name| krate.join(name));
        files.extend(single.into_iter().filter(|file| root().join(file).exists()));
        // The manifests of the testkit and the fuzzer are valid even without their sources.
        for part in ["src", "examples", "proto", "tests/operator"] {
            collect(&krate.join(part), &mut files);
        }
    }
    let edits = mutants.iter().flat_map(|mutant| mutant.edits);
    let gone = edits.filter(|edit| !files.contains(&Path::new("crates").join(edit.file)));
    let mut wrong: Vec<String> =
        gone.map(|edit| format!("there is no crates/{}", edit.file)).collect();
    for file in &files {
        let bytes = fs::read(root().join(file)).expect("a readable source file");
        let edits = mutants.iter().flat_map(|p| p.edits.iter().map(move |edit| (p.name, edit)));
        let here = edits.filter(|(_, edit)| Path::new("crates").join(edit.file) == *file);
        let bytes = match String::from_utf8(bytes) {
            Ok(mut text) => {
                for (name, edit) in here {
                    match mutate(&text, name, edit) {
                        Ok(mutated) => text = mutated,
                        Err(what) => wrong.push(what),
                    }
                }
                let is_root_of = |krate: &str| file.ends_with(format!("{krate}/src/lib.rs"));
                if is_root_of("lib/core") {
                    text.push_str(SWITCH);
                } else if is_root_of("lib/replica") {
                    // The store does not depend directly on raftwright-core.
                    text.push_str("\npub use raftwright_core::is_mutated;\n");
                } else if is_root_of("kv/store") {
                    text.push_str("\npub use raftwright_replica::is_mutated;\n");
                } else if file.ends_with("Cargo.toml") {
                    text = without_tests(&text);
                }
                text.into_bytes()
            }
            Err(not_text) => not_text.into_bytes(),
        };
        write(&copy.join(file), &bytes);
    }
    assert!(
        wrong.is_empty(),
        "{} mutants do not match the code:\n\n{}",
        wrong.len(),
        wrong.join("\n\n")
    );
    remove_others(&copy, Path::new(""), &files);
    copy
}

/// Removes tests and benchmarks from a manifest, because the copy does not contain them.
pub(crate) fn without_tests(manifest: &str) -> String {
    let mut kept = true;
    let mut lines = String::new();
    for line in manifest.lines() {
        if line.starts_with('[') {
            kept = !matches!(line.trim_end(), "[[test]]" | "[[bench]]");
        }
        if kept {
            lines.push_str(line);
            lines.push('\n');
        }
    }
    lines
}

/// Builds the `hunter` example in the copy. This needs no network, because all its dependencies
/// were already built for this test.
pub(crate) fn build(copy: &Path, target: &Path) -> PathBuf {
    let target = target.join("built");
    // Use a release build. A debug assertion, which users do not have, could otherwise catch a
    // mutant before the checker sees it.
    compile(copy, &target, &["build", "--release"]);
    target.join("release/examples/hunter").with_extension(std::env::consts::EXE_EXTENSION)
}

/// Checks that the mutated copy compiles, which is much faster than building it.
pub(crate) fn check(copy: &Path, target: &Path) {
    compile(copy, &target.join("checked"), &["check"]);
}

fn compile(copy: &Path, target: &Path, command: &[&str]) {
    let output = cargo()
        .args(command)
        .args(["--offline", "--locked"])
        .args(["--package", "raftwright-sim", "--example", "hunter"])
        .current_dir(copy)
        .env("CARGO_TARGET_DIR", target)
        // The crates are compiled one after the other, so each may use both cores.
        .env("CARGO_PROFILE_RELEASE_CODEGEN_UNITS", "2")
        .env_remove("RUSTFLAGS")
        .output()
        .expect("cargo starts");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "the mutated copy does not compile:\n{said}");
}

/// Returns a command for the cargo that is running this test, or else for the cargo in `PATH`.
pub(crate) fn cargo() -> Command {
    Command::new(std::env::var_os("CARGO").unwrap_or_else(|| OsStr::new("cargo").to_owned()))
}

/// Writes a file only if its contents have changed, so that cargo does not recompile unchanged
/// files.
fn write(path: &Path, bytes: &[u8]) {
    if fs::read(path).is_ok_and(|present| present == bytes) {
        return;
    }
    fs::create_dir_all(path.parent().expect("a path in a folder")).expect("a folder for the copy");
    fs::write(path, bytes).expect("a writable file in the copy");
}

fn collect(folder: &Path, files: &mut BTreeSet<PathBuf>) {
    for name in list(&root().join(folder)) {
        let path = folder.join(name);
        if root().join(&path).is_dir() {
            collect(&path, files);
        } else {
            files.insert(path);
        }
    }
}

/// Removes stale files that were left over from an earlier copy.
fn remove_others(copy: &Path, folder: &Path, files: &BTreeSet<PathBuf>) {
    for name in list(&copy.join(folder)) {
        let path = folder.join(name);
        if copy.join(&path).is_dir() {
            remove_others(copy, &path, files);
        } else if !files.contains(&path) {
            fs::remove_file(copy.join(&path)).expect("a removable file of an earlier copy");
        }
    }
}

/// Lists the names in a directory. Returns an empty list if the directory does not exist.
fn list(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten();
    entries.map(|entry| entry.expect("a folder entry").file_name().into()).collect()
}
