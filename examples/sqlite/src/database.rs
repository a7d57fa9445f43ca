//! An SQLite database as a replicated state machine.
//!
//! Commands run inside one long-lived transaction. The Raft log already makes them durable, so the
//! library only commits that transaction periodically, together with a *commit record* that
//! identifies the last applied entry. A snapshot is a copy of the database file.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftwright::{Bytes, DiskStateMachine, Entry, Json, Snapshot, StateMachine};
use rusqlite::backup::Backup;
use rusqlite::{Connection, ErrorCode, OptionalExtension};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::statements::{self, CONTENTS, Rows, SCHEMA, Statement};

const FILE: &str = "sqlite.db";

/// WAL mode lets a read transaction keep its view of the database while the writer commits.
/// `synchronous = FULL` makes every commit durable.
const SETUP: &str = "
    PRAGMA journal_mode = WAL;
    PRAGMA synchronous = FULL;
    PRAGMA journal_size_limit = 67108864;
    CREATE TABLE IF NOT EXISTS raft_commit_record (id INTEGER PRIMARY KEY, bytes BLOB NOT NULL);";

const SET_COMMIT_RECORD: &str = "REPLACE INTO raft_commit_record VALUES (1, ?1)";

#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) statement: String,
    pub(crate) parameters: Vec<Value>,
}

/// The rows that a statement returned, or the reason why it was rejected without changing anything.
#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Response {
    Rows(Rows),
    Refused(String),
}

pub(crate) struct Database {
    /// Always has an open transaction, which contains the commands since the last commit.
    connection: Mutex<Connection>,
    /// The database file that `restore` received. The next `commit` installs it.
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

    /// Opens a read-only connection whose view is fixed at the last commit.
    pub(crate) fn begin_read(&self) -> rusqlite::Result<Connection> {
        let reader = Connection::open(self.dir.join(FILE))?;
        reader.execute_batch("PRAGMA query_only = ON; BEGIN")?;
        // SQLite only fixes a transaction's view at its first read, so read something now.
        reader.query_row("SELECT count(*) FROM raft_commit_record", [], |_| Ok(()))?;
        Ok(reader)
    }
}

/// Converts the result of a statement into a response.
///
/// A client's mistake, such as a constraint violation, happens identically on all members, so it
/// becomes a normal response. Any other error is a local failure of this member and is returned as
/// an error.
pub(crate) fn respond(result: rusqlite::Result<Rows>) -> io::Result<Response> {
    use ErrorCode::{ConstraintViolation, TooBig, TypeMismatch, Unknown};
    match result {
        Ok(rows) => Ok(Response::Rows(rows)),
        Err(rusqlite::Error::InvalidParameterCount(_, needed)) => {
            Ok(Response::Refused(format!("the statement has {needed} parameters")))
        }
        // Use fixed messages. The response is part of the replicated state, and SQLite's own
        // messages can change between versions.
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
    type Codec = Json;
    type Command = Command;
    type Response = Response;

    fn apply(&mut self, entry: Entry<Command>) -> io::Result<Response> {
        let Command { statement, parameters } = entry.command;
        let Some(Statement::Write(sql)) = statements::find(&statement) else {
            let what = format!("unknown write statement {statement}; upgrade this member");
            return Err(io::Error::new(io::ErrorKind::Unsupported, what));
        };
        let connection = self.connection();
        let response = respond(statements::run(&connection, sql, &parameters))?;
        if connection.is_autocommit() {
            return Err(io::Error::other("the statement ended the open transaction"));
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
                // Write the commit record into the restored file first, so that the new state and
                // its record are installed atomically.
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

/// A snapshot: a read transaction that sees the database as of one commit.
struct Frozen {
    reader: Connection,
    scratch: PathBuf,
}

impl Snapshot for Frozen {
    fn write(&self, to: &mut dyn Write) -> io::Result<()> {
        // Make a copy through SQLite, because the live database file lacks the pages that are still
        // in SQLite's WAL.
        let scratch = Scratch::create(self.scratch.clone())?;
        in_sqlite(|| Ok(copy_pages(&self.reader, &mut Connection::open(scratch.file())?)?))?;
        io::copy(&mut File::open(scratch.file())?, to)?;
        Ok(())
    }

    /// Hashes the rows instead of the file, because the files of two members differ in their free
    /// pages and counters even if they contain the same rows.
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

/// Replaces the contents of the database `to` with those of `from` in one transaction. Unlike
/// renaming the file, this is safe while readers have the database open.
fn copy_pages(from: &Connection, to: &mut Connection) -> rusqlite::Result<()> {
    Backup::new(from, to)?.run_to_completion(i32::MAX, Duration::from_millis(10), None)
}

/// A temporary directory for a copy of the database. Its name is fixed, so crashes cannot leave a
/// growing number of copies behind.
struct Scratch(PathBuf);

impl Scratch {
    fn create(dir: PathBuf) -> io::Result<Self> {
        if dir.try_exists()? {
            fs::remove_dir_all(&dir)?;
        }
        fs::create_dir(&dir)?;
        Ok(Self(dir))
    }

    fn file(&self) -> PathBuf {
        self.0.join(FILE)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        // Ignore errors: the next `create` removes whatever is left.
        let _removed = fs::remove_dir_all(&self.0);
    }
}

/// Runs `work` and converts its error to the `io::Error` that the state machine traits expect.
fn in_sqlite<T>(work: impl FnOnce() -> anyhow::Result<T>) -> io::Result<T> {
    work().map_err(io::Error::other)
}
