//! The credentials that a client presents when it connects to a server's member port.

use std::io;
use std::time::Duration;

use raftwright::client::{Client, ClientCertificate, ClientOptions};
use raftwright::{LocalUsers, PeerTrust, Secret};
use raftwright_protocol::{Address, fill};

/// The credentials with which a client connects to a server's member port.
///
/// A server needs them too, because it queries the other members for their status. The default
/// value has no credentials, which is sufficient for servers that run as the same user on the same
/// machine.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// The cluster secret. Clones share their contents, so the clients inside a server see when the
    /// secret changes.
    pub secret: Secret,
    /// A client certificate that authenticates a user, as an alternative to a secret.
    pub certificate: Option<ClientCertificate>,
    /// Allows connecting to other machines without encryption and without a secret.
    pub insecure: bool,
    /// See [`ClientOptions::local_servers`].
    pub local_servers: Option<LocalUsers>,
    /// How the members authenticate each other. Used only by the clients inside a server.
    pub peers: PeerTrust,
}

impl Credentials {
    /// Returns the default client options combined with these credentials.
    #[must_use]
    pub fn client_options(&self) -> ClientOptions {
        let Self { secret, certificate, insecure, local_servers, peers } = self.clone();
        fill!(ClientOptions { cluster_secret: secret, certificate, insecure, local_servers, peers })
    }

    /// Returns a client of one server, whose requests fail at once if that server is down.
    pub(crate) fn probe(&self, server: Address, timeout: Duration) -> io::Result<Client> {
        let options = fill!(ClientOptions { timeout, fail_fast: true, ..self.client_options() });
        Client::new([server], options)
    }
}
