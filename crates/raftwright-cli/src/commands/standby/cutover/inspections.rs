//! Requests an [`Inspection`] from every member of a standby.
//!
//! In an inspection, a member contacts the source itself. It reports which of the source's
//! addresses respond, and how its own TLS and authentication settings differ from the source's.

use std::time::{Duration, Instant};

use raftwright_migrate::Error;
use raftwright_migrate::etcd::{Inspection, SourceAnswer};
use raftwright_protocol::{Sections, fill};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::client::ClientConfig;
use crate::commands::status::survey::{SurveyedServer, ask_servers, survey_others};

/// Timeout for an inspection. It is long because the member waits for each address of the source
/// that does not respond.
const TIMEOUT: Duration = Duration::from_secs(30);

/// How long a member may take to show that it is running.
const START_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before the members are queried again after a failed inspection.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A member's address, and either its inspection or the reason why there is none.
type Inspected = (String, Result<Inspection, String>);

/// Lists the ways in which any member would treat clients differently from the source. A member
/// that cannot be checked also counts as a difference.
pub(super) async fn differences(config: &ClientConfig) -> Result<Vec<String>, Error> {
    let begun = Instant::now();
    let mut all = inspect(config).await?;
    // Retry briefly, because a script may have started this command at the same time as the
    // servers.
    while all.iter().any(|(_, result)| result.is_err()) && begun.elapsed() < START_TIMEOUT {
        sleep(RETRY_DELAY).await;
        all = inspect(config).await?;
    }

    let mut differences = Vec::new();
    for (member, result) in all {
        match result.and_then(|inspection| inspection.differences) {
            Ok(found) => {
                differences.extend(found.iter().map(|it| format!("member {member}: {it}")))
            }
            Err(why) => differences.push(format!("member {member} cannot be checked: {why}")),
        }
    }
    Ok(differences)
}

/// Returns the responses that the members receive from the source's URLs, each with a description
/// of the member that sent the request.
pub(super) async fn answers(config: &ClientConfig) -> Result<Vec<(String, SourceAnswer)>, Error> {
    let mut answers = Vec::new();
    for (member, result) in inspect(config).await? {
        let Ok(inspection) = result else { continue };
        for answer in inspection.answers {
            answers.push((format!("member {member}"), answer));
        }
    }
    Ok(answers)
}

async fn inspect(config: &ClientConfig) -> Result<Vec<Inspected>, Error> {
    let config = config.with_timeout(START_TIMEOUT);
    let ask = move || {
        // Find the running members with a short timeout first, so that a member that is down does
        // not use up the long timeout of an inspection.
        let named = ask_servers(&config, &config.endpoints, Sections::STATUS)?;
        let mut all = survey_others(&config, named, Sections::STATUS)?;
        let running = all.extract_if(.., |server| server.answer.is_ok());
        let running = Vec::from_iter(running.map(|server| server.address));
        let inspected = ask_servers(
            &config.with_timeout(TIMEOUT),
            &running,
            fill!(Sections { inspection: true }),
        );
        inspected.map(|inspected| inspected.into_iter().chain(all).map(inspection_in).collect())
    };
    let asked = spawn_blocking(ask).await.map_err(|error| Error::Cluster(error.to_string()))?;
    asked.map_err(|problem| Error::Cluster(problem.what))
}

fn inspection_in(server: SurveyedServer) -> Inspected {
    let result = server.answer.map_err(|error| error.what).and_then(|report| {
        let Some(inspection) = report.inspection else {
            let other = || "it has no --source or RAFT_SOURCE, or runs an older version".into();
            return Err(report.status.obstacle().unwrap_or_else(other));
        };
        serde_json::from_value(inspection).map_err(|error| error.to_string())
    });
    (server.address.to_string(), result)
}
