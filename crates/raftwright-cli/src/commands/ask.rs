//! Requests to a cluster: code shared by all client commands.

use std::collections::BTreeSet;
use std::process;
use std::time::{Duration, Instant};

use raftwright::client::{Client, ClientOptions, Served};
use raftwright_protocol::client_core::ClientNotice;
use raftwright_protocol::{Address, MemberRow, MembersView, RequestToken};

use crate::args::address;
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::output::Printer;
use crate::secret;
use crate::select::join_addresses;
use crate::signals;

/// Default timeout of a request.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Time before notices are shown. Most delays, such as an election, are shorter.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Servers that a client command contacts, and its timeout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Ask {
    /// Addresses of the servers. If there are none, `dev::default_endpoints` finds those of
    /// a local cluster.
    pub(crate) endpoints: Vec<Address>,
    pub(crate) timeout: Option<Duration>,
}

/// Member of the cluster as named on the command line, by address or by id.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Target {
    Address(Address),
    Id(u64),
}

impl Ask {
    /// Creates a client for one request of a command. A membership change may take longer than the
    /// timeout: the client waits as long as the server that handles it responds.
    pub(crate) fn client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, secret::client_options())
    }

    /// Creates a client for the commands and queries of the built-in store. Servers of another state
    /// machine refuse it.
    pub(crate) fn store_client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, secret::store_client_options())
    }

    fn client_with_notices(
        &self,
        output: &Printer,
        options: ClientOptions,
    ) -> Result<Client, Problem> {
        let (notes, begun, mut told) = (*output, Instant::now(), BTreeSet::new());
        // Short problems are not worth a notice, and no notice is shown twice.
        let notice = move |notice: ClientNotice| {
            let text = notice.to_string();
            if begun.elapsed() > NOTICE_DELAY && told.insert(text.clone()) {
                notes.write_note(&text);
            }
        };
        self.client_from(ClientOptions { notices: Some(Box::new(notice)), ..options })
    }

    /// Creates a client with the identity of the one that made an earlier request, to ask for its
    /// outcome.
    pub(crate) fn client_of_request(&self, request: &RequestToken) -> Result<Client, Problem> {
        self.client_from(ClientOptions {
            session_secret: Some(request.secret),
            ..secret::client_options()
        })
    }

    /// Returns the cluster's members, before a membership change. If there is no leader, this fails
    /// after the short timeout, and the change is not sent.
    pub(crate) fn members_before_change(&self, output: &Printer) -> Result<MembersView, Problem> {
        self.client(output)?.members().wait().map_err(|error| self.problem(&error, READ))
    }

    /// Describes a failed client request. `action` is the effect that it may have had.
    pub(crate) fn problem(
        &self,
        error: &raftwright_protocol::client_core::ClientError,
        action: &str,
    ) -> Problem {
        Problem::of_request(error, action, &join_addresses(&self.endpoints))
    }

    /// Creates a client that shows no notices about unreachable, slow or busy servers.
    pub(crate) fn client_without_notices(&self) -> Result<Client, Problem> {
        self.client_from(secret::client_options())
    }

    fn client_from(&self, options: ClientOptions) -> Result<Client, Problem> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let options = ClientOptions { timeout, one_shot: true, ..options };
        Client::new(self.endpoints.clone(), options)
            .map_err(|error| Problem::new(Exit::NotSent, format!("cannot start a client: {error}")))
    }
}

impl Target {
    /// Parses a member's address or id, as in `:9993` or `n3`.
    pub(crate) fn parse(text: &str) -> Result<Self, Problem> {
        if let Some(id) = text.strip_prefix('n').and_then(|digits| digits.parse().ok()) {
            return Ok(Self::Id(id));
        }
        let parsed = address(text).map(Self::Address);
        parsed.map_err(|why| Problem::usage(format!("{why}; a member id looks like n3")))
    }

    /// Returns the address of the member that was named on the command line.
    pub(crate) fn resolve(&self, members: &MembersView) -> Result<Address, Problem> {
        match self {
            Self::Address(address) => Ok(address.clone()),
            Self::Id(_) => address(&self.find(members)?.address)
                .map_err(|why| Problem::new(Exit::Refused, why)),
        }
    }

    /// Returns the named member's row in the list of members, or an error if there is no such
    /// member.
    pub(crate) fn find<'a>(&self, members: &'a MembersView) -> Result<&'a MemberRow, Problem> {
        let name = match self {
            Self::Address(address) => address.to_string(),
            Self::Id(id) => format!("n{id}"),
        };
        let is = |row: &&MemberRow| match self {
            Self::Address(_) => row.address == name,
            Self::Id(id) => row.id.0 == *id,
        };
        members.members.iter().find(is).ok_or_else(|| {
            let problem = Problem::new(Exit::NotFound, format!("no member {name} exists"));
            problem.hint(format!("the members are {}", addresses_of(members)))
        })
    }
}

/// Returns the members' addresses, as in `:9990,:9991,:9992`.
pub(crate) fn addresses_of(members: &MembersView) -> String {
    let rows = members.members.iter().filter(|row| !row.outgoing);
    rows.map(|row| row.address.as_str()).collect::<Vec<_>>().join(",")
}

/// Notes on standard error that the request was forwarded to another server. In the JSON formats
/// the result contains this.
pub(crate) fn note_forwarded(served: &Served, output: &Printer) {
    let Served { contacted, forwarded_to } = served;
    if let Some(to) = forwarded_to.as_ref().filter(|_| !output.format.is_json()) {
        output.write_note(&format!("{contacted} is not the leader, forwarded to {to}"));
    }
}

/// Ends the program on an interrupt, after a note about the work that continues without it.
pub(crate) fn exit_on_interrupt(goes_on: &'static str, output: &Printer) -> Result<(), Problem> {
    let output = *output;
    let leave = move |_| {
        output.write_note(goes_on);
        process::exit(Exit::Interrupted.code().into());
    };
    signals::watch_signals(leave)
        .map_err(|error| Problem::new(Exit::NotSent, format!("cannot handle signals: {error}")))
}
