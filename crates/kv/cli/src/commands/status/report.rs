//! Words the [diagnosis](raftwright_protocol::health) of a cluster for the command line: the exit
//! code, the error, and the remedies as commands that can be pasted into a shell.
//!
//! `raft status` and `raft why` both finish with [`StatusReport::problem`], so they always exit with
//! the same code.

use raftwright_protocol::health::{
    Absence, Diagnosis, Finding, Observation, Recovery, Remedy, Server, diagnose,
};
use raftwright_protocol::report::backup::BackupStatus;
use raftwright_protocol::{LOST_FILES_ADVICE, ProblemKind, join_words};

use super::survey::SurveyedServer;
use crate::commands::backup::recover;
use crate::errors::{
    Problem, WRONG_ENDPOINT_HINT, add_command, how_to_join, init_or_join, other_program,
    replace_command, resync_command,
};
use crate::exit::Exit;
use crate::output::text::{format_date, format_seconds};
use crate::route::Route;

/// Hint for when no client URL returns a report.
const NO_ANSWER_AT_URLS: &str = "check the client URLs, and start the members that are down";

/// The hint if all servers that respond are out of service.
const OUT_OF_SERVICE: &str = "add the client URL of a healthy member to --endpoints; if there is \
                              none, restore a backup or salvage a data directory";

/// The advice for these kinds comes first, because they cause other findings, such as a partition or
/// a missing leader.
const CAUSES: [ProblemKind; 4] = [
    ProblemKind::RolledBack,
    ProblemKind::WrongAddress,
    ProblemKind::CertificateExpired,
    ProblemKind::CertificateUnusable,
];

/// The diagnosis of a cluster, with what is needed to present it.
#[derive(Debug)]
pub(in crate::commands) struct StatusReport {
    pub(in crate::commands) diagnosis: Diagnosis,
    /// How the servers are reached, which determines the options of the commands in hints.
    route: Route,
}

impl StatusReport {
    /// Diagnoses the surveyed servers.
    pub(in crate::commands) fn of(seen: &[SurveyedServer], route: &Route) -> Self {
        let observe = |seen: &SurveyedServer| Observation {
            address: seen.address.to_string(),
            answer: seen.answer.clone().map(|report| report.status),
            age_ms: 0,
        };
        let diagnosis = diagnose(seen.iter().map(observe).collect());
        Self { diagnosis, route: route.clone() }
    }

    /// Describes the continuous backup in one line, if the cluster has one.
    pub(in crate::commands) fn describe_backup(&self) -> Option<String> {
        let backup = self.backup()?;
        let BackupStatus { id, index, .. } = backup;
        let config = backup.config.as_ref()?;
        let name = if id.is_empty() { "backup".into() } else { format!("backup {id}") };
        let encrypted = if config.key.is_empty() { "" } else { ", encrypted" };
        let append_only = if backup.is_append_only { ", without deletions" } else { "" };
        let state = match &*backup.awaits_checkpoint {
            _ if backup.failure().is_some() => "failing".into(),
            "" if *index == 0 => "not checked yet".into(),
            "" => format!(
                "up to entry {index}, newest checkpoint {}",
                format_date(backup.checkpoint_date_ms)
            ),
            why => format!("needs a checkpoint: {why}"),
        };
        let upload = match backup.lag_ms {
            Some(lag_ms) => format!("{} behind, {state}", format_seconds(lag_ms)),
            None => "no member is uploading".into(),
        };
        let verified = match backup.verified {
            Some(point) => format!(
                "verified up to entry {} (revision {}, {}), age {}",
                point.index,
                point.revision,
                format_date(point.date_ms),
                format_seconds(backup.age_ms)
            ),
            None => "no verified point".into(),
        };
        Some(format!("{name} in {}{encrypted}{append_only}: {upload}; {verified}", config.target))
    }

    /// Returns the status of the continuous backup according to the leader. If the leader does not
    /// respond, returns that of the member with the highest applied index.
    pub(in crate::commands) fn backup(&self) -> Option<&BackupStatus> {
        let members =
            self.diagnosis.servers.iter().filter(|it| it.is_member(self.diagnosis.cluster));
        let newest =
            || members.filter_map(Server::status).max_by_key(|status| status.applied_index);
        let status = self.diagnosis.leading_server().and_then(Server::status).or_else(newest)?;
        status.stats.backup.as_ref()
    }

