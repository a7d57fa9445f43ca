//! The schema, and all statements that clients can run. Replace them by your own.
//!
//! Every member runs each write, so clients send only a name and parameters. docs/embed/service.md lists what a write
//! must not use. The log has the names: never change a write that was released, but add another.

use rusqlite::types::{Value as Sql, ValueRef};
use rusqlite::{Connection, params_from_iter};
use serde_json::Value;

pub(crate) const SCHEMA: &str = "
    CREATE TABLE IF NOT EXISTS notes (name TEXT PRIMARY KEY, text TEXT NOT NULL) STRICT, WITHOUT ROWID;";

/// All rows of all tables, in a fixed order. The members compare their hash.
pub(crate) const CONTENTS: [&str; 1] = ["SELECT * FROM notes ORDER BY name"];

pub(crate) type Rows = Vec<Vec<Value>>;

pub(crate) enum Statement {
    Write(&'static str),
    /// A short read. Writes wait for it.
    Read(&'static str),
    /// A long read, beside the writes.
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

/// Runs a statement, and returns all its rows.
pub(crate) fn run(db: &Connection, sql: &str, parameters: &[Value]) -> rusqlite::Result<Rows> {
    let mut statement = db.prepare_cached(sql)?;
    statement.query_map(params_from_iter(parameters.iter().map(to_sql)), to_json)?.collect()
}

/// All but integers and null become text, because versions of SQLite print fractions differently.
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
