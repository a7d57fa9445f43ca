//! The `--source` options of `raft server` and `raft standby cutover`. The source is the cluster
//! that a standby continuously copies its data from.

use std::path::PathBuf;

use clap::Args;
use raftwright_etcd::client::ClientUrl;
use raftwright_migrate::etcd::SourceConfig;

use crate::errors::Problem;

type SourceUrls = Vec<ClientUrl>;

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct SourceArgs {
    /// Client URLs of the source: the etcd cluster or other cluster that this cluster follows as a
    /// standby
    #[arg(long, env = "RAFT_SOURCE", value_name = "URLS", value_parser = urls)]
    source: Option<SourceUrls>,
    /// CA certificates for verifying the source (PEM)
    #[arg(long, env = "RAFT_SOURCE_CA", value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for the source (PEM)
    #[arg(long, env = "RAFT_SOURCE_CERT", value_name = "FILE")]
    source_cert: Option<PathBuf>,
    /// Private key for --source-cert
    #[arg(long, env = "RAFT_SOURCE_KEY", value_name = "FILE")]
    source_key: Option<PathBuf>,
    /// User to authenticate as at the source; the user must have the root role
    #[arg(long, env = "RAFT_SOURCE_USER", value_name = "NAME")]
    source_user: Option<String>,
    /// File that contains the password for --source-user
    #[arg(long, env = "RAFT_SOURCE_PASSWORD_FILE", value_name = "FILE")]
    source_password_file: Option<PathBuf>,
}

fn urls(text: &str) -> Result<SourceUrls, String> {
    text.split(',').map(|url| url.trim().parse()).collect()
}

/// Checks that two flags are either both set or both unset. `names` describes them in the error
/// message.
fn both<A, B>(pair: (Option<A>, Option<B>), names: &str) -> Result<Option<(A, B)>, Problem> {
    match pair {
        (Some(one), Some(other)) => Ok(Some((one, other))),
        (None, None) => Ok(None),
        _ => {
            Err(Problem::usage(format!("{names} must be used together"))
                .hint("set both or neither"))
        }
    }
}

impl SourceArgs {
    /// Validates the options and the files that they name. Returns `None` if `--source` is not set.
    pub(crate) fn load(self) -> Result<Option<SourceConfig>, Problem> {
        let ca = self.source_ca;
        let certificate =
            both((self.source_cert, self.source_key), "--source-cert and --source-key")?;
        let password = self.source_password_file;
        // If the file cannot be examined, reading the password reports why.
        if let Some(path) = &password
            && path.metadata().is_ok_and(|metadata| !metadata.is_file())
        {
            let what = format!("--source-password-file {} is not a regular file", path.display());
            return Err(Problem::usage(what)
                .hint("write the password to a regular file, because it is read at each login"));
        }
        let login = both((self.source_user, password), "--source-user and --source-password-file")?;

        let Some(urls) = self.source else { return Ok(None) };
        if (ca.is_some() || certificate.is_some()) && urls.iter().any(|url| !url.is_tls) {
            let what =
                "TLS certificates are set for the source, but a source URL does not use https";
            return Err(Problem::usage(what).hint("use https:// for every URL in --source"));
        }
        let config = SourceConfig { urls, ca, certificate, login, proxies: Vec::new() };
        config.check().map_err(|why| Problem::usage(format!("cannot use the source: {why}")))?;
        Ok(Some(config))
    }
}
