//! Translates the flags for tokens, passwords and requests.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use raftwright::budget::Budget;
use raftwright_etcd::{ApiOptions, BCRYPT_COST, BCRYPT_COSTS, JwtKeys, RequestLimits};
use raftwright_service::http::RequestFilter;

use super::settings::{Settings, invalid, number};
use crate::errors::Problem;

/// Validity of a JSON Web Token without the option `ttl`, as in etcd.
const JWT_TTL: Duration = Duration::from_secs(300);

/// `client_memory` is the memory for clients, if the operator has chosen it.
pub(super) fn api_options(
    settings: &mut Settings,
    client_memory: Option<usize>,
) -> Result<ApiOptions, Problem> {
    let default = ApiOptions::default();
    let seconds = settings.parse("auth-token-ttl", number::<u64>)?.filter(|seconds| *seconds > 0);
    // Nobody can tell a longer time from this one, and sums with it cannot overflow.
    let token_ttl = seconds.map(|seconds| Duration::from_secs(seconds.min(u32::MAX.into())));
    Ok(ApiOptions {
        limits: limits(settings, client_memory)?,
        token_ttl: token_ttl.unwrap_or(default.token_ttl),
        jwt: jwt_keys(settings).map_err(|why| invalid("auth-token", why))?.map(Arc::new),
        bcrypt_cost: bcrypt_cost(settings)?,
        ..default
    })
}

pub(super) fn request_filter(settings: &Settings) -> Result<RequestFilter, Problem> {
    let mut hosts = settings.list("host-whitelist", |host| Ok(host.to_owned()))?;
    if hosts.iter().any(|host| host == "*") {
        hosts.clear();
    }
    Ok(RequestFilter { hosts, refuses_json: !settings.is_on("enable-grpc-gateway") })
}

fn limits(settings: &mut Settings, client_memory: Option<usize>) -> Result<RequestLimits, Problem> {
    let mut limit = |name, ceiling: usize| {
        let wanted = settings.parse(name, number::<usize>)?.unwrap_or_default();
        if wanted > ceiling {
            settings
                .warn(format!("--{name} is {wanted}, but requests above {ceiling} are refused"));
        }
        Ok::<_, Problem>(wanted.min(ceiling))
    };
    let limits = RequestLimits {
        bytes: limit("max-request-bytes", RequestLimits::CEILING.bytes)?,
        txn_ops: limit("max-txn-ops", RequestLimits::CEILING.txn_ops)?,
    };
    let memory = Budget::of_process(client_memory).bytes_max();
    if limits != RequestLimits::DEFAULT && limits.client_memory() > memory {
        settings.warn(format!(
            "clients have {} MiB of memory, so the largest requests are refused; set RAFT_CLIENT_MEMORY to at \
             least {}MiB",
            memory >> 20,
            limits.client_memory().div_ceil(1 << 20)
        ));
    }
    Ok(limits)
}

fn bcrypt_cost(settings: &mut Settings) -> Result<u32, Problem> {
    let wanted = settings.parse("bcrypt-cost", number::<u32>)?.unwrap_or_default();
    let cost = match wanted {
        4..=31 => wanted.min(*BCRYPT_COSTS.end()),
        // bcrypt has no such cost, and etcd then takes its default.
        _ => BCRYPT_COST,
    };
    if cost != wanted {
        settings.warn(format!("--bcrypt-cost is {wanted}, but new passwords get the cost {cost}"));
    }
    Ok(cost)
}

/// Reads `simple`, or `jwt` followed by options `,NAME=VALUE`.
fn jwt_keys(settings: &mut Settings) -> Result<Option<JwtKeys>, String> {
    let text = settings.text("auth-token").unwrap_or_default().to_owned();
    let mut parts = text.split(',');
    match parts.next() {
        Some("simple") => return Ok(None),
        Some("jwt") => {}
        _ => return Err("must be simple, or begin with jwt".into()),
    }
    let mut options = BTreeMap::new();
    for part in parts {
        let (name, value) = part.split_once('=').ok_or(format!("'{part}' is not NAME=VALUE"))?;
        if options.insert(name, value).is_some() {
            return Err(format!("it has {name} twice"));
        }
    }
    let mut take = |name| options.remove(name).filter(|value| !value.is_empty());
    let read = |file| fs::read(file).map_err(|error| format!("cannot read {file}: {error}"));
    let private = take("priv-key").map(read).transpose()?;
    let public = take("pub-key").map(read).transpose()?;
    let ttl = take("ttl").map(ttl).transpose()?.unwrap_or(JWT_TTL);
    let algorithm = take("sign-method").unwrap_or_default();
    for name in options.keys() {
        settings.warn(format!("{name} in --auth-token is ignored: etcd has no such option"));
    }
    JwtKeys::new(algorithm, private.as_deref(), public.as_deref(), ttl).map(Some)
}

/// Other durations end at a year, but tokens for programs often last longer.
fn ttl(text: &str) -> Result<Duration, String> {
    let signed = text.parse::<jiff::SignedDuration>().ok();
    signed
        .and_then(|signed| signed.try_into().ok())
        .ok_or("ttl must be a duration such as 10m".into())
}
