//! Generates the bodies of frames from `proto/raft.proto`.

use std::error::Error;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo::rerun-if-changed=proto");
    let descriptors = protox::compile(["raft.proto"], ["proto"])?;
    let mut config = prost_build::Config::new();
    config.bytes(["."]).btree_map(["."]).disable_comments(["."]).compile_fds(descriptors)?;
    Ok(())
}
