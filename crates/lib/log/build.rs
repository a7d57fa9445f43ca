//! Stops the build on other systems with one line, instead of many errors about missing calls.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let system = std::env::var("CARGO_CFG_TARGET_OS").unwrap_or_default();
    if !["linux", "macos"].contains(&system.as_str()) {
        println!("cargo::error=raft runs only on Linux and macOS; on Windows, build it in WSL 2");
    }
}
