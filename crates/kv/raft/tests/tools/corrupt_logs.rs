//! Runs `raft log` on the data directories in the fuzzer's corpus. It must exit with a documented
//! code, print the reason, change no file, and never panic.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use raftwright_fuzz::image::{Files, unpack};
use raftwright_fuzz::{corpus, select, wal};

/// The allowed exit codes, in order: intact, missing, corrupt, read error, wrong identity, format
/// too new.
const EXITS: [i32; 6] = [0, 3, 7, 8, 10, 11];
/// The longest file name that Linux accepts, in bytes.
const NAME_MAX: usize = 255;

#[test]
fn log_commands_handle_every_directory_of_the_fuzz_corpus() {
    let mut ended = std::collections::BTreeMap::new();
    for (number, (_, input)) in corpus("wal").iter().enumerate() {
        let (0, image) = select(wal::PARTS, input) else { continue };
        let files = unpack(image);
        let verbs = [["stat"].as_slice(), &["dump"], &["verify"]];
        let exit = look(&files, verbs[number % verbs.len()], number);
        *ended.entry(exit).or_insert(0) += 1;
    }
    assert!(ended.len() >= 4 && ended.contains_key(&0) && ended.contains_key(&7), "{ended:?}");
}

fn look(files: &Files, verb: &[&str], number: usize) -> i32 {
    let dir = tempfile::tempdir().expect("a directory");
    for (name, bytes) in files {
        let path = dir.path().join(name);
        // The input may use the same name for a file and for a directory. The first use wins.
        let made = path.parent().is_some_and(|parent| fs::create_dir_all(parent).is_ok());
        let fits = path.file_name().is_some_and(|name| name.len() <= NAME_MAX);
        if made && fits && !path.is_dir() {
            fs::write(&path, bytes).expect("a file");
        }
    }
    let before = all(dir.path());
    let mut raft = Command::new(env!("CARGO_BIN_EXE_raft"));
    raft.env_clear().arg("log").args(verb).arg(dir.path()).stdin(Stdio::null());
    let done = raft.output().expect("the program starts");
    let said = String::from_utf8_lossy(&done.stderr);
    let exit = done.status.code().unwrap_or(-1);
    assert!(
        EXITS.contains(&exit) && !said.contains("panicked"),
        "{number}: {verb:?}: {exit}: {said}"
    );
    assert!(
        exit == 0 || !said.is_empty(),
        "{number}: {verb:?}: exit code {exit} without a message"
    );
    assert!(done.stdout.len() + done.stderr.len() < 1 << 20, "{number}: {verb:?} prints too much");
    assert_eq!(all(dir.path()), before, "{number}: {verb:?} changed a file");
    exit
}

/// Returns all files under a directory.
fn all(dir: &Path) -> Files {
    let mut files = Files::new();
    for entry in fs::read_dir(dir).expect("a directory").flatten() {
        let path = entry.path();
        if path.is_dir() {
            files.extend(all(&path));
        } else {
            files.insert(path.display().to_string(), fs::read(&path).expect("a file"));
        }
    }
    files
}
