//! Runs a few complete simulations of each kind. In CI, the `seeds` test and `raft sim` run
//! thousands more with an optimized build.

use raftwright_sim::{Plan, run};

fn assert_passes(plan: &Plan) {
    if let Err(failure) = run(plan, false) {
        panic!("{}; replay it with: cargo run -- sim {plan}", failure.violation);
    }
}

#[test]
fn random_clusters_recover_from_faults() {
    for seed in 100..104 {
        assert_passes(&Plan::of_seed(seed));
    }
}

#[test]
fn backups_are_restored_after_faults() {
    for seed in 0..2 {
        assert_passes(&Plan { backup: true, ..Plan::of_seed(seed) });
    }
}
