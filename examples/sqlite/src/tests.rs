//! Tests of the SQLite state machine. They run in process and do not need the HTTP service.

use raftwright::{Consistency, testing};
use rusqlite::Connection;

use crate::database::{Command, Database};

fn command(statement: &str, parameters: &[&str]) -> Command {
    Command {
        statement: statement.into(),
        parameters: parameters.iter().map(|text| (*text).into()).collect(),
    }
}

fn count(db: &Connection) -> rusqlite::Result<u32> {
    db.query_row("SELECT count(*) FROM notes", [], |row| row.get(0))
}

#[test]
fn the_state_machine_is_deterministic() -> Result<(), testing::CheckError> {
    let random_command = |random: &mut testing::Random| {
        let name = random.below(5).to_string();
        let text = random.next_u64().to_string();
        match random.below(4) {
            0 => command("delete", &[&name]),
            1 => command("create", &[&name, &text]),
            2 => command("put", &[&name, &text]),
            _ => command("put", &[]),
        }
    };
    testing::check_on_disk(Database::open, random_command, |_| {})
}

#[test]
fn a_row_survives_the_crash_of_the_leader() -> anyhow::Result<()> {
    let mut cluster = testing::Cluster::start_on_disk(Database::open);
    let leader = cluster.leader();
    cluster.node(leader).write(command("put", &["beer", "cold"])).wait()?;
    cluster.restart(leader);
    for node in cluster.nodes() {
        assert_eq!(node.read(Consistency::Linearizable, |db| count(&db.connection())).wait()??, 1);
    }
    Ok(())
}

#[test]
fn a_scan_sees_earlier_writes_and_delays_no_later_ones() -> anyhow::Result<()> {
    let cluster = testing::Cluster::start_on_disk(Database::open);
    for (round, node) in (0..).zip(cluster.nodes()) {
        node.write(command("put", &[&format!("before {round}"), ""])).wait()?;
        let writer = node.clone();
        let scan = move |reader: rusqlite::Result<Connection>| {
            writer.write(command("put", &[&format!("during {round}"), ""])).wait()?;
            anyhow::Ok(count(&reader?)?)
        };
        assert_eq!(node.scan(Database::begin_read, scan).wait()??, 2 * round + 1);
    }
    Ok(())
}