    /// Returns the format version of the cluster, as reported by the member with the highest
    /// applied index.
    pub(super) fn format(&self) -> Option<u32> {
        let statuses = self.diagnosis.servers.iter().filter_map(Server::status);
        let members = statuses.filter(|status| status.is_member_of(self.diagnosis.cluster));
        // A member that cannot read its files does not know the format.
        let knowing = members.filter(|status| status.corruption.is_none());
        knowing.max_by_key(|status| status.applied_index).map(|status| status.format)
    }

    /// Describes a finding in one line. Remedies for an empty server are part of that line, because
    /// each such server needs its own command.
    pub(in crate::commands) fn describe(&self, finding: &Finding) -> String {
        match &finding.remedy {
            Remedy::Replace { .. } | Remedy::Join { .. } => {
                format!("{finding}; {}", self.word_remedy(&finding.remedy))
            }
            _ if finding.kind == ProblemKind::Unreachable && finding.period.began_ms > 0 => {
                format!("{finding} (for {:.1} s)", finding.period.began_ms as f64 / 1000.0)
            }
            _ => finding.to_string(),
        }
    }

    /// Returns a one-line summary of what is wrong, with the first step to fix it. Returns `None`
    /// if the cluster is healthy.
    pub(in crate::commands) fn problem(&self) -> Option<Problem> {
        let first = self.diagnosis.findings().next()?;
        if let Some(problem) = self.overriding_problem() {
            return Some(problem);
        }

        let servers = &self.diagnosis.servers;
        let what = match servers.iter().filter(|server| !server.findings.is_empty()).count() {
            _ if self.diagnosis.leader.is_none() => "the cluster has no leader".into(),
            _ if first.member.is_none() => first.cause.clone(),
            1 => format!("1 of {} servers is unhealthy", servers.len()),
            unhealthy => format!("{unhealthy} of {} servers are unhealthy", servers.len()),
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        problem.hint = self.first_step();
        // Other remedies restart servers, which must not happen before their state is saved.
        if self.has(ProblemKind::FilesLost)
            && self.diagnosis.leader.is_none()
            && let Some(hint) = problem.hint.as_mut().filter(|hint| *hint != LOST_FILES_ADVICE)
        {
            *hint = format!("{hint}. Where files are lost, {LOST_FILES_ADVICE}");
        }
        Some(problem)
    }

    fn has(&self, kind: ProblemKind) -> bool {
        self.diagnosis.findings().any(|finding| finding.kind == kind)
    }

    /// Returns a problem that makes the rest of the report unreliable: split brain, denied access,
    /// or no responding server that belongs to a cluster.
    pub(in crate::commands) fn overriding_problem(&self) -> Option<Problem> {
        let Diagnosis { cluster, servers, .. } = &self.diagnosis;
        if let Some(found) =
            self.diagnosis.findings().find(|it| it.kind == ProblemKind::TwoClusters)
        {
            let what = "split brain: two clusters claim one address, and both may accept writes";
            let hint = self.word_remedy(&found.remedy);
            return Some(Problem::failed_check(Exit::NotFound, what).hint(hint));
        }

        let denied = servers.iter().filter(|server| server.absence() == Some(Absence::Denied));
        let denied: Vec<&str> = denied.map(|server| &*server.address).collect();
        if !denied.is_empty() {
            let what = format!("access denied by {}", join_words(&denied));
            let hint = self.how_to_authenticate();
            return Some(Problem::failed_check(Exit::Denied, what).hint(hint));
        }

        if let Some(server) = servers.iter().find(|it| it.absence() == Some(Absence::Untrusted)) {
            let what = format!("cannot verify the certificate of {}", server.address);
            let mut problem = Problem::failed_check(Exit::Denied, what);
            problem.hint = server.findings.first().map(|it| self.word_remedy(&it.remedy));
            return Some(problem);
        }

        let what = match cluster {
            None if self.is_answered() => "there is no cluster yet",
            None => self.diagnosis.describe_silence(),
            Some(_) => return None,
        };
        let mut problem = Problem::failed_check(Exit::NotFound, what);
        let is_running =
            servers.iter().any(|it| matches!(it.absence(), Some(Absence::OutOfService(_))));
        let is_waiting = |server: &&Server| match server.absence() {
            Some(Absence::OutOfService(ProblemKind::Corrupt | ProblemKind::Diverged)) => false,
            Some(Absence::OutOfService(_)) => true,
            _ => server.status().is_some_and(|status| status.awaits_backup.is_some()),
        };
        let awaited = servers.iter().find(is_waiting).and_then(|it| it.findings.first());
        problem.hint = if let Some(finding) = awaited {
            Some(self.word_remedy(&finding.remedy))
        } else if is_running {
            Some(OUT_OF_SERVICE.into())
        } else if self.route.uses_client_urls() && !self.is_answered() {
            Some(NO_ANSWER_AT_URLS.into())
        } else {
            self.first_step()
        };
        Some(problem)
    }

    fn is_answered(&self) -> bool {
        self.diagnosis.servers.iter().any(|server| server.answer.is_ok())
    }

    /// Words the most urgent remedy among the findings.
    fn first_step(&self) -> Option<String> {
        let remedies = || self.diagnosis.findings().map(|finding| &finding.remedy);
        let urgency = |finding: &&Finding| match finding.remedy {
            Remedy::Recover(_) | Remedy::Force { .. } | Remedy::AcceptLoss { .. } => 0,
            Remedy::CorrectEndpoints | Remedy::Authenticate => 1,
            // Starting more members of a cluster that has been replaced would not help.
            Remedy::Advice { .. } if finding.kind == ProblemKind::Replaced => 1,
            Remedy::Start { .. } => 2,
            Remedy::Resync { .. } => 3,
            Remedy::Preserve { .. } => 4,
            Remedy::Add { .. } | Remedy::InitOrJoin { .. } => 5,
            Remedy::Replace { .. } | Remedy::Join { .. } => 6,
            Remedy::Advice { .. } if CAUSES.contains(&finding.kind) => 7,
            // A replacement that does not finish has a cause, such as a full disk.
            Remedy::Advice { .. } if finding.kind == ProblemKind::BeingReplaced => 9,
            Remedy::Advice { .. } => 8,
        };
        match &self.diagnosis.findings().min_by_key(urgency)?.remedy {
            // These are already part of their findings' lines.
            Remedy::Replace { .. } | Remedy::Join { .. } => None,
            Remedy::Start { .. } => {
                let all = remedies().flat_map(|remedy| match remedy {
                    Remedy::Start { servers } => servers.clone(),
                    _ => Vec::new(),
                });
                Some(how_to_start(&all.collect::<Vec<_>>()))
            }
            remedy => Some(self.word_remedy(remedy)),
        }
    }

    fn word_remedy(&self, remedy: &Remedy) -> String {
        let route = &self.route;
        match remedy {
            Remedy::Advice { text } => (*text).into(),
            Remedy::Start { servers } => how_to_start(servers),
            Remedy::CorrectEndpoints => WRONG_ENDPOINT_HINT.into(),
            Remedy::Authenticate => self.how_to_authenticate(),
            Remedy::Add { address, contact } => {
                format!("to add {address}: {}", add_command(address, contact, route))
            }
            // A server with etcd's flags exits instead of waiting for a replacement.
            Remedy::Replace { member, address, contact } if route.uses_client_urls() => format!(
                "if the old directory is lost, and the server has etcd's flags, run etcdctl member \
                 remove and etcdctl member add before you start it; otherwise run: {}",
                replace_command(member, address, contact, route)
            ),
            Remedy::Replace { member, address, contact } => format!(
                "if the old directory is lost, run: {}",
                replace_command(member, address, contact, route)
            ),
            Remedy::Join { state_machine } => {
                format!("to rejoin that cluster, {}", how_to_join(other_program(state_machine)))
            }
            Remedy::InitOrJoin { address, state_machine } => {
                init_or_join(address, other_program(state_machine))
            }
            Remedy::Resync { address, contact } => resync_command(address, contact, route),
            Remedy::Preserve { address } => format!(
                "stop {address}, and keep its data directory. To read its data, run `raft backup \
                 recover` on a copy of the directory, and start that copy where no client or \
                 member can reach it"
            ),
            Remedy::AcceptLoss { address, start_first } => {
                let command =
                    format!("raft member accept-loss {}", route.endpoints_option(address));
                if start_first.is_empty() {
                    return format!("to continue without those entries: {command}");
                }
                let start = how_to_start(start_first);
                format!("{start}. Only if that data is permanently lost: {command}")
            }
            Remedy::Recover(recovery) => self.word_recovery(recovery),
            Remedy::Force { address, state_machine, start_first } => {
                let force = match other_program(state_machine) {
                    Some(name) => format!("recover only {address} with the `{name}` application"),
                    None => format!("restart only {address} with --force-new-cluster"),
                };
                let newest = if start_first.is_empty() {
                    format!("{address} has the newest log")
                } else {
                    let start = how_to_start(start_first);
                    format!(
                        "{address} has the newest log that is known, but first {start}, and check again"
                    )
                };
                format!(
                    "keep all data directories. If more machines are still to be reverted, go on. Otherwise \
                     {newest}. To keep its writes, stop all other members, and then {force}"
                )
            }
        }
    }

    fn word_recovery(&self, recovery: &Recovery) -> String {
        let Recovery { start_first, without_data, survivor, others, .. } = recovery;
        let recover = match (other_program(&recovery.state_machine), &*recovery.data_dir) {
            (Some(name), _) => format!("recover it with the `{name}` application"),
            (None, "") => "run `raft backup recover` on its data directory".to_owned(),
            (None, dir) => format!("run `{}` on its machine", recover::recover_command_line(dir)),
        };
        let endpoints = self.route.endpoints_option(survivor);
        let add = others.iter().map(|other| format!("`raft member add '{other}' {endpoints}`"));
        let mut steps = format!(
            "stop {survivor}, {recover}, start it again, then add the other servers with empty \
             directories: {}",
            add.collect::<Vec<_>>().join(", ")
        );
        if !recovery.corrupt.is_empty() {
            steps = format!(
                "stop {}, and run `raft backup salvage` there, because {survivor} may lack \
                 acknowledged writes. Use a salvaged directory if it has a later entry than \
                 {survivor}. If none has, {steps}",
                join_words(&Vec::from_iter(recovery.corrupt.iter().map(String::as_str)))
            );
        }
        if !recovery.backup.is_empty() {
            steps = format!(
                "restore the backup if `raft backup verify '{}'` shows a later revision or time \
                 than {survivor} has committed. Otherwise {steps}",
                recovery.backup
            );
        }

        let start = how_to_start(start_first);
        if recovery.can_regain_quorum {
            let disks = if start_first.len() == 1 { "its disk is" } else { "their disks are" };
            return format!(
                "{start}. Only if {disks} permanently lost, recover from {survivor}, which has the \
                 newest log of those that respond, but may lack acknowledged writes: {steps}"
            );
        }
        let first = if start_first.is_empty() {
            String::new()
        } else {
            format!(" First {start}, and check again in case there is a newer log.")
        };
        let all = others.len() + 1;
        if recovery.corrupt.len() == *without_data {
            return format!(
                "there is no leader to repair the corrupt data.{first} To recover: {steps}"
            );
        }
        let (have, disks) = match without_data {
            1 => ("has", "its old disk is"),
            _ => ("have", "their old disks are"),
        };
        format!(
            "{without_data} of {all} members {have} lost their data.{first} If {disks} permanently \
             lost: {steps}"
        )
    }

    fn how_to_authenticate(&self) -> String {
        if self.route.uses_client_urls() {
            return "pass the credentials of a user with the role root, as for etcdctl: --cacert, \
                    --cert and --key, or --user"
                .into();
        }
        let login = "to log in, run raft member join-token on a server's machine, then raft auth \
                     login TOKEN on this machine. If you are logged in, use a user with more \
                     permissions";
        if !self.is_answered() {
            return login.into();
        }
        format!(
            "{login}. If your credentials are correct, these servers have a different cluster \
             secret; check their log output"
        )
    }
}

fn how_to_start(servers: &[String]) -> String {
    let them = if servers.len() == 1 { "it" } else { "them" };
    let names = join_words(&servers.iter().map(String::as_str).collect::<Vec<_>>());
    format!("start {names}, or check the network connection to {them}")
}
