//! Opens a server's HTTP addresses at startup, and chooses the client URL that it publishes.

use crate::http::{self, AccessError, Content, HttpAddress, HttpListeners};
use crate::{Config, ConfigError, Error, Listener};

/// Opens all HTTP addresses.
pub(super) fn open_all(config: &Config) -> Result<Vec<HttpListeners>, Error> {
    let failed = |listener| move |source| Error::Listen { listener, source };
    let clients = config.client_urls.iter().map(|url| (url, Content::Everything));
    let metrics = config.metrics_urls.iter().map(|url| (url, Content::Health));
    let mut all = Vec::new();
    for (url, content) in clients.chain(metrics) {
        all.push(HttpListeners::closed_at_url(url, content).open().map_err(failed(Listener::Url))?);
    }
    for closed in closed_http_addresses(config).map_err(ConfigError::from)? {
        all.push(closed.open().map_err(failed(Listener::Http))?);
    }
    if let Some(address) = &config.health {
        all.push(http::bind_health(address).map_err(failed(Listener::Health))?);
    }
    Ok(all)
}

/// Returns the addresses in [`Config::http`] with their access policies, without opening sockets.
pub(crate) fn closed_http_addresses(config: &Config) -> Result<Vec<HttpListeners>, AccessError> {
    let access = http::AccessOptions {
        has_certificate: config.tls.is_some(),
        has_client_ca: config.has_client_ca(),
        allows_plaintext: config.http_allow_plaintext,
        insecure: config.insecure,
        local_users: config.local_users.clone(),
    };
    config
        .http
        .iter()
        .map(|address| HttpListeners::closed(address.clone(), access.clone()))
        .collect()
}

/// Returns the client URL to publish in etcd's member list, or `None` if the server has no valid
/// client address.
pub(crate) fn client_url(config: &Config) -> Option<String> {
    let urls = config.client_urls.iter().filter(|url| url.serves_grpc);
    let at_urls = urls.map(|url| HttpListeners::closed_at_url(url, Content::Everything));
    // Prefer an address that other machines can reach, then loopback, then a Unix socket. An invalid
    // address is reported when the listeners are opened.
    let best =
        at_urls.chain(closed_http_addresses(config).ok()?).min_by_key(
            |listeners| match listeners.address() {
                HttpAddress::Tcp(address) if !address.is_loopback() => 0,
                HttpAddress::Tcp(_) => 1,
                HttpAddress::Unix(_) => 2,
            },
        )?;
    Some(config.advertised_client_urls.clone().unwrap_or_else(|| best.client_url(&config.address)))
}
