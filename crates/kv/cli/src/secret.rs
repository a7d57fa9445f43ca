//! Finds and loads the credentials that this process uses for connections to other machines: the
//! cluster secret, or a user's client certificate.
//!
//! The first of these sources that is set is used:
//!
//! 1. The file given by `--secret-file` or `RAFT_SECRET_FILE`.
//! 2. The `RAFT_SECRET` variable.
//! 3. `~/.goraft/secret`, if it exists.
//!
//! A file may contain a client certificate instead of the secret.

use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use raftwright::client::ClientCertificate;
use raftwright::{LocalUsers, Secret};
use raftwright_protocol::Address;
use raftwright_server::Credentials;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment::{self, non_empty_variable};
use crate::values::addresses;

/// The default secret file, relative to the home directory.
const DEFAULT_FILE: &str = ".goraft/secret";

/// Loads the cluster secret or the user's certificate. `file` is the value of `--secret-file`. If
/// no source is set, the secret is empty.
pub(crate) fn load(file: Option<&Path>) -> Result<Credentials, Problem> {
    let certificate = find_certificate(file)?;
    let secret = if certificate.is_some() { Secret::default() } else { find(file)? };
    let insecure = environment::is_on("RAFT_INSECURE")?;
    let local_servers = Some(local_servers()?);
    Ok(Credentials { secret, certificate, insecure, local_servers, ..Credentials::default() })
}

/// Returns the local users whose servers need not prove the secret, besides root and this user: the
/// accounts of the packaged services, and those in `RAFT_SERVER_USERS`.
pub(crate) fn local_servers() -> Result<LocalUsers, Problem> {
    let services = ["raft", "etcd"].into_iter().filter(|name| LocalUsers::parse(name).is_ok());
    let named = non_empty_variable("RAFT_SERVER_USERS").map(|it| it.to_string_lossy().into_owned());
    let all: Vec<&str> = services.chain(named.as_deref()).collect();
    LocalUsers::parse(&all.join(","))
        .map_err(|why| Problem::usage(format!("RAFT_SERVER_USERS: {why}")))
}

/// Returns the user's certificate if the secret file contains a certificate.
fn find_certificate(file: Option<&Path>) -> Result<Option<ClientCertificate>, Problem> {
    let Some(file) = file_to_read(file) else { return Ok(None) };
    match fs::read_to_string(&file) {
        Ok(text) if ClientCertificate::is_in(&text) => {
            reject_shared_file(&file)?;
            let problem = |why| {
                let what = format!("cannot use the certificate in {}: {why}", file.display());
                Problem::usage(what).hint(
                    "the file must contain the certificate, its CA certificates and the private \
                     key, in this order",
                )
            };
            ClientCertificate::parse(&text).map(Some).map_err(problem)
        }
        _ => Ok(None),
    }
}

/// Reads the cluster secret from the first source that is set.
fn find(file: Option<&Path>) -> Result<Secret, Problem> {
    if let Some(file) = file_from_environment(file) {
        return read(&file);
    }
    if let Some(variable) = non_empty_variable("RAFT_SECRET") {
        return Secret::parse(&variable.to_string_lossy())
            .map_err(|why| Problem::usage(format!("RAFT_SECRET in the environment: {why}")));
    }
    match default_file() {
        // An inaccessible home directory is normal, for example under `sudo -u`. Without the
        // secret, a cluster that requires one denies access and says so.
        Some(file) if file.exists() => {
            reject_shared_file(&file)?;
            read(&file)
        }
        _ => Ok(Secret::default()),
    }
}

/// Returns `true` if `RAFT_SECRET` is set or the secret file exists.
pub(crate) fn is_set(named: Option<&Path>) -> bool {
    // As when loading the secret, an inaccessible file counts as absent.
    non_empty_variable("RAFT_SECRET").is_some()
        || named_or_default_file(named).is_some_and(|file| file.exists())
}

/// Returns `true` if a flag or a variable sets the secret, so that the default file is not used.
pub(crate) fn is_named(named: Option<&Path>) -> bool {
    file_from_environment(named).is_some() || non_empty_variable("RAFT_SECRET").is_some()
}

/// Returns the secret file to read: the named file, or else the default file. Returns `None`
/// instead of the default file if `RAFT_SECRET` is set.
pub(crate) fn file_to_read(named: Option<&Path>) -> Option<PathBuf> {
    file_from_environment(named)
        .or_else(|| default_file().filter(|_| non_empty_variable("RAFT_SECRET").is_none()))
}

/// Returns the path at which to create a new secret file.
pub(crate) fn file_to_create(named: Option<&Path>) -> Result<PathBuf, Problem> {
    named_or_default_file(named).ok_or_else(|| {
        Problem::usage("cannot choose a default secret file because HOME is not set")
            .hint("specify the file: --secret-file FILE (RAFT_SECRET_FILE)")
    })
}

/// Creates the error for a secret file that could not be created.
pub(crate) fn creation_problem(file: &Path, error: &io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot create {}: {error}", file.display()))
        .hint("choose another path for the secret: --secret-file FILE (RAFT_SECRET_FILE)")
}

/// Returns the file that `--secret-file` or `RAFT_SECRET_FILE` names.
fn file_from_environment(named: Option<&Path>) -> Option<PathBuf> {
    environment::or_path_variable(named.map(Path::to_owned), "RAFT_SECRET_FILE")
}

fn named_or_default_file(named: Option<&Path>) -> Option<PathBuf> {
    file_from_environment(named).or_else(default_file)
}

/// Returns the path of the default secret file, or `None` if `HOME` is not an absolute path.
fn default_file() -> Option<PathBuf> {
    let home = env::var_os("HOME").map(PathBuf::from).filter(|home| home.is_absolute());
    Some(home?.join(DEFAULT_FILE))
}

/// Returns an error if the file's permissions give the group or other users any access.
fn reject_shared_file(file: &Path) -> Result<(), Problem> {
    // If the file cannot be examined, reading it fails next and reports why.
    let mode = file.metadata().map_or(0, |metadata| metadata.permissions().mode());
    if mode & 0o077 == 0 {
        return Ok(());
    }
    let what = format!("other users can access the secret in {}", file.display());
    Err(Problem::usage(what).hint(format!("run: chmod 600 '{}'", file.display())))
}

/// Reads the cluster secret from a file.
pub(crate) fn read(file: &Path) -> Result<Secret, Problem> {
    Secret::read(file).map_err(|error| {
        let what = format!("cannot use the secret in {}: {error}", file.display());
        Problem::usage(what).hint(match error.kind() {
            ErrorKind::NotFound => "to create one: raft auth secret",
            // An error with a payload comes from our own parser. Without a payload, the file is not
            // valid UTF-8, so it may be an unrelated file that must not be deleted.
            ErrorKind::InvalidData if error.get_ref().is_some() => {
                "correct or delete the file; to create the secret for a new cluster: raft auth secret"
            }
            _ => "it must be a text file that this user can read",
        })
    })
}

/// Returns the path of the file next to `secret_file` that stores the members' addresses.
pub(crate) fn endpoints_file(secret_file: &Path) -> PathBuf {
    secret_file.with_extension("endpoints")
}

/// Returns the addresses that `raft auth login` stored with the secret.
pub(crate) fn known_endpoints(named: Option<&Path>) -> Option<Vec<Address>> {
    let file = named_or_default_file(named)?;
    // The file is optional. Without it, the default endpoints are used.
    addresses(fs::read_to_string(endpoints_file(&file)).ok()?.trim()).ok()
}
