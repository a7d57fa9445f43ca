//! Probes of the other members, for metrics. Followers send each other nothing else. No decision depends on a probe,
//! so the server does not know of them; its peers answer them like any ping.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use raftwright_protocol::fill;
use raftwright_protocol::stats::{Durations, Probes};
use raftwright_protocol::wire::Frame;
use raftwright_server::server::Member;
use raftwright_server::server::binding::ConnectionId;

use crate::runtime::sockets::Sockets;

/// The nonce of a probe is this number plus the time at which it was sent. The server counts its own pings from zero.
const FIRST_NONCE: u64 = 1 << 63;

/// Results of the probes, by the id of the member. Times are microseconds since the start of the node.
#[derive(Debug, Default)]
pub(crate) struct Prober(BTreeMap<u64, Probes<AtomicU64>>);

impl Prober {
    /// Sends a probe to each other member, and forgets former members.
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

    /// Records the answers to probes among the frames from a connection.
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
