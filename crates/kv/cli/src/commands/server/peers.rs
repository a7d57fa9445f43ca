//! The `raft server` flags that make members authenticate each other as in etcd: with certificates,
//! or not at all. By default, members use the cluster secret instead.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use raftwright::internal::ClusterState;
use raftwright::{AllowedNames, AllowedPeers, CertificateFiles};
use raftwright_protocol::fill;
use raftwright_server::{PeerAuth, PeerTls};

use crate::errors::Problem;
use crate::values::parse_boolean_variable;

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct PeerArgs {
    /// Certificate (PEM) that this server presents to other members. It replaces the cluster secret
    /// for connections between members only
    #[arg(long, env = "RAFT_PEER_CERT", value_name = "FILE")]
    pub(crate) peer_cert: Option<PathBuf>,
    /// Private key for --peer-cert
    #[arg(long, env = "RAFT_PEER_KEY", value_name = "FILE")]
    pub(crate) peer_key: Option<PathBuf>,
    /// CA certificates for verifying other members
    #[arg(long, env = "RAFT_PEER_CA", value_name = "FILE")]
    pub(crate) peer_ca: Option<PathBuf>,
    /// Accept only members whose certificate has one of these common names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) peer_allowed_name: Vec<String>,
    /// Accept only members whose certificate is valid for one of these hosts or matches
    /// --peer-allowed-name
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) peer_allowed_host: Vec<String>,
    /// The certificate and key for outgoing connections. This field and the next two can only be
    /// set through etcd's flags.
    #[arg(skip)]
    pub(crate) for_dials: Option<(PathBuf, PathBuf)>,
    #[arg(skip)]
    pub(crate) peer_crl: Option<PathBuf>,
    #[arg(skip)]
    pub(crate) from_any_address: bool,
    /// Allow anyone who can reach the server to act as a member, as etcd does with http:// peer
    /// URLs, unless a cluster secret is set (insecure)
    #[arg(long, env = "RAFT_PEER_PLAINTEXT", value_parser = parse_boolean_variable)]
    pub(crate) peer_plaintext: bool,
    /// Also accept members that have no certificate. This can only be set through etcd's flags.
    #[arg(skip)]
    pub(crate) is_peer_cert_optional: bool,
    /// What to do if the data directory is empty. With new, create a cluster without
    /// `raft member init`, even if --cluster lists only this server. With existing, join the other
    /// servers in --cluster after `etcdctl member add`
    #[arg(long, value_name = "new|existing", hide_possible_values = true)]
    pub(crate) cluster_state: Option<StateFlag>,
}

/// The values of `--cluster-state`.
#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
pub(crate) enum StateFlag {
    New,
    Existing,
}

pub(crate) fn cluster_state(text: &str) -> Result<StateFlag, String> {
    match text {
        "new" => Ok(StateFlag::New),
        "existing" => Ok(StateFlag::Existing),
        _ => Err("expected new or existing".into()),
    }
}

impl PeerArgs {
    /// Returns what to do with an empty data directory.
    pub(super) fn chosen_cluster_state(&self) -> Option<ClusterState> {
        match self.cluster_state? {
            StateFlag::New => Some(ClusterState::New),
            StateFlag::Existing => Some(ClusterState::Existing),
        }
    }

    /// Returns the authentication method for members that these flags select.
    pub(super) fn auth(&self) -> Result<PeerAuth, Problem> {
        let files = (self.peer_cert.clone(), self.peer_key.clone(), self.peer_ca.clone());
        let is_plaintext = self.peer_plaintext;
        let common_names = self.peer_allowed_name.clone();
        let hosts = self.peer_allowed_host.clone();
        match files {
            (None, None, None) if common_names.is_empty() && hosts.is_empty() => {
                Ok(if is_plaintext { PeerAuth::Plaintext } else { PeerAuth::Secret })
            }
            (Some(certificate), Some(key), client_ca @ Some(_)) if !is_plaintext => {
                let client_crl = self.peer_crl.clone();
                let for_dials = self.for_dials.clone();
                let files =
                    fill!(CertificateFiles { certificate, key, client_ca, client_crl, for_dials });
                let from_any_address = self.from_any_address;
                let names = fill!(AllowedNames { common_names, hosts });
                let allowed = fill!(AllowedPeers { names, from_any_address });
                let is_optional = self.is_peer_cert_optional;
                Ok(PeerAuth::Certificates(Box::new(PeerTls { files, allowed, is_optional })))
            }
            _ => Err(Problem::usage("the peer certificate flags are incomplete or conflict").hint(
                "set --peer-cert, --peer-key and --peer-ca together, without --peer-plaintext",
            )),
        }
    }
}
