//! World states, which describe the whole cluster and its network, and the transitions between
//! them.

use super::Bounds;
use super::action::{EventCode, EventKind, list_events};
use super::catalog::{MemberTerm, MessageSummary, StateCatalog};
use super::member::{Envelope, MemberEvent, MemberState};
use super::table::Pairs;

/// A world state. It consists of catalog numbers: those of the member states, of the chronicle, and
/// of all messages that may still arrive. The message numbers are sorted.
#[derive(Clone, Debug, Default)]
pub(super) struct WorldState {
    pub(super) members: Vec<u32>,
    pub(super) chronicle: u32,
    pub(super) flight: Vec<u32>,
}

/// Computes the successors of a world state one at a time, reusing its buffers.
pub(super) struct Stepper {
    bounds: Bounds,
    /// The current world state. For each renaming of the members, `sums` holds the sum of the
    /// fingerprints of all its parts.
    pub(super) world: WorldState,
    sums: Vec<u128>,
    /// The most recently computed successor, and its fingerprint sums.
    pub(super) made: WorldState,
    made_sums: Vec<u128>,
    roles_and_terms: Vec<MemberTerm>,
    /// A cache for `count_event`, which maps a chronicle and an event kind to the resulting
    /// chronicle.
    counted: Pairs,
    /// Messages that [`Self::saturate`] added, each with the event that sent it.
    pub(super) causes: Vec<(u32, EventCode)>,
}

impl Stepper {
    pub(super) fn new(bounds: &Bounds) -> Self {
        Self {
            bounds: bounds.clone(),
            world: WorldState::default(),
            sums: Vec::new(),
            made: WorldState::default(),
            made_sums: Vec::new(),
            roles_and_terms: Vec::new(),
            counted: Pairs::default(),
            causes: Vec::new(),
        }
    }

    /// Computes the fingerprints of the current world state. Must run before any successor is
    /// computed.
    pub(super) fn compute_fingerprints(&mut self, catalog: &StateCatalog) {
        self.sums.clear();
        self.sums.extend_from_slice(catalog.chronicles.fingerprints(self.world.chronicle));
        for &member in &self.world.members {
            add_fingerprints(&mut self.sums, catalog.members.fingerprints(member));
        }
        for &envelope in &self.world.flight {
            add_fingerprints(&mut self.sums, catalog.envelopes.fingerprints(envelope));
        }
    }

    /// Returns the fingerprint of the current world state. Taking the minimum over all renamings
    /// makes it independent of the member IDs.
    pub(super) fn fingerprint(&self) -> u128 {
        self.sums.iter().copied().min().unwrap_or_default()
    }

    /// Returns the fingerprint of the successor that was computed last.
    pub(super) fn successor_fingerprint(&self) -> u128 {
        self.made_sums.iter().copied().min().unwrap_or_default()
    }

    pub(super) fn actions(&self, catalog: &StateCatalog, into: &mut Vec<EventCode>) {
        list_events(&self.bounds, &self.world, catalog, into);
    }

    /// Runs all events that do nothing but add messages, until no new message appears. Returns
    /// `true` if any message was added.
    ///
    /// This reduction is sound because delivering a message does not consume it, and no event or
    /// rule depends on the absence of a message. Any sequence of events that is possible in a world
    /// is therefore also possible in a world with the same members and more messages, and leads to
    /// the same member states. The world with fewer messages need not be visited.
    ///
    /// Only events that do not count toward a bound run here. Each of them runs again in
    /// [`Self::step`], which checks the rules.
    pub(super) fn saturate(
        &mut self,
        catalog: &mut StateCatalog,
        actions: &mut Vec<EventCode>,
    ) -> bool {
        self.causes.clear();
        self.made.members.clone_from(&self.world.members);
        self.note_roles_and_terms(catalog);
        loop {
            let known = self.causes.len();
            self.actions(catalog, actions);
            for &action in actions.iter() {
                if action.delivered_message().is_some()
                    || action.kind() == Some(EventKind::Heartbeat)
                {
                    self.saturate_by(action, catalog);
                }
            }
            if self.causes.len() == known {
                return known > 0;
            }
        }
    }

