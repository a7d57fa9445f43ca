//! Code shared by all commands that send requests to a cluster: finding the servers, loading
//! credentials, creating a client, and reporting failed requests.

use std::collections::BTreeSet;
use std::process;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Args;
use raftwright::client::{Client, ClientOptions, Served};
use raftwright::{Pending, StateMachine};
use raftwright_protocol::client_core::{ClientError, ClientNotice};
use raftwright_protocol::{Address, MemberName, MemberRow, MembersView, fill};
use raftwright_server::Credentials;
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

/// The default request timeout.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request must have been running before the client prints notices about it. Most normal
/// delays, such as an election, are shorter.
const NOTICE_DELAY: Duration = Duration::from_secs(1);

/// The options of every client command: the servers to contact, the timeout and the credentials.
#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct ClientArgs {
    #[command(flatten)]
    pub(crate) servers: EndpointArgs,
    #[command(flatten)]
    pub(crate) credentials: CredentialArgs,
}

#[derive(Clone, Debug, PartialEq, Args)]
pub(crate) struct EndpointArgs {
    /// Addresses or client URLs of one or more members [default: ETCDCTL_ENDPOINTS if set;
    /// otherwise the servers of `raft dev` or `raft auth login`; otherwise a server on this machine
    /// at port 9990, 9991, 9992 or 2379]
    #[arg(long, value_name = "ADDRESSES", env = "RAFT_ENDPOINTS",
          value_parser = named("--endpoints", parse_endpoints))]
    pub(crate) endpoints: Option<Endpoints>,
    /// Request timeout [default: 5s]
    #[arg(long, value_name = "TIME", env = "RAFT_TIMEOUT", value_parser = duration)]
    pub(crate) timeout: Option<Duration>,
}

/// The resolved client options: which servers a command contacts, how it reaches them, and its
/// timeout.
#[derive(Clone, Debug)]
pub struct ClientConfig {
    /// The addresses of the servers. The list is never empty.
    pub(crate) endpoints: Vec<Address>,
    /// Whether the endpoints were found on this machine, because the user has named none.
    pub(crate) has_default_endpoints: bool,
    /// The request timeout, or `None` for the default of 5 seconds.
    pub(crate) timeout: Option<Duration>,
    pub(crate) credentials: Credentials,
    pub(crate) route: Route,
}

impl ClientArgs {
    /// Loads the user's credentials and decides which servers to contact.
    ///
    /// A command connects to the members' own port by default. It goes through etcd client URLs
    /// instead in any of these cases:
    ///
    /// - `--endpoints` contains URLs.
    /// - A credential flag such as `--cacert` or `--user` is given.
    /// - `--endpoints` is not given, and `ETCDCTL_ENDPOINTS` is set.
    /// - No endpoints are configured, and the only server found on this machine is at
    ///   `127.0.0.1:2379`.
    pub(crate) fn load(self, context: &Context) -> Result<ClientConfig, Problem> {
        self.resolve(context, false)
    }

    /// Like [`Self::load`], for a command that must also work with a password and without a quorum.
    pub(crate) fn load_for_diagnosis(self, context: &Context) -> Result<ClientConfig, Problem> {
        self.resolve(context, true)
    }

    fn resolve(self, context: &Context, is_for_diagnosis: bool) -> Result<ClientConfig, Problem> {
        let named = self.servers.endpoints.clone();
        let mut config = self.servers.load(context)?;
        // The credential flags only work with client URLs. If we used the member port anyway, the
        // command would silently run with different permissions than the user asked for.
        let has_credentials = self.credentials != CredentialArgs::default();
        let mut client_urls = match named {
            Some(Endpoints::Members(_)) if !has_credentials => return Ok(config),
            Some(named) => Some(named),
            None => or_variable(None, "ETCDCTL_ENDPOINTS", parse_endpoints)?,
        };
        if client_urls.is_none() {
            let default = etcd_default_address();
            if has_credentials
                || (is_listening(&default) && is_unanswered_default(&config.endpoints))
            {
                client_urls = Some(Endpoints::Members(vec![default]));
            }
        }

        if let Some(endpoints) = client_urls {
            config.endpoints = endpoints.addresses();
            config.timeout = or_variable(config.timeout, "ETCDCTL_COMMAND_TIMEOUT", duration)?;
            config.route =
                Route::through(endpoints.open_tunnel(self.credentials, is_for_diagnosis)?);
        }
        Ok(config)
    }
}

/// Returns the default endpoint of `etcdctl`.
fn etcd_default_address() -> Address {
    "127.0.0.1:2379".parse().expect("the literal is a valid address")
}

impl EndpointArgs {
    /// Returns a configuration that connects to the member port, using this user's copy of the
    /// cluster secret or client certificate.
    pub(crate) fn load(self, context: &Context) -> Result<ClientConfig, Problem> {
        let secret_file = context.secret_file.as_deref();
        let credentials = secret::load(secret_file)?;
        let has_default_endpoints = self.endpoints.is_none();
        let endpoints = match self.endpoints {
            Some(named) => named.addresses(),
            None => default_endpoints(secret_file),
        };
        let config = ClientConfig::without_credentials(endpoints, self.timeout);
        Ok(ClientConfig { has_default_endpoints, credentials, ..config })
    }
}

impl ClientConfig {
    /// Returns a configuration for servers that need no credentials, such as those started by
    /// `raft dev`.
    pub fn without_credentials(endpoints: Vec<Address>, timeout: Option<Duration>) -> Self {
        let (credentials, route) = (Credentials::default(), Route::default());
        Self { endpoints, has_default_endpoints: false, timeout, credentials, route }
    }

