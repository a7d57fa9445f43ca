//! Actions that a lesson's script or its reader can apply to the simulated cluster.

use std::str::FromStr;

/// Maximum number of characters in a command.
const COMMAND_MAX: usize = 24;

/// An action on the cluster. Servers are identified by their numbers, starting at 1.
/// The text form is a verb and its arguments, such as `cut 1 2`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Action {
    /// Cuts the power of a server.
    #[display("kill {_0}")]
    Kill(usize),
    /// Restarts a server.
    #[display("restart {_0}")]
    Restart(usize),
    /// Advances a server's clock until its election timer expires.
    #[display("timeout {_0}")]
    Timeout(usize),
    /// Isolates a server from all other servers.
    #[display("isolate {_0}")]
    Isolate(usize),
    /// Cuts the connection between two servers.
    #[display("cut {_0} {_1}")]
    Cut(usize, usize),
    /// Slows down the connection between two servers.
    #[display("slow {_0} {_1}")]
    Slow(usize, usize),
    /// Repairs the connection between two servers.
    #[display("repair {_0} {_1}")]
    Repair(usize, usize),
    /// Repairs all connections.
    #[display("heal")]
    Heal,
    /// Opens the session of the client at a server.
    #[display("register {_0}")]
    Register(usize),
    /// Sends a command to a server.
    #[display("command {_0} {_1}")]
    Command(usize, String),
    /// Sends a linearizable read of x to a server.
    #[display("read {_0}")]
    Read(usize),
    /// Reads x from a server's own state, without confirming the leader.
    #[display("local-read {_0}")]
    LocalRead(usize),
    /// Makes a server take a snapshot.
    #[display("snapshot {_0}")]
    Snapshot(usize),
    /// Asks the first server to add the second one.
    #[display("add {_0} {_1}")]
    Add(usize, usize),
    /// Asks the first server to remove the second one.
    #[display("remove {_0} {_1}")]
    Remove(usize, usize),
    /// Asks the first server to replace the second one with the third one.
    #[display("replace {_0} {_1} {_2}")]
    Replace(usize, usize, usize),
}

impl Action {
    /// Returns the numbers of the servers that the action names.
    pub(super) fn servers(&self) -> Vec<usize> {
        match *self {
            Self::Heal => Vec::new(),
            Self::Kill(one)
            | Self::Restart(one)
            | Self::Timeout(one)
            | Self::Isolate(one)
            | Self::Register(one)
            | Self::Read(one)
            | Self::LocalRead(one)
            | Self::Snapshot(one)
            | Self::Command(one, _) => vec![one],
            Self::Cut(one, other)
            | Self::Slow(one, other)
            | Self::Repair(one, other)
            | Self::Add(one, other)
            | Self::Remove(one, other) => vec![one, other],
            Self::Replace(one, old, new) => vec![one, old, new],
        }
    }

    /// Returns the sentence that announces the action, or `None` if the narrator reports its effect.
    pub(super) fn describe(&self) -> Option<String> {
        Some(match self {
            Self::Kill(_) | Self::Restart(_) | Self::Timeout(_) | Self::Register(_) => return None,
            Self::Isolate(one) => format!("n{one} is isolated from all other servers."),
            Self::Cut(one, other) => format!("The connection between n{one} and n{other} is cut."),
            Self::Slow(one, other) => {
                format!("The connection between n{one} and n{other} becomes slow.")
            }
            Self::Repair(one, other) => {
                format!("The connection between n{one} and n{other} works again.")
            }
            Self::Heal => "All connections work again.".into(),
            Self::Command(one, text) => format!("A client sends the command \"{text}\" to n{one}."),
            Self::Read(one) => format!("A client asks n{one} for x."),
            Self::LocalRead(one) => {
                format!("A client asks n{one} for x, and accepts a stale value.")
            }
            Self::Snapshot(one) => format!("An operator asks n{one} to take a snapshot."),
            Self::Add(one, other) => format!("An operator asks n{one} to add n{other}."),
            Self::Remove(one, other) => format!("An operator asks n{one} to remove n{other}."),
            Self::Replace(one, old, new) => {
                format!("An operator asks n{one} to replace n{old} with n{new}.")
            }
        })
    }
}

/// Parses what `Display` prints.
impl FromStr for Action {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let wrong =
            || format!("{text:?} is not a valid action; examples are \"kill 1\" and \"cut 1 2\"");
        let number = |word: &str| word.parse().map_err(|_| wrong());
        Ok(match *text.splitn(3, ' ').collect::<Vec<_>>() {
            ["heal"] => Self::Heal,
            ["kill", one] => Self::Kill(number(one)?),
            ["restart", one] => Self::Restart(number(one)?),
            ["timeout", one] => Self::Timeout(number(one)?),
            ["isolate", one] => Self::Isolate(number(one)?),
            ["register", one] => Self::Register(number(one)?),
            ["read", one] => Self::Read(number(one)?),
            ["local-read", one] => Self::LocalRead(number(one)?),
            ["snapshot", one] => Self::Snapshot(number(one)?),
            ["cut", one, other] => Self::Cut(number(one)?, number(other)?),
            ["slow", one, other] => Self::Slow(number(one)?, number(other)?),
            ["repair", one, other] => Self::Repair(number(one)?, number(other)?),
            ["add", one, other] => Self::Add(number(one)?, number(other)?),
            ["remove", one, other] => Self::Remove(number(one)?, number(other)?),
            ["replace", one, rest] => {
                let (old, new) = rest.split_once(' ').ok_or_else(wrong)?;
                Self::Replace(number(one)?, number(old)?, number(new)?)
            }
            ["command", one, command] if (1..=COMMAND_MAX).contains(&command.chars().count()) => {
                Self::Command(number(one)?, command.into())
            }
            ["command", _, _] => {
                return Err(format!("a command must have 1 to {COMMAND_MAX} characters"));
            }
            _ => return Err(wrong()),
        })
    }
}
