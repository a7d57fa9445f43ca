//! The options that name the source of a standby, for `raft server` and `raft standby cutover`.

use std::path::PathBuf;

use clap::Args;
use raftwright_etcd::client::ClientUrl;
use raftwright_migrate::etcd::SourceConfig;

use crate::errors::Problem;

type SourceUrls = Vec<ClientUrl>;

#[derive(Clone, Debug, Default, PartialEq, Args)]
pub(crate) struct SourceArgs {
    /// Client URLs of the etcd, or the other cluster, of which this cluster is a standby
    #[arg(long, env = "RAFT_SOURCE", value_name = "URLS", value_parser = urls)]
    source: Option<SourceUrls>,
    /// Certificates of the issuers of the source's certificates (PEM)
    #[arg(long, env = "RAFT_SOURCE_CA", value_name = "FILE")]
    source_ca: Option<PathBuf>,
    /// Client certificate for the source (PEM)
    #[arg(long, env = "RAFT_SOURCE_CERT", value_name = "FILE")]
    source_cert: Option<PathBuf>,
    /// Private key of --source-cert
    #[arg(long, env = "RAFT_SOURCE_KEY", value_name = "FILE")]
    source_key: Option<PathBuf>,
    /// User at the source, with the role root
    #[arg(long, env = "RAFT_SOURCE_USER", value_name = "NAME")]
    source_user: Option<String>,
    /// File with the password of --source-user
    #[arg(long, env = "RAFT_SOURCE_PASSWORD_FILE", value_name = "FILE")]
    source_password_file: Option<PathBuf>,
}

fn urls(text: &str) -> Result<SourceUrls, String> {
    text.split(',').map(|url| url.trim().parse()).collect()
}

fn both<A, B>(pair: (Option<A>, Option<B>), names: &str) -> Result<Option<(A, B)>, Problem> {
    match pair {
        (Some(one), Some(other)) => Ok(Some((one, other))),
        (None, None) => Ok(None),
        _ => Err(Problem::usage(format!("{names} belong together")).hint("give both, or neither")),
    }
}

impl SourceArgs {
    /// Returns the source, if there is one, and checks its files.
    pub(crate) fn load(self) -> Result<Option<SourceConfig>, Problem> {
        let ca = self.source_ca;
        let certificate =
            both((self.source_cert, self.source_key), "--source-cert and --source-key")?;
        let password = self.source_password_file;
        if let Some(pipe) =
            password.as_ref().filter(|path| path.metadata().is_ok_and(|it| !it.is_file()))
        {
            let what = format!("--source-password-file {} is no regular file", pipe.display());
            return Err(Problem::usage(what)
                .hint("it is read at each login, so write the password to a file"));
        }
        let login = both((self.source_user, password), "--source-user and --source-password-file")?;
        let Some(urls) = self.source else { return Ok(None) };
        if (ca.is_some() || certificate.is_some()) && urls.iter().any(|url| !url.is_tls) {
            let what = "certificates for the source protect nothing at a URL without https";
            return Err(Problem::usage(what).hint("begin each URL in --source with https://"));
        }
        let config = SourceConfig { urls, ca, certificate, login, proxies: Vec::new() };
        config.check().map_err(|why| Problem::usage(format!("cannot use the source: {why}")))?;
        Ok(Some(config))
    }
}
