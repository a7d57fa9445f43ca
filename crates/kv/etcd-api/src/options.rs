//! Per-server settings for etcd's API. They may differ between members, because the replicated
//! state does not depend on them.

use std::sync::Arc;
use std::time::Duration;

use crate::observe::audit::AuditLog;
use crate::observe::slow::SlowLimits;
use crate::password::BCRYPT_COST;
use crate::services::auth::jwt::JwtKeys;
use crate::services::auth::tokens::TOKEN_TTL;
use crate::services::request_limits::RequestLimits;

/// Default interval between progress notifications, for idle watchers that have requested them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// Settings for etcd's API.
#[derive(Clone, Debug)]
pub struct ApiOptions {
    /// How often an idle watcher receives a progress notification with the current revision, if it
    /// has requested them. The default is 10 minutes.
    pub progress_interval: Duration,
    /// Size limits for requests. The defaults are the same as etcd's.
    pub limits: RequestLimits,
    /// How long an authentication token stays valid after its last use, in whole seconds. The
    /// default is 10 minutes. This does not apply to JSON Web Tokens.
    pub token_ttl: Duration,
    /// The keys for JSON Web Tokens. If set, the server issues and accepts only JSON Web Tokens.
    pub jwt: Option<Arc<JwtKeys>>,
    /// The bcrypt cost for hashing new passwords. It must be within
    /// [`BCRYPT_COSTS`](crate::BCRYPT_COSTS). The default is 10.
    pub bcrypt_cost: u32,
    /// Whether the metrics include the histogram `grpc_server_handling_seconds`. The default is
    /// `true`.
    pub exports_call_durations: bool,
    /// Which calls are logged as slow.
    pub slow_limits: SlowLimits,
    /// The audit log for all ports of the server (`--audit-log`). There is none by default.
    pub audit_log: Option<Arc<AuditLog>>,
}

impl Default for ApiOptions {
    fn default() -> Self {
        Self {
            progress_interval: PROGRESS_INTERVAL,
            limits: RequestLimits::DEFAULT,
            token_ttl: TOKEN_TTL,
            jwt: None,
            bcrypt_cost: BCRYPT_COST,
            exports_call_durations: true,
            slow_limits: SlowLimits::DEFAULT,
            audit_log: None,
        }
    }
}
