//! The file `NODE`, which holds the identity of a data directory.
//!
//! It is a small, human-readable text file that is always replaced as a whole. Its last line is a
//! checksum. For example, with the hexadecimal numbers shortened:
//!
//! ```text
//! raft data directory
//! format 5
//! state-machine counter
//! state member
//! incarnation 910a...ec67
//! cluster 0000...0007
//! node 1
//! address :9990
//! founder 910a...ec67 :9990
//! epoch 2
//! checksum 5d1c...
//! ```
//!
//! The first line, the `format` line and the checksum line will keep their form in every future
//! format, so that an old version can distinguish a newer file from a corrupt one.

use std::fmt::Write as _;
use std::io;

use raftwright_core::{Index, NUMBER_MAX, NodeId};

use crate::format::DISK_FORMAT;

/// State of a data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NodeState {
    /// Not yet a member of any cluster.
    New {
        /// Number that identifies the directory, assigned when the directory was created.
        incarnation: u128,
    },
    /// A member of a cluster. Only a directory in this state can open its log.
    Member(MemberIdentity),
    /// A former member, with the log index at which it was removed.
    Removed(MemberIdentity, Index),
}

/// Identity of a member and its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberIdentity {
    /// Number that identifies the directory, assigned when the directory was created.
    pub incarnation: u128,
    /// ID of the cluster.
    pub cluster: u128,
    /// ID of the member.
    pub id: NodeId,
    /// Address at which its peers reach the member.
    pub address: String,
    /// Initial members of the cluster, which form the configuration at index 0. They are sorted by
    /// address, and have the IDs 1, 2, 3 and so on in that order.
    pub initial_members: Vec<InitialMember>,
    /// The clusters that this cluster's data came from.
    pub lineage: Lineage,
}

/// Relates a cluster to those from whose data it was restored or recovered.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Lineage {
    /// IDs of those clusters, newest first. There are at most [`Self::PREDECESSORS_MAX`].
    pub predecessors: Vec<u128>,
    /// The predecessors that an operator has replaced with this cluster. Their members stop serving
    /// when they reach it.
    pub replaced: Vec<u128>,
    /// ID of the cluster in whose favor version 0.6.0 has taken this member out of service for good.
    /// Later versions only preserve and obey this mark.
    pub superseded_by: Option<u128>,
}

impl Lineage {
    /// Maximum number of predecessors that a cluster remembers.
    pub const PREDECESSORS_MAX: usize = 64;

    /// Adds a predecessor that is older than the known ones, unless the list is full.
    pub fn add(&mut self, cluster: u128, is_replaced: bool) {
        if !self.predecessors.contains(&cluster) {
            if self.predecessors.len() >= Self::PREDECESSORS_MAX {
                return;
            }
            self.predecessors.push(cluster);
        }
        if is_replaced && !self.replaced.contains(&cluster) {
            self.replaced.push(cluster);
        }
    }
}

/// One of the servers that bootstrapped the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct InitialMember {
    /// Address of the initial member.
    pub address: String,
    /// Incarnation of the initial member's directory.
    pub incarnation: u128,
}

impl NodeState {
    /// Returns the incarnation: the number that the data directory was assigned when it was
    /// created.
    #[must_use]
    pub fn incarnation(&self) -> u128 {
        match self {
            Self::New { incarnation } => *incarnation,
            Self::Member(identity) | Self::Removed(identity, _) => identity.incarnation,
        }
    }

    /// Returns the ID of the cluster that the data directory belongs to, or `None` for a new
    /// directory.
    #[must_use]
    pub fn cluster(&self) -> Option<u128> {
        match self {
            Self::New { .. } => None,
            Self::Member(identity) | Self::Removed(identity, _) => Some(identity.cluster),
        }
    }
}

/// What has become of `--force-new-cluster`. The mark keeps a forgotten flag from acting at some later
/// startup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ForceMark {
    /// The server was last started with the flag, which therefore has no effect. A restore of several
    /// members also sets this mark.
    Used,
    /// The last startup had the flag, and exited because the old cluster was serving.
    Refused,
}

