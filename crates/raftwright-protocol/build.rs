//! With the feature `generate`, generates the bodies of frames from `proto/raft.proto`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto/raft.proto");
    #[cfg(feature = "generate")]
    prost_build::Config::new()
        .bytes(["."])
        .btree_map(["."])
        .disable_comments(["."])
        .compile_fds(protox::compile(["raft.proto"], ["proto"])?)?;
    Ok(())
}
