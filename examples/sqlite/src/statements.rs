//! The schema and the statements that clients can run. Replace them with your own.
//!
//! Every member executes every write, so writes must be deterministic. For that reason clients
//! cannot send SQL, only a statement name and parameters. docs/embed/service.md lists the SQL
//! features that a write must avoid.
//!
//! The Raft log stores statement names, not SQL. Never change a write statement after it has been
//! released. Add a new statement instead.

use rusqlite::types::{Value as Sql, ValueRef};
use rusqlite::{Connection, params_from_iter};
use serde_json::Value;

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, text TEXT NOT NULL) STRICT, WITHOUT ROWID;";

/// Queries that return all rows of all tables in a fixed order. Members compare a hash of the
/// results to detect divergence.
pub(crate) const CONTENTS: [&str; 1] = ["SELECT * FROM notes ORDER BY name"];

pub(crate) type Rows = Vec<Vec<Value>>;

pub(crate) enum Statement {
    Write(&'static str),
    /// A short read. It blocks writes while it runs.
    Read(&'static str),
    /// A long read. It runs in its own transaction, concurrently with writes.
    Scan(&'static str),
}

pub(crate) fn find(name: &str) -> Option<Statement> {
    use Statement::{Read, Scan, Write};
    Some(match name {
        "create" => Write("INSERT INTO notes VALUES (?1, ?2) RETURNING name"),
        "put" => Write("REPLACE INTO notes VALUES (?1, ?2) RETURNING name"),
        "delete" => Write("DELETE FROM notes WHERE name = ?1 RETURNING name"),
        "get" => Read("SELECT text FROM notes WHERE name = ?1"),
        "search" => Scan("SELECT name FROM notes WHERE instr(text, ?1) ORDER BY name LIMIT 1000"),
        _ => return None,
    })
}

/// Runs a statement and returns all of its rows.
pub(crate) fn run(db: &Connection, sql: &str, parameters: &[Value]) -> rusqlite::Result<Rows> {
    let mut statement = db.prepare_cached(sql)?;
    statement.query_map(params_from_iter(parameters.iter().map(to_sql)), to_json)?.collect()
}

/// Converts a JSON parameter to an SQL value. Everything except integers and null is passed as
/// text, because SQLite versions differ in how they format floating-point numbers.
fn to_sql(value: &Value) -> Sql {
    match (value, value.as_i64()) {
        (Value::Null, _) => Sql::Null,
        (Value::String(text), _) => Sql::Text(text.clone()),
        (_, Some(integer)) => Sql::Integer(integer),
        (other, None) => Sql::Text(other.to_string()),
    }
}

pub(crate) fn to_json(row: &rusqlite::Row<'_>) -> rusqlite::Result<Vec<Value>> {
    let value = |column| {
        Ok(match row.get_ref(column)? {
            ValueRef::Null => Value::Null,
            ValueRef::Integer(integer) => integer.into(),
            ValueRef::Real(real) => real.into(),
            ValueRef::Text(text) => String::from_utf8_lossy(text).into(),
            ValueRef::Blob(bytes) => bytes.into(),
        })
    };
    (0..row.as_ref().column_count()).map(value).collect()
}
