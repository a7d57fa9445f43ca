//! Measures the links to the other members, and how smoothly this member runs.
//!
//! Followers exchange no other messages with each other, so the measurement needs its own pings,
//! called probes. No decision of the server depends on a probe, so the runtime sends and answers
//! them itself. The timer that sends the probes also reveals pauses of the event loop, because it
//! then fires late.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use raftwright_core::{NodeId, Time};
use raftwright_protocol::fill;
use raftwright_protocol::report::host::{Host, Link, PAUSE_MS_MAX, WINDOW_MS, slow_ms};
use raftwright_protocol::report::signals::Contact;
use raftwright_protocol::stats::{Durations, Probes};
use raftwright_protocol::wire::Frame;
use raftwright_replica::server::{ConnectionId, Member};

use crate::runtime::sockets::Sockets;

/// Interval between two probes to each member, in milliseconds.
const INTERVAL_MS: u64 = 250;

/// A probe's nonce is this value plus the time at which the probe was sent. The server numbers its
/// own pings from zero, so the two ranges do not overlap.
const FIRST_NONCE: u64 = 1 << 63;

/// A link has no round-trip time until this many probes of the window have returned.
const RESPONSES_MIN: usize = 10;

/// A pause of the event loop is logged if it has lasted this many milliseconds.
const LOGGED_PAUSE_MS: u64 = 3000;

/// The measurements of one member. Times of the type [`Time`] are on the node's clock, and the others
/// are microseconds of real time since the node started.
#[derive(Debug)]
pub(crate) struct Prober {
    due: Time,
    slow_ms: u64,
    peers: BTreeMap<NodeId, Peer>,
    /// Lengths of the event loop's slow pauses, in milliseconds.
    pauses: Window<u64>,
    /// The intervals at whose end a slow job of the state machine was running.
    slow_jobs: Window<()>,
}

#[derive(Debug, Default)]
struct Peer {
    totals: Probes<AtomicU64>,
    /// The round-trip time of each response, in milliseconds.
    round_trips: Window<u64>,
    /// [`Link::clock_ahead_ms`] according to the last response.
    clock_ahead_ms: i64,
    /// The remote address of the latest connection.
    socket: Option<SocketAddr>,
    /// Number of probes sent on the current connection since the last response.
    unanswered: u64,
    /// The connection's totals of sent and lost packets at each probe.
    packets: Window<(ConnectionId, u64, u64)>,
}

/// The samples of the last [`WINDOW_MS`], oldest first.
#[derive(Debug)]
struct Window<T>(VecDeque<(Time, T)>);

impl<T> Default for Window<T> {
    fn default() -> Self {
        Self(VecDeque::new())
    }
}

impl<T> Window<T> {
    fn add(&mut self, now: Time, sample: T) {
        while self.0.pop_front_if(|(at, _)| *at + WINDOW_MS <= now).is_some() {}
        self.0.push_back((now, sample));
    }

    fn samples(&self, now: Time) -> impl Iterator<Item = &T> {
        self.0.iter().filter(move |(at, _)| *at + WINDOW_MS > now).map(|(_, sample)| sample)
    }
}

impl Prober {
    pub(crate) fn new(now: Time, election_timeout: u64) -> Self {
        Self {
            due: now + INTERVAL_MS,
            slow_ms: slow_ms(election_timeout),
            peers: BTreeMap::new(),
            pauses: Window::default(),
            slow_jobs: Window::default(),
        }
    }

    /// Returns the time at which [`Self::probe`] must be called.
    pub(crate) const fn due(&self) -> Time {
        self.due
    }

