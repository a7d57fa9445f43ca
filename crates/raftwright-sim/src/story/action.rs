//! Things that a script or a person can do to the cluster of a lesson.

use std::str::FromStr;

/// Maximum number of characters in a command.
const COMMAND_MAX: usize = 24;

/// An action. Servers are named by their numbers, from 1 on.
/// It is printed as a verb and its arguments, such as `cut 1 2`.
#[derive(Clone, Debug, PartialEq, Eq, derive_more::Display)]
pub enum Action {
    /// Cuts the power of a server.
    #[display("kill {_0}")]
    Kill(usize),
    /// Starts a server again.
    #[display("restart {_0}")]
    Restart(usize),
    /// Lets the election timer of a server run out.
    #[display("timeout {_0}")]
    Timeout(usize),
    /// Cuts a server off from all others.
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
    /// Gives a server a command.
    #[display("command {_0} {_1}")]
    Command(usize, String),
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
            | Self::Command(one, _) => vec![one],
            Self::Cut(one, other)
            | Self::Slow(one, other)
            | Self::Repair(one, other)
            | Self::Add(one, other)
            | Self::Remove(one, other) => vec![one, other],
            Self::Replace(one, old, new) => vec![one, old, new],
        }
    }

    /// Returns the sentence that announces the action, unless its effect has one.
    pub(super) fn describe(&self) -> Option<String> {
        Some(match self {
            Self::Kill(_) | Self::Restart(_) | Self::Timeout(_) | Self::Register(_) => return None,
            Self::Isolate(one) => format!("n{one} is cut off from all other servers."),
            Self::Cut(one, other) => format!("The connection between n{one} and n{other} is cut."),
            Self::Slow(one, other) => {
                format!("The connection between n{one} and n{other} becomes slow.")
            }
            Self::Repair(one, other) => {
                format!("The connection between n{one} and n{other} works again.")
            }
            Self::Heal => "All connections work again.".into(),
            Self::Command(one, text) => format!("A client gives n{one} the command \"{text}\"."),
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
        let wrong = || format!("{text:?} is no action; examples are \"kill 1\" and \"cut 1 2\"");
        let number = |word: &str| word.parse().map_err(|_| wrong());
        Ok(match *text.splitn(3, ' ').collect::<Vec<_>>() {
            ["heal"] => Self::Heal,
            ["kill", one] => Self::Kill(number(one)?),
            ["restart", one] => Self::Restart(number(one)?),
            ["timeout", one] => Self::Timeout(number(one)?),
            ["isolate", one] => Self::Isolate(number(one)?),
            ["register", one] => Self::Register(number(one)?),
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
                return Err(format!("a command has 1 to {COMMAND_MAX} characters"));
            }
            _ => return Err(wrong()),
        })
    }
}
