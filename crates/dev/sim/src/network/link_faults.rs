//! Partitions and other faults of network links. A link is the one-way path from one participant to
//! another.
//!
//! Several faults can affect a link at once. Each link fault records the number of the injected
//! fault that caused it, so that ending one injected fault leaves the others in place.

use std::collections::BTreeMap;

use raftwright_core::Random;

use super::{Link, Participant};

/// A fault of a network link, in the direction from one participant to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum LinkFault {
    /// No data passes. A connection that has data to send breaks after a while.
    Cut,
    /// No data passes, but connections stay open.
    Silence,
    /// Raft messages are lost. All other data passes.
    DropMessages,
    /// Bandwidth is limited to this many bytes per millisecond.
    Slow(u64),
    /// All data is delayed by this many additional milliseconds.
    Delay(u64),
    /// Connection attempts fail after this many milliseconds, as with a missing or stale DNS name.
    /// Open connections keep working.
    NoDial(u64),
}

/// How often Raft messages are lost, duplicated or reordered. A value of `n` means one in `n`
/// messages, and zero means never.
///
/// TCP does none of these things, but the correctness of the Raft core must not depend on TCP.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MessageFaults {
    /// How often a message is lost.
    pub lost: u64,
    /// How often a message is sent twice.
    pub duplicated: u64,
    /// How often a message is sent after the one that follows it.
    pub reordered: u64,
}

/// What happens to a single Raft message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum MessageFate {
    Good,
    Lost,
    Duplicated,
    Reordered,
}

/// All active link faults, indexed by link and by the number of the injected fault that caused
/// them.
#[derive(Debug, Default)]
pub(crate) struct LinkFaults {
    by_link: BTreeMap<Link, BTreeMap<u32, LinkFault>>,
    message_faults: BTreeMap<u32, MessageFaults>,
}

impl LinkFaults {
    /// Returns `true` if no link has a fault.
    pub(crate) fn is_empty(&self) -> bool {
        self.by_link.is_empty() && self.message_faults.is_empty()
    }

    /// Adds a fault to a link on behalf of the injected fault `number`. The link from a participant
    /// to itself never fails.
    pub(crate) fn add_fault(&mut self, number: u32, link: Link, fault: LinkFault) {
        if link.0 != link.1 {
            self.by_link.entry(link).or_default().insert(number, fault);
        }
    }

    /// Adds a fault to both directions between two hosts.
    pub(crate) fn add_between_hosts(
        &mut self,
        number: u32,
        one: usize,
        other: usize,
        fault: LinkFault,
    ) {
        self.add_fault(number, (Participant::Host(one), Participant::Host(other)), fault);
        self.add_fault(number, (Participant::Host(other), Participant::Host(one)), fault);
    }

    /// Starts losing, duplicating or reordering individual Raft messages on all links.
    pub(crate) fn add_message_faults(&mut self, number: u32, faults: MessageFaults) {
        self.message_faults.insert(number, faults);
    }

    /// Removes all link faults that the injected fault with this number caused.
    pub(crate) fn remove_fault(&mut self, number: u32) {
        self.message_faults.remove(&number);
        self.by_link.retain(|_, here| {
            here.remove(&number);
            !here.is_empty()
        });
    }

    /// Returns the current faults of the network link from one participant to another.
    fn faults_between(&self, link: Link) -> impl Iterator<Item = LinkFault> {
        self.by_link.get(&link).into_iter().flat_map(|here| here.values().copied())
    }

    /// Returns `true` if no data passes over the network link from one participant to another.
    pub(crate) fn is_cut(&self, link: Link) -> bool {
        self.has(link, LinkFault::Cut) || self.has(link, LinkFault::Silence)
    }

    /// Returns `true` if a network link has this fault.
    pub(super) fn has(&self, link: Link, fault: LinkFault) -> bool {
        self.faults_between(link).any(|found| found == fault)
    }

    /// Returns the bandwidth limit of a link in bytes per millisecond, if it has one.
    pub(super) fn bytes_per_ms(&self, link: Link) -> Option<u64> {
        let limit = |fault| if let LinkFault::Slow(bytes) = fault { Some(bytes) } else { None };
        self.faults_between(link).filter_map(limit).min()
    }

    /// Returns the additional delay of a network link in milliseconds.
    pub(crate) fn delay(&self, link: Link) -> u64 {
        let delay = |fault| if let LinkFault::Delay(delay) = fault { delay } else { 0 };
        self.faults_between(link).map(delay).sum()
    }

    /// Returns the number of milliseconds after which a connection attempt over this link fails, or
    /// `None` if the link has no such fault.
    pub(crate) fn dial_fails_after(&self, link: Link) -> Option<u64> {
        self.faults_between(link)
            .find_map(|it| if let LinkFault::NoDial(time) = it { Some(time) } else { None })
    }

    /// Decides at random whether the next Raft message is delivered, lost, duplicated or reordered.
    pub(super) fn draw_message_fate(&self, random: &mut Random) -> MessageFate {
        let mut hits = |one_in: u64| one_in > 0 && random.below(one_in) == 0;
        for faults in self.message_faults.values() {
            if hits(faults.lost) {
                return MessageFate::Lost;
            }
            if hits(faults.duplicated) {
                return MessageFate::Duplicated;
            }
            if hits(faults.reordered) {
                return MessageFate::Reordered;
            }
        }
        MessageFate::Good
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Participant = Participant::Host(0);
    const B: Participant = Participant::Host(1);

    #[test]
    fn removing_a_fault_keeps_the_others() {
        let mut faults = LinkFaults::default();
        faults.add_fault(1, (A, B), LinkFault::Cut);
        faults.add_fault(2, (A, B), LinkFault::Silence);
        faults.add_fault(3, (A, B), LinkFault::Slow(64));
        faults.add_fault(4, (A, B), LinkFault::Slow(8));
        assert!(faults.is_cut((A, B)));
        assert!(faults.has((A, B), LinkFault::Cut) && !faults.is_cut((B, A)));
        faults.remove_fault(1);
        assert!(
            faults.is_cut((A, B)) && !faults.has((A, B), LinkFault::Cut),
            "the silence remains"
        );
        faults.remove_fault(2);
        assert!(!faults.is_cut((A, B)));
        assert_eq!(faults.bytes_per_ms((A, B)), Some(8), "the lower limit applies");
        faults.add_fault(4, (B, A), LinkFault::DropMessages);
        assert!(faults.has((B, A), LinkFault::DropMessages));
        assert!(!faults.has((A, B), LinkFault::DropMessages) && !faults.is_cut((B, A)));
        faults.remove_fault(4);
        assert!(!faults.has((B, A), LinkFault::DropMessages));
        assert_eq!(faults.bytes_per_ms((A, B)), Some(64));
        faults.remove_fault(3);
        assert_eq!(faults.bytes_per_ms((A, B)), None);
    }

    #[test]
    fn a_machine_always_reaches_itself() {
        let mut faults = LinkFaults::default();
        faults.add_fault(1, (A, A), LinkFault::Cut);
        assert!(!faults.is_cut((A, A)));
    }
}
