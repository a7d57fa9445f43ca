//! Embeds the etcd-compatible server in an application and runs it until you press Enter.
//!
//! `cargo run -p raftwright-server --example embedded -- DIR`
#![allow(clippy::print_stdout, reason = "an example talks to its user")]

use std::error::Error;
use std::{env, io};

use raftwright::block_on;
use raftwright_server::{Config, Service};

fn main() -> Result<(), Box<dyn Error>> {
    let data_dir = env::args().nth(1).ok_or("usage: embedded DATA_DIR")?;
    let mut config = Config::new(data_dir);
    config.name = Some("embedded".into());
    config.cache = Some(64 << 20);

    let service = Service::start(config)?;
    block_on(service.node().ready())?;
    println!("etcd's API is at http://127.0.0.1:2379; press Enter to stop");

    io::stdin().read_line(&mut String::new())?;
    service.stop()?;
    Ok(())
}
