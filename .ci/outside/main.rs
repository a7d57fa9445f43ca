//! An application that runs nodes using the packaged library. `.ci/crates` builds it with and
//! without TLS.

use std::error::Error;
use std::net::TcpListener;
use std::time::Duration;

use raftwright::client::{Client, ClientOptions};
use raftwright::{Address, Builder, Consistency, Entry, FailureClass, Json, Secret, State, block_on};
use serde::{Deserialize, Serialize};

type Result<T = ()> = std::result::Result<T, Box<dyn Error>>;

/// The timeout for every wait. It is only reached if something is broken.
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Counter(u64);

impl State for Counter {
    const NAME: &str = "counter";
    type Codec = Json;
    type Command = u64;
    type Response = u64;

    fn apply(&mut self, entry: Entry<u64>) -> u64 {
        self.0 += entry.command;
        self.0
    }
}

fn main() -> Result {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["count", cluster, expected] => count(cluster, expected.parse()?),
        ["refused", cluster] => {
            assert_rejected(member(cluster, &addresses()?, 0), FailureClass::Identity);
            Ok(())
        }
        ["refusals"] => rejections(),
        _ => Err("unknown arguments".into()),
    }
}

/// Returns three addresses, which are saved in a file so that every run in this directory uses the
/// same ones. The ports are below the ephemeral port range.
fn addresses() -> Result<Vec<Address>> {
    if !std::fs::exists("addresses")? {
        let free = (9000..10_000).filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        let lines: String = free.take(3).map(|port| format!(":{port}\n")).collect();
        std::fs::write("addresses", lines)?;
    }
    std::fs::read_to_string("addresses")?.lines().map(|line| Ok(line.parse()?)).collect()
}

fn member(cluster: &str, all: &[Address], number: usize) -> Builder {
    raftwright::node(format!("{cluster}-{number}"))
        .listen(all[number].clone())
        .cluster(all.to_vec())
}

/// Starts a three-member cluster, increments the counter, and checks its value on each member.
fn count(cluster: &str, expected: u64) -> Result {
    let (all, mut nodes) = (addresses()?, Vec::new());
    for number in 0..all.len() {
        nodes.push(member(cluster, &all, number).start::<Counter>()?.with_timeout(TIMEOUT));
    }
    let mut options = ClientOptions::default();
    options.timeout = TIMEOUT;
    Client::new(all, options)?.write("1").wait()?;
    for node in &nodes {
        let sum = block_on(node.read(Consistency::Linearizable, |counter| counter.0))?;
        assert_eq!(sum, expected);
    }
    Ok(nodes.iter().try_for_each(|node| block_on(node.shutdown()))?)
}

/// Checks that, in a build without TLS, everything that needs TLS fails instead of falling back to
/// plain text.
fn rejections() -> Result {
    let all = addresses()?;
    let alone = || member("alone", &all[..1], 0);
    let secret = Secret::parse(&Secret::create())?;
    assert_rejected(alone().secret(secret.clone()), FailureClass::Usage);
    assert_rejected(alone().secret(secret.clone()).insecure(true), FailureClass::Usage);
    assert_rejected(alone().secret_file("secret"), FailureClass::Usage);
    let token = format!("{}@{}", Secret::create(), all[1]);
    assert_rejected(alone().join(token.parse()?), FailureClass::Usage);
    assert_rejected(alone().bind("0.0.0.0:9990".parse()?), FailureClass::Exposed);
    assert!(!std::fs::exists("alone-0")? && !std::fs::exists("secret")?);

    let node = alone().insecure(true).start::<Counter>()?.with_timeout(TIMEOUT);
    assert_eq!(node.write(1).wait()?, 1);
    let mut options = ClientOptions::default();
    (options.timeout, options.fail_fast, options.cluster_secret) = (TIMEOUT, true, secret);
    let error = Client::new([all[0].clone()], options)?.status().wait().expect_err("a refusal");
    assert!(error.to_string().contains("feature `tls`"), "{error}");
    Ok(block_on(node.shutdown())?)
}

fn assert_rejected(node: Builder, class: FailureClass) {
    let failure = node.start::<Counter>().expect_err("a refusal");
    assert!(failure.class == class && failure.what.contains("feature `tls`"), "{failure:?}");
}
