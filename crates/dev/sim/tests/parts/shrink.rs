//! Tests shrinking, which reduces a failing run to a smaller run that still fails.

use raftwright_sim::{InjectedFault, Plan, RunFailure, Shrunk, Violation, shrink};

/// Fakes a run with ten faults per second. The run fails if all `guilty` faults occurred and the
/// cluster has at least three members.
fn run(plan: &Plan, guilty: &[u32]) -> Result<(), Box<RunFailure>> {
    let length = plan.length.unwrap_or(10_000);
    let faults: Vec<InjectedFault> = (0..100)
        .filter(|number| !plan.without.contains(number) && u64::from(*number) * 100 < length)
        .map(|number| InjectedFault {
            number,
            time: u64::from(number) * 100,
            kind: "kill",
            text: String::new(),
        })
        .collect();
    let members = plan.members.unwrap_or(5);
    let came = |guilty: &u32| faults.iter().any(|fault| fault.number == *guilty);
    if members < 3 || !guilty.iter().all(came) {
        return Ok(());
    }
    let violation = Violation { checker: "commit", what: String::new() };
    let time = length + 500;
    Err(Box::new(RunFailure { violation, time, length, members, faults, trace: Vec::new() }))
}

fn shrunk(guilty: &[u32], time_limit: u64) -> Shrunk {
    let plan = Plan { short: true, ..Plan::of_seed(1) };
    let failure = run(&plan, guilty).expect_err("the run fails");
    let mut run = |plan: &Plan| run(plan, guilty);
    shrink(&plan, *failure, &mut run, &mut |best| best.runs < time_limit)
}

#[test]
fn only_necessary_faults_remain() {
    for guilty in [&[][..], &[0], &[99], &[17, 18], &[3, 40, 77]] {
        let shrunk = shrunk(guilty, 10_000);
        let left: Vec<u32> = shrunk.failure.faults.iter().map(|fault| fault.number).collect();
        assert_eq!(left, guilty);
        assert_eq!((shrunk.plan.members, shrunk.plan.short), (Some(3), false));
        let last = guilty.last().map_or(0, |last| u64::from(*last) * 100 + 1);
        assert!(shrunk.failure.length <= last.max(1), "{:?}", shrunk.plan);
        assert!(shrunk.is_minimal && shrunk.runs < 200, "{} runs", shrunk.runs);
    }
}

#[test]
fn shrinking_stops_after_its_limit() {
    let shrunk = shrunk(&[3, 40, 77], 5);
    assert_eq!((shrunk.runs, shrunk.is_minimal), (5, false));
}
