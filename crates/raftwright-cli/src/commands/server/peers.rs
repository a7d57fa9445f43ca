//! Options of `raft server` for members that recognise each other as in etcd, without the secret.

use std::path::PathBuf;

use clap::Args;
use raftwright::{AllowedNames, AllowedPeers, CertificateFiles, ClusterState};
use raftwright_protocol::fill;
use raftwright_service::{PeerAuth, PeerTls};

use crate::errors::Problem;
use crate::values::parse_boolean_variable;

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct PeerArgs {
    /// Certificate of this server for the other members (PEM). It takes the place of the secret, but only between
    /// members
    #[arg(long, env = "RAFT_PEER_CERT", value_name = "FILE")]
    pub(crate) peer_cert: Option<PathBuf>,
    /// Private key of --peer-cert
    #[arg(long, env = "RAFT_PEER_KEY", value_name = "FILE")]
    pub(crate) peer_key: Option<PathBuf>,
    /// Certificates of the issuers of the members' certificates
    #[arg(long, env = "RAFT_PEER_CA", value_name = "FILE")]
    pub(crate) peer_ca: Option<PathBuf>,
    /// Accept only members whose certificate has one of these common names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub(crate) peer_allowed_name: Vec<String>,
    /// Accept only members whose certificate is valid for one of these hosts, or has a name of --peer-allowed-name
    #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
    pub(crate) peer_allowed_host: Vec<String>,
    /// Certificate and key for dials. Like the next two, only etcd's flags set it.
    #[arg(skip)]
    pub(crate) for_dials: Option<(PathBuf, PathBuf)>,
    #[arg(skip)]
    pub(crate) peer_crl: Option<PathBuf>,
    #[arg(skip)]
    pub(crate) from_any_address: bool,
    /// Let everybody who reaches the server act as a member, as etcd does with http:// peer URLs (insecure)
    #[arg(long, env = "RAFT_PEER_PLAINTEXT", value_parser = parse_boolean_variable)]
    pub(crate) peer_plaintext: bool,
    /// Members without a certificate get in too. Only etcd's flags can ask for that.
    #[arg(skip)]
    pub(crate) is_peer_cert_optional: bool,
    /// For an empty data directory: new creates a cluster without `raft member init`, even if --cluster names only this
    /// server; existing joins the other servers of --cluster, after `etcdctl member add`
    #[arg(long, value_name = "new|existing", value_parser = cluster_state)]
    pub(crate) cluster_state: Option<ClusterState>,
}

pub(crate) fn cluster_state(text: &str) -> Result<ClusterState, String> {
    match text {
        "new" => Ok(ClusterState::New),
        "existing" => Ok(ClusterState::Existing),
        _ => Err("expected new or existing".into()),
    }
}

impl PeerArgs {
    /// Returns how the server recognises the other members.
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
            _ => Err(Problem::usage("the options for peer certificates do not fit together").hint(
                "give all of --peer-cert, --peer-key and --peer-ca, and no --peer-plaintext",
            )),
        }
    }
}
