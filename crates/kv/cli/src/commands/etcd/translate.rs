//! Builds a server configuration from etcd's flags.
//!
//! Most flags are translated into the equivalent option of `raft server`, so that both commands
//! share one code path. The remaining flags are applied to the resulting [`Config`].

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use raftwright::AllowedNames;
use raftwright_protocol::fill;
use raftwright_server::http::ListenUrl;
use raftwright_server::{ApiOptions, Config};
use raftwright_store::Retention;

use super::api::{api_options, request_filter};
use super::go_syntax::{duration, integer, yaml_duration};
use super::peers::{Peers, peers};
use super::settings::{Settings, invalid, owned, reject_any};
use super::urls::listen_url;
use crate::commands::server::ServerProcess;
use crate::commands::server::args::{ServerArgs, ServerOptions};
use crate::commands::server::log::{LogFormat, LogLevel, LogOutput};
use crate::commands::server::log_file::Rotation;
use crate::commands::server::peers::PeerArgs;
use crate::context::Context;
use crate::errors::Problem;
use crate::host::select::FlagNames;
use crate::host::system;
use crate::values::parse_member_name;

/// The storage quota if `--quota-backend-bytes` is 0. etcd also defaults to 2 GiB.
const DEFAULT_QUOTA: u64 = 2 << 30;

/// The shortest interval for periodic work. etcd has the same limit for progress notifications.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

const FLAGS: FlagNames =
    FlagNames { cluster: "--initial-cluster", listen: "--initial-advertise-peer-urls" };

/// Translates etcd's flags into the process settings and the server configuration.
///
/// The outer error reports an invalid flag, and is printed like any other usage error. The inner
/// error occurs once the log format is known, so the caller must write it to the server log.
pub(super) fn translate(
    settings: &mut Settings,
    context: &Context,
) -> Result<(ServerProcess, Result<Config, Problem>), Problem> {
    let name = settings.parse("name", parse_member_name)?.unwrap_or_default();
    let dir = settings.text("data-dir").map_or_else(|| format!("{name}.etcd"), Into::into);
    let Peers { own, cluster, ignored, bind, args, route } = peers(settings, &name, dir.as_ref())?;
    let quota = settings.parse("quota-backend-bytes", integer::<i64>)?.unwrap_or_default();
    let token = settings.text("initial-cluster-token").map(str::to_owned);
    let variables = own_variables()?;
    let mut options = ServerOptions {
        name: Some(name),
        data_dir: Some(dir.into()),
        bind: bind.or(variables.bind),
        election_timeout: election_timeout(settings)?,
        quota: u64::try_from(quota).ok().filter(|quota| *quota > 0).or(variables.quota),
        client_url: settings
            .text("advertise-client-urls")
            .map(|urls| urls.replace(' ', ""))
            .or(variables.client_url),
        history: Some(history(settings)?),
        watch_progress_interval: settings
            .parse("watch-progress-notify-interval", interval)?
            .flatten()
            .or(variables.watch_progress_interval),
        verify_interval: settings
            .parse("corrupt-check-time", interval)?
            .flatten()
            .or(variables.verify_interval),
        audit_log: settings.text("audit-log").map(PathBuf::from).or(variables.audit_log),
        audit_reads: settings.is_on("audit-reads") || variables.audit_reads,
        audit_rotation: settings
            .parse("audit-rotation", Rotation::parse)?
            .or(variables.audit_rotation),
        peers: args,
        log_level: settings.parse("log-level", log_level)?.or(variables.log_level),
        log_format: settings.parse("log-format", log_format)?.or(variables.log_format),
        ..variables
    };
    let client_urls = client_urls(settings)?;
    let tls12_suites = tls12_suites(settings)?;
    let metrics_urls = settings.list("listen-metrics-urls", listen_url)?;
    client_tls(settings, &mut options)?;
    let client_names = client_names(settings)?;
    let api = api_options(settings)?;
    let filter = request_filter(settings)?;

    // Most of etcd's flags have an equivalent option in `raft server`.
    let args = ServerArgs {
        cluster: Some(if cluster.is_empty() { vec![own.clone()] } else { cluster.clone() }),
        listen: own,
        join: None,
        options,
        until_stdin_closes: false,
        flags: FLAGS,
        is_classic: false,
    };
    let process =
        ServerProcess::new(&args, route, context).with_log_outputs(log_outputs(settings)?);
    let mut config = match args.config(context, &mut settings.notes) {
        Ok(config) => config,
        Err(problem) => return Ok((process, Err(problem))),
    };

    // The remaining settings are only available through etcd's flags.
    if let Some(tls) = &mut config.tls {
        tls.tls12_suites = tls12_suites;
        tls.client_names = client_names;
    }
    let config = Config {
        initial_members: cluster,
        ignored_members: ignored,
        client_urls,
        metrics_urls,
        api: ApiOptions { progress_interval: config.api.progress_interval, ..api },
        filter,
        // In etcd, a negative value disables the quota. Here it selects the default of
        // `raft server`, which depends on the disk size.
        default_quota: (quota == 0).then_some(DEFAULT_QUOTA),
        etcd_wal_dir: settings.text("wal-dir").map(PathBuf::from),
        etcd_serves_v2: settings.is_on("enable-v2"),
        force_new_cluster: settings.is_on("force-new-cluster"),
        logs_readiness: true,
        stops_when_removed: true,
        cluster_token: token.filter(|token| token != "etcd-cluster"),
        ..config
    };
    Ok((process, Ok(config)))
}

