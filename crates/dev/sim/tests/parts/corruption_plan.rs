//! Tests how the simulator chooses the disks that it may corrupt.

use std::collections::BTreeSet;

use raftwright_core::Random;
use raftwright_sim::Storage;
use raftwright_sim::disk::CorruptionPlan;

#[test]
fn tolerated_storage_faults_leave_a_majority_of_disks_intact() {
    let mut sizes = BTreeSet::new();
    for seed in 0..500 {
        let mut random = Random::new(seed);
        let (initial_members, joiners) = (1 + seed as usize % 5, seed as usize % 3);
        let corruption_plan =
            CorruptionPlan::draw(Storage::Tolerated, initial_members, joiners, &mut random);
        let stay =
            (0..initial_members).filter(|host| !corruption_plan.may_remove_host(*host)).count();
        sizes.insert(corruption_plan.hosts().len());
        assert!(
            corruption_plan.hosts().is_empty() || stay > corruption_plan.hosts().len(),
            "{corruption_plan:?}"
        );
    }
    assert_eq!(sizes.into_iter().collect::<Vec<_>>(), [0, 1, 2, 3]);
}

#[test]
fn exceeded_storage_faults_may_corrupt_any_disk() {
    let corruption_plan = CorruptionPlan::draw(Storage::Exceeded, 2, 1, &mut Random::new(1));
    assert_eq!(corruption_plan.hosts().len(), 3);
    assert!((0..3).all(|host| corruption_plan.may_remove_host(host)));
}
