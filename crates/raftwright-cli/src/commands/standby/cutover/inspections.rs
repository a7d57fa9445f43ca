//! Asks all members of a standby for an [`Inspection`].

use std::time::{Duration, Instant};

use raftwright_migrate::Error;
use raftwright_migrate::etcd::{Inspection, SourceAnswer};
use raftwright_protocol::{Sections, fill};
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::client::ClientConfig;
use crate::commands::status::survey::{SurveyedServer, ask_servers, survey_others};

/// Time limit of an inspection, which waits for each address of the source that is silent.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Time for a member to show that it runs, and the pause before it is asked again.
const START_TIMEOUT: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(250);

/// The address of a member, and its inspection or the reason why it has given none.
type Inspected = (String, Result<Inspection, String>);

/// Returns what clients would find different from the source, at any member. One that cannot tell counts, too.
pub(super) async fn differences(config: &ClientConfig) -> Result<Vec<String>, Error> {
    let begun = Instant::now();
    let mut all = inspect(config).await?;
    // The command may have been started together with the servers.
    while all.iter().any(|(_, result)| result.is_err()) && begun.elapsed() < START_TIMEOUT {
        sleep(PAUSE).await;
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

/// Returns the answers that the members get at the URLs of their source, each with who has asked.
pub(super) async fn answers(config: &ClientConfig) -> Result<Vec<(String, SourceAnswer)>, Error> {
    let mut answers = Vec::new();
    for (member, result) in inspect(config).await? {
        let found = result.into_iter().flat_map(|inspection| inspection.answers);
        answers.extend(found.map(|answer| (format!("the member {member}"), answer)));
    }
    Ok(answers)
}

async fn inspect(config: &ClientConfig) -> Result<Vec<Inspected>, Error> {
    let config = config.with_timeout(START_TIMEOUT);
    let ask = move || {
        // A member that is down must not take the time of an inspection.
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
            let other = || "it runs without --source and RAFT_SOURCE, or an older version".into();
            return Err(report.status.obstacle().unwrap_or_else(other));
        };
        serde_json::from_value(inspection).map_err(|error| error.to_string())
    });
    (server.address.to_string(), result)
}
