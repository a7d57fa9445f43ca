//! A replicated store for notes: an HTTP service that keeps its state in redb.
//! docs/embed/service.md explains the program, and shows how to run it.

#![expect(clippy::print_stdout, reason = "a program prints its results")]

use std::collections::BTreeMap;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path as Name, State};
use axum::http::StatusCode;
use axum::routing::{get, post};
use clap::{Parser, Subcommand};
use raftwright::{
    Address, Bytes, Consistency, DiskStateMachine, Entry, JoinToken, Membership, MembershipState,
    Node, Outcome, Snapshot, StateMachine, json_codec,
};
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::{Deserialize, Serialize};
use tokio::signal::unix::{SignalKind, signal};

const NOTES: TableDefinition<'_, &str, &str> = TableDefinition::new("notes");
const CHECKPOINT: TableDefinition<'_, (), &[u8]> = TableDefinition::new("checkpoint");

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
enum Command {
    Put { name: String, text: String },
    Delete { name: String },
}

json_codec!(Command);

struct Notes {
    /// Changes since the last commit. A deleted note is `None`.
    changes: BTreeMap<String, Option<String>>,
    /// The transaction of `restore`, until the commit that follows.
    restored: Option<WriteTransaction>,
    database: Database,
}

impl Notes {
    fn open(dir: &Path) -> io::Result<Self> {
        in_redb(|| {
            let database = Database::builder().set_cache_size(32 << 20).create(dir.join("redb"))?;
            let creation = begin_write(&database)?;
            creation.open_table(NOTES)?;
            creation.open_table(CHECKPOINT)?;
            creation.commit()?;
            Ok(Self { changes: BTreeMap::new(), restored: None, database })
        })
    }

    fn get(&self, name: &str) -> io::Result<Option<String>> {
        in_redb(|| {
            if let Some(changed) = self.changes.get(name) {
                return Ok(changed.clone());
            }
            let notes = self.database.begin_read()?.open_table(NOTES)?;
            Ok(notes.get(name)?.map(|text| text.value().to_owned()))
        })
    }
}

impl StateMachine for Notes {
    const NAME: &str = "notes";
    type Command = Command;
    /// `true` if the note existed before.
    type Response = bool;

    fn apply(&mut self, entry: Entry<'_, Command>) -> io::Result<bool> {
        let (name, text) = match entry.command {
            Command::Put { name, text } => (name, Some(text)),
            Command::Delete { name } => (name, None),
        };
        let existed = self.get(&name)?.is_some();
        self.changes.insert(name, text);
        Ok(existed)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        in_redb(|| Ok(Box::new(Frozen(self.database.begin_read()?)) as _))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        in_redb(|| {
            self.changes.clear();
            let transaction = self.restored.insert(begin_write(&self.database)?);
            transaction.delete_table(NOTES)?;
            let mut notes = transaction.open_table(NOTES)?;
            for line in BufReader::new(from).lines() {
                let (name, text): (String, String) =
                    serde_json::from_str(&line?).map_err(io::Error::from)?;
                notes.insert(&*name, &*text)?;
            }
            Ok(())
        })
    }
}

impl DiskStateMachine for Notes {
    fn commit(&mut self, checkpoint: &[u8]) -> io::Result<()> {
        in_redb(|| {
            let restored = self.restored.take();
            let transaction = restored.map_or_else(|| begin_write(&self.database), Ok)?;
            let mut notes = transaction.open_table(NOTES)?;
            for (name, text) in std::mem::take(&mut self.changes) {
                match text {
                    Some(text) => notes.insert(&*name, &*text)?,
                    None => notes.remove(&*name)?,
                };
            }
            drop(notes);
            transaction.open_table(CHECKPOINT)?.insert((), checkpoint)?;
            Ok(transaction.commit()?)
        })
    }

    fn committed(&self) -> io::Result<Option<Bytes>> {
        in_redb(|| {
            let table = self.database.begin_read()?.open_table(CHECKPOINT)?;
            Ok(table.get(())?.map(|checkpoint| Bytes::copy_from_slice(checkpoint.value())))
        })
    }
}

/// The notes of one commit. They are written as lines of JSON, in the order of their names.
struct Frozen(redb::ReadTransaction);

impl Snapshot for Frozen {
    fn write(&self, _part: usize, to: &mut dyn Write) -> io::Result<()> {
        in_redb(|| {
            for note in self.0.open_table(NOTES)?.iter()? {
                let (name, text) = note?;
                writeln!(to, "{}", serde_json::json!([name.value(), text.value()]))?;
            }
            Ok(())
        })
    }
}

fn begin_write(database: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut transaction = database.begin_write()?;
    // Otherwise redb reads the whole file after a crash.
    transaction.set_quick_repair(true);
    Ok(transaction)
}

fn in_redb<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    work().map_err(io::Error::other)
}

type Service = State<Node<Notes>>;
type Reply = Result<String, (StatusCode, String)>;

