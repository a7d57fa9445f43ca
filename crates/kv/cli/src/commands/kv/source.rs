//! Where `raft history` and `raft revert` read the past: the running cluster, a continuous backup, or
//! a snapshot. All three answer the store's queries, so the commands do not distinguish them.

use std::cell::OnceCell;
use std::thread::sleep;
use std::time::{Duration, Instant};

use raftwright::backup::Restore;
use raftwright::client::Client;
use raftwright_history::History;
use raftwright_protocol::{Address, Consistency};
use raftwright_store::{
    Bounds, PastQuery, Query, Range, Record, Selection, Store, StoreAnswer, StoreRejection,
};

use super::answer::{rejection_problem, unexpected_answer_problem};
use crate::client::ClientConfig;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;

/// How long a member may take to say how far back it reaches, and to catch up with the others.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);
const SURVEY_PAUSE: Duration = Duration::from_millis(20);

/// A store that can be queried.
pub(super) enum Source {
    Cluster(Box<Cluster>),
    Restored(Box<Restore>),
    /// An etcd snapshot, and the ID of the cluster that has exported it, or 0.
    Imported(Box<Store>, u128),
}

/// A running cluster.
pub(super) struct Cluster {
    config: ClientConfig,
    client: Client,
    /// Once all members have been asked: the one that reaches further back than the others, if any.
    furthest: OnceCell<Option<Client>>,
}

/// The records of some keys at one revision, in key order.
pub(super) struct Records<'a> {
    source: &'a Source,
    page: std::vec::IntoIter<Record>,
    rest: Option<Range>,
}

impl From<StoreRejection> for Problem {
    fn from(rejection: StoreRejection) -> Self {
        match rejection {
            StoreRejection::Compacted { oldest } => Self::new(
                Exit::NotFound,
                format!("the history is compacted, and what is kept of it begins after revision {oldest}"),
            )
            .hint(
                "for older changes, read a backup or a snapshot of that time: --from TARGET, or --from \
                 FILE. Without one, only an administrator sees compacted changes",
            ),
            StoreRejection::Future { .. } => {
                rejection_problem(rejection).hint("raft history shows the revisions")
            }
            StoreRejection::Malformed => unexpected_answer_problem(&rejection.to_string()),
            _ => rejection_problem(rejection),
        }
    }
}

impl Cluster {
    fn ask(&self, query: &Query) -> Result<StoreAnswer, Problem> {
        let is_of_past = matches!(query, Query::Past { .. } | Query::Attributions { .. });
        let read = match self.furthest.get() {
            Some(Some(member)) if is_of_past => member.read(query.encode(), Consistency::Local),
            _ => self.client.read(query.encode(), Consistency::Linearizable),
        };
        let answer = StoreAnswer::decode(&self.config.wait(read, READ)?.response)?;
        // During an upgrade, some members do not know these queries yet.
        if answer == StoreAnswer::Rejected(StoreRejection::Malformed) && self.switch(u64::MAX, 0) {
            return self.ask(query);
        }
        Ok(answer)
    }

    /// Switches to the member that reaches furthest back, if that is before `reach`, and has the revision
    /// `newest`. The members are asked only once.
    fn switch(&self, reach: u64, newest: u64) -> bool {
        if self.furthest.get().is_some() {
            return false;
        }
        self.furthest.get_or_init(|| self.find_furthest(reach, newest)).is_some()
    }