    /// Takes one sample of everything. `job_began` is when the state machine's last job started.
    ///
    /// Drops the results of former members. A member without a connection counts as a failed probe.
    pub(crate) fn probe(
        &mut self,
        (now, now_us): (Time, u64),
        job_began: Time,
        member: &Member,
        sockets: &mut Sockets,
    ) {
        let late = now - self.due;
        // A state machine that waits for the repair of a file is not slow.
        let replica = member.replica();
        let is_working = replica.is_machine_busy() && !replica.summary().is_blocked();
        self.due = now + INTERVAL_MS;
        if late >= LOGGED_PAUSE_MS {
            let text = format!(
                "this server did not run for {} s; check whether its process or its host was suspended, or lacks CPU time",
                late / 1000
            );
            crate::notice::emit(&raftwright_replica::notice::Notice::Warning(text));
        }
        if late >= self.slow_ms {
            self.pauses.add(now, late.min(PAUSE_MS_MAX));
        } else if is_working && now - job_began >= self.slow_ms {
            self.slow_jobs.add(now, ());
        }

        let mut before = std::mem::take(&mut self.peers);
        for (id, connection) in member.links() {
            let peer = self.peers.entry(id).or_insert(before.remove(&id).unwrap_or_default());
            // The server itself measures how long a connection has been missing.
            peer.unanswered = if connection.is_some() { peer.unanswered + 1 } else { 0 };
            let Some(connection) = connection else {
                peer.totals.failures += 1;
                continue;
            };
            sockets.push(connection, Frame::Ping { nonce: FIRST_NONCE + now_us }.encode(), None);
            sockets.with(connection, |open| {
                peer.socket = open.remote_address();
                if let Some((sent, lost)) = open.packet_counts() {
                    peer.packets.add(now, (connection, sent, lost));
                }
            });
        }
    }

    /// Answers the probes in `frames` and records the responses to this member's probes. Removes
    /// both from `frames`.
    pub(crate) fn receive(
        &mut self,
        (now, now_us): (Time, u64),
        member: &Member,
        from: ConnectionId,
        frames: &mut Vec<Frame>,
        sockets: &mut Sockets,
    ) {
        let Some(id) = member.peer_at(from) else { return };
        frames.retain(|frame| match *frame {
            Frame::Ping { nonce: nonce @ FIRST_NONCE.. } => {
                sockets.push(from, Frame::Pong { nonce, date_ms: date_ms() }.encode(), None);
                false
            }
            Frame::Pong { nonce: nonce @ FIRST_NONCE.., date_ms: theirs } => {
                if let Some(peer) = self.peers.get_mut(&id) {
                    let took = Duration::from_micros(now_us.saturating_sub(nonce - FIRST_NONCE));
                    let took_ms = took.as_millis() as u64;
                    peer.unanswered = 0;
                    peer.totals.round_trips.record(took);
                    peer.round_trips.add(now, took_ms);
                    peer.compare_clocks(theirs, date_ms(), took_ms);
                }
                false
            }
            _ => true,
        });
    }

    /// Returns the results since startup, by member ID.
    pub(crate) fn results(&self) -> BTreeMap<u64, Probes> {
        let read = |probes: &Probes<AtomicU64>| {
            fill!(Probes {
                failures: probes.failures,
                round_trips: Durations::sum([&probes.round_trips]),
            })
        };
        self.peers.iter().map(|(id, peer)| (id.0, read(&peer.totals))).collect()
    }

    /// Adds the remote addresses to `contacts`, and counts unanswered probes as silence. A link that
    /// drops all packets leaves its connection open for many minutes, so between two followers nothing
    /// else reveals it.
    ///
    /// Counting probes instead of time keeps a pause of this member from being blamed on its peers.
    pub(crate) fn complete_contacts(&self, contacts: &mut [Contact]) {
        for contact in contacts {
            let Some(peer) = self.peers.get(&contact.id) else { continue };
            contact.socket = peer.socket.filter(|_| contact.connected).map(|it| it.to_string());
            // The newest probe may have been sent just now.
            let missed = peer.unanswered.saturating_sub(1);
            contact.silent_ms = contact.silent_ms.max(missed * INTERVAL_MS);
        }
    }

    /// Adds the results of the last [`WINDOW_MS`] to `host`.
    pub(crate) fn describe(&self, now: Time, host: &mut Host) {
        host.paused_ms = self.pauses.samples(now).sum();
        host.slow_apply_ms = self.slow_jobs.samples(now).count() as u64 * INTERVAL_MS;
        host.links = self.peers.iter().filter_map(|(id, peer)| peer.link(*id, now)).collect();
    }
}

