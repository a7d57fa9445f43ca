//! SQLite as a state machine. Commands run in one open transaction, and the file of the database is the snapshot.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftwright::{Bytes, DiskStateMachine, Entry, Snapshot, StateMachine, json_codec};
use rusqlite::backup::Backup;
use rusqlite::{Connection, ErrorCode, OptionalExtension};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::statements::{self, CONTENTS, Rows, SCHEMA, Statement};

const FILE: &str = "sqlite.db";

/// In the mode WAL, a read transaction keeps its state while others commit. FULL makes each commit durable.
const SETUP: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA journal_size_limit = 67108864;
    CREATE TABLE IF NOT EXISTS raft_commit_record (id INTEGER PRIMARY KEY, bytes BLOB NOT NULL);";

const SET_COMMIT_RECORD: &str = "REPLACE INTO raft_commit_record VALUES (1, ?1)";

#[derive(PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Command {
    pub(crate) statement: String,
    pub(crate) parameters: Vec<Value>,
}

/// The rows of a statement, or why it has changed nothing.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Response {
    Rows(Rows),
    Refused(String),
}

json_codec!(Command, Response);

pub(crate) struct Database {
    /// Always in a transaction, which has the commands since the last commit.
    connection: Mutex<Connection>,
    /// The file from `restore`, until the commit that follows.
    restored: Option<Scratch>,
    dir: PathBuf,
}

impl Database {
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        in_sqlite(|| {
            let connection = Connection::open(dir.join(FILE))?;
            connection.execute_batch(&format!("{SETUP} {SCHEMA} BEGIN"))?;
            Ok(Self { connection: connection.into(), restored: None, dir: dir.into() })
        })
    }

    /// Returns the connection that sees all applied commands.
    pub(crate) fn connection(&self) -> MutexGuard<'_, Connection> {
        self.connection.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a connection that keeps the state of the last commit.
    pub(crate) fn begin_read(&self) -> rusqlite::Result<Connection> {
        let reader = Connection::open(self.dir.join(FILE))?;
        reader.execute_batch("PRAGMA query_only = ON; BEGIN")?;
        // A transaction gets its state only at its first read.
        reader.query_row("SELECT count(*) FROM raft_commit_record", [], |_| Ok(()))?;
        Ok(reader)
    }
}

/// Tells the mistakes of a client, which all members meet alike, from the failures of this member.
pub(crate) fn respond(result: rusqlite::Result<Rows>) -> io::Result<Response> {
    use ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
    match result {
        Ok(rows) => Ok(Response::Rows(rows)),
        Err(rusqlite::Error::InvalidParameterCount(_, needed)) => {
            Ok(Response::Refused(format!("the statement has {needed} parameters")))
        }
        // The response is part of the replicated state, and SQLite's own text may change with its version.
        Err(error) => match error.sqlite_error_code() {
            Some(ConstraintViolation) => Ok(Response::Refused("it breaks a constraint".into())),
            Some(TooBig | TypeMismatch | Unknown) => {
                Ok(Response::Refused("a value does not fit".into()))
            }
            _ => Err(io::Error::other(error)),
        },
    }
}

impl StateMachine for Database {
    const NAME: &str = "sqlite-service";
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, entry: Entry<'_, Command>) -> io::Result<Response> {
        let Command { statement, parameters } = entry.command;
        let Some(Statement::Write(sql)) = statements::find(&statement) else {
            let what = format!("only a newer program has the statement {statement}");
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        };
        let connection = self.connection();
        let response = respond(statements::run(&connection, sql, &parameters))?;
        if connection.is_autocommit() {
            return Err(io::Error::other("the statement has undone earlier commands"));
        }
        Ok(response)
    }

    fn snapshot(&self) -> io::Result<Box<dyn Snapshot>> {
        let reader = self.begin_read().map_err(io::Error::other)?;
        Ok(Box::new(Frozen { reader, scratch: self.dir.join("outgoing") }))
    }

    fn restore(&mut self, from: &mut dyn Read) -> io::Result<()> {
        self.restored = None;
        let scratch = Scratch::create(self.dir.join("incoming"))?;
        io::copy(from, &mut File::create(scratch.file())?)?;
        self.restored = Some(scratch);
        Ok(())
    }
}

impl DiskStateMachine for Database {
    fn commit(&mut self, record: &[u8]) -> io::Result<()> {
        let restored = self.restored.take();
        let mut connection = self.connection();
        in_sqlite(|| {
            if let Some(scratch) = &restored {
                // The new state and its commit record must arrive together.
                let new = Connection::open(scratch.file())?;
                new.execute_batch(SCHEMA)?;
                new.execute(SET_COMMIT_RECORD, [record])?;
                connection.execute_batch("ROLLBACK")?;
                copy_pages(&new, &mut connection)?;
            } else {
                connection.execute(SET_COMMIT_RECORD, [record])?;
                connection.execute_batch("COMMIT")?;
            }
            Ok(connection.execute_batch("BEGIN")?)
        })
    }

    fn committed(&self) -> io::Result<Option<Bytes>> {
        let bytes = |row: &rusqlite::Row<'_>| row.get::<_, Vec<u8>>(0).map(Bytes::from);
        let found = self.connection().query_row("SELECT bytes FROM raft_commit_record", [], bytes);
        found.optional().map_err(io::Error::other)
    }
}

/// The database at one commit.
struct Frozen {
    reader: Connection,
    scratch: PathBuf,
}

impl Snapshot for Frozen {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        // The file in use lacks the pages that are in the WAL.
        let scratch = Scratch::create(self.scratch.clone())?;
        in_sqlite(|| Ok(copy_pages(&self.reader, &mut Connection::open(scratch.file())?)?))?;
        io::copy(&mut File::open(scratch.file())?, to).map(drop)
    }

    /// The files of two members differ in their free pages and counters, so they compare the rows.
    fn hash(&self, hasher: &mut dyn Write) -> io::Result<()> {
        in_sqlite(|| {
            for (table, sql) in CONTENTS.iter().enumerate() {
                for row in self.reader.prepare(sql)?.query_map([], statements::to_json)? {
                    serde_json::to_writer(&mut *hasher, &(table, row?))?;
                }
            }
            Ok(())
        })
    }
}

/// Replaces a database by another, in one transaction. Unlike a rename, this is safe beside open readers.
fn copy_pages(from: &Connection, to: &mut Connection) -> rusqlite::Result<()> {
    Backup::new(from, to)?.run_to_completion(i32::MAX, Duration::from_millis(10), None)
}

/// A folder for a copy of the database. It has a fixed name, so crashes do not pile up copies.
struct Scratch(PathBuf);

impl Scratch {
    fn create(dir: PathBuf) -> io::Result<Self> {
        if dir.exists() {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir(&dir).map(|()| Self(dir))
    }

    fn file(&self) -> PathBuf {
        self.0.join(FILE)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // The next use tries again.
        let _removed = fs::remove_dir_all(&self.0);
    }
}

fn in_sqlite<T>(work: impl FnOnce() -> anyhow::Result<T>) -> io::Result<T> {
    work().map_err(io::Error::other)
}
