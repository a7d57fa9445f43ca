//! Translates the etcd flags that configure the client API: request limits, authentication tokens,
//! password hashing and the HTTP request filter.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use raftwright_etcd_api::{
    ApiOptions, BCRYPT_COST, BCRYPT_COSTS, JwtKeys, RequestLimits, SlowLimits,
};
use raftwright_server::http::RequestFilter;

use super::go_syntax::{duration, integer, yaml_duration};
use super::settings::{Settings, invalid, owned};
use crate::errors::Problem;

/// How long a JSON Web Token is valid if `--auth-token` has no `ttl` option. etcd has the same
/// default.
const JWT_TTL: Duration = Duration::from_secs(300);

/// Builds the options for the etcd API.
pub(super) fn api_options(settings: &mut Settings) -> Result<ApiOptions, Problem> {
    let default = ApiOptions::default();
    let seconds = settings.parse("auth-token-ttl", integer::<u64>)?.filter(|seconds| *seconds > 0);
    // Cap the TTL at `u32::MAX` seconds (136 years), so that adding it to a timestamp cannot
    // overflow.
    let token_ttl = seconds.map(|seconds| Duration::from_secs(seconds.min(u32::MAX.into())));
    let call = settings.parse("warning-unary-request-duration", yaml_duration)?.flatten();
    let work = settings.parse("warning-apply-duration", yaml_duration)?.flatten();
    Ok(ApiOptions {
        slow_limits: SlowLimits {
            call: call.unwrap_or(default.slow_limits.call),
            work: work.unwrap_or(default.slow_limits.work),
        },
        limits: limits(settings)?,
        token_ttl: token_ttl.unwrap_or(default.token_ttl),
        jwt: jwt_keys(settings).map_err(|why| invalid("auth-token", why))?.map(Arc::new),
        bcrypt_cost: bcrypt_cost(settings)?,
        exports_call_durations: settings.text("metrics") == Some("extensive"),
        ..default
    })
}

/// Builds the HTTP request filter from `--host-whitelist`, `--cors` and `--enable-grpc-gateway`.
pub(super) fn request_filter(settings: &mut Settings) -> Result<RequestFilter, Problem> {
    let mut hosts = settings.list("host-whitelist", owned)?;
    if hosts.iter().any(|host| host == "*") {
        hosts.clear();
    }
    let origins = settings.list("cors", owned)?;
    if origins.iter().any(|origin| origin == "*") {
        let why = "any site could use a browser's access to this server; list the sites instead";
        settings.warn(format!("* in --cors is ignored: {why}"));
    }
    Ok(RequestFilter { hosts, origins, rejects_json: !settings.is_on("enable-grpc-gateway") })
}

/// Reads `--max-request-bytes` and `--max-txn-ops`. Logs a warning if a value has to be capped.
fn limits(settings: &mut Settings) -> Result<RequestLimits, Problem> {
    let mut limit = |name, ceiling: usize| {
        let wanted = settings.parse(name, integer::<usize>)?.unwrap_or_default();
        if wanted > ceiling {
            settings.warn(format!("--{name} is {wanted}, which is too high; using {ceiling}"));
        }
        Ok::<_, Problem>(wanted.min(ceiling))
    };
    Ok(RequestLimits {
        bytes: limit("max-request-bytes", RequestLimits::CEILING.bytes)?,
        txn_ops: limit("max-txn-ops", RequestLimits::CEILING.txn_ops)?,
    })
}

/// Reads `--bcrypt-cost`, and logs a warning if a different cost has to be used.
fn bcrypt_cost(settings: &mut Settings) -> Result<u32, Problem> {
    let wanted = settings.parse("bcrypt-cost", integer::<u64>)?.unwrap_or_default();
    let cost = match wanted {
        4..=31 => (wanted as u32).min(*BCRYPT_COSTS.end()),
        // bcrypt only defines the costs 4 to 31. For any other value, etcd uses its default.
        _ => BCRYPT_COST,
    };
    if u64::from(cost) != wanted {
        settings.warn(format!("--bcrypt-cost is {wanted}, which is out of range; using {cost}"));
    }
    Ok(cost)
}

/// Parses `--auth-token`, which is either `simple` or `jwt` followed by `,NAME=VALUE` options.
/// Returns `None` for `simple`.
fn jwt_keys(settings: &mut Settings) -> Result<Option<JwtKeys>, String> {
    let text = settings.text("auth-token").unwrap_or_default().to_owned();
    let mut parts = text.split(',');
    match parts.next() {
        Some("simple") => return Ok(None),
        Some("jwt") => {}
        _ => return Err("must be 'simple' or start with 'jwt'".into()),
    }
    let mut options = BTreeMap::new();
    for part in parts {
        let (name, value) =
            part.split_once('=').ok_or(format!("expected NAME=VALUE, got '{part}'"))?;
        if options.insert(name, value).is_some() {
            return Err(format!("option {name} is given twice"));
        }
    }

    let mut take = |name| options.remove(name).filter(|value| !value.is_empty());
    let read = |file| fs::read(file).map_err(|error| format!("cannot read {file}: {error}"));
    let private = take("priv-key").map(read).transpose()?;
    let public = take("pub-key").map(read).transpose()?;
    let ttl = take("ttl").map(duration).transpose()?;
    // A duration that is not positive selects the default.
    let ttl = ttl.flatten().unwrap_or(JWT_TTL);
    let algorithm = take("sign-method").unwrap_or_default();
    for name in options.keys() {
        settings.warn(format!("{name} in --auth-token is ignored: etcd has no such option"));
    }
    JwtKeys::new(algorithm, private.as_deref(), public.as_deref(), ttl).map(Some)
}
