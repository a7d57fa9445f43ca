//! Compares the log with `docs/reference/read_log.py`, a reader that was written from the format
//! documentation alone. Both must give the same result for every directory, including corrupt ones.

#![allow(clippy::print_stdout, reason = "the tests print their counts")]

use std::fmt::Write as _;
use std::io::{BufRead, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::{fs, thread};

use raftwright_core::{LogId, NodeId};
use raftwright_log::{
    Disk, InspectError, Inspection, Kind, MemberIdentity, OpenError, RealDisk, Shown, inspect,
};

use raftwright_testkit::is_long;
use raftwright_testkit::log::corruption::change::samples;
use raftwright_testkit::log::corruption::fixture::fixtures;
use raftwright_testkit::log::model::{Model, entries, vote};
use raftwright_testkit::log::{Crash, MemDisk, Random, open, state_file};
use raftwright_testkit::system::require;

/// A Python driver that calls the script's `main` for many directories in one process, because
/// starting Python takes longer than reading a directory.
const ONE_AFTER_THE_OTHER: &str = r#"
import contextlib, io, sys
import read_log
for line in sys.stdin:
    sys.argv[1:], said, refusal = [line.rstrip("\n")], io.StringIO(), ""
    with contextlib.redirect_stdout(said):
        try:
            read_log.main()
        except SystemExit as end:
            refusal = end.code
    print(said.getvalue(), refusal, sep="\0", end="\0", flush=True)
"#;

/// The running Python process.
struct Script {
    process: Child,
    directories: ChildStdin,
    said: BufReader<ChildStdout>,
}

impl Script {
    fn start() -> Self {
        require(&["python3"]);
        let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference");
        let mut python = Command::new("python3");
        python.args(["-B", "-c", ONE_AFTER_THE_OTHER]).env("PYTHONPATH", docs);
        let mut process =
            python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("python3 starts");
        let directories = process.stdin.take().expect("a pipe");
        let said = BufReader::new(process.stdout.take().expect("a pipe"));
        Self { process, directories, said }
    }

    /// Returns the script's output for a directory, and its error message if it rejects the
    /// directory.
    fn read(&mut self, dir: &Path) -> (String, String) {
        writeln!(self.directories, "{}", dir.display()).unwrap();
        let mut answer = || {
            let mut text = Vec::new();
            self.said.read_until(0, &mut text).unwrap();
            assert_eq!(text.pop(), Some(0), "the script ended while it read {}", dir.display());
            String::from_utf8(text).unwrap()
        };
        (answer(), answer())
    }
}

impl Drop for Script {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).expect("the script can be stopped");
    }
}

fn look(dir: &Path) -> Result<Inspection, InspectError> {
    let disk: Arc<dyn Disk> = Arc::new(RealDisk::open_read_only(dir).unwrap());
    inspect(&disk, &mut |_| {})
}

