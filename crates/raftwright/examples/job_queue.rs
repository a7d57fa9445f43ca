//! A replicated job queue on three members on this machine. Run these commands in three terminals:
//!
//! ```console
//! $ cargo run -p raftwright --example job_queue -- :9990
//! $ cargo run -p raftwright --example job_queue -- :9991
//! $ cargo run -p raftwright --example job_queue -- :9992
//! ```
//!
//! Then enter `add brew beer` in one of them, and `list` in another. `docs/embedding.md` explains
//! the program. To use other ports, add a list of all members: `':8000,:8001,:8002'`.

#![expect(clippy::print_stderr, reason = "an example reports its errors")]

use std::collections::BTreeMap;
use std::error::Error;
use std::io::{self, BufReader, Read, Write};
use std::process::ExitCode;
use std::time::Duration;
use std::{env, fmt, thread};

use raftwright::{
    Address, AddressList, Bytes, Consistency, Entry, Node, Outcome, Snapshot, StateMachine,
    block_on, json_codec,
};
use serde::{Deserialize, Serialize};

const HELP: &str = "enter `add TASK`, `claim WORKER [SECONDS]`, `finish JOB WORKER` or `list`";

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Command {
    Add { task: String },
    Claim { worker: String, lease_ms: u64 },
    Finish { job: u64, worker: String },
}

#[derive(Serialize, Deserialize)]
enum Response {
    Added { job: u64 },
    Claimed { job: u64, task: String },
    Finished { job: u64 },
    NothingWaits,
    NotClaimed { job: u64 },
}

json_codec!(Command, Response);

/// All unfinished jobs, by number.
#[derive(Default, Serialize, Deserialize)]
struct Queue {
    last_job: u64,
    waiting: BTreeMap<u64, String>,
    claimed: BTreeMap<u64, Claim>,
}

#[derive(Serialize, Deserialize)]
struct Claim {
    task: String,
    worker: String,
    /// Cluster time at which the lease ends.
    ends_ms: u64,
}

impl StateMachine for Queue {
    const NAME: &str = "job-queue";
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, entry: Entry<'_, Command>) -> io::Result<Response> {
        Ok(match entry.command {
            Command::Add { task } => {
                self.last_job += 1;
                self.waiting.insert(self.last_job, task);
                Response::Added { job: self.last_job }
            }
            Command::Claim { worker, lease_ms } => {
                let Some((job, task)) = self.waiting.pop_first() else {
                    return Ok(Response::NothingWaits);
                };
                let ends_ms = entry.time_ms.saturating_add(lease_ms);
                self.claimed.insert(job, Claim { task: task.clone(), worker, ends_ms });
                Response::Claimed { job, task }
            }
            Command::Finish { job, worker } => {
                if self.claimed.get(&job).is_none_or(|claim| claim.worker != worker) {
                    return Ok(Response::NotClaimed { job });
                }
                self.claimed.remove(&job);
                Response::Finished { job }
            }
        })
    }

    fn next_wake(&self) -> Option<u64> {
        self.claimed.values().map(|claim| claim.ends_ms).min()
    }

    fn wake(&mut self, entry: Entry<'_, ()>) -> io::Result<()> {
        for (job, claim) in self.claimed.extract_if(.., |_, claim| claim.ends_ms <= entry.time_ms) {
            self.waiting.insert(job, claim.task);
        }
        Ok(())
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        Ok(Box::new(Bytes::from(serde_json::to_vec(self)?)))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        *self = serde_json::from_reader(BufReader::new(from))?;
        Ok(())
    }
}

fn main() -> ExitCode {
    let Err(error) = run() else { return ExitCode::SUCCESS };
    eprintln!("error: {error}");
    ExitCode::FAILURE
}

/// Runs a member until standard input ends, or until the member fails.
fn run() -> Result<(), Box<dyn Error>> {
    let mut arguments = env::args().skip(1);
    let me = arguments.next().ok_or("specify the address of this member: :9990, :9991 or :9992")?;
    let me: Address = me.parse()?;
    let members = arguments.next().unwrap_or_else(|| ":9990,:9991,:9992".into());
    let members: AddressList = members.parse()?;
    let node = raftwright::node(format!("target/job-queue-{}", me.port()))
        .listen(me)
        .cluster(members.into_vec())
        .start(Queue::default)?;
    // The other members have half a minute to start.
    let terminal = node.with_timeout(Duration::from_secs(30));
    thread::spawn(move || {
        if let Err(error) = answer_lines(&terminal) {
            eprintln!("error: {error}");
        }
        terminal.stop();
    });
    Ok(block_on(node.ended())?)
}

fn answer_lines(node: &Node<Queue>) -> io::Result<()> {
    for line in io::stdin().lines() {
        writeln!(io::stdout(), "{}", answer(node, &line?))?;
    }
    Ok(())
}

/// Carries out one line of input, and returns the line to print.
fn answer(node: &Node<Queue>, line: &str) -> String {
    let result = match parse(line) {
        Some(command) => node.write(command).wait().map(|response| response.to_string()),
        None if line == "list" => {
            block_on(node.read(Consistency::Linearizable, |queue| queue.list()))
        }
        None => return HELP.into(),
    };
    result.unwrap_or_else(|error| match error.outcome {
        Outcome::NotSent | Outcome::NotApplied => format!("{error}; nothing changed, try again"),
        Outcome::Unknown => format!("{error}; `list` shows if the command was applied"),
    })
}

fn parse(line: &str) -> Option<Command> {
    let words: Vec<&str> = line.split_whitespace().collect();
    Some(match words[..] {
        ["add", _, ..] => Command::Add { task: words[1..].join(" ") },
        ["claim", worker] => Command::Claim { worker: worker.into(), lease_ms: 60_000 },
        ["claim", worker, seconds] => {
            let lease_ms = u64::from(seconds.parse::<u32>().ok()?) * 1000;
            Command::Claim { worker: worker.into(), lease_ms }
        }
        ["finish", id, worker] => Command::Finish { job: id.parse().ok()?, worker: worker.into() },
        _ => return None,
    })
}

impl Queue {
    fn list(&self) -> String {
        let (claimed, waiting) = (self.claimed.iter(), self.waiting.iter());
        let claimed = claimed.map(|(id, claim)| format!("{id} {} ({})", claim.task, claim.worker));
        let waiting = waiting.map(|(id, task)| format!("{id} {task}"));
        let jobs: Vec<_> = claimed.chain(waiting).collect();
        if jobs.is_empty() { "no jobs".into() } else { jobs.join(", ") }
    }
}

impl fmt::Display for Response {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Added { job } => write!(f, "added job {job}"),
            Self::Claimed { job, task } => write!(f, "claimed job {job}: {task}"),
            Self::Finished { job } => write!(f, "finished job {job}"),
            Self::NothingWaits => f.write_str("no job is waiting"),
            Self::NotClaimed { job } => write!(f, "job {job} is not claimed by this worker"),
        }
    }
}
