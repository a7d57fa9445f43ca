//! Requests to a cluster: code shared by all client commands.

use std::collections::BTreeSet;
use std::process;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright::client::{Client, ClientOptions, Served};
use raftwright::{Pending, StateMachine};
use raftwright_protocol::client_core::{ClientError, ClientNotice};
use raftwright_protocol::{Address, MemberName, MemberRow, MembersView, fill};
use raftwright_service::Credentials;
use raftwright_store::Store;
use serde_json::Value;

use crate::context::Context;
use crate::endpoints::{CredentialArgs, Endpoints, parse_endpoints};
use crate::errors::{Problem, READ};
use crate::exit::Exit;
use crate::host::environment::or_variable;
use crate::host::signals;
use crate::local_cluster::{default_endpoints, is_listening, is_unanswered_default};
use crate::output::Printer;
use crate::route::Route;
use crate::secret;
use crate::values::{duration, join_addresses, named};

/// Default timeout of a request.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// Time before notices are shown. Most delays, such as an election, are shorter.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// Servers that a client asks, its timeout, and its credentials.
#[derive(Clone, Debug, PartialEq, Args)]
pub struct ClientArgs {
    #[command(flatten)]
    pub(crate) servers: EndpointArgs,
    #[command(flatten)]
    pub(crate) credentials: CredentialArgs,
}

#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct EndpointArgs {
    /// Addresses or client URLs of one or more members [default: ETCDCTL_ENDPOINTS, else those of `raft dev` or
    /// `raft auth login`, else :9990, :9991 and :9992, or port 9990 at the name of this machine, or the client port 2379]
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_ENDPOINTS",
          value_parser = named("--endpoints", parse_endpoints))]
    pub(crate) endpoints: Option<Endpoints>,
    /// Timeout of the request [default: 5s]
    #[arg(long, value_name = "TIME", env = "RAFT_TIMEOUT", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
}

/// Servers that a command contacts, how it reaches them, and its timeout.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// Addresses of the servers; at least one.
    pub endpoints: Vec<Address>,
    /// Timeout of a request, if it is not the default one.
    pub timeout: Option<Duration>,
    pub(crate) credentials: Credentials,
    pub(crate) route: Route,
}

impl ClientArgs {
    /// Loads the credentials of this user, and finds the servers if none are named.
    pub fn load(self, context: &Context) -> Result<ClientConfig, Problem> {
        let named = self.servers.endpoints.clone();
        let mut config = self.servers.load(context)?;
        // The user must not act with other rights than those that the flags ask for.
        let has_credentials = self.credentials != CredentialArgs::default();
        let for_clients = match named {
            Some(Endpoints::Members(_)) if !has_credentials => None,
            Some(named) => Some(named),
            None => or_variable(None, "ETCDCTL_ENDPOINTS", parse_endpoints)?.or_else(|| {
                let default = etcd_default_address();
                let is_only_one =
                    || is_listening(&default) && is_unanswered_default(&config.endpoints);
                (has_credentials || is_only_one()).then(|| Endpoints::Members(vec![default]))
            }),
        };
        if let Some(endpoints) = for_clients {
            config.endpoints = endpoints.addresses();
            config.timeout = or_variable(config.timeout, "ETCDCTL_COMMAND_TIMEOUT", duration)?;
            config.route = Route::through(endpoints.open_tunnel(self.credentials)?);
        }
        Ok(config)
    }
}

/// Returns the address at which `etcdctl` looks by default.
fn etcd_default_address() -> Address {
    "127.0.0.1:2379".parse().expect("this is an address")
}

impl EndpointArgs {
    /// Loads the secret of this user, for the port of the members.
    pub(crate) fn load(self, context: &Context) -> Result<ClientConfig, Problem> {
        let secret_file = context.secret_file.as_deref();
        let credentials = secret::load(secret_file)?;
        let endpoints = self
            .endpoints
            .map_or_else(|| default_endpoints(secret_file), |named| named.addresses());
        Ok(ClientConfig { endpoints, timeout: self.timeout, credentials, route: Route::default() })
    }
}

impl ClientConfig {
    /// Returns the configuration for servers that need no credentials, such as those of `raft dev`.
    pub fn without_credentials(endpoints: Vec<Address>, timeout: Option<Duration>) -> Self {
        Self { endpoints, timeout, credentials: Credentials::default(), route: Route::default() }
    }

    /// Returns the configuration for other servers of the same cluster.
    #[must_use]
    pub fn with_endpoints(&self, endpoints: Vec<Address>) -> Self {
        Self { endpoints, ..self.clone() }
    }