/// Contents of the file `NODE`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct NodeFile {
    /// Name of the state machine whose data the directory holds, or `None` for a bare log.
    pub(crate) state_machine: Option<String>,
    /// `true` if the state machine's own database takes the place of snapshots for the compacted
    /// part of the log.
    pub(crate) has_database: bool,
    pub(crate) state: NodeState,
    /// Boot epoch: how often the log has been opened. If the newest segment records a lower epoch,
    /// a segment has been lost.
    pub(crate) epoch: u64,
    /// `true` if the file has format 5, which version 0.7.0 cannot read.
    pub(crate) is_upgraded: bool,
    /// Always `None` before format 5.
    pub(crate) force_mark: Option<ForceMark>,
}

/// Reason why the file `NODE` cannot be decoded.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum NodeFileError {
    Corrupt(String),
    UnknownFormat(String),
}

const TITLE: &str = "raft data directory";
const FORMAT: u64 = DISK_FORMAT as u64;
/// The format of the file if the cluster replaces another. Version 0.6.0 cannot run such a cluster, but
/// would rewrite the file before it noticed, and could let the cluster yield to the one it replaces.
const FORMAT_WITH_REPLACEMENT: u64 = 4;
/// The format of the file once the cluster has format version 5.
const FORMAT_UPGRADED: u64 = 5;

/// Maximum length of a state machine's name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// Returns `true` if `text` is a valid name for a state machine: 1 to 64 printable ASCII
/// characters, without spaces.
#[must_use]
pub fn is_state_machine_name(text: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_graphic())
}

impl NodeFile {
    pub(crate) const fn new(state_machine: Option<String>, state: NodeState) -> Self {
        let (has_database, is_upgraded) = (false, false);
        Self { state_machine, has_database, state, epoch: 0, is_upgraded, force_mark: None }
    }

    /// Encodes the file. Returns an error if an address or the state machine's name is invalid.
    pub(crate) fn encode(&self) -> io::Result<String> {
        let (name, identity, removed_at) = match &self.state {
            NodeState::New { .. } => ("new", None, None),
            NodeState::Member(identity) => ("member", Some(identity), None),
            NodeState::Removed(identity, at) => ("removed", Some(identity), Some(*at)),
        };
        let replaces = identity.is_some_and(|it| !it.lineage.replaced.is_empty());
        let format = match (self.is_upgraded, replaces) {
            (true, _) => FORMAT_UPGRADED,
            (false, true) => FORMAT_WITH_REPLACEMENT,
            (false, false) => FORMAT,
        };
        let mut text = format!("{TITLE}\nformat {format}\n");
        let mut line = |key: &str, value: String| text += &format!("{key} {value}\n");
        if let Some(state_machine) = &self.state_machine {
            line("state-machine", check_state_machine_name(state_machine)?);
        }
        if self.has_database {
            line("database", "yes".to_owned());
        }
        line("state", name.to_owned());
        line("incarnation", format!("{:032x}", self.state.incarnation()));
        if let Some(identity) = identity {
            line("cluster", format!("{:032x}", identity.cluster));
            line("node", identity.id.0.to_string());
            line("address", check_address(&identity.address)?);
            for initial_member in &identity.initial_members {
                let address = check_address(&initial_member.address)?;
                line("founder", format!("{:032x} {address}", initial_member.incarnation));
            }
            for cluster in &identity.lineage.predecessors {
                let sign = if identity.lineage.replaced.contains(cluster) { "+" } else { "" };
                line("predecessor", format!("{sign}{cluster:032x}"));
            }
            if let Some(cluster) = identity.lineage.superseded_by {
                line("superseded-by", format!("{cluster:032x}"));
            }
        }
        if let Some(at) = removed_at {
            line("removed-at", at.to_string());
        }
        match self.force_mark {
            Some(ForceMark::Used) => line("force-new-cluster", "used".to_owned()),
            Some(ForceMark::Refused) => line("force-new-cluster", "refused".to_owned()),
            None => {}
        }
        line("epoch", self.epoch.to_string());
        let crc = crc32c::crc32c(text.as_bytes());
        let _written = writeln!(text, "checksum {crc:08x}");
        Ok(text)
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, NodeFileError> {
        let corrupt = |what: &str| NodeFileError::Corrupt(what.to_owned());
        let text = std::str::from_utf8(bytes).map_err(|_| corrupt("not valid UTF-8"))?;
        let body_len =
            text.rfind("checksum ").ok_or_else(|| corrupt("the checksum line is missing"))?;
        let (body, last) = text.split_at(body_len);
        if last != format!("checksum {:08x}\n", crc32c::crc32c(body.as_bytes())) {
            return Err(corrupt("checksum mismatch"));
        }
        let mut lines = NodeFileLines { lines: body.lines().peekable() };
        if lines.lines.next() != Some(TITLE) {
            return Err(corrupt("the first line is not the expected title"));
        }
        let format: u64 = lines.number("format")?;
        if !(FORMAT..=FORMAT_UPGRADED).contains(&format) {
            return Err(NodeFileError::UnknownFormat(format.to_string()));
        }

        let state_machine = match lines.optional_value("state-machine") {
            Some(name) => {
                Some(check_state_machine_name(name).map_err(|why| corrupt(&why.to_string()))?)
            }
            None => None,
        };
        let has_database = lines.optional_value("database") == Some("yes");
        let name = lines.value("state")?;
        let incarnation = lines.hex("incarnation")?;
        let state = match name {
            "new" => NodeState::New { incarnation },
            "member" => NodeState::Member(lines.identity(incarnation)?),
            "removed" => {
                let identity = lines.identity(incarnation)?;
                NodeState::Removed(identity, Index(lines.number("removed-at")?))
            }
            _ => return Err(corrupt("unknown state")),
        };
        let force_mark = match lines.optional_value("force-new-cluster") {
            Some("used") => Some(ForceMark::Used),
            Some("refused") => Some(ForceMark::Refused),
            Some(_) => return Err(corrupt("unknown value of force-new-cluster")),
            None => None,
        };
        let is_upgraded = format == FORMAT_UPGRADED;
        let epoch = lines.number("epoch")?;
        if epoch >= NUMBER_MAX {
            return Err(corrupt("the boot epoch is out of range"));
        }
        match lines.lines.next() {
            None => Ok(Self { state_machine, has_database, state, epoch, is_upgraded, force_mark }),
            Some(line) => Err(NodeFileError::Corrupt(format!("unexpected line {line:?}"))),
        }
    }
}

/// Parses the `key value` lines of the file `NODE`, which have a fixed order.
struct NodeFileLines<'a> {
    lines: std::iter::Peekable<std::str::Lines<'a>>,
}