impl Peer {
    /// Records the peer's date. A peer that has not bound the connection yet sends zero instead.
    fn compare_clocks(&mut self, theirs: u64, own: u64, round_trip_ms: u64) {
        if theirs != 0 {
            self.clock_ahead_ms = clock_ahead_ms(theirs, own, round_trip_ms);
        }
    }

    /// Returns `None` if the peer has not responded in the window.
    fn link(&self, id: NodeId, now: Time) -> Option<Link> {
        let fastest = *self.round_trips.samples(now).min()?;
        // After a pause of either member, a backlog of old probes returns all at once. That says
        // nothing about the link, so count only the responses that arrived separately.
        let arrivals = self.round_trips.0.iter().map(|(at, _)| *at);
        let mut intervals: Vec<_> =
            arrivals.filter(|at| *at + WINDOW_MS > now).map(|at| at.0 / INTERVAL_MS).collect();
        intervals.dedup();

        let mut link = fill!(Link {
            peer: id,
            round_trip_ms: (intervals.len() >= RESPONSES_MIN).then_some(fastest),
            clock_ahead_ms: self.clock_ahead_ms,
        });
        // A packet counts as lost until the peer reports it as a duplicate, so the total of lost
        // packets can also decrease.
        let mut lost_packets = 0_i64;
        let later = self.packets.samples(now).skip(1);
        for (before, after) in self.packets.samples(now).zip(later).filter(|(a, b)| a.0 == b.0) {
            link.packets += after.1.saturating_sub(before.1);
            lost_packets += after.2.cast_signed() - before.2.cast_signed();
        }
        link.lost_packets = lost_packets.max(0).cast_unsigned();
        Some(link)
    }
}

/// Returns the wall-clock time in milliseconds since the Unix epoch, or zero before 1970.
pub(crate) fn date_ms() -> u64 {
    // A clock before 1970 is reported as wrong by the comparison with the peers.
    let date = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or(Duration::ZERO);
    u64::try_from(date.as_millis()).unwrap_or(u64::MAX)
}

/// Returns how far a peer's clock is at least ahead. The peer read `theirs` at an unknown moment of
/// the round trip, and this member read `own` at its end, so a delay never looks like skew.
fn clock_ahead_ms(theirs: u64, own: u64, round_trip_ms: u64) -> i64 {
    let least = theirs.cast_signed().saturating_sub(own.cast_signed());
    0.clamp(least, least.saturating_add_unsigned(round_trip_ms))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unanswered_probes_count_as_silence_even_on_an_open_connection() {
        let mut prober = Prober::new(Time(0), 1000);
        let mut contacts = [(2, 1), (3, 21)].map(|(id, unanswered)| {
            prober.peers.insert(NodeId(id), Peer { unanswered, ..Peer::default() });
            fill!(Contact { id: NodeId(id), connected: true })
        });
        prober.complete_contacts(&mut contacts);
        assert_eq!(contacts.map(|contact| contact.silent_ms), [0, 5_000]);
    }

    #[test]
    fn a_response_without_a_date_says_nothing_about_the_clock() {
        let mut peer = Peer::default();
        peer.compare_clocks(59_000, 50_000, 1);
        peer.compare_clocks(0, 51_000, 1);
        assert_eq!(peer.clock_ahead_ms, 9_000);
    }

    #[test]
    fn a_delay_is_not_clock_skew() {
        assert_eq!(clock_ahead_ms(50_000, 59_000, 9_500), 0);
        assert_eq!(clock_ahead_ms(50_000, 59_000, 1_000), -8_000);
        assert_eq!(clock_ahead_ms(59_000, 50_000, 1_000), 9_000);
    }

    #[test]
    fn a_backlog_of_responses_is_not_a_slow_link() {
        let round_trip = |spacing| {
            let mut peer = Peer::default();
            (0..20).for_each(|probe| peer.round_trips.add(Time(probe * spacing), 900));
            peer.link(NodeId(1), Time(6_000)).and_then(|link| link.round_trip_ms)
        };
        assert_eq!((round_trip(1), round_trip(INTERVAL_MS)), (None, Some(900)));
    }
}
