//! Measures the round-trip time to the other members, for metrics.
//!
//! Followers exchange no other messages with each other, so the measurement needs its own pings,
//! called probes. No decision depends on a probe, so the local server does not track them. The
//! remote member responds to a probe as it does to any other ping.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftwright_protocol::fill;
use raftwright_protocol::stats::{Durations, Probes};
use raftwright_protocol::wire::Frame;
use raftwright_server::server::Member;
use raftwright_server::server::binding::ConnectionId;

use crate::runtime::sockets::Sockets;

/// A probe's nonce is this value plus the time at which the probe was sent. The server numbers its
/// own pings from zero, so the two ranges do not overlap.
const FIRST_NONCE: u64 = 1 << 63;

/// The probe results for each member, by member ID. Times are in microseconds since the node
/// started.
#[derive(Debug, Default)]
pub(crate) struct Prober(BTreeMap<u64, Probes<AtomicU64>>);

impl Prober {
    /// Sends a probe to every other member, and drops the results of former members. A member
    /// without a connection counts as a failed probe.
    pub(crate) fn send(&mut self, now_us: u64, member: &Member, sockets: &mut Sockets) {
        let mut before = std::mem::take(&mut self.0);
        for (peer, connection) in member.links() {
            let probes = self.0.entry(peer.0).or_insert(before.remove(&peer.0).unwrap_or_default());
            match connection {
                Some(id) => {
                    sockets.push(id, Frame::Ping { nonce: FIRST_NONCE + now_us }.encode(), None)
                }
                None => probes.failures += 1,
            }
        }
    }

    /// Records the round-trip time of each probe response in `frames`.
    pub(crate) fn receive(
        &self,
        now_us: u64,
        member: &Member,
        from: ConnectionId,
        frames: &[Frame],
    ) {
        for frame in frames {
            if let Frame::Pong { nonce: nonce @ FIRST_NONCE.. } = frame
                && let Some(probes) = member.peer_at(from).and_then(|peer| self.0.get(&peer.0))
            {
                let took = now_us.saturating_sub(nonce - FIRST_NONCE);
                probes.round_trips.record(Duration::from_micros(took));
            }
        }
    }

    pub(crate) fn results(&self) -> BTreeMap<u64, Probes> {
        let read = |probes: &Probes<AtomicU64>| {
            fill!(Probes {
                failures: probes.failures,
                round_trips: Durations::sum([&probes.round_trips]),
            })
        };
        self.0.iter().map(|(peer, probes)| (*peer, read(probes))).collect()
    }
}
