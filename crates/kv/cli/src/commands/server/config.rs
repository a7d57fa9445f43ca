//! Converts the arguments of `raft server` into a [`Config`]. The classic flags and etcd's flags
//! are first translated into the same arguments.

use std::env;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use raftwright::{CertificateFiles, SnapshotLimits};
use raftwright_etcd_api::ApiOptions;
use raftwright_log::is_data_dir;
use raftwright_protocol::{Address, fill};
use raftwright_server::host::{hostname, locate_host};
use raftwright_server::{BackupConfig, Config, ConfigError};

use super::args::{ServerArgs, ServerOptions};
use super::{PRINT_BYTES_ON_TERMINAL, joining};
use crate::context::Context;
use crate::errors::Problem;
use crate::host::datadir;
use crate::host::environment::non_empty_variable;
use crate::host::select::find_own_address;
use crate::values::{BACKUP_OFF, backup_key_file};

impl ServerArgs {
    /// Builds the server configuration from these arguments and the environment. Messages to log at
    /// startup are appended to `notes`.
    pub(crate) fn config(
        &self,
        context: &Context,
        notes: &mut Vec<String>,
    ) -> Result<Config, Problem> {
        let options = self.options.clone();
        let initial_members = self.cluster.clone().unwrap_or_default();
        let address = self.own_address(&initial_members)?;
        let defaults = Config::new(self.data_dir(notes)?);
        let is_interactive = io::stdout().is_terminal() && !context.output.format.is_json();
        let mut config = Config {
            address,
            initial_members,
            join: self.join.clone(),
            peer_auth: options.peers.auth()?,
            tls: options.certificate_files()?,
            backup: options.backup_config(notes),
            turns_backup_off: options.backup.as_deref() == Some(BACKUP_OFF),
            snapshots: options.snapshot_limits(),
            if_backup_exists: options.if_backup_exists.unwrap_or_default(),
            name: options.name,
            bind: options.bind,
            cluster_state: options.peers.chosen_cluster_state(),
            election_timeout: options.election_timeout.unwrap_or(defaults.election_timeout),
            http: options.http.unwrap_or_default(),
            http_allow_plaintext: options.http_allow_plaintext,
            advertised_client_urls: options.client_url,
            health: options.health,
            http_threads: options.http_threads,
            client_memory: options.client_memory,
            api: ApiOptions {
                progress_interval: options
                    .watch_progress_interval
                    .unwrap_or(defaults.api.progress_interval),
                ..ApiOptions::default()
            },
            common_name_users: options.common_name_users,
            local_users: options.local_users.unwrap_or_default(),
            root_password_file: options.root_password_file,
            force_new_cluster: options.force_new_cluster,
            bump_revision: options.bump_revision,
            insecure: options.insecure,
            quota: options.quota,
            cache: options.cache,
            compress: options.compress,
            history: options.history.unwrap_or(defaults.history),
            undo: options.undo.unwrap_or(defaults.undo),
            text_log_max: options.text_log_max,
            print_max: options.print_max.or(is_interactive.then_some(PRINT_BYTES_ON_TERMINAL)),
            verify_interval: options.verify_interval.unwrap_or(defaults.verify_interval),
            notify_socket: non_empty_variable("NOTIFY_SOCKET"),
            ..defaults
        };

        let is_new = !is_data_dir(&config.data_dir);
        joining::load_secret(&mut config, context.secret_file.as_deref(), is_new)?;
        if is_new && joining::is_alone(&config) && !joining::is_reachable(&config) {
            notes.push(format!(
                "creating a single-member cluster because {} is not set",
                self.flags.cluster
            ));
        }
        Ok(config)
    }

    /// Returns the address by which the other members know this server. If the command line gives
    /// only a port, the host comes from the list of initial members.
    fn own_address(&self, initial_members: &[Address]) -> Result<Address, Problem> {
        if let Some(join_token) = &self.join {
            joining::check_address(join_token, &self.listen)?;
            return Ok(self.listen.clone());
        }
        if initial_members.is_empty() {
            return Ok(self.listen.clone());
        }
        find_own_address(initial_members, &self.listen, self.flags, locate_host)
    }

    fn data_dir(&self, notes: &mut Vec<String>) -> Result<PathBuf, Problem> {
        let named = self.options.data_dir.as_deref();
        let home = env::var_os("HOME").map(PathBuf::from);
        let dir =
            datadir::choose_data_dir(named, home.as_deref(), &hostname(), self.listen.port())?;
        // `raft dev` prints this warning itself, once for all of its servers.
        if !self.until_stdin_closes && datadir::is_in_memory(&dir) {
            let dir = dir.display();
            notes.push(format!(
                "warning: {dir} is in memory (tmpfs); its data will not survive a reboot"
            ));
        }
        Ok(dir)
    }
}

impl ServerOptions {
    /// Returns the TLS files for client connections, or `None` if TLS is not configured.
    fn certificate_files(&self) -> Result<Option<CertificateFiles>, Problem> {
        if (self.client_crl.is_some() || self.common_name_users) && self.client_ca.is_none() {
            return Err(Problem::usage(ConfigError::NoClientCa.to_string()));
        }
        match (self.cert.clone(), self.key.clone(), self.client_ca.clone()) {
            (None, None, None) => Ok(None),
            (Some(certificate), Some(key), client_ca) => {
                let client_crl = self.client_crl.clone();
                Ok(Some(fill!(CertificateFiles { certificate, key, client_ca, client_crl })))
            }
            _ => Err(Problem::usage("--cert and --key must be used together")
                .hint("set both flags; --client-ca also requires them")),
        }
    }

    fn backup_config(&self, notes: &mut Vec<String>) -> Option<BackupConfig> {
        let has_times = self.backup_retention.is_some() || self.backup_interval.is_some();
        if self.backup.is_none() && (self.backup_key.is_some() || has_times) {
            notes.push(
                "warning: backups are disabled: --backup-key, --backup-retention and \
                 --backup-interval have no effect without --backup"
                    .into(),
            );
        }
        if self.backup.is_none() && self.if_backup_exists.is_some() {
            notes.push("warning: --if-backup-exists has no effect without --backup".into());
        }
        let key_file = backup_key_file(self.backup_key.as_deref());
        Some(BackupConfig {
            location: self.backup.clone().filter(|location| location != BACKUP_OFF)?,
            key_file: key_file.map(Into::into),
            is_plain_text_wanted: self.backup_key.is_some() && key_file.is_none(),
            interval: self.backup_interval,
            retention: self.backup_retention,
        })
    }

    fn snapshot_limits(&self) -> SnapshotLimits {
        let mut limits = match self.snapshot_bytes {
            Some(bytes) => SnapshotLimits::every(bytes),
            None => SnapshotLimits::default(),
        };
        if let Some(entries) = self.snapshot_entries {
            limits.entries = entries;
        }
        limits
    }
}
