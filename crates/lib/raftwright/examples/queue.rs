//! A replicated job queue. It shows typed commands, and clients that run in separate processes.
//!
//! Start three members with `queue serve :9990`, `queue serve :9991` and `queue serve :9992`. Then
//! run `queue push JOB`, `queue pop` or `queue length`.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "an example prints its results")]

use std::collections::VecDeque;
use std::error::Error;
use std::process::ExitCode;

use raftwright::client::{ClientOptions, TypedClient};
use raftwright::state_machine::{Extensions, Queries};
use raftwright::{AddressList, Consistency, Entry, Json, State, block_on};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Queue(VecDeque<String>);

#[derive(PartialEq, Serialize, Deserialize)]
enum Command {
    Push(String),
    Pop,
}

impl State for Queue {
    const NAME: &str = "queue";
    const EXTENSIONS: Extensions<Self> = Extensions::NONE.with_queries();
    type Codec = Json;
    type Command = Command;
    /// The job that was popped, if any.
    type Response = Option<String>;

    fn apply(&mut self, entry: Entry<Command>) -> Option<String> {
        match entry.command {
            Command::Push(job) => {
                self.0.push_back(job);
                None
            }
            Command::Pop => self.0.pop_front(),
        }
    }
}

impl Queries for Queue {
    type Query = ();
    type Answer = u64;

    /// Handles reads from remote clients. The only query is the length of the queue.
    fn query(&self, (): &()) -> u64 {
        self.0.len() as u64
    }
}

fn run(words: &[&str]) -> Result<(), Box<dyn Error>> {
    let members = ":9990,:9991,:9992".parse::<AddressList>()?;
    if let ["serve", me] = words {
        let node = raftwright::node(format!("target/queue-{}", me.trim_start_matches(':')))
            .listen(me.parse()?)
            .cluster(members)
            .start::<Queue>()?;
        return Ok(block_on(node.ended())?);
    }

    let client = TypedClient::<Queue>::new(members, ClientOptions::default())?;
    let command = match words {
        ["push", job] => Command::Push((*job).into()),
        ["pop"] => Command::Pop,
        ["length"] => {
            println!("{}", client.query(Consistency::Linearizable, ()).wait()?);
            return Ok(());
        }
        _ => return Err("usage: queue serve ADDRESS | push JOB | pop | length".into()),
    };
    if let Some(job) = client.write(command).wait()? {
        println!("{job}");
    }
    // Close the session. Otherwise, the cluster would keep the response in case the client retries.
    Ok(client.end_session().wait()?)
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let words: Vec<&str> = args.iter().map(String::as_str).collect();
    match run(&words) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