impl<'a> NodeFileLines<'a> {
    fn optional_value(&mut self, key: &str) -> Option<&'a str> {
        let value = self.lines.peek()?.strip_prefix(key)?.strip_prefix(' ')?;
        self.lines.next();
        Some(value)
    }

    fn value(&mut self, key: &str) -> Result<&'a str, NodeFileError> {
        self.optional_value(key)
            .ok_or_else(|| NodeFileError::Corrupt(format!("the \"{key}\" line is missing")))
    }

    fn number(&mut self, key: &str) -> Result<u64, NodeFileError> {
        let value = self.value(key)?;
        value.parse().map_err(|_| NodeFileError::Corrupt(format!("invalid {key} {value:?}")))
    }

    fn hex(&mut self, key: &str) -> Result<u128, NodeFileError> {
        hex(self.value(key)?)
    }

    fn identity(&mut self, incarnation: u128) -> Result<MemberIdentity, NodeFileError> {
        let cluster = self.hex("cluster")?;
        let id = NodeId(self.number("node")?);
        if id.0 == 0 || id.0 >= NUMBER_MAX {
            return Err(NodeFileError::Corrupt(format!("member ID {id} is out of range")));
        }
        let address = self.value("address").and_then(check_read_address)?;
        let mut initial_members = Vec::new();
        while let Some(value) = self.optional_value("founder") {
            let Some((incarnation, address)) = value.split_once(' ') else {
                let what = format!("the \"founder\" line {value:?} has no address");
                return Err(NodeFileError::Corrupt(what));
            };
            initial_members.push(InitialMember {
                address: check_read_address(address)?,
                incarnation: hex(incarnation)?,
            });
        }
        if initial_members.is_empty() {
            return Err(NodeFileError::Corrupt("the \"founder\" line is missing".to_owned()));
        }
        let lineage = self.lineage()?;
        Ok(MemberIdentity { incarnation, cluster, id, address, initial_members, lineage })
    }

    fn lineage(&mut self) -> Result<Lineage, NodeFileError> {
        let mut lineage = Lineage::default();
        while let Some(value) = self.optional_value("predecessor") {
            lineage.add(hex(value)?, value.starts_with('+'));
        }
        // Versions 0.6.0 and 0.7.0 have written this line, which has no effect.
        self.optional_value("in-service-since");
        lineage.superseded_by = self.optional_value("superseded-by").map(hex).transpose()?;
        Ok(lineage)
    }
}