/// Returns the output that the script should print for an intact directory.
fn told(inspection: &Inspection) -> String {
    let mut text = String::new();
    let mut line = |words: String| writeln!(text, "{words}").unwrap();
    let MemberIdentity { cluster, id, address, initial_members, .. } = &inspection.identity;
    let state = if inspection.removed_at.is_some() { "removed" } else { "member" };
    line(format!("state {state}"));
    inspection.state_machine.iter().for_each(|name| line(format!("state-machine {name}")));
    line(format!("cluster {cluster:032x}"));
    line(format!("node {id}", id = id.0));
    line(format!("address {address}"));
    inspection.removed_at.iter().for_each(|at| line(format!("removed-at {at}")));
    for initial_member in initial_members {
        line(format!("founder {:032x} {}", initial_member.incarnation, initial_member.address));
    }
    match inspection.shown {
        Shown::At(index) => line(format!("shown {index}")),
        Shown::Lost(_) => line("shown lost".into()),
    }
    let log = &inspection.log;
    line(format!("begins after {}", log.start.index));
    let snapshot = log.snapshot.map_or("none".into(), |id| id.index.to_string());
    line(format!("snapshot {snapshot}"));
    line(format!("starts {}", inspection.starts));
    line(format!("term {}", log.hard_state.term));
    let vote = log.hard_state.voted_for.map_or("none".into(), |NodeId(id)| id.to_string());
    line(format!("vote {vote}"));
    line(format!("last {}", log.last_index));
    line(format!("committed at least {}", log.commit_hint));
    line(format!("torn end {}", if log.is_tail_cut { "yes" } else { "no" }));
    log.peers.iter().for_each(|peer| line(format!("peer {} start {}", peer.id.0, peer.epoch)));
    for segment in &inspection.segments {
        let mut contents = inspection.contents(segment).unwrap();
        for block in &segment.blocks {
            let entries = contents.entries(block).unwrap();
            for entry in entries.iter().filter(|entry| !entry.void).map(|entry| &entry.entry) {
                let kind = match entry.kind {
                    Kind::NOOP => "no-op".into(),
                    Kind::MEMBERSHIP => "membership".into(),
                    Kind::COMMAND => "command".into(),
                    Kind::SESSION => "session".into(),
                    Kind(other) => format!("kind {other}"),
                };
                let (length, crc) = (entry.payload.len(), crc32c::crc32c(&entry.payload));
                let (index, term) = (entry.index, entry.term);
                line(format!("entry {index} term {term} {kind} {length} bytes {crc:08x}"));
            }
        }
    }
    text
}

/// Returns the name of the file that an error refers to.
fn named(error: &OpenError) -> String {
    let (OpenError::Corrupt { file, .. }
    | OpenError::OtherIdentity { file, .. }
    | OpenError::UnknownFormat { file, .. }) = error
    else {
        panic!("{error}");
    };
    file.file_name().unwrap().to_string_lossy().into_owned()
}

/// Checks that both readers agree on `dir`. Returns true if they read it, and false if they reject
/// it.
fn compare(script: &mut Script, dir: &Path, case: &str) -> bool {
    let (out, err) = script.read(dir);
    let rejection = match look(dir) {
        Ok(mut inspection) if !inspection.corruptions.is_empty() => {
            inspection.corruptions.remove(0)
        }
        Ok(inspection) => {
            assert_eq!((&*out, &*err), (&*told(&inspection), ""), "{case}");
            return true;
        }
        Err(InspectError::New { .. }) => {
            assert_eq!((&*out, &*err), ("state new\n", ""), "{case}");
            return true;
        }
        Err(InspectError::Rejected(rejection)) => rejection,
        Err(error) => panic!("{case}: {error}"),
    };
    let same = err.starts_with("refused: ") && err.contains(&named(&rejection));
    assert!(same, "{case}: {rejection}, but the script printed\n{err}\n{out}");
    false
}

fn write_out(image: &MemDisk, dir: &Path) {
    fs::create_dir_all(dir.join("wal")).unwrap();
    for name in image.names() {
        fs::create_dir_all(dir.join(&name).parent().unwrap()).unwrap();
        fs::write(dir.join(&name), &**image.contents(&name).unwrap()).unwrap();
    }
}

#[test]
fn both_readers_agree_on_stored_directories() {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures");
    let mut dirs: Vec<_> =
        fs::read_dir(fixtures).unwrap().map(|entry| entry.unwrap().path()).collect();
    dirs.sort();
    let mut script = Script::start();
    for dir in dirs {
        assert!(compare(&mut script, &dir, &dir.display().to_string()), "{}", dir.display());
    }
}

