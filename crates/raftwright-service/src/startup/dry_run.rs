//! Runs the checks of a server's startup that change nothing.

use std::path::Path;

use raftwright::PeerTrust;
use raftwright_log::is_data_dir;
use raftwright_migrate::etcd::{ImportPreview, has_etcd_data};

use super::{former_standby, import_settings, load_files, member_builder};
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
    let data = if has_etcd_data(&config.data_dir) {
        let builder_in = |dir: &Path| member_builder(config, dir, &Credentials::default());
        Some(import_settings(config, &builder_in, &|| false).dry_run().map_err(Error::Import))
    } else if is_data_dir(&config.data_dir) {
        let facts = vec!["it belongs to this server, so there is nothing to import".into()];
        let preview = ImportPreview { facts, ..ImportPreview::default() };
        Some(former_standby::check(&config.data_dir).map(|()| preview))
    } else {
        None
    };
    let has_peers = matches!(&data, Some(Ok(preview)) if preview.has_peers);
    DryRun { configuration: check_configuration(config, has_peers).map_err(Error::Config), data }
}

fn check_configuration(config: &Config, has_peers: bool) -> Result<(), ConfigError> {
    config.validate()?;
    match load_files(config)?.credentials.peers {
        PeerTrust::Certificates(certificates) if has_peers => {
            certificates.check_own().map_err(|error| {
                ConfigError::PeerCertificates(format!(
                    "members with the same settings would reject this one at {}: {error}; issue a \
                     new peer certificate while etcd is running",
                    config.address
                ))
            })
        }
        _ => Ok(()),
    }
}
