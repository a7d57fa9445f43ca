//! What a client shows at the port of the members.

use raftwright::client::{ClientCertificate, ClientOptions};
use raftwright::{PeerTrust, Secret};
use raftwright_protocol::fill;

/// The credentials with which a client connects to the port of the members. A server has them too, because it asks other
/// members for their status. The default has none, which suffices for the servers of the same user on the same machine.
#[derive(Clone, Debug, Default)]
pub struct Credentials {
    /// Secret of the cluster or of a user. Clones share their contents, so a server's clients see it change.
    pub secret: Secret,
    /// Certificate with which a user logs in, instead of a secret.
    pub certificate: Option<ClientCertificate>,
    /// Connects to other machines without encryption and without a secret.
    pub insecure: bool,
    /// For the clients of a server: how the members recognise each other.
    pub peers: PeerTrust,
}

impl Credentials {
    /// Returns the default options of a client, with these credentials.
    #[must_use]
    pub fn client_options(&self) -> ClientOptions {
        let Self { secret, certificate, insecure, peers } = self.clone();
        fill!(ClientOptions { cluster_secret: secret, certificate, insecure, peers })
    }
}
