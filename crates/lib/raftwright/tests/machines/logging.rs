//! Tests that a node logs inside the span in which it was started.

use std::io;
use std::sync::{Arc, Mutex};

use raftwright::testing::Cluster;
use raftwright::{Consistency, Entry, Json, State, block_on};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use tracing::level_filters::LevelFilter;
use tracing::{Dispatch, dispatcher, info, info_span};

use crate::support::on_each_message;

/// Logs whenever one of the node's threads uses it.
#[derive(Clone, Default, PartialEq)]
struct Talkative;

impl Serialize for Talkative {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        info!("encoding");
        serializer.serialize_unit()
    }
}

impl<'de> Deserialize<'de> for Talkative {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        <()>::deserialize(deserializer).map(|()| Self)
    }
}

impl State for Talkative {
    const NAME: &str = "talkative";
    type Codec = Json;
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: Entry<()>) {
        info!("applying");
    }
}

#[derive(Clone, Default)]
struct Output(Arc<Mutex<Vec<u8>>>);

impl io::Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn every_thread_of_a_node_logs_inside_the_span_of_its_start() {
    // Keep threads without a subscriber from disabling events.
    on_each_message(drop, || ());
    let output = Output::default();
    let writer = output.clone();
    let format = tracing_subscriber::fmt().with_max_level(LevelFilter::DEBUG);
    let subscriber = Dispatch::new(format.with_writer(move || writer.clone()).finish());

    for shard in [1, 2] {
        let start = || info_span!("shard", shard).in_scope(Cluster::<Talkative>::start);
        let cluster = dispatcher::with_default(&subscriber, start);
        let node = cluster.node(0);
        node.write(()).wait().expect("written");
        node.read(Consistency::Linearizable, |_| info!("reading")).wait().expect("read");
        node.snapshot().wait().expect("a snapshot");
        cluster.nodes().for_each(|node| block_on(node.shutdown()).expect("a clean stop"));
    }

    let output = String::from_utf8(output.0.lock().unwrap().clone()).expect("text");
    assert!(output.lines().all(|line| line.contains(" shard{shard=")), "{output}");
    for span in ["shard{shard=1}", "shard{shard=2}"] {
        for what in ["applying", "reading", "encoding", "leader"] {
            let is_found = output.lines().any(|line| line.contains(span) && line.contains(what));
            assert!(is_found, "no {what} in {span}:\n{output}");
        }
    }
}
