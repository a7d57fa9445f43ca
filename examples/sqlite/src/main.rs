//! A replicated SQLite database with an HTTP API. Clients run predefined SQL statements by name and
//! pass parameters to them.
//!
//! docs/embed/service.md explains this example and shows how to run it.

#![expect(clippy::print_stdout, reason = "a program prints its results")]

mod database;
mod statements;
#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use axum::Router;
use axum::extract::{Path as Name, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use clap::{Parser, Subcommand};
use raftwright::backup::Source;
use raftwright::client::Reason;
use raftwright::{
    Address, Consistency, IdempotencyKey, JoinToken, Membership, MembershipState, Node, Outcome,
};
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};

use database::{Command, Database, Response, respond};
use statements::{Statement, run};

/// How long a client may retry a request that has an `Idempotency-Key` header.
const RETENTION: Duration = Duration::from_secs(600);

type Service = State<Node<Database>>;
type Reply = Result<String, (StatusCode, String)>;

fn routes(node: &Node<Database>, dir: &Path) -> Router {
    let file = dir.join("backup.snap");
    let backup = async |State(node): Service| -> Reply {
        Ok(format!("saved {}\n", node.save_snapshot(file).await.map_err(unavailable)?))
    };
    Router::new()
        .route("/sql/{statement}", post(execute))
        .route("/backup", post(backup))
        .route("/metrics", get(async |node: Service| node.metrics().await.map_err(unavailable)))
        .route("/livez", get(async |node: Service| node.liveness().await.map_err(unavailable)))
        .route("/readyz", get(async |node: Service| node.readiness().await.map_err(unavailable)))
        .with_state(node.with_timeout(Duration::from_secs(30)))
}

/// Runs a statement. The request body is a JSON array of parameters, and the response is a JSON
/// array of rows.
async fn execute(
    node: Service,
    Name(statement): Name<String>,
    headers: HeaderMap,
    body: String,
) -> Reply {
    let parameters: Vec<Value> = serde_json::from_str(&body)
        .map_err(|error| bad_request(format!("the request body must be a JSON array: {error}")))?;

    let rows = match statements::find(&statement) {
        None => return Err((StatusCode::NOT_FOUND, "no such statement\n".into())),
        Some(Statement::Write(_)) => {
            let command = Command { statement, parameters };
            let written = match headers.get("idempotency-key") {
                Some(name) => {
                    let key = IdempotencyKey::new(name, RETENTION).map_err(bad_request)?;
                    node.write_idempotent(key, command).await
                }
                None => node.write(command).await,
            };
            return reply(written.map_err(not_written)?);
        }
        Some(Statement::Read(sql)) => {
            node.read(Consistency::Linearizable, move |db| run(&db.connection(), sql, &parameters))
        }
        Some(Statement::Scan(sql)) => {
            node.scan(Database::begin_read, move |reader| run(&reader?, sql, &parameters))
        }
    };
    let result = rows.await.map_err(unavailable)?;
    reply(respond(result).map_err(unavailable)?)
}

fn reply(response: Response) -> Reply {
    match response {
        Response::Rows(rows) => Ok(format!("{}\n", json!(rows))),
        Response::Refused(why) => {
            Err((StatusCode::CONFLICT, format!("nothing was changed: {why}\n")))
        }
    }
}

/// Maps a failed write to an HTTP status that tells the client whether it is safe to retry.
fn not_written(error: raftwright::ClientError) -> (StatusCode, String) {
    if matches!(error.reason, Some(Reason::IdempotencyKeyReused { .. })) {
        return (StatusCode::UNPROCESSABLE_ENTITY, format!("{error}\n"));
    }
    match error.outcome {
        Outcome::NotSent | Outcome::NotApplied => unavailable(error),
        Outcome::Unknown => {
            (StatusCode::GATEWAY_TIMEOUT, format!("may have been applied: {error}\n"))
        }
        Outcome::Applied => (StatusCode::INTERNAL_SERVER_ERROR, format!("{error}\n")),
    }
}

fn bad_request(why: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::BAD_REQUEST, format!("{why}\n"))
}

fn unavailable(why: impl std::fmt::Display) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{why}\n"))
}

/// A member of a replicated SQLite database
#[derive(Parser)]
struct Args {
    /// Address at which the other members can reach this member
    address: Address,
    /// Directory for the Raft log, the database and the cluster secret
    #[arg(long, default_value = "sqlite-data")]
    dir: PathBuf,
    /// Address of the HTTP API. It has no authentication: anyone who can reach it can read and
    /// write
    #[arg(long, default_value = "127.0.0.1:8080")]
    http: SocketAddr,
    /// Join token from an existing member. Without a token, a new member waits for
    /// `raft member init`
    #[arg(long)]
    join: Option<JoinToken>,
    #[command(subcommand)]
    repair: Option<Repair>,
}

#[derive(Subcommand)]
enum Repair {
    /// Create a new cluster from a backup
    Restore { file: PathBuf },
    /// Create a new cluster from this member's data, after the cluster with this ID has lost its
    /// quorum
    Recover { id: Option<String> },
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Args { address, dir, http, join, repair } = Args::parse();
    tracing_subscriber::fmt().with_writer(io::stderr).init();

    std::fs::create_dir_all(&dir)?;
    let database = Database::open(&dir)?;
    let builder = raftwright::node(dir.join("raft"))
        .listen(address.clone())
        .secret_file(dir.join("secret"))
        .member_data("http", http.to_string());
    let builder = match join {
        Some(token) => builder.join(token),
        None => builder.cluster([address]),
    };

    match repair {
        None => serve(builder.start_on_disk(database)?, http, &dir).await?,
        Some(Repair::Restore { file }) => {
            let restore = builder.restore_on_disk(Source::file(&file), database)?;
            println!("restored {}", restore.create()?);
        }
        Some(Repair::Recover { id }) => {
            let restore = builder.restore_on_disk(Source::survivor(), database)?;
            let survivor = restore.survivor.as_ref().expect("the source is a survivor");
            let Some(id) = id else {
                anyhow::bail!("nothing was changed: run again with the cluster ID\n{survivor}");
            };
            let new = restore.confirm(&id)?.create()?;
            println!("recovered; the old files are in {:?}", new.old_files.unwrap_or_default());
        }
    }
    Ok(())
}

/// Serves HTTP until the process receives SIGTERM, this member is removed, or the node fails.
async fn serve(node: Node<Database>, http: SocketAddr, dir: &Path) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = tokio::net::TcpListener::bind(http).await?;
    println!("serving http://{http}");

    // The stream of membership changes also ends if the node fails.
    let mut changes = node.membership();
    let removed = async {
        while let Some(Membership { state, .. }) = changes.next().await {
            if matches!(state, MembershipState::Removed { .. }) {
                break;
            }
        }
    };
    tokio::select! {
        served = axum::serve(listener, routes(&node, dir)) => served?,
        () = removed => {}
        _ = terminate.recv() => {}
    }
    Ok(node.shutdown().await?)
}
