//! The second release of a bank ledger. This example shows typed errors, a change to `apply` that is safe
//! to roll out, pipelined writes, and the feed of applied commands. Run it as a single member:
//!
//! ```console
//! $ cargo run -p raftwright --example ledger
//! ```

#![expect(clippy::print_stdout, reason = "an example prints its results")]

use std::collections::{BTreeSet, HashMap};
use std::error::Error;
use std::sync::Arc;

use raftwright::{ClientError, Consistency, Entry, Json, Node, State};
use serde::{Deserialize, Serialize};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Ledger {
    /// A snapshot shares this map instead of copying it.
    balances: Arc<HashMap<String, u64>>,
    /// New in version 1, so older snapshots lack it.
    #[serde(default)]
    frozen: BTreeSet<String>,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Open(String),
    Transfer {
        from: String,
        to: String,
        amount: u64,
    },
    /// New in version 1.
    Freeze(String),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Refusal {
    UnknownAccount,
    InsufficientFunds,
    /// New in version 1.
    AboveLimit,
    /// New in version 1.
    Frozen,
}

const OPENING_BALANCE: u64 = 5000;

impl State for Ledger {
    const NAME: &str = "ledger";
    const VERSION: u32 = 1;
    type Codec = Json;
    type Command = Command;
    type Response = Result<(), Refusal>;

    fn apply(&mut self, entry: Entry<Command>) -> Result<(), Refusal> {
        match entry.command {
            Command::Transfer { amount, .. } if entry.version >= 1 && amount > 1000 => {
                return Err(Refusal::AboveLimit);
            }
            Command::Transfer { from, to, amount } => self.transfer(from, to, amount)?,
            Command::Open(name) => {
                Arc::make_mut(&mut self.balances).entry(name).or_insert(OPENING_BALANCE);
            }
            Command::Freeze(name) => _ = self.frozen.insert(name),
        }
        Ok(())
    }

    fn needed_version(command: &Command) -> u32 {
        match command {
            Command::Open(_) | Command::Transfer { .. } => 0,
            Command::Freeze(_) => 1,
        }
    }
}

impl Ledger {
    fn transfer(&mut self, from: String, to: String, amount: u64) -> Result<(), Refusal> {
        if self.frozen.contains(&from) {
            return Err(Refusal::Frozen);
        }
        let (Some(balance), Some(_)) = (self.balances.get(&from), self.balances.get(&to)) else {
            return Err(Refusal::UnknownAccount);
        };
        let rest = balance.checked_sub(amount).ok_or(Refusal::InsufficientFunds)?;
        let balances = Arc::make_mut(&mut self.balances);
        balances.insert(from, rest);
        *balances.entry(to).or_default() += amount;
        Ok(())
    }
}

/// Prints the balances, and then every later command, until the node stops.
async fn audit(node: &Node<Ledger>) -> Result<(), ClientError> {
    'read: loop {
        let read = node.read_with_index(Consistency::Local, |ledger| ledger.balances.clone());
        let (balances, index) = read.await?;
        println!("{index}: {balances:?}");
        let mut feed = node.feed(index);
        while let Some(next) = feed.next().await {
            let Ok(applied) = next else { continue 'read };
            let Entry { id, command, .. } = applied.entry;
            println!("{}: {command:?} gave {:?}", id.index, applied.response);
        }
        return Ok(());
    }
}

/// Opens two accounts and pays, without waiting for one command before sending the next.
async fn pay(node: &Node<Ledger>) -> Result<(), ClientError> {
    let mut pipeline = node.pipeline();
    let writes = [
        pipeline.write(Command::Open("ann".into())),
        pipeline.write(Command::Open("bob".into())),
        pipeline.write(Command::Transfer { from: "ann".into(), to: "bob".into(), amount: 700 }),
    ];
    for write in writes {
        if let Err(refusal) = write.await? {
            println!("refused: {refusal:?}");
        }
    }
    Ok(())
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    let node = raftwright::node("target/ledger")
        .listen(":9990".parse()?)
        .cluster([":9990".parse()?])
        .start::<Ledger>()?;
    node.ready().await?;
    let work = async {
        pay(&node).await?;
        Ok::<_, Box<dyn Error>>(node.shutdown().await?)
    };
    let (audited, worked) = tokio::join!(audit(&node), work);
    audited?;
    worked
}

#[cfg(all(test, feature = "testing"))]
mod tests {
    use raftwright::testing::{self, CheckError, Random};

    use super::*;

    /// The first release, as it was shipped.
    mod v0 {
        use super::*;

        #[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
        pub(super) struct Ledger {
            balances: HashMap<String, u64>,
        }

        impl State for Ledger {
            const NAME: &str = "ledger";
            type Codec = Json;
            type Command = Command;
            type Response = Result<(), Refusal>;

            fn apply(&mut self, entry: Entry<Command>) -> Result<(), Refusal> {
                match entry.command {
                    Command::Open(name) => _ = self.balances.entry(name).or_insert(5000),
                    Command::Transfer { from, to, amount } => {
                        self.balances.get(&to).ok_or(Refusal::UnknownAccount)?;
                        let balance =
                            self.balances.get_mut(&from).ok_or(Refusal::UnknownAccount)?;
                        *balance = balance.checked_sub(amount).ok_or(Refusal::InsufficientFunds)?;
                        *self.balances.entry(to).or_default() += amount;
                    }
                    Command::Freeze(_) => unreachable!("the first release has no such command"),
                }
                Ok(())
            }
        }
    }

    fn random_command(random: &mut Random) -> Command {
        let (from, to) = (random.below(4).to_string(), random.below(4).to_string());
        match random.below(4) {
            0 => Command::Open(from),
            _ => Command::Transfer { from, to, amount: random.below(3000) },
        }
    }

    #[test]
    fn no_money_is_created_or_lost() -> Result<(), CheckError> {
        testing::check::<Ledger>(random_command, |ledger| {
            let total: u64 = ledger.balances.values().sum();
            assert_eq!(total, OPENING_BALANCE * ledger.balances.len() as u64);
        })
    }

    #[test]
    fn this_release_can_replace_the_first() -> Result<(), CheckError> {
        testing::check_upgrade::<v0::Ledger, Ledger>(random_command)
    }
}
