//! The way to the servers: at the port of the members, or through client URLs with the credentials of `etcdctl`.
//!
//! Hints follow the route that the user has chosen, so that each command in them can be run as it stands.

use raftwright_etcd::client::AdminTunnel;
use raftwright_protocol::Address;

/// How a command reaches the servers, and so which options its hints name. By default it uses the port of the members.
#[derive(Clone, Debug, Default)]
pub struct Route {
    way: Way,
    /// For a server with etcd's flags: the scheme of its peer URLs.
    peer_scheme: Option<&'static str>,
}

#[derive(Clone, Debug, Default)]
enum Way {
    #[default]
    MemberPort,
    /// A command was given client URLs.
    Tunnel(AdminTunnel),
    /// This process is a server without a secret, so commands reach it only at this client URL.
    Server { address: String, url: String },
}

impl Route {
    /// Returns the route of a command whose clients go through this tunnel.
    pub(crate) const fn through(tunnel: AdminTunnel) -> Self {
        Self { way: Way::Tunnel(tunnel), peer_scheme: None }
    }

    /// Returns the route for the hints of a server with etcd's flags. `peer_scheme` is `http` or `https`.
    pub(crate) const fn of_etcd_flags(peer_scheme: &'static str) -> Self {
        Self { way: Way::MemberPort, peer_scheme: Some(peer_scheme) }
    }

    /// Lets the hints of the server at `address` name client URLs.
    pub(crate) fn set_own_url(&mut self, address: &Address, url: &str) {
        self.way = Way::Server { address: address.to_string(), url: url.into() };
    }

    /// Returns the option with which this server listens for members at `address`.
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

    /// Returns the option with which a command in a hint reaches these servers, which have commas between them.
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
                Vec::from_iter(urls.iter().map(ToString::to_string)).join(",")
            }
        };
        format!("--endpoints '{endpoints}'")
    }
}
