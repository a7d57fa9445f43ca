//! Records how a command reaches the servers: directly on the port that the members use, or through
//! etcd client URLs with `etcdctl`-style credentials.
//!
//! Hints use the same route that the user chose, so that the commands in them work when pasted into
//! a shell.

use raftwright_etcd_api::client::AdminTunnel;
use raftwright_protocol::Address;

/// How a command reaches the servers, which determines the options that appear in its hints. The
/// default is the member port.
#[derive(Clone, Debug, Default)]
pub struct Route {
    way: Way,
    /// The scheme of the peer URLs, if this process is a server that was started with etcd's flags.
    peer_scheme: Option<&'static str>,
}

#[derive(Clone, Debug, Default)]
enum Way {
    #[default]
    MemberPort,
    /// The command sends its requests through client URLs.
    Tunnel(AdminTunnel),
    /// This process is the server at `address` and has no cluster secret, so commands can only
    /// reach it at the client URL `url`.
    Server { address: String, url: String },
}

impl Route {
    /// Returns the route for a command that sends its requests through `tunnel`.
    pub(crate) const fn through(tunnel: AdminTunnel) -> Self {
        Self { way: Way::Tunnel(tunnel), peer_scheme: None }
    }

    /// Returns the route for a server that was started with etcd's flags. `peer_scheme` is `http`
    /// or `https`.
    pub(crate) const fn of_etcd_flags(peer_scheme: &'static str) -> Self {
        Self { way: Way::MemberPort, peer_scheme: Some(peer_scheme) }
    }

    /// Makes hints refer to this server, whose member address is `address`, by its client URL.
    pub(crate) fn set_own_url(&mut self, address: &Address, url: &str) {
        self.way = Way::Server { address: address.to_string(), url: url.into() };
    }

    /// Returns the flag that makes this server listen for members on `address`.
    pub(crate) fn bind_option(&self, address: &str) -> String {
        match self.peer_scheme {
            None => format!("--bind {address}"),
            Some(scheme) => format!("--listen-peer-urls {scheme}://{address}"),
        }
    }

    pub(crate) const fn uses_client_urls(&self) -> bool {
        !matches!(self.way, Way::MemberPort)
    }

    pub(crate) const fn tunnel(&self) -> Option<&AdminTunnel> {
        match &self.way {
            Way::Tunnel(tunnel) => Some(tunnel),
            Way::MemberPort | Way::Server { .. } => None,
        }
    }

    /// Returns the `--endpoints` option that a command in a hint needs to reach `servers`, which is
    /// a comma-separated list of member addresses.
    pub(crate) fn endpoints_option(&self, servers: &str) -> String {
        let endpoints = match &self.way {
            Way::MemberPort => servers.to_owned(),
            Way::Server { address, url } if address == servers => url.clone(),
            Way::Server { .. } => "CLIENT URL OF ANOTHER MEMBER".into(),
            Way::Tunnel(tunnel) => {
                let url_of = |server| {
                    tunnel.urls_of(&Address::parse_or_url(server).ok()?).into_iter().next()
                };
                let known: Option<Vec<_>> = servers.split(',').map(url_of).collect();
                let urls = known.as_deref().unwrap_or(tunnel.urls());
                urls.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
            }
        };
        format!("--endpoints '{endpoints}'")
    }
}
