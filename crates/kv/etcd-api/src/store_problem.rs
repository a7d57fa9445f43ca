//! Detects a fence or an alarm that needs an operator's attention. Only the store knows about
//! these, so the [diagnosis](raftwright_protocol::health) receives the problem from here.

use raftwright_protocol::{MemberProblem, ProblemKind};

/// Returns the problem of a store that is fenced or has a `NOSPACE` alarm.
#[must_use]
pub fn store_problem(is_fenced: bool, has_alarm: bool) -> Option<MemberProblem> {
    if is_fenced {
        let summary = "the cluster is fenced and rejects writes";
        let details = "unless another cluster has replaced it, lift the fence with raft member \
                       fence --lift, or with etcdctl alarm disarm if another client has set it";
        Some(MemberProblem::new(ProblemKind::Fenced, summary, details))
    } else if has_alarm {
        let summary = "a client has set the NOSPACE alarm, so the cluster rejects puts";
        Some(MemberProblem::new(ProblemKind::Alarm, summary, ""))
    } else {
        None
    }
}
