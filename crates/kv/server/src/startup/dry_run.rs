//! Runs the checks of a server's startup that change nothing.

use std::path::Path;

use raftwright::PeerTrust;
use raftwright_import::etcd::ImportPreview;

use super::{check, import_settings, member_builder};
use crate::{Config, ConfigError, Credentials, Error};

/// The result of [`dry_run`]. Each error would keep the server from serving.
#[derive(Debug)]
pub struct DryRun {
    /// Whether the configuration is valid, and the certificates and keys that it names can be used.
    pub configuration: Result<(), Error>,
    /// Whether the data directory can be used. `None` if it contains no data.
    pub data: Option<Result<ImportPreview, Error>>,
}

/// Checks whether a server would start with `config`, without changing any file or opening any port.
/// It is safe to call this while etcd or this server is running on the data directory.
#[must_use]
pub fn dry_run(config: &Config) -> DryRun {
    let builder_in = |dir: &Path| member_builder(config, dir, &Credentials::default());
    let preview = import_settings(config, &builder_in, &|| false).dry_run();
    let data = preview.map_err(Error::Import).transpose();
    let has_peers = matches!(&data, Some(Ok(preview)) if preview.has_peers);
    DryRun { configuration: check_configuration(config, has_peers), data }
}

fn check_configuration(config: &Config, has_peers: bool) -> Result<(), Error> {
    match check(config)?.credentials.peers {
        PeerTrust::Certificates(certificates) if has_peers => {
            certificates.check_own().map_err(|error| {
                Error::Config(ConfigError::PeerCertificates(format!(
                    "members with the same settings would reject this one at {}: {error}; issue a \
                     new peer certificate while etcd is running",
                    config.address
                )))
            })
        }
        _ => Ok(()),
    }
}
