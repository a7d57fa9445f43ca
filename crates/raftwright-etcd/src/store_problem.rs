//! Detects a standby, a fence or an alarm that needs an operator's attention. Only the store knows about
//! these, so the [diagnosis](raftwright_protocol::health) receives the problem from here.

use raftwright_protocol::{MemberProblem, ProblemKind};
use raftwright_store::standby::{Phase, Standby};

/// Warning for a fence that an earlier cutover may have left on the source.
pub const STILL_FENCED: &str = "the source may still be fenced and reject writes; to lift the \
    fence, run: raft standby cutover --abort --source URLS";

/// Returns the problem of a store, given its standby state and whether it is fenced or has a
/// `NOSPACE` alarm. `date_ms` is the wall-clock time.
#[must_use]
pub fn store_problem(
    standby: Option<&Standby>,
    is_fenced: bool,
    has_alarm: bool,
    date_ms: u64,
) -> Option<MemberProblem> {
    let Some(standby) = standby.filter(|standby| standby.phase != Phase::Promoted) else {
        if has_alarm && !is_fenced {
            let summary = "a client has set the NOSPACE alarm, so the cluster rejects puts";
            return Some(MemberProblem::new(ProblemKind::Alarm, summary, ""));
        }
        let summary = "the cluster is fenced and rejects writes";
        let details =
            "unless a cutover is in progress, lift the fence with raft standby fence --lift";
        return is_fenced.then(|| MemberProblem::new(ProblemKind::Fenced, summary, details));
    };
    let of_cutover = match standby.phase {
        Phase::Fencing | Phase::Stopping => Some(
            "the source may be fenced; if raft standby cutover is no longer running, run it again \
             to resume, or add --abort",
        ),
        _ => standby.may_be_fenced.then_some(STILL_FENCED),
    };
    // While the source is being stopped, it is expected not to respond.
    let is_stopping = standby.phase == Phase::Stopping && !standby.has_diverged;
    let text = match (standby.diagnose(date_ms).filter(|_| !is_stopping), of_cutover) {
        (Some(first), Some(second)) => format!("{first}. Also, {second}"),
        (first, second) => first.or(second.map(Into::into))?,
    };
    let is_only_behind = of_cutover.is_none() && standby.is_catching_up(date_ms);
    let kind = if is_only_behind { ProblemKind::StandbyBehind } else { ProblemKind::Standby };
    Some(MemberProblem::new(kind, &text, ""))
}