    fn saturate_by(&mut self, action: EventCode, catalog: &mut StateCatalog) {
        let member = self.world.members[member_of_event(action, catalog)];
        let number = catalog.effect_of(member, action);
        let outcome = &catalog.outcomes[number as usize];
        if outcome.next != member || outcome.broken.is_some() {
            return;
        }
        for &sent in &outcome.sent {
            if let Err(place) = self.world.flight.binary_search(&sent)
                && !catalog.is_dead(sent, &self.roles_and_terms)
            {
                self.world.flight.insert(place, sent);
                add_fingerprints(&mut self.sums, catalog.envelopes.fingerprints(sent));
                self.causes.push((sent, action));
            }
        }
    }

    /// Computes the world state after `action`. Returns `false` if nothing changed, and an error if
    /// a rule is violated.
    pub(super) fn step(
        &mut self,
        action: EventCode,
        catalog: &mut StateCatalog,
    ) -> Result<bool, String> {
        self.made.members.clone_from(&self.world.members);
        self.made.flight.clone_from(&self.world.flight);
        self.made.chronicle = self.world.chronicle;
        self.made_sums.clone_from(&self.sums);
        self.count_event(action, catalog);
        if let Some(MemberEvent::Crash(corruption)) = action.member_event() {
            self.drop_messages(catalog, |envelope| {
                let MessageSummary { from, to, .. } = catalog.labels[envelope as usize];
                // The server never passes a response to the core after the connection of its
                // request has been replaced (rule R13). After an ordinary crash the model allows
                // that anyway, because the acknowledged entries are still on the disk.
                let is_void = corruption.is_some() && catalog.is_append_response(envelope);
                to == action.at() || from == action.at() && is_void
            });
        }
        let mut changed = self.run_event(action, catalog)?;
        for echo in action.events_at_peers(self.world.members.len()) {
            changed |= self.run_event(echo, catalog)?;
        }
        Ok(changed || self.made.chronicle != self.world.chronicle)
    }

    /// Runs one event at one member. Returns `true` if anything changed.
    fn run_event(&mut self, action: EventCode, catalog: &mut StateCatalog) -> Result<bool, String> {
        let at = member_of_event(action, catalog);
        let before = self.made.members[at];
        let number = catalog.effect_of(before, action);
        let outcome = &catalog.outcomes[number as usize];
        if let Some(broken) = &outcome.broken {
            return Err(broken.clone());
        }
        let next = outcome.next;
        let mut changed = next != before;
        self.made.members[at] = next;
        self.note_roles_and_terms(catalog);
        if changed {
            subtract_fingerprints(&mut self.made_sums, catalog.members.fingerprints(before));
            add_fingerprints(&mut self.made_sums, catalog.members.fingerprints(next));
            let role_and_term = |member: u32| catalog.glances[member as usize].role_and_term;
            if role_and_term(before) != role_and_term(next) {
                let roles_and_terms = std::mem::take(&mut self.roles_and_terms);
                self.drop_messages(catalog, |envelope| catalog.is_dead(envelope, &roles_and_terms));
                self.roles_and_terms = roles_and_terms;
            }
        }
        for &sent in &outcome.sent {
            if let Err(place) = self.made.flight.binary_search(&sent)
                && !catalog.is_dead(sent, &self.roles_and_terms)
            {
                self.made.flight.insert(place, sent);
                add_fingerprints(&mut self.made_sums, catalog.envelopes.fingerprints(sent));
                changed = true;
            }
        }
        if outcome.notable {
            self.check_rules(at, before, number, catalog)?;
        }
        Ok(changed)
    }

    fn note_roles_and_terms(&mut self, catalog: &StateCatalog) {
        self.roles_and_terms.clear();
        let role_and_term = |&member: &u32| catalog.glances[member as usize].role_and_term;
        self.roles_and_terms.extend(self.made.members.iter().map(role_and_term));
    }