/// Reads the `RAFT_*` environment variables. They supply the settings for which etcd's flags have
/// no value.
fn own_variables() -> Result<ServerOptions, Problem> {
    let variables = ServerOptions::from_variables()?;
    if variables.peers != PeerArgs::default() {
        let what = "the RAFT_PEER_* variables cannot be used with etcd's flags";
        return Err(Problem::usage(what)
            .hint("configure peer TLS with https peer URLs and --peer-cert-file"));
    }
    Ok(variables)
}

/// Parses the interval of some periodic work.
fn interval(text: &str) -> Result<Option<Duration>, String> {
    Ok(yaml_duration(text)?.map(|interval| interval.max(INTERVAL_MIN)))
}

/// Reads `--election-timeout`, and logs a warning if it has to be changed.
fn election_timeout(settings: &mut Settings) -> Result<Option<Duration>, Problem> {
    let wanted = settings.parse("election-timeout", integer::<u64>)?.unwrap_or_default();
    if wanted == 0 {
        return Err(invalid("election-timeout", "must be a number of milliseconds above zero"));
    }
    let ms = wanted.clamp(50, 60_000);
    if ms != wanted {
        settings.warn(format!("--election-timeout is {wanted}, which is out of range; using {ms}"));
    }
    Ok(Some(Duration::from_millis(ms)))
}

/// Translates the `--auto-compaction-*` flags. In periodic mode, a number without a unit is in
/// hours.
fn history(settings: &mut Settings) -> Result<Retention, Problem> {
    const NAME: &str = "auto-compaction-retention";
    let is_periodic = match settings.text("auto-compaction-mode") {
        Some("periodic") => true,
        Some("revision") => false,
        _ => return Err(invalid("auto-compaction-mode", "must be periodic or revision")),
    };
    let text = settings.text(NAME).unwrap_or_default().to_owned();
    let age = match text.parse::<u64>() {
        Ok(0) => None,
        Ok(revisions) if !is_periodic => return Ok(Retention::of_etcd_revisions(revisions)),
        Ok(hours) => Some(Duration::from_secs(hours.saturating_mul(3600))),
        Err(_) => settings.parse(NAME, duration)?.flatten(),
    };
    let Some(age) = age else { return Ok(Retention::MANUAL) };
    if is_periodic {
        return Ok(Retention::of_etcd_period(age.as_millis().clamp(1, u64::MAX.into()) as u64));
    }
    let revisions = age.as_nanos() as u64;
    settings.warn(format!(
        "--{NAME} is {text}, but the mode is revision; as in etcd, this keeps {revisions} \
         revisions; to keep a period of time, use --auto-compaction-mode=periodic"
    ));
    Ok(Retention::of_etcd_revisions(revisions))
}

fn log_level(text: &str) -> Result<LogLevel, String> {
    match &*text.to_ascii_lowercase() {
        "debug" => Ok(LogLevel::Debug),
        "info" => Ok(LogLevel::Info),
        "warn" | "warning" => Ok(LogLevel::Warn),
        "error" | "dpanic" | "panic" | "fatal" => Ok(LogLevel::Error),
        _ => Err("must be debug, info, warn or error".into()),
    }
}

/// Translates `--log-outputs` and the flags for log rotation.
fn log_outputs(settings: &Settings) -> Result<Vec<LogOutput>, Problem> {
    let mut rotation = None;
    if settings.is_on("enable-log-rotation") {
        rotation = settings.parse("log-rotation-config-json", Rotation::parse)?;
    }
    let mut outputs = Vec::new();
    for name in settings.list("log-outputs", owned)? {
        let output = match &*name {
            // systemd connects standard error to its journal.
            "default" | "stderr" | "/dev/stderr" | "systemd/journal" => LogOutput::Stderr,
            "stdout" | "/dev/stdout" => LogOutput::Stdout,
            path => LogOutput::File(path.strip_prefix("file://").unwrap_or(path).into(), rotation),
        };
        if !outputs.contains(&output) {
            outputs.push(output);
        }
    }
    Ok(outputs)
}

fn log_format(text: &str) -> Result<LogFormat, String> {
    match text {
        "json" => Ok(LogFormat::Json),
        "console" => Ok(LogFormat::Text),
        _ => Err("must be json or console".into()),
    }
}

