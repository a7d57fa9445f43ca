//! The configuration of a server. All three command lines build it, and differ only in its defaults.

use std::path::PathBuf;

use raftwright::{AllowedNames, JoinToken};
use raftwright_etcd::ApiOptions;
use raftwright_protocol::Address;
use raftwright_service::http::{ListenUrl, RequestFilter};

use super::args::{ServerArgs, ServerOptions};
use crate::context::Context;
use crate::errors::Problem;
use crate::host::environment::ignored_variables;
use crate::host::select::FlagNames;

#[derive(Debug)]
pub(crate) struct ServerConfig {
    /// Addresses of the initial members; not empty.
    pub(crate) cluster: Option<Vec<Address>>,
    /// Address that the other members dial.
    pub(crate) listen: Address,
    /// The data directory has a member, and the command line does not name its address.
    pub(crate) is_address_unconfirmed: bool,
    pub(crate) join: Option<JoinToken>,
    pub(crate) options: ServerOptions,
    /// Listeners beside those of `--http` and `--health`, at which the scheme alone decides who gets in.
    pub(crate) client_urls: Vec<ListenUrl>,
    pub(crate) metrics_urls: Vec<ListenUrl>,
    /// Cipher suites that TLS 1.2 may use; `None` for all.
    pub(crate) tls12_suites: Option<Vec<String>>,
    /// Names of which the certificate of each client must have one.
    pub(crate) client_names: AllowedNames,
    /// Settings of etcd's API that `options` does not have.
    pub(crate) api: ApiOptions,
    pub(crate) filter: RequestFilter,
    /// Quota without `--quota`, as far as the memory holds it; `None` for that of the store.
    pub(crate) default_quota: Option<u64>,
    /// Place of etcd's WAL for an import, if that is not in its data directory.
    pub(crate) etcd_wal_dir: Option<PathBuf>,
    /// Makes this member the only one of a new cluster before it starts, unless the last start had this, too.
    pub(crate) force_new_cluster: bool,
    /// Logs a line when the server can answer a read.
    pub(crate) logs_readiness: bool,
    /// Ends after its removal, instead of waiting to be added again.
    pub(crate) stops_when_removed: bool,
    /// The lines of `print` and `count` do not follow a log in JSON.
    pub(crate) keeps_output_format: bool,
    /// Ends with its standard input, and takes faults from there.
    pub(crate) until_stdin_closes: bool,
    /// Lines for the log about settings that have no effect.
    pub(crate) notes: Vec<String>,
    /// Names of the flags, for messages.
    pub(crate) flags: FlagNames,
}

impl ServerArgs {
    pub(crate) fn run(self, context: &Context) -> Result<(), Problem> {
        let config = ServerConfig {
            cluster: self.cluster.filter(|cluster| !cluster.is_empty()),
            listen: self.listen,
            is_address_unconfirmed: false,
            join: self.join,
            options: self.options,
            client_urls: Vec::new(),
            metrics_urls: Vec::new(),
            tls12_suites: None,
            client_names: AllowedNames::default(),
            api: ApiOptions::default(),
            filter: RequestFilter::default(),
            default_quota: None,
            etcd_wal_dir: None,
            force_new_cluster: false,
            logs_readiness: false,
            stops_when_removed: false,
            keeps_output_format: self.keeps_output_format,
            until_stdin_closes: self.until_stdin_closes,
            notes: ignored_variables(&(context.definition)()),
            flags: self.flags,
        };
        config.run(context)
    }
}
