//! The secret of the cluster or the certificate of the user, which this process needs for servers and
//! clients on other machines.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, process};

use raftwright::client::{ClientCertificate, ClientOptions};
use raftwright::{PeerTrust, Secret, StateMachine};
use raftwright_protocol::Address;
use raftwright_store::Store;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment;
use crate::values::addresses;

/// Name of the file in the home directory that contains the secret.
const DEFAULT_FILE: &str = ".goraft/secret";

/// Login of this process to servers on other machines.
static LOGIN: OnceLock<ClientLogin> = OnceLock::new();

/// How the server of this process is recognised by the other members.
pub(crate) static PEERS: OnceLock<PeerTrust> = OnceLock::new();

#[derive(Debug, Default)]
struct ClientLogin {
    secret: Secret,
    /// Certificate with which this user logs in, instead of a secret.
    certificate: Option<ClientCertificate>,
    insecure: bool,
}

/// Reads the secret of the cluster or the certificate of this user, once for this process: from `file`, as
/// given on the command line, from the environment, or from the home directory. Without any of them there is
/// no secret.
pub(crate) fn load(file: Option<&Path>) -> Result<(), Problem> {
    let (certificate, insecure) = (find_certificate(file)?, environment::is_on("RAFT_INSECURE")?);
    let secret = if certificate.is_some() { Secret::default() } else { find(file)? };
    // Nobody else sets it.
    let _set = LOGIN.set(ClientLogin { secret, certificate, insecure });
    Ok(())
}

/// Returns the certificate of this user, if it stands in the place of the secret.
fn find_certificate(file: Option<&Path>) -> Result<Option<ClientCertificate>, Problem> {
    let named = file_from_environment(file);
    if named.is_none() && env::var_os("RAFT_SECRET").is_some_and(|text| !text.is_empty()) {
        return Ok(None);
    }
    let Some(file) = named.or_else(default_file) else { return Ok(None) };
    match fs::read_to_string(&file) {
        Ok(text) if ClientCertificate::is_in(&text) => {
            refuse_shared_file(&file)?;
            let problem = |why| {
                let what = format!("cannot use the certificate in {}: {why}", file.display());
                Problem::usage(what).hint(
                    "it needs the certificate, those of its issuers, and the private key, in this order",
                )
            };
            ClientCertificate::parse(&text).map(Some).map_err(problem)
        }
        _ => Ok(None),
    }
}

/// Returns the secret that [`load`] would load.
pub(crate) fn find(file: Option<&Path>) -> Result<Secret, Problem> {
    let variable = env::var_os("RAFT_SECRET").unwrap_or_default();
    Ok(match (file_from_environment(file), variable.to_string_lossy()) {
        (Some(file), _) => read(&file)?,
        (None, text) if !text.is_empty() => Secret::parse(&text)
            .map_err(|why| Problem::usage(format!("RAFT_SECRET in the environment: {why}")))?,
        _ => match default_file().filter(|file| file.exists()) {
            Some(file) => {
                refuse_shared_file(&file)?;
                read(&file)?
            }
            None => Secret::default(),
        },
    })
}

/// Returns `true` if there is a secret: in `RAFT_SECRET`, in the named file, or in the default one.
pub(crate) fn is_set(named: Option<&Path>) -> bool {
    let is_given = env::var_os("RAFT_SECRET").is_some_and(|text| !text.is_empty());
    is_given || file_from_environment(named).or_else(default_file).is_some_and(|file| file.exists())
}

/// Returns the file from which the secret of this process was read, if there is one.
pub(crate) fn file_in_use(named: Option<&Path>) -> Option<PathBuf> {
    let is_in_variable = env::var_os("RAFT_SECRET").is_some_and(|text| !text.is_empty());
    let file = file_from_environment(named).or_else(|| default_file().filter(|_| !is_in_variable));
    file.filter(|_| !cluster_secret().is_empty())
}

