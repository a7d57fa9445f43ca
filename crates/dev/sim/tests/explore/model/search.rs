//! The breadth-first search. The first violation that it finds has the shortest possible sequence
//! of events.

use std::collections::VecDeque;

use raftwright_core::NodeId;

use super::action::EventCode;
use super::catalog::{Renaming, StateCatalog};
use super::member::{MemberState, Setting};
use super::rules::Chronicle;
use super::table::Visited;
use super::world::{Stepper, WorldState};
use super::{Bounds, Closure, RuleViolation, SearchProgress, script};

/// For each state, its parent state and the event that led from the parent to it.
type StateParents = Vec<(u32, EventCode)>;

/// A queue of the world states at one depth of the search. Each state is flattened into words: its
/// message count, followed by the catalog numbers of its members, its chronicle and its messages.
#[derive(Default)]
struct WorldQueue {
    words: VecDeque<u32>,
}

impl WorldQueue {
    fn push(&mut self, world: &WorldState) {
        self.words.push_back(world.flight.len() as u32);
        self.words.extend(&world.members);
        self.words.push_back(world.chronicle);
        self.words.extend(&world.flight);
    }

    fn pop(&mut self, members: usize, world: &mut WorldState) -> bool {
        let Some(messages) = self.words.pop_front() else { return false };
        world.members.clear();
        world.members.extend(self.words.drain(..members));
        world.chronicle = self.words.pop_front().unwrap_or_default();
        world.flight.clear();
        world.flight.extend(self.words.drain(..messages as usize));
        true
    }
}

struct Search<'a> {
    bounds: &'a Bounds,
    catalog: StateCatalog,
    stepper: Stepper,
    visited: Visited,
    trail: StateParents,
    level: WorldQueue,
    next: WorldQueue,
    actions: Vec<EventCode>,
    closure: Closure,
}

pub(super) fn search(bounds: &Bounds, progress: &mut dyn FnMut(&SearchProgress)) -> Closure {
    let mut search = Search::new(bounds);
    let mut at = 0;
    loop {
        while search.level.pop(bounds.members, &mut search.stepper.world) {
            let broken = search.visit_successors(at);
            if broken || search.trail.len() as u64 >= bounds.states_max {
                return search.into_result();
            }
            at += 1;
        }
        if search.next.words.is_empty() {
            search.closure.closed = true;
            return search.into_result();
        }
        std::mem::swap(&mut search.level, &mut search.next);
        search.closure.deepest += 1;
        let Closure { deepest, states, .. } = search.closure;
        progress(&SearchProgress { depth: deepest, states });
    }
}

impl<'a> Search<'a> {
    /// Creates a search that starts from the initial world.
    fn new(bounds: &'a Bounds) -> Self {
        let mut catalog = StateCatalog::new(Setting::of(bounds), renamings(bounds), bounds.terms);
        let stepper = Stepper::new(bounds);
        let mut level = WorldQueue::default();
        level.push(&initial_world(bounds, &mut catalog));
        Self {
            bounds,
            catalog,
            stepper,
            visited: Visited::new(),
            trail: vec![(0, EventCode(0))],
            level,
            next: WorldQueue::default(),
            actions: Vec::new(),
            closure: Closure::default(),
        }
    }

    /// Computes all successors of the current world state. Returns `true` if a rule is violated.
    fn visit_successors(&mut self, at: u32) -> bool {
        let Self { stepper, catalog, visited, trail, next, actions, closure, .. } = self;
        stepper.compute_fingerprints(catalog);
        let grown = stepper.saturate(catalog, actions);
        if (grown || at == 0) && !visited.insert(stepper.fingerprint()) {
            return false;
        }
        closure.states += 1;
        stepper.actions(catalog, actions);
        for &action in actions.iter() {
            match stepper.step(action, catalog) {
                Ok(false) => {}
                Ok(true) => {
                    closure.transitions += 1;
                    if visited.insert(stepper.successor_fingerprint()) {
                        trail.push((at, action));
                        next.push(&stepper.made);
                    }
                }
                Err(what) => {
                    let path = path_to(trail, at, action);
                    let events = path.len();
                    let first = initial_world(self.bounds, catalog);
                    let script = script::write_script(self.bounds, catalog, first, &path);
                    closure.violation = Some(RuleViolation { what, events, script });
                    return true;
                }
            }
        }
        false
    }

    /// Returns the result of the search.
    fn into_result(self) -> Closure {
        let members = self.catalog.members.values.len() as u64;
        let messages = self.catalog.envelopes.values.len() as u64;
        let words = self.level.words.capacity() + self.next.words.capacity();
        let bytes = self.visited.bytes()
            + self.trail.capacity() * size_of::<(u32, EventCode)>()
            + words * size_of::<u32>()
            + self.catalog.memory_bytes();
        Closure { member_states: members, messages, bytes: bytes as u64, ..self.closure }
    }
}

/// Creates the initial state of the model, in which all disks are empty.
fn initial_world(bounds: &Bounds, catalog: &mut StateCatalog) -> WorldState {
    let ids = (1..=bounds.members as u64).map(NodeId);
    let members: Vec<MemberState> = ids.map(|id| MemberState::new(id, &catalog.setting)).collect();
    WorldState {
        members: members.into_iter().map(|member| catalog.intern_member(member)).collect(),
        chronicle: catalog.intern_chronicle(Chronicle::default()),
        flight: Vec::new(),
    }
}

/// Returns all permutations of the member IDs, starting with the identity.
///
/// The core compares IDs for equality, and iterates over its peers in ID order. That order
/// determines the order of sent messages, which does not matter here. However, it also determines
/// which member succeeds a removed leader, and which of two pre-candidates yields. If the search
/// includes removals or pre-vote messages, members are therefore not interchangeable, and only the
/// identity is returned.
fn renamings(bounds: &Bounds) -> Vec<Renaming> {
    let mut all: Vec<Renaming> = vec![Vec::new()];
    for id in (1..=bounds.members as u64).map(NodeId) {
        let longer = |names: Renaming| {
            (0..=names.len()).rev().map(move |place| {
                let mut names = names.clone();
                names.insert(place, id);
                names
            })
        };
        all = all.into_iter().flat_map(longer).collect();
    }
    if !bounds.symmetry || bounds.removals > 0 || bounds.pre_votes {
        all.truncate(1);
    }
    all
}

/// Returns the events that lead from the initial state to a violation.
fn path_to(trail: &StateParents, mut at: u32, last: EventCode) -> Vec<EventCode> {
    let mut path = vec![last];
    while at > 0 {
        let (parent, action) = trail[at as usize];
        path.push(action);
        at = parent;
    }
    path.reverse();
    path
}
