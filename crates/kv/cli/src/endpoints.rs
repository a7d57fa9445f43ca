//! Parses `--endpoints`, and defines the `etcdctl`-style credential flags that are used with client
//! URLs.

use std::path::PathBuf;

use clap::Args;
use raftwright_etcd_api::client::{AdminTunnel, ClientUrl, Credentials};
use raftwright_protocol::Address;

use crate::errors::Problem;
use crate::host::environment::{is_on, or_path_variable, or_variable};
use crate::input::ask_for_password;
use crate::values::addresses;

const HEADING: &str = "Options for client URLs";

/// The servers that the user has listed, either as member addresses or as client URLs. The list is
/// never empty.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Endpoints {
    Members(Vec<Address>),
    Urls(Vec<ClientUrl>),
}

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct CredentialArgs {
    /// CA certificates for verifying the servers [default: the system's CA certificates] [env:
    /// ETCDCTL_CACERT=]
    #[arg(long, value_name = "FILE", help_heading = HEADING)]
    cacert: Option<PathBuf>,
    /// Client certificate [env: ETCDCTL_CERT=]
    #[arg(long = "cert", value_name = "FILE", help_heading = HEADING)]
    client_cert: Option<PathBuf>,
    /// Private key for --cert [env: ETCDCTL_KEY=]
    #[arg(long = "key", value_name = "FILE", help_heading = HEADING)]
    client_key: Option<PathBuf>,
    /// User to authenticate as; prompts for the password if none is given [env: ETCDCTL_USER=]
    #[arg(long = "user", value_name = "NAME[:PASSWORD]", help_heading = HEADING)]
    login: Option<String>,
    /// Password for --user [env: ETCDCTL_PASSWORD=]
    #[arg(long, value_name = "PASSWORD", help_heading = HEADING)]
    password: Option<String>,
    /// Do not verify server certificates [env: ETCDCTL_INSECURE_SKIP_TLS_VERIFY=]
    #[arg(long, help_heading = HEADING)]
    insecure_skip_tls_verify: bool,
}

/// Parses a comma-separated list of addresses. If any entry has a scheme, all entries are treated
/// as client URLs.
pub(crate) fn parse_endpoints(text: &str) -> Result<Endpoints, String> {
    let members = addresses(text)?;
    if !text.contains("://") {
        return Ok(Endpoints::Members(members));
    }
    let has_https = text.contains("https://");
    let url = |(part, address): (&str, Address)| ClientUrl {
        address,
        is_tls: has_https && !part.contains("http://"),
    };
    Ok(Endpoints::Urls(text.split(',').zip(members).map(url).collect()))
}

impl Endpoints {
    pub(crate) fn addresses(&self) -> Vec<Address> {
        match self {
            Self::Members(addresses) => addresses.clone(),
            Self::Urls(urls) => urls.iter().map(|url| url.address.clone()).collect(),
        }
    }

    /// Returns a tunnel that sends requests through these endpoints, treating them as client URLs.
    /// As in `etcdctl`, an address without a scheme uses TLS if any TLS option is set.
    pub(crate) fn open_tunnel(
        self,
        args: CredentialArgs,
        is_for_diagnosis: bool,
    ) -> Result<AdminTunnel, Problem> {
        let credentials = args.load(is_for_diagnosis)?;
        let is_tls = credentials.ca.is_some()
            || credentials.certificate.is_some()
            || credentials.skips_verification;
        let urls = match self {
            Self::Urls(urls) => urls,
            Self::Members(addresses) => {
                addresses.into_iter().map(|address| ClientUrl { address, is_tls }).collect()
            }
        };
        AdminTunnel::new(urls, credentials).map_err(|why| {
            Problem::usage(format!("cannot use {why}"))
                .hint("check --cacert, --cert and --key, or the matching ETCDCTL_* variables")
        })
    }
}

impl CredentialArgs {
    /// Combines the flags with the `ETCDCTL_*` variables, and prompts for the password if
    /// necessary.
    fn load(self, is_for_diagnosis: bool) -> Result<Credentials, Problem> {
        let cert = or_path_variable(self.client_cert, "ETCDCTL_CERT");
        let key = or_path_variable(self.client_key, "ETCDCTL_KEY");
        if cert.is_some() != key.is_some() {
            return Err(Problem::usage("--cert and --key must be used together")
                .hint("set both or neither"));
        }
        let text = |given, name| or_variable(given, name, |text| Ok(text.to_owned()));
        let user = text(self.login, "ETCDCTL_USER")?;
        let password = text(self.password, "ETCDCTL_PASSWORD")?;
        let login = |user: String| match (password, user.split_once(':')) {
            (Some(password), _) => Ok((user, password)),
            (None, Some((name, password))) => Ok((name.into(), password.into())),
            (None, None) => ask_for_password().map(|password| (user, password)),
        };
        Ok(Credentials {
            local_servers: Some(crate::secret::local_servers()?),
            ca: or_path_variable(self.cacert, "ETCDCTL_CACERT"),
            skips_verification: self.insecure_skip_tls_verify
                || is_on("ETCDCTL_INSECURE_SKIP_TLS_VERIFY")?,
            certificate: cert.zip(key),
            login: user.map(login).transpose()?,
            is_for_diagnosis,
        })
    }
}
