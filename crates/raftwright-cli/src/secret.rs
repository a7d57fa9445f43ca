//! The secret of the cluster or the certificate of the user, which this process needs for servers and
//! clients on other machines.

use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{env, fs};

use raftwright::Secret;
use raftwright::client::ClientCertificate;
use raftwright_protocol::Address;
use raftwright_service::Credentials;

use crate::errors::Problem;
use crate::exit::Exit;
use crate::host::environment;
use crate::values::addresses;

/// Name of the file in the home directory that contains the secret.
const DEFAULT_FILE: &str = ".goraft/secret";

/// Reads the secret of the cluster or the certificate of this user: from `file`, as given on the command line, from the
/// environment, or from the home directory. Without any of them there is no secret.
pub(crate) fn load(file: Option<&Path>) -> Result<Credentials, Problem> {
    let certificate = find_certificate(file)?;
    let secret = if certificate.is_some() { Secret::default() } else { find(file)? };
    let insecure = environment::is_on("RAFT_INSECURE")?;
    Ok(Credentials { secret, certificate, insecure, ..Credentials::default() })
}

/// Returns the certificate of this user, if it stands in the place of the secret.
fn find_certificate(file: Option<&Path>) -> Result<Option<ClientCertificate>, Problem> {
    let Some(file) = file_to_read(file) else { return Ok(None) };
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
fn find(file: Option<&Path>) -> Result<Secret, Problem> {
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

/// Returns the named file, or else the default one, unless the secret is in `RAFT_SECRET`.
pub(crate) fn file_to_read(named: Option<&Path>) -> Option<PathBuf> {
    let is_in_variable = env::var_os("RAFT_SECRET").is_some_and(|text| !text.is_empty());
    file_from_environment(named).or_else(|| default_file().filter(|_| !is_in_variable))
}

/// Returns the path at which to create the file with the secret.
pub(crate) fn file_to_create(named: Option<&Path>) -> Result<PathBuf, Problem> {
    let file = file_from_environment(named).or_else(default_file);
    file.ok_or_else(|| {
        Problem::usage("there is no place for the secret, because HOME is not set")
            .hint("name the file: --secret-file FILE")
    })
}

/// Describes why a file could not be created.
pub(crate) fn creation_problem(file: &Path, error: &io::Error) -> Problem {
    Problem::new(Exit::Io, format!("cannot create {}: {error}", file.display()))
        .hint("choose another place for the secret: --secret-file FILE")
}

/// Returns the file of the secret, if it was named.
fn file_from_environment(named: Option<&Path>) -> Option<PathBuf> {
    environment::or_path_variable(named.map(Path::to_owned), "RAFT_SECRET_FILE")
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
    Secret::read(file).map_err(|error| {
        let what = format!("cannot use the secret in {}: {error}", file.display());
        Problem::usage(what).hint(match error.kind() {
            ErrorKind::NotFound => "to create one: raft auth secret",
            // Only this library's own errors have a payload; a file that is no text is another mistake.
            ErrorKind::InvalidData if error.get_ref().is_some() => {
                "delete the file, then create a new one: raft auth secret"
            }
            _ => "it must be a text file that this user can read",
        })
    })
}

/// Returns the file for the addresses of the members, which belongs to this file with a secret.
pub(crate) fn endpoints_file(secret_file: &Path) -> PathBuf {
    secret_file.with_extension("endpoints")
}

/// Returns the addresses that `raft auth login` stored with the secret.
pub(crate) fn known_endpoints(named: Option<&Path>) -> Option<Vec<Address>> {
    let file = file_from_environment(named).or_else(default_file)?;
    addresses(fs::read_to_string(endpoints_file(&file)).ok()?.trim()).ok()
}