/// Returns the path at which to create the file with the secret.
pub(crate) fn file_to_create(named: Option<&Path>) -> Result<PathBuf, Problem> {
    let file = file_from_environment(named).or_else(default_file);
    file.ok_or_else(|| {
        Problem::usage("there is no place for the secret, because HOME is not set")
            .hint("name the file: --secret-file FILE")
    })
}

/// Creates a file with the secret, which only this user can read. Fails if the file exists.
pub(crate) fn create_file(file: &Path, text: &str) -> io::Result<()> {
    let parent = file.parent().filter(|parent| !parent.as_os_str().is_empty());
    let parent = parent.unwrap_or(Path::new("."));
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    // It gets its name when it is complete.
    let next = file.with_extension(format!("new-{}", process::id()));
    let mut created =
        OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&next)?;
    let written = writeln!(created, "{text}").and_then(|()| created.sync_all());
    let linked = written.and_then(|()| fs::hard_link(&next, file));
    fs::remove_file(&next)?;
    linked?;
    File::open(parent)?.sync_all()
}

/// Describes why a file could not be created.
pub(crate) fn creation_problem(file: &Path, error: &io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot create {}: {error}", file.display()))
        .hint("choose another place for the secret: --secret-file FILE")
}

/// Returns the file of the secret, if it was named.
fn file_from_environment(named: Option<&Path>) -> Option<PathBuf> {
    let variable = || env::var_os("RAFT_SECRET_FILE").filter(|file| !file.is_empty());
    named.map(Path::to_owned).or_else(|| variable().map(PathBuf::from))
}

/// Returns the path of the secret in the home directory, if there is such a directory.
fn default_file() -> Option<PathBuf> {
    let home = env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
    Some(home?.join(DEFAULT_FILE))
}

/// Returns an error if other users can access the secret in the home directory.
fn refuse_shared_file(file: &Path) -> Result<(), Problem> {
    let mode = file.metadata().map_or(0, |metadata| metadata.permissions().mode());
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let what = format!("other users can access the secret in {}", file.display());
    Err(Problem::usage(what).hint(format!("run: chmod 600 '{}'", file.display())))
}

/// Reads the secret in a file.
pub(crate) fn read(file: &Path) -> Result<Secret, Problem> {
    let problem = |why: String| {
        Problem::new(Exit::Usage, format!("cannot use the secret in {}: {why}", file.display()))
    };
    let text = fs::read_to_string(file).map_err(|error| {
        let problem = problem(error.to_string());
        match error.kind() {
            ErrorKind::NotFound => problem.hint("to create one: raft secret"),
            _ => problem.hint("it must be a text file that this user can read"),
        }
    })?;
    Secret::parse(&text)
        .map_err(|why| problem(why).hint("delete the file, then create a new one: raft secret"))
}

/// Returns the file for the addresses of the members, which belongs to this file with a secret.
pub(crate) fn endpoints_file(secret_file: &Path) -> PathBuf {
    secret_file.with_extension("endpoints")
}

/// Returns the addresses that `raft login` stored with the secret.
pub(crate) fn known_endpoints(named: Option<&Path>) -> Option<Vec<Address>> {
    let file = file_from_environment(named).or_else(default_file)?;
    addresses(fs::read_to_string(endpoints_file(&file)).ok()?.trim()).ok()
}

/// Returns the secret of the cluster; it may be empty.
pub(crate) fn cluster_secret() -> Secret {
    LOGIN.get().map(|login| login.secret.clone()).unwrap_or_default()
}

/// Returns the default options of a client, with the login of this process.
pub(crate) fn client_options() -> ClientOptions {
    let insecure = LOGIN.get().is_some_and(|login| login.insecure);
    let certificate = LOGIN.get().and_then(|login| login.certificate.clone());
    let cluster_secret = cluster_secret();
    let peers = PEERS.get().cloned().unwrap_or_default();
    ClientOptions { cluster_secret, certificate, insecure, peers, ..ClientOptions::default() }
}

/// Returns the options of a client that sends commands or queries of the built-in store.
pub fn store_client_options() -> ClientOptions {
    ClientOptions { state_machine: Some(Store::NAME), ..client_options() }
}