    /// A member that does not respond is left out, because the caller reports what is missing.
    fn find_furthest(&self, reach: u64, newest: u64) -> Option<Client> {
        let connect = |config: &ClientConfig, address: &Address| {
            config.with_endpoints(vec![address.clone()]).client_without_notices().ok()
        };
        let impatient = self.config.with_timeout(SURVEY_TIMEOUT);
        let members = self.client.status().wait().ok()?.members;
        let addresses = members.iter().filter_map(|member| member.address.parse().ok());
        let mut members =
            Vec::from_iter(addresses.filter_map(|it| Some((connect(&impatient, &it)?, it))));

        let query = Query::Past { query: PastQuery::Bounds, with_compacted: true }.encode();
        let started = Instant::now();
        loop {
            let reads = Vec::from_iter(
                members.iter().map(|(client, _)| client.read(query.clone(), Consistency::Local)),
            );
            let mut further = Vec::new();
            for (read, member) in reads.into_iter().zip(members) {
                if let Ok(read) = read.wait()
                    && let Ok(StoreAnswer::Past(bounds, _)) = StoreAnswer::decode(&read.response)
                    && bounds.reach < reach
                {
                    further.push((bounds, member));
                }
            }
            if started.elapsed() > SURVEY_TIMEOUT {
                further.retain(|(bounds, _)| bounds.newest >= newest);
            }
            let (bounds, (_, address)) =
                further.iter().min_by_key(|(it, _)| (it.reach, it.newest < newest))?;
            if bounds.newest >= newest {
                return connect(&self.config, address);
            }
            members = further.into_iter().map(|(_, member)| member).collect();
            sleep(SURVEY_PAUSE);
        }
    }
}

impl raftwright_history::Source for Source {
    type Error = Problem;

    fn ask(&self, query: &Query) -> Result<StoreAnswer, Problem> {
        match self {
            Self::Cluster(cluster) => cluster.ask(query),
            Self::Restored(restore) => Ok(StoreAnswer::decode(&restore.query(&query.encode()))?),
            Self::Imported(store, _) => Ok(store.ask(query)),
        }
    }

    fn look_further(&self, Bounds { reach, newest, .. }: Bounds) -> bool {
        matches!(self, Self::Cluster(cluster) if cluster.switch(reach, newest))
    }
}

impl Source {
    pub(super) fn of_cluster(config: &ClientConfig, output: &Printer) -> Result<Self, Problem> {
        let (config, client) = (config.clone(), config.store_client(output)?);
        Ok(Self::Cluster(Box::new(Cluster { config, client, furthest: OnceCell::new() })))
    }

    /// Returns the ID of the cluster that a backup or a snapshot is from, if it names one.
    pub(super) fn origin(&self) -> Option<u128> {
        match self {
            Self::Cluster(_) | Self::Imported(_, 0) => None,
            Self::Restored(restore) => Some(restore.old_cluster),
            Self::Imported(_, id) => Some(*id),
        }
    }

    /// Opens the history of some keys, with all that the user may see of it.
    pub(super) fn history(&self, selection: Selection) -> Result<History<'_, Self>, Problem> {
        match History::open(self, selection.clone(), true) {
            Err(problem) if problem.exit == Exit::Denied => History::open(self, selection, false),
            opened => opened,
        }
    }

    pub(super) fn records(&self, range: Range) -> Records<'_> {
        Records { source: self, page: Vec::new().into_iter(), rest: Some(range) }
    }
}

impl Records<'_> {
    /// Returns the next record without consuming it, or `None` after the last one.
    pub(super) fn peek(&mut self) -> Result<Option<&Record>, Problem> {
        while self.page.len() == 0
            && let Some(range) = self.rest.take()
        {
            match raftwright_history::Source::ask(self.source, &Query::Range(range.clone()))? {
                StoreAnswer::Range { revision, found } => {
                    self.rest = range.rest(revision, &found);
                    self.page = found.records.into_iter();
                }
                StoreAnswer::Rejected(rejection) => return Err(rejection.into()),
                _ => return Err(unexpected_answer_problem("not a range result")),
            }
        }
        Ok(self.page.as_slice().first())
    }

    /// Returns the next record, or `None` after the last one.
    pub(super) fn read(&mut self) -> Result<Option<Record>, Problem> {
        self.peek()?;
        Ok(self.page.next())
    }

    /// Skips the records before `key`, and returns its record if there is one.
    pub(super) fn take(&mut self, key: &[u8]) -> Result<Option<Record>, Problem> {
        while self.peek()?.is_some_and(|next| next.key() <= key) {
            if let Some(record) = self.page.next().filter(|it| it.key() == key) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }
}
