//! `raft append`, `count`, `print`, and `-C clientcommand`.

use raftwright::client::Written;
use serde_json::{Map, Value};

use super::ask::{self, Ask};
use super::input::InputSource;
use crate::errors::Problem;
use crate::output::{self, Printer};

pub(crate) fn run(ask: &Ask, message: InputSource, output: &Printer) -> Result<(), Problem> {
    let name = message.name();
    let message = message.load("message")?;
    if message.is_empty() {
        return Err(Problem::usage(format!("{name} is empty: a message needs at least one byte")));
    }
    let client = ask.store_client(output)?;
    ask::exit_on_interrupt("interrupted: the message may have been appended", output)?;
    let command = raftwright_store::message(&message);
    let written = client.write(command).wait().map_err(|error| ask.problem(&error, "appended"))?;
    ask::note_forwarded(&written.served, output);
    let at = written.at;
    output.write_line(
        &format!("appended at index {}, term {}", at.index, at.term),
        append_result_json(&written),
    )
}

pub(crate) fn append_result_json(written: &Written) -> Value {
    let mut object = Map::new();
    object.insert("index".into(), written.at.index.0.into());
    object.insert("term".into(), written.at.term.0.into());
    object.insert("contacted".into(), written.served.contacted.clone().into());
    object.insert("forwarded_to".into(), written.served.forwarded_to.clone().into());
    output::insert_text_and_base64("response", &written.response, &mut object);
    object.into()
}
