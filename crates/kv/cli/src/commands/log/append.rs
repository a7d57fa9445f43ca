//! `raft log append`, `raft log count` and `raft log print`, and the classic form
//! `-C clientcommand`. All of them append one message to the message log.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use clap::Args;
use raftwright::client::Written;
use raftwright_store::{COUNT, PRINT};
use serde_json::{Value, json};

use crate::client::{self, ClientArgs};
use crate::context::Context;
use crate::errors::Problem;
use crate::input::InputSource;
use crate::output;

#[derive(Debug, PartialEq, Args)]
pub(crate) struct AppendArgs {
    /// Message to append (- reads standard input)
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    text: Option<OsString>,
    /// Read the message from a file, byte for byte (- reads standard input)
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    client: ClientArgs,
    /// Whether the text comes from the classic `-m` flag, where `-` is an ordinary message and does
    /// not mean standard input.
    #[arg(skip)]
    is_literal: bool,
}

impl AppendArgs {
    pub(crate) const fn literal(text: OsString, client: ClientArgs) -> Self {
        Self { text: Some(text), file: None, client, is_literal: true }
    }

    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let message = match self.text {
            Some(text) if self.is_literal => {
                InputSource::Given { by: "-m", bytes: text.into_vec() }
            }
            text => InputSource::of("TEXT", text, self.file),
        };
        append(message, self.client, context)
    }
}

/// Appends `word` (`count` or `print`), which the message log interprets as a command.
pub(crate) fn run_word(word: &[u8], client: ClientArgs, context: &Context) -> Result<(), Problem> {
    append(InputSource::Given { by: "", bytes: word.to_vec() }, client, context)
}

fn append(message: InputSource, client: ClientArgs, context: &Context) -> Result<(), Problem> {
    let config = &client.load(context)?;
    let output = &context.output;
    let name = message.name();
    let message = message.load("message")?;
    if message.is_empty() {
        return Err(Problem::usage(format!("{name} is empty: a message needs at least one byte")));
    }

    let client = config.store_client(output)?;
    client::exit_on_interrupt("interrupted: the message may have been appended", output)?;
    let command = raftwright_store::message(&message);
    let written = config.wait(client.write(command), "appended")?;
    client::note_forwarded(&written.served, output);
    if [COUNT, PRINT].contains(&&*message) && !output.format.is_json() {
        output.write_note("each server writes the result to its own standard output");
    }
    let at = written.at;
    output.write_line(
        &format!("appended at index {} of the Raft log, term {}", at.index, at.term),
        append_result_json(&written),
    )
}

pub(crate) fn append_result_json(written: &Written) -> Value {
    let mut object = json!({ "index": written.at.index.0, "term": written.at.term.0 });
    output::insert_text_and_base64("response", &written.response, &mut object);
    client::with_servers(&written.served, object)
}
