//! Opens the HTTP addresses of a server.

use raftwright_migrate::etcd::SourceConfig;
use raftwright_protocol::Address;
use raftwright_service::http::{self, AccessError, BindError, Content, HttpListeners};

use super::args::ServerOptions;
use super::config::ServerConfig;
use super::notices::Notices;
use crate::errors::Problem;
use crate::exit::Exit;
use crate::source::is_at_source;

/// Listens at all HTTP addresses, and notes their URLs.
pub(super) fn listen_for_http(
    config: &ServerConfig,
    source: Option<&SourceConfig>,
    notices: &Notices,
) -> Result<Vec<HttpListeners>, Problem> {
    let options = &config.options;
    let mut all = listen_at_urls(config, source, notices)?;
    for address in options.http.iter().flatten() {
        let access = http::AccessOptions {
            has_certificate: options.cert.is_some(),
            has_client_ca: options.client_ca.is_some(),
            allows_plaintext: options.http_allow_plaintext,
            insecure: options.insecure,
            local_users: options.local_users.clone().unwrap_or_default(),
        };
        let problem = |error| bind_problem(&error, "--http");
        let closed = HttpListeners::closed(address.clone(), access).map_err(problem)?;
        if is_at_source(address, source) {
            all.push(note_waiting(closed, notices));
            continue;
        }
        let listeners = closed.open().map_err(problem)?;
        let url = listeners.url();
        notices.note(match address.tcp() {
            Some(_) => format!("the console is {url}, metrics are at {url}metrics"),
            None => format!("etcd's API is at {}", url.trim_end_matches('/')),
        });
        all.push(listeners);
    }
    if let Some(address) = &options.health {
        let listeners =
            http::bind_health(address).map_err(|error| bind_problem(&error, "--health"))?;
        notices.note(format!("health checks and metrics are at {}", listeners.url()));
        all.push(listeners);
    }
    Ok(all)
}

/// Listens at the URLs for clients and for metrics. If the source has one of them, it has them all, and they wait.
fn listen_at_urls(
    config: &ServerConfig,
    source: Option<&SourceConfig>,
    notices: &Notices,
) -> Result<Vec<HttpListeners>, Problem> {
    let clients = config.client_urls.iter().map(|url| (url, Content::Everything));
    let metrics = config.metrics_urls.iter().map(|url| (url, Content::Health));
    let waits = config.client_urls.iter().any(|url| is_at_source(&url.address, source));
    let open = |(url, content)| {
        let closed = HttpListeners::closed_at_url(url, content);
        if waits {
            return Ok(note_waiting(closed, notices));
        }
        let listeners = closed.open().map_err(|error| {
            Problem::new(Exit::Io, error.to_string()).hint("free the address, or use another URL")
        })?;
        let at = listeners.url();
        let tcp = listeners.address().tcp();
        notices.note(match content {
            Content::Health => format!("health checks and metrics are at {at}"),
            _ if url.needs_tls || tcp.is_none_or(|tcp| tcp.is_loopback()) => {
                format!("etcd's API is at {at}")
            }
            _ => format!("warning: etcd's API is at {at}, without encryption, and open to everybody unless auth is enabled"),
        });
        Ok(listeners)
    };
    clients.chain(metrics).map(open).collect()
}

fn note_waiting(closed: HttpListeners, notices: &Notices) -> HttpListeners {
    notices.note(format!("{} belongs to the source until raft take-over", closed.url()));
    closed
}

/// Describes why the HTTP address of this flag cannot be opened.
fn bind_problem(error: &BindError, flag: &str) -> Problem {
    let (exit, hint) = match error {
        BindError::Listen(..) => (Exit::Io, format!("use another address: {flag} ADDRESS")),
        BindError::Access(AccessError::ClientCaWithPlaintext) => {
            (Exit::Usage, "leave out --client-ca or --http-allow-plaintext".into())
        }
        BindError::Access(AccessError::Exposed(address)) => (
            Exit::Usage,
            format!(
                "use --http :{} for this machine only, or give --cert and --key; for passwords over plain \
                 HTTP on a private network, give --http-allow-plaintext",
                address.port()
            ),
        ),
    };
    Problem::new(exit, error.to_string()).hint(hint)
}

/// Returns the URL for etcd's list of members. Other machines need one that they can reach.
pub(super) fn client_url(
    options: &ServerOptions,
    listeners: &[HttpListeners],
    own: &Address,
) -> Option<String> {
    let of_http = listeners.iter().filter(|http| http.content() == Content::Everything);
    let http = of_http
        .min_by_key(|http| http.address().tcp().map_or(2, |tcp| u8::from(tcp.is_loopback())))?;
    Some(options.client_url.clone().unwrap_or_else(|| http.client_url(own)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_http_address_that_cannot_be_opened_has_a_hint_and_an_exit_code() {
        let address: Address = "0.0.0.0:19990".parse().expect("an address");
        let exposed = bind_problem(&AccessError::Exposed(address.clone()).into(), "--http");
        let hint = exposed.hint.expect("there is one");
        assert!(hint.contains("--http :19990") && hint.contains("--http-allow-plaintext"));
        let taken = BindError::Listen(address.into(), std::io::ErrorKind::AddrInUse.into());
        assert_eq!(bind_problem(&taken, "--http").exit, Exit::Io);
    }
}
