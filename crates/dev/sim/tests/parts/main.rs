//! Tests individual components of the simulator.

mod corruption_plan;
mod diagram;
mod disk;
mod hash;
mod plan;
mod sample;
mod shrink;

use std::collections::BTreeSet;

use raftwright_sim::Probe;

#[test]
fn the_names_of_probes_are_unique() {
    assert_eq!(BTreeSet::from(Probe::ALL.map(Probe::name)).len(), Probe::ALL.len());
}
