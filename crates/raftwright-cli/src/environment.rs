//! Environment variables for options that both syntaxes share.
//!
//! The parser does not read them, because it would treat a variable as a classic flag, and classic
//! flags are not allowed together with a verb.

use std::env;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;
use raftwright::LocalUsers;
use raftwright_protocol::Address;

use crate::args::{
    Tuning, address, addresses, duration, election_timeout, parse_byte_size, parse_client_url,
    parse_member_name,
};
use crate::errors::Problem;
use crate::output::Format;

/// Sets the server options that are missing on the command line from environment variables.
pub(crate) fn options_from_environment(mut tuning: Tuning) -> Result<Tuning, Problem> {
    let path = |name| env::var_os(name).filter(|dir| !dir.is_empty()).map(PathBuf::from);
    tuning.data_dir = tuning.data_dir.or_else(|| path("RAFT_DATA_DIR"));
    tuning.backup_dir = tuning.backup_dir.or_else(|| path("RAFT_BACKUP_DIR"));
    tuning.cert = tuning.cert.or_else(|| path("RAFT_CERT"));
    tuning.key = tuning.key.or_else(|| path("RAFT_KEY"));
    tuning.client_ca = tuning.client_ca.or_else(|| path("RAFT_CLIENT_CA"));
    tuning.client_crl = tuning.client_crl.or_else(|| path("RAFT_CLIENT_CRL"));
    if tuning.election_timeout.is_none() {
        tuning.election_timeout = parse_variable("RAFT_ELECTION_TIMEOUT", election_timeout)?;
    }
    if tuning.snapshot_bytes.is_none() {
        tuning.snapshot_bytes = parse_variable("RAFT_SNAPSHOT_BYTES", parse_byte_size)?;
    }
    if tuning.text_log_max.is_none() {
        tuning.text_log_max = parse_variable("RAFT_TEXT_LOG_MAX", parse_byte_size)?;
    }
    if tuning.quota.is_none() {
        tuning.quota = parse_variable("RAFT_QUOTA", parse_byte_size)?;
    }
    if tuning.bind.is_none() {
        tuning.bind = parse_variable("RAFT_BIND", address)?;
    }
    if tuning.http.is_none() {
        tuning.http = parse_variable("RAFT_HTTP", address)?;
    }
    if tuning.client_url.is_none() {
        tuning.client_url = parse_variable("RAFT_CLIENT_URL", parse_client_url)?;
    }
    if tuning.name.is_none() {
        tuning.name = parse_variable("RAFT_NAME", parse_member_name)?;
    }
    if tuning.health.is_none() {
        tuning.health = parse_variable("RAFT_HEALTH", address)?;
    }
    if tuning.local_users.is_none() {
        tuning.local_users = parse_variable("RAFT_LOCAL_USERS", LocalUsers::parse)?;
    }
    tuning.common_name_users = tuning.common_name_users
        || parse_variable("RAFT_COMMON_NAME_USERS", parse_boolean_variable)?.unwrap_or(false);
    tuning.http_allow_plaintext = tuning.http_allow_plaintext
        || parse_variable("RAFT_HTTP_ALLOW_PLAINTEXT", parse_boolean_variable)?.unwrap_or(false);
    tuning.insecure = tuning.insecure || is_insecure_from_environment()?;
    Ok(tuning)
}

/// Returns `true` if the environment allows connections to other machines without a secret.
pub(crate) fn is_insecure_from_environment() -> Result<bool, Problem> {
    Ok(parse_variable("RAFT_INSECURE", parse_boolean_variable)?.unwrap_or(false))
}

/// Returns the servers that a client contacts, from `RAFT_ENDPOINTS`. The list is empty if the
/// variable is not set.
pub(crate) fn endpoints_from_environment() -> Result<Vec<Address>, Problem> {
    Ok(parse_variable("RAFT_ENDPOINTS", addresses)?.unwrap_or_default())
}

pub(crate) fn timeout_from_environment() -> Result<Option<Duration>, Problem> {
    parse_variable("RAFT_TIMEOUT", duration)
}

pub(crate) fn output_format_from_environment() -> Result<Option<Format>, Problem> {
    parse_variable("RAFT_OUTPUT", |text| Format::from_str(text, false))
}

/// Parses the value of an environment variable that replaces a flag without a value.
pub(crate) fn parse_boolean_variable(text: &str) -> Result<bool, String> {
    match text {
        "1" | "true" | "yes" => Ok(true),
        "0" | "false" | "no" => Ok(false),
        _ => Err("must be true or false".to_owned()),
    }
}

/// Parses an environment variable. Returns `None` if it is unset or empty.
fn parse_variable<T>(
    name: &str,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<Option<T>, Problem> {
    let Some(text) = env::var_os(name).filter(|text| !text.is_empty()) else { return Ok(None) };
    let text = text.to_string_lossy();
    match parse(&text) {
        Ok(value) => Ok(Some(value)),
        Err(why) => Err(Problem::usage(format!("{name}='{text}' in the environment: {why}"))),
    }
}