fn routes(node: &Node<Notes>, dir: &Path) -> Router {
    let file = dir.join("backup.snap");
    let backup = async |State(node): Service| -> Reply {
        Ok(format!("saved {}\n", node.save_snapshot(file).await.map_err(unavailable)?))
    };
    Router::new()
        .route("/notes/{name}", get(read).put(put).delete(delete))
        .route("/backup", post(backup))
        .route("/metrics", get(async |node: Service| node.metrics().await.map_err(unavailable)))
        .route("/livez", get(async |node: Service| node.liveness().await.map_err(unavailable)))
        .route("/readyz", get(async |node: Service| node.readiness().await.map_err(unavailable)))
        .with_state(node.with_timeout(Duration::from_secs(30)))
}

async fn read(node: Service, Name(name): Name<String>) -> Reply {
    let read = node.read(Consistency::Linearizable, move |notes| notes.get(&name));
    let text = read.await.map_err(unavailable)?.map_err(unavailable)?;
    text.ok_or((StatusCode::NOT_FOUND, "no such note\n".into()))
}

async fn put(node: Service, Name(name): Name<String>, text: String) -> Reply {
    let existed = node.write(Command::Put { name, text }).await.map_err(not_written)?;
    Ok(if existed { "replaced\n" } else { "created\n" }.into())
}

async fn delete(node: Service, Name(name): Name<String>) -> Reply {
    let existed = node.write(Command::Delete { name }).await.map_err(not_written)?;
    Ok(if existed { "deleted\n" } else { "there was no such note\n" }.into())
}

fn not_written(error: raftwright::ClientError) -> (StatusCode, String) {
    match error.outcome {
        Outcome::NotSent | Outcome::NotApplied => unavailable(error),
        Outcome::Unknown => (StatusCode::GATEWAY_TIMEOUT, format!("may be applied: {error}\n")),
    }
}

fn unavailable(why: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
}

/// A member of a replicated store for notes
#[derive(Parser)]
struct Args {
    /// Address at which the other members reach this one
    address: Address,
    /// Directory for the log, the database and the secret
    #[arg(long, default_value = "notes-data")]
    dir: PathBuf,
    /// Address for HTTP. Everybody who reaches it may read and write
    #[arg(long, default_value = "127.0.0.1:8080")]
    http: SocketAddr,
    /// Join token from a member. Without one, a new member waits for `raft init`
    #[arg(long)]
    join: Option<JoinToken>,
    #[command(subcommand)]
    repair: Option<Repair>,
}

#[derive(Subcommand)]
enum Repair {
    /// Create a new cluster from a backup
    Restore { file: PathBuf },
    /// Create a new cluster from this member, after the loss of the cluster with this id
    Recover { id: Option<String> },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Args { address, dir, http, join, repair } = Args::parse();
    tracing_subscriber::fmt().with_writer(io::stderr).init();
    std::fs::create_dir_all(&dir)?;
    let notes = Notes::open(&dir)?;
    let builder = raftwright::node(dir.join("raft"))
        .listen(address.clone())
        .secret_file(dir.join("secret"))
        .member_data("http", http.to_string());
    let builder = match join {
        Some(token) => builder.join(token),
        None => builder.cluster([address]),
    };
    match repair {
        None => serve(builder.start_on_disk(notes)?, http, &dir).await?,
        Some(Repair::Restore { file }) => {
            println!("restored {}", builder.restore_on_disk(file, "", &notes)?.create()?);
        }
        Some(Repair::Recover { id }) => {
            let recovery = builder.recover_on_disk(notes)?;
            let Some(id) = id else { anyhow::bail!("nothing was changed: add the id\n{recovery}") };
            println!("recovered, and kept {:?}", recovery.confirm(&id)?);
        }
    }
    Ok(())
}

/// Serves until SIGTERM, the removal of this member, or a failure of the node.
async fn serve(node: Node<Notes>, http: SocketAddr, dir: &Path) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(http).await?;
    println!("serving http://{http}");
    let mut changes = node.membership();
    let is_removed = |now: Membership| matches!(now.state, MembershipState::Removed { .. });
    let removed = async { while changes.next().await.is_some_and(|now| !is_removed(now)) {} };
    tokio::select! {
        served = axum::serve(listener, routes(&node, dir)) => served?,
        () = removed => {}
        _ = terminate.recv() => {}
    }
    Ok(node.shutdown().await?)
}

#[cfg(test)]
mod tests {
    use raftwright::{block_on, testing};

    use super::*;

    #[test]
    fn all_members_come_to_the_same_notes() -> Result<(), testing::CheckError> {
        testing::check_on_disk(Notes::open, |random| {
            let name = random.below(5).to_string();
            match random.below(3) {
                0 => Command::Delete { name },
                _ => Command::Put { name, text: random.next_u64().to_string() },
            }
        })
    }

    #[test]
    fn a_note_survives_the_crash_of_the_leader() -> anyhow::Result<()> {
        let mut cluster = testing::Cluster::start_on_disk(Notes::open);
        let leader = cluster.leader();
        let put = Command::Put { name: "beer".into(), text: "cold".into() };
        cluster.node(leader).write(put).wait()?;
        cluster.restart(leader);
        for node in cluster.nodes() {
            let text = block_on(node.read(Consistency::Linearizable, |notes| notes.get("beer")))??;
            assert_eq!(text.as_deref(), Some("cold"));
        }
        Ok(())
    }
}