fn hex(value: &str) -> Result<u128, NodeFileError> {
    u128::from_str_radix(value, 16)
        .map_err(|_| NodeFileError::Corrupt(format!("invalid hexadecimal number {value:?}")))
}

/// Validates an address that was read from `NODE`, so that encoding the file again cannot fail.
fn check_read_address(value: &str) -> Result<String, NodeFileError> {
    check_address(value).map_err(|error| NodeFileError::Corrupt(error.to_string()))
}

fn check_state_machine_name(name: &str) -> io::Result<String> {
    if !is_state_machine_name(name) {
        let what = format!("{name:?} is not a valid name for a state machine");
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    Ok(name.to_owned())
}

fn check_address(address: &str) -> io::Result<String> {
    if !can_be_address(address) {
        let what = format!(
            "address {address:?} cannot be stored in NODE: it is empty or contains whitespace or \
             control characters"
        );
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    Ok(address.to_owned())
}

/// Returns `true` if `text` can be stored as an address in `NODE`. It must not be empty or contain
/// whitespace or control characters.
pub(crate) fn can_be_address(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity() -> MemberIdentity {
        let initial_member =
            |address: &str, incarnation| InitialMember { address: address.into(), incarnation };
        MemberIdentity {
            incarnation: 0xabc,
            cluster: u128::MAX,
            id: NodeId(2),
            address: ":9991".into(),
            initial_members: vec![initial_member(":9990", 1), initial_member(":9991", 0xabc)],
            lineage: Lineage {
                predecessors: vec![7, 5],
                replaced: vec![7],
                superseded_by: Some(8),
            },
        }
    }

    fn named(state: NodeState, epoch: u64) -> NodeFile {
        NodeFile { epoch, ..NodeFile::new(Some("counter".into()), state) }
    }

    #[test]
    fn a_member_with_a_lineage_is_read_back() {
        let node = named(NodeState::Member(identity()), 3);
        assert_eq!(NodeFile::decode(node.encode().unwrap().as_bytes()), Ok(node));
    }

    #[test]
    fn the_lineage_of_version_0_6_0_is_read_and_replaces_nothing() {
        let text = named(NodeState::Member(identity()), 3).encode().unwrap();
        let (body, _) = text.split_once("checksum ").unwrap();
        assert!(body.contains("\nformat 4\n"), "version 0.6.0 must refuse a replacement: {body}");
        let body = body.replace('+', "").replace("format 4", "format 3");
        let body = body.replace("superseded-by", "in-service-since 9\nsuperseded-by");
        let old = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));
        let mut expected = identity();
        expected.lineage.replaced.clear();
        assert_eq!(NodeFile::decode(old.as_bytes()), Ok(named(NodeState::Member(expected), 3)));
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_corruption() {
        let text = named(NodeState::Member(identity()), 3).encode().unwrap();
        for bit in 0..text.len() * 8 {
            let mut bad = text.clone().into_bytes();
            bad[bit / 8] ^= 1 << (bit % 8);
            let error = NodeFile::decode(&bad);
            assert!(matches!(error, Err(NodeFileError::Corrupt(_))), "bit {bit}: {error:?}");
        }
        for length in 0..text.len() {
            assert!(
                NodeFile::decode(&text.as_bytes()[..length]).is_err(),
                "truncated to {length} bytes"
            );
        }
    }

    #[test]
    fn the_error_shows_corrupt_lines_as_escaped_text() {
        let good = named(NodeState::Member(identity()), 7);
        let text = good.encode().unwrap();
        for (from, to) in [
            ("node 2\n", "node \u{1b}[2J\n"),
            ("counter", "\u{1b}c"),
            ("epoch 7\n", "epoch 7\n\u{1b}c\n"),
        ] {
            let (body, _) = text.split_once("checksum ").unwrap();
            let body = body.replace(from, to);
            let bad = format!("{body}checksum {:08x}\n", crc32c::crc32c(body.as_bytes()));
            let Err(NodeFileError::Corrupt(what)) = NodeFile::decode(bad.as_bytes()) else {
                panic!("{bad:?}")
            };
            assert!(what.contains("\\u{1b}") && !what.contains('\u{1b}'), "{what:?}");
        }
    }

    #[test]
    fn an_address_with_a_line_feed_is_rejected() {
        let mut identity = identity();
        identity.address = ":1\nepoch 9".into();
        assert!(named(NodeState::Member(identity), 0).encode().is_err());
    }
}