    /// Returns a copy of this configuration that contacts other servers of the same cluster.
    #[must_use]
    pub(crate) fn with_endpoints(&self, endpoints: Vec<Address>) -> Self {
        Self { endpoints, has_default_endpoints: false, ..self.clone() }
    }

    /// Returns a copy of this configuration with a different timeout.
    #[must_use]
    pub(crate) fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout: Some(timeout), ..self.clone() }
    }

    /// Returns the default client options, plus this command's credentials and tunnel.
    pub(crate) fn options(&self) -> ClientOptions {
        let tunnel = self.route.tunnel().map(|tunnel| Arc::new(tunnel.clone()) as _);
        fill!(ClientOptions { tunnel, ..self.credentials.client_options() })
    }

    /// Returns the options for a client that sends commands or queries to the built-in store.
    pub fn store_options(&self) -> ClientOptions {
        fill!(ClientOptions { state_machine: Some(Store::NAME), ..self.options() })
    }

    /// Creates a client for a single request.
    ///
    /// A membership change may take longer than the timeout, because the client keeps waiting as
    /// long as the server that handles the change is responsive.
    pub(crate) fn client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, self.options())
    }

    /// Creates a client for the commands and queries of the built-in store. A server that runs a
    /// different state machine rejects this client's requests.
    pub(crate) fn store_client(&self, output: &Printer) -> Result<Client, Problem> {
        self.client_with_notices(output, self.store_options())
    }

    fn client_with_notices(
        &self,
        output: &Printer,
        options: ClientOptions,
    ) -> Result<Client, Problem> {
        let notes = *output;
        let started = Instant::now();
        let mut printed = BTreeSet::new();
        // Skip notices about brief delays, and print each notice only once.
        let notice = move |notice: ClientNotice| {
            let text = notice.to_string();
            if started.elapsed() > NOTICE_DELAY && printed.insert(text.clone()) {
                notes.write_note(&text);
            }
        };
        self.client_from(fill!(ClientOptions { notices: Some(Box::new(notice)), ..options }))
    }

    /// Fetches the member list in preparation for a membership change. If the cluster has no
    /// leader, this read fails after the normal request timeout, so the change is never sent.
    pub(crate) fn members_before_change(&self, output: &Printer) -> Result<MembersView, Problem> {
        self.wait(self.client(output)?.members(), READ)
    }

    /// Waits for the response to a request. See `Self::problem` for the meaning of `action`.
    pub fn wait<T>(&self, request: Pending<T>, action: &str) -> Result<T, Problem> {
        request.wait().map_err(|error| self.problem(&error, action))
    }

    /// Like [`Self::wait`], but also returns the servers that handled the request.
    pub(crate) fn wait_served<T>(
        &self,
        request: Pending<T>,
        action: &str,
    ) -> Result<(T, Served), Problem> {
        raftwright::block_on(request.with_servers()).map_err(|error| self.problem(&error, action))
    }

    /// Converts a failed request into an error message. `action` is a past participle that
    /// describes the request's effect, such as `"appended"`, or [`READ`] for a read.
    pub(crate) fn problem(&self, error: &ClientError, action: &str) -> Problem {
        Problem::of_request(error, action, &join_addresses(&self.endpoints), &self.route)
    }

    /// Creates a client that does not print notices about unreachable, slow or busy servers.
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

/// Looks up a member by address or ID. If there is no such member, the error lists the existing
/// members.
pub(crate) fn find_member<'a>(
    members: &'a MembersView,
    name: &MemberName,
) -> Result<&'a MemberRow, Problem> {
    let has_name = |row: &&MemberRow| match name {
        MemberName::Address(address) => row.address == *address,
        MemberName::Id(id) => row.id == *id,
    };
    members.members.iter().find(has_name).ok_or_else(|| {
        let problem = Problem::new(Exit::NotFound, format!("member {name} not found"));
        problem.hint(format!("the members are {}", addresses_of(members)))
    })
}

/// Returns the members' addresses, as in `:9990,:9991,:9992`.
pub(crate) fn addresses_of(members: &MembersView) -> String {
    let rows = members.members.iter().filter(|row| !row.outgoing);
    rows.map(|row| row.address.as_str()).collect::<Vec<_>>().join(",")
}

/// Prints a note to standard error if the request was forwarded to the leader. The JSON formats get
/// no note, because their result has a `forwarded_to` field.
pub(crate) fn note_forwarded(served: &Served, output: &Printer) {
    let Served { contacted, forwarded_to, .. } = served;
    if let Some(to) = forwarded_to
        && !output.format.is_json()
    {
        output.write_note(&format!("{contacted} is not the leader, forwarded to {to}"));
    }
}

/// Adds the fields `contacted` and `forwarded_to` to the JSON result of a request.
pub(crate) fn with_servers(served: &Served, mut object: Value) -> Value {
    object["contacted"] = served.contacted.clone().into();
    object["forwarded_to"] = served.forwarded_to.clone().into();
    object
}

/// Installs a handler that prints `note` and exits on SIGINT or SIGTERM. The note should tell the
/// user which work continues in the cluster after the command has exited.
pub(crate) fn exit_on_interrupt(note: &'static str, output: &Printer) -> Result<(), Problem> {
    let output = *output;
    let on_signal = move |_| {
        output.write_note(note);
        process::exit(Exit::Interrupted.code().into());
    };
    signals::watch_signals(on_signal).map_err(|problem| Problem::new(Exit::NotSent, problem.what))
}
