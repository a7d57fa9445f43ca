//! Generates the Rust code for the workspace's `.proto` files. Run it with `make protobuf`.
//!
//! The generated files are checked in, so that builds and tests do not have to compile a protobuf
//! compiler. With `--check`, the generator writes nothing and fails if a file is out of date. CI
//! runs this check.

use std::error::Error;
use std::fs;
use std::path::{Path, PathBuf};

use prost::Message;

type Result<T> = std::result::Result<T, Box<dyn Error>>;

fn main() -> Result<()> {
    let check = match std::env::args().nth(1).as_deref() {
        None => false,
        Some("--check") => true,
        Some(other) => return Err(format!("unknown argument {other}; expected --check").into()),
    };
    for (path, contents) in generate()? {
        if !check {
            fs::write(&path, contents)?;
        } else if fs::read(&path)? != contents {
            return Err(format!("{} is outdated: run make protobuf", path.display()).into());
        }
    }
    Ok(())
}

/// Returns the path and the contents of each generated file.
fn generate() -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").canonicalize()?;

    let raft_dir = crates.join("lib/protocol/proto");
    let mut config = prost_build::Config::new();
    config.btree_map(["."]).disable_comments(["."]);
    let raft = rust_code(config, &raft_dir, &["raft.proto"], "raft.rs")?;

    let etcd_dir = crates.join("kv/handlers/proto");
    let files = ["etcd.proto", "admin.proto", "auth.proto", "console.proto", "database.proto"];
    let etcd = rust_code(prost_build::Config::new(), &etcd_dir, &files, "etcdserverpb.rs")?;

    // The JSON gateway uses the descriptors to convert messages. It does not need the comments in
    // them.
    let mut descriptors = protox::compile(files, [&etcd_dir])?;
    for file in &mut descriptors.file {
        file.source_code_info = None;
    }

    Ok(vec![
        (raft_dir.join("raft.rs"), raft),
        (etcd_dir.join("etcd.rs"), etcd),
        (etcd_dir.join("descriptors.bin"), descriptors.encode_to_vec()),
    ])
}

/// Compiles `files` in `dir` and returns the generated code. `output` is the name of the file that
/// prost writes, which it derives from the protobuf package.
fn rust_code(
    mut config: prost_build::Config,
    dir: &Path,
    files: &[&str],
    output: &str,
) -> Result<Vec<u8>> {
    let out_dir = tempfile::tempdir()?;
    config.bytes(["."]).out_dir(out_dir.path()).compile_fds(protox::compile(files, [dir])?)?;
    Ok(fs::read(out_dir.path().join(output))?)
}