    /// Removes the messages that `lost` selects, because they are lost or can no longer have any
    /// effect.
    fn drop_messages(&mut self, catalog: &StateCatalog, lost: impl Fn(u32) -> bool) {
        let sums = &mut self.made_sums;
        self.made.flight.retain(|&envelope| {
            let gone = lost(envelope);
            if gone {
                subtract_fingerprints(sums, catalog.envelopes.fingerprints(envelope));
            }
            !gone
        });
    }

    /// Counts the event in the chronicle if the bounds limit its kind.
    fn count_event(&mut self, action: EventCode, catalog: &mut StateCatalog) {
        let Some(kind) = action.kind().filter(|kind| {
            use EventKind::{Heartbeat, Persist, QuorumLost, Read, TransferLate};
            !matches!(kind, Persist | Heartbeat | QuorumLost | TransferLate | Read)
        }) else {
            return;
        };
        let before = self.made.chronicle;
        let after = self.counted.get(before, kind as u32).unwrap_or_else(|| {
            let mut chronicle = catalog.chronicles.get(before).clone();
            match kind {
                EventKind::Campaign | EventKind::Timeout => chronicle.campaigns += 1,
                EventKind::Propose => chronicle.proposals += 1,
                EventKind::Remove => chronicle.removals += 1,
                EventKind::Crash => chronicle.crashes += 1,
                EventKind::CorruptEntries | EventKind::CorruptHeader => chronicle.corruptions += 1,
                _ => chronicle.reconnects += 1,
            }
            let after = catalog.intern_chronicle(chronicle);
            self.counted.insert(before, kind as u32, after);
            after
        });
        self.replace_chronicle(after, catalog);
    }

    /// Replaces the successor's chronicle, and updates its fingerprint sums.
    fn replace_chronicle(&mut self, chronicle: u32, catalog: &StateCatalog) {
        subtract_fingerprints(
            &mut self.made_sums,
            catalog.chronicles.fingerprints(self.made.chronicle),
        );
        add_fingerprints(&mut self.made_sums, catalog.chronicles.fingerprints(chronicle));
        self.made.chronicle = chronicle;
    }

    /// Checks the new world state against the rules that concern more than one member.
    fn check_rules(
        &mut self,
        at: usize,
        before: u32,
        outcome: u32,
        catalog: &mut StateCatalog,
    ) -> Result<(), String> {
        let members = self.made.members.iter().map(|&member| catalog.members.get(member));
        let members: Vec<&MemberState> = members.collect();
        let sent = &catalog.outcomes[outcome as usize].sent;
        let sent: Vec<&Envelope> = sent.iter().map(|&sent| catalog.envelopes.get(sent)).collect();
        let known = catalog.chronicles.get(self.made.chronicle);
        let mut chronicle = known.clone();
        chronicle.check_step(&members, at, catalog.members.get(before), &sent)?;
        if chronicle != *known {
            let after = catalog.intern_chronicle(chronicle);
            self.replace_chronicle(after, catalog);
        }
        Ok(())
    }
}

/// Returns the member at which an event happens. Its peers may be affected afterward.
fn member_of_event(action: EventCode, catalog: &StateCatalog) -> usize {
    let to = action.delivered_message().map(|(envelope, _)| catalog.labels[envelope as usize].to);
    to.unwrap_or(action.at())
}

/// Adds the fingerprints of a value to those of a world state.
fn add_fingerprints(sums: &mut [u128], prints: &[u128]) {
    sums.iter_mut().zip(prints).for_each(|(sum, print)| *sum = sum.wrapping_add(*print));
}

/// Subtracts the fingerprints of a value from those of a world state.
fn subtract_fingerprints(sums: &mut [u128], prints: &[u128]) {
    sums.iter_mut().zip(prints).for_each(|(sum, print)| *sum = sum.wrapping_sub(*print));
}