    /// Returns this configuration with another timeout.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns the default options of a client, with the credentials and the route of this command.
    pub(crate) fn options(&self) -> ClientOptions {
        let tunnel = self.route.tunnel().map(|tunnel| Arc::new(tunnel.clone()) as _);
        fill!(ClientOptions { tunnel, ..self.credentials.client_options() })
    }

    /// Returns the options of a client that sends commands or queries of the built-in store.
    pub fn store_options(&self) -> ClientOptions {
        fill!(ClientOptions { state_machine: Some(Store::NAME), ..self.options() })
    }

    /// Creates a client for one request of a command. A membership change may take longer than the
    /// timeout: the client waits as long as the server that handles it responds.
    pub(crate) fn client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, self.options())
    }

    /// Creates a client for the commands and queries of the built-in store. Servers of another state
    /// machine refuse it.
    pub(crate) fn store_client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, self.store_options())
    }

    fn client_with_notices(
        &self,
        output: &Printer,
        options: ClientOptions,
    ) -> Result<Client, Problem> {
        let notes = *output;
        let begun = Instant::now();
        let mut told = BTreeSet::new();
        // Short problems are not worth a notice, and no notice is shown twice.
        let notice = move |notice: ClientNotice| {
            let text = notice.to_string();
            if begun.elapsed() > NOTICE_DELAY && told.insert(text.clone()) {
                notes.write_note(&text);
            }
        };
        self.client_from(fill!(ClientOptions { notices: Some(Box::new(notice)), ..options }))
    }

    /// Returns the cluster's members, before a membership change. If there is no leader, this fails
    /// after the short timeout, and the change is not sent.
    pub(crate) fn members_before_change(&self, output: &Printer) -> Result<MembersView, Problem> {
        self.wait(self.client(output)?.members(), READ)
    }

    /// Waits for the answer to a request. `action` is as for [`Self::problem`].
    pub fn wait<T>(&self, request: Pending<T>, action: &str) -> Result<T, Problem> {
        request.wait().map_err(|error| self.problem(&error, action))
    }

    /// Describes a failed client request. `action` is the effect that it may have had.
    pub fn problem(&self, error: &ClientError, action: &str) -> Problem {
        Problem::of_request(error, action, &join_addresses(&self.endpoints), &self.route)
    }

    /// Creates a client that shows no notices about unreachable, slow or busy servers.
    pub fn client_without_notices(&self) -> Result<Client, Problem> {
        self.client_from(self.options())
    }

    fn client_from(&self, options: ClientOptions) -> Result<Client, Problem> {
        let timeout = self.timeout.unwrap_or(TIMEOUT);
        let options = fill!(ClientOptions { timeout, one_shot: true, ..options });
        Client::new(self.endpoints.clone(), options)
            .map_err(|error| Problem::new(Exit::NotSent, format!("cannot start a client: {error}")))
    }
}

/// Returns the named member's row in the list of members, or an error if there is no such member.
pub(crate) fn find_member<'a>(
    members: &'a MembersView,
    name: &MemberName,
) -> Result<&'a MemberRow, Problem> {
    let is = |row: &&MemberRow| match name {
        MemberName::Address(address) => row.address == *address,
        MemberName::Id(id) => row.id == *id,
    };
    members.members.iter().find(is).ok_or_else(|| {
        let problem = Problem::new(Exit::NotFound, format!("no member {name} exists"));
        problem.hint(format!("the members are {}", addresses_of(members)))
    })
}

/// Returns the members' addresses, as in `:9990,:9991,:9992`.
pub(crate) fn addresses_of(members: &MembersView) -> String {
    let rows = members.members.iter().filter(|row| !row.outgoing);
    rows.map(|row| row.address.as_str()).collect::<Vec<_>>().join(",")
}

/// Notes on standard error that the request was forwarded to another server. In the JSON formats
/// the result contains this.
pub(crate) fn note_forwarded(served: &Served, output: &Printer) {
    let Served { contacted, forwarded_to, .. } = served;
    if let Some(to) = forwarded_to.as_ref().filter(|_| !output.format.is_json()) {
        output.write_note(&format!("{contacted} is not the leader, forwarded to {to}"));
    }
}

/// Adds the servers that handled a request to the JSON object of its result.
pub(crate) fn with_servers(served: &Served, mut object: Value) -> Value {
    object["contacted"] = served.contacted.clone().into();
    object["forwarded_to"] = served.forwarded_to.clone().into();
    object
}

/// Ends the program on an interrupt, after a note about the work that continues without it.
pub(crate) fn exit_on_interrupt(goes_on: &'static str, output: &Printer) -> Result<(), Problem> {
    let output = *output;
    let leave = move |_| {
        output.write_note(goes_on);
        process::exit(Exit::Interrupted.code().into());
    };
    signals::watch_signals(leave).map_err(|problem| Problem::new(Exit::NotSent, problem.what))
}