#[test]
fn the_script_uses_a_snapshot_only_if_its_state_files_are_intact() {
    let disk = MemDisk::default();
    let (_dir, mut log) = open(&disk, 1).unwrap();
    log.writer.write(&[vote(1, Some(1)), entries(1, 3, 1, 20)]).unwrap();
    let file = |bytes: &[u8]| state_file(&log.snapshots.state_files(), None, bytes).unwrap();
    let files = vec![file(b"one"), file(b"another")];
    log.snapshots.write(LogId::new(3, 1), b"own", files, |_| Ok(())).unwrap();

    let (mut script, temp) = (Script::start(), tempfile::tempdir().unwrap());
    write_out(&disk, temp.path());
    assert!(compare(&mut script, temp.path(), "intact"));
    assert!(script.read(temp.path()).0.contains("snapshot 3\n"));
    for name in disk.names().iter().filter(|name| name.ends_with(".data")) {
        write_out(&disk, temp.path());
        fs::write(temp.path().join(name), disk.read(name).to_ascii_uppercase()).unwrap();
        assert!(script.read(temp.path()).0.contains("snapshot none\n"));
    }
}

/// Returns a directory after random writes, several restarts and a crash. Sometimes it also flips a
/// bit.
fn random_directory(seed: u64) -> MemDisk {
    let mut random = Random(seed);
    let (disk, mut model) = (MemDisk::default(), Model::default());
    for start in 0..1 + random.below(4) {
        let (_dir, mut log) = open(&disk, seed * 10 + start + 1).unwrap();
        for _ in 0..random.below(12) {
            log.writer.write(&[model.random_write(&mut random, 4000)]).unwrap();
        }
    }
    let crash = if random.chance(2) { Crash::Process } else { Crash::PowerTorn(512) };
    let image = disk.crash(crash, &mut random);
    if random.chance(2) {
        let names = image.names();
        let name = &names[usize::try_from(random.below(names.len() as u64)).unwrap()];
        let mut bytes = image.contents(name).unwrap().to_vec();
        // Flip a bit only in the first part of the file, because the rest is mostly zeros.
        let at = random.below(bytes.len().min(30_000) as u64);
        // `LOCK` and `SHOWN` are not synced, so a crash may leave them empty.
        if let Some(byte) = bytes.get_mut(usize::try_from(at).unwrap()) {
            *byte ^= 1 << random.below(8);
        }
        image.put(name, bytes);
    }
    image
}

/// Compares both readers on many directories, using two threads. Returns how many directories were
/// rejected and how many were read.
fn compare_all(count: usize, make: impl Fn(usize) -> Option<(MemDisk, String)> + Sync) -> [u32; 2] {
    let half = |parity: usize| {
        let (mut script, mut read) = (Script::start(), [0; 2]);
        for (image, case) in (parity..count).step_by(2).filter_map(&make) {
            let temp = tempfile::tempdir().unwrap();
            write_out(&image, temp.path());
            read[usize::from(compare(&mut script, temp.path(), &case))] += 1;
        }
        read
    };
    let (even, odd) = thread::scope(|scope| {
        let odd = scope.spawn(|| half(1));
        (half(0), odd.join().unwrap())
    });
    let ([rejected, read], [rejected_too, read_too]) = (even, odd);
    println!("{} directories read, {} refused", read + read_too, rejected + rejected_too);
    [rejected + rejected_too, read + read_too]
}

#[test]
fn both_readers_agree_on_random_directories() {
    let seeds = if is_long() { 2000 } else { 72 };
    let make = |seed: usize| Some((random_directory(seed as u64), format!("seed {seed}")));
    let [rejected, read] = compare_all(seeds, make);
    assert!(read > 20 && rejected > 5, "{read} read, {rejected} refused");
}

#[test]
fn both_readers_reject_corrupt_directories() {
    for fixture in fixtures().iter().step_by(2) {
        let changes = samples(fixture, if is_long() { 2 } else { 18 });
        let make = |at: usize| {
            let name = format!("{}: {}", fixture.name, changes[at]);
            Some((changes[at].of(&fixture.image)?, name))
        };
        let [rejected, _] = compare_all(changes.len(), make);
        assert!(rejected > 10, "{rejected} refused");
    }
}