fn client_urls(settings: &Settings) -> Result<Vec<ListenUrl>, Problem> {
    let mut urls = settings.list("listen-client-urls", listen_url)?;
    let http_urls = settings.list("listen-client-http-urls", listen_url)?;
    urls.extend(http_urls.into_iter().map(|url| ListenUrl { serves_grpc: false, ..url }));
    // The same port may be listed with both http and https, and then accepts both.
    let mut client_urls: Vec<ListenUrl> = Vec::new();
    for url in urls {
        match client_urls.iter_mut().find(|known| known.address == url.address) {
            Some(known) if known.serves_grpc == url.serves_grpc => known.needs_tls &= url.needs_tls,
            Some(_) => {
                let why = format!("{} is also in --listen-client-urls", url.address);
                return Err(invalid("listen-client-http-urls", why));
            }
            None => client_urls.push(url),
        }
    }
    Ok(client_urls)
}

fn client_names(settings: &Settings) -> Result<AllowedNames, Problem> {
    let common_names = settings.names("client-cert-allowed-cn")?;
    if !common_names.is_empty() {
        reject_any(settings, &["client-cert-allowed-hostname"], "cannot be used with allowed-cn")?;
    }
    let hosts = settings.names("client-cert-allowed-hostname")?;
    Ok(fill!(AllowedNames { common_names, hosts }))
}

/// Returns the cipher suites allowed with TLS 1.2. `None` allows all of them, and an empty list
/// disables TLS 1.2.
fn tls12_suites(settings: &Settings) -> Result<Option<Vec<String>>, Problem> {
    let suites = Some(settings.list("cipher-suites", raftwright::internal::cipher_suite)?)
        .filter(|names| !names.is_empty());
    match settings.text("tls-min-version") {
        Some("TLS1.2") => Ok(suites),
        Some("TLS1.3") => Ok(Some(Vec::new())),
        _ => Err(invalid("tls-min-version", "must be TLS1.2 or TLS1.3")),
    }
}

/// Translates the TLS flags for client connections into `options`.
fn client_tls(settings: &mut Settings, options: &mut ServerOptions) -> Result<(), Problem> {
    let mut has_tls = false;
    for name in ["listen-client-urls", "listen-client-http-urls", "listen-metrics-urls"] {
        has_tls |= settings.list(name, listen_url)?.iter().any(|url| url.needs_tls);
    }
    if !has_tls {
        let names = [
            "cert-file",
            "key-file",
            "trusted-ca-file",
            "client-cert-auth",
            "client-crl-file",
            "client-cert-allowed-cn",
            "client-cert-allowed-hostname",
            "auto-tls",
        ];
        settings.ignore_any(&names, "no client URL uses https");
        return Ok(());
    }

    if !settings.is_given("trusted-ca-file") {
        let why = "requires --trusted-ca-file";
        // With --cert-file but no CA file, etcd would accept a client certificate from any public
        // CA, which we do not support. With --auto-tls, etcd does not ask for a client certificate,
        // so --client-cert-auth is safe to ignore.
        if settings.is_given("cert-file") {
            reject_any(settings, &["client-cert-auth"], why)?;
        }
        let names = [
            "client-cert-auth",
            "client-crl-file",
            "client-cert-allowed-cn",
            "client-cert-allowed-hostname",
        ];
        settings.ignore_any(&names, why);
    }

    let path = |name| settings.text(name).map(PathBuf::from);
    let (cert, key) = match (path("cert-file"), path("key-file")) {
        (Some(cert), Some(key)) => (cert, key),
        (None, None) if settings.is_on("auto-tls") => {
            let years = settings.parse("self-signed-cert-validity", integer::<u64>)?;
            let file = self_signed(years.unwrap_or_default().clamp(1, 255) as u8)
                .map_err(|error| invalid("auto-tls", error))?;
            (file.clone(), file)
        }
        _ => return Err(invalid("cert-file", "required for https URLs, along with --key-file")),
    };
    options.cert = Some(cert);
    options.key = Some(key);
    options.client_ca = path("trusted-ca-file").or(options.client_ca.take());
    options.client_crl = path("client-crl-file").or(options.client_crl.take());
    options.common_name_users |= settings.is_on("client-cert-auth");
    Ok(())
}

/// Creates a self-signed certificate and its private key. Returns the path of a temporary PEM file
/// that contains both.
fn self_signed(years: u8) -> io::Result<PathBuf> {
    let create = || {
        let today = jiff::ZonedDateTime::now().date();
        let mut params = rcgen::CertificateParams::new(["localhost".to_owned()])?;
        let year = i32::from(today.year()) + i32::from(years);
        let month = today.month().unsigned_abs();
        let day = today.day().unsigned_abs();
        params.not_after = rcgen::date_time_ymd(year, month, day.min(28));
        let key = rcgen::KeyPair::generate()?;
        Ok::<_, rcgen::Error>(params.self_signed(&key)?.pem() + &key.serialize_pem())
    };
    system::temporary_file(create().map_err(io::Error::other)?.as_bytes())
}
