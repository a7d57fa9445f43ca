//! Translates etcd's peer flags into this server's address, the list of initial members, and the
//! way in which members authenticate each other.
//!
//! For example, on an empty data directory:
//!
//! ```text
//! --name b
//! --initial-cluster a=http://10.0.0.1:2380,b=http://10.0.0.2:2380
//! --initial-advertise-peer-urls http://10.0.0.2:2380
//! --listen-peer-urls http://10.0.0.2:2381
//!
//! own address      10.0.0.2:2380    (the entry named b)
//! initial members  10.0.0.1:2380, 10.0.0.2:2380
//! bind address     10.0.0.2:2381
//! authentication   none, because the URLs use http
//! ```
//!
//! As in etcd, a member that already has data ignores the `--initial-*` flags, which are often
//! outdated. Its address then comes from the data directory.

use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};

use raftwright_import::etcd::{etcd_member_address, has_etcd_data};
use raftwright_log::is_data_dir;
use raftwright_protocol::Address;
use raftwright_server::host::is_wildcard;

use super::settings::{Settings, invalid, owned, reject_any};
use super::urls::listen_url;
use crate::commands::server::peers::{PeerArgs, StateFlag, cluster_state};
use crate::errors::Problem;
use crate::offline::open::member_address;
use crate::route::Route;
use crate::values::address;

const NO_UNIX_SOCKETS: &str =
    "Unix sockets are only supported in a single-member cluster; use http or https";

/// The part of the server configuration that concerns the other members.
pub(super) struct Peers {
    /// The address at which the other members connect to this server.
    pub(super) own: Address,
    /// The addresses of the initial members, which a member with data does not need.
    pub(super) cluster: Vec<Address>,
    /// The names and addresses in `--initial-cluster`, if the member has data.
    pub(super) ignored: Vec<(String, Address)>,
    /// The local address to listen on, or `None` to listen on `own`.
    pub(super) bind: Option<Address>,
    pub(super) args: PeerArgs,
    /// Lets hints print peer URLs with the right scheme.
    pub(super) route: Route,
}

/// One or more peer URLs of the same member. `is_tls` is `true` if all of them use `https`.
#[derive(Clone)]
struct PeerUrl {
    address: Address,
    is_tls: bool,
}

/// Reads the peer flags for the server with the given name and data directory.
pub(super) fn peers(settings: &mut Settings, name: &str, dir: &Path) -> Result<Peers, Problem> {
    let advertised = settings.list("initial-advertise-peer-urls", listen_url)?;
    if !advertised.is_empty() && advertised.iter().all(|url| url.address.tcp().is_none()) {
        return without_network(settings, name);
    }

    let is_new = !is_data_dir(dir) && !has_etcd_data(dir);
    let wal_dir = settings.text("wal-dir").map(Path::new);
    let stored = member_address(dir).or_else(|| etcd_member_address(dir, wal_dir));
    let ignored = if stored.is_some() { ignored_members(settings) } else { Vec::new() };
    let (mut own, cluster) = match stored {
        // The scheme is not stored. `--listen-peer-urls` sets it below, but the absence of that flag
        // must not turn TLS off.
        Some(address) => (PeerUrl { address, is_tls: has_initial_https(settings) }, Vec::new()),
        None => members(settings, name, is_new)?,
    };

    let urls = settings.list("listen-peer-urls", peer_url)?;
    let listen = join_urls(&urls);
    if let Some(listen) = &listen
        && settings.is_given("listen-peer-urls")
    {
        if is_new && urls.iter().any(|url| url.is_tls != own.is_tls) {
            let why = "must use the same scheme as the advertised peer URL";
            return Err(invalid("listen-peer-urls", why));
        }
        if urls.iter().any(|url| url.is_tls != listen.is_tls) {
            let why = "cannot mix http and https, because one http URL would allow \
                       unauthenticated access on all of them";
            return Err(invalid("listen-peer-urls", why));
        }
        own.is_tls = listen.is_tls;
    }
    let bind = listen.map(|url| url.address).filter(|at| *at != own.address);
    let route = Route::of_etcd_flags(if own.is_tls { "https" } else { "http" });
    let args = peer_args(settings, &own, !cluster.is_empty(), is_new)?;
    Ok(Peers { own: own.address, cluster, ignored, bind, args, route })
}

fn ignored_members(settings: &Settings) -> Vec<(String, Address)> {
    // As in etcd, an invalid list does not keep a member with data from starting.
    let listed = settings.list("initial-cluster", named_url).unwrap_or_default();
    join_by_name(&listed).into_iter().map(|(name, url)| (name, url.address)).collect()
}

fn has_initial_https(settings: &Settings) -> bool {
    let flags = ["initial-advertise-peer-urls", "initial-cluster"].map(|name| settings.text(name));
    flags.into_iter().flatten().any(|urls| urls.to_ascii_lowercase().contains("https:"))
}

/// Handles a peer URL that is a Unix socket. Tools use such a URL for a temporary server that will
/// never have peers.
///
/// Members cannot communicate over Unix sockets, so the server listens on a free loopback port
/// instead. Only root and the user who runs the server may connect to that port.
fn without_network(settings: &Settings, name: &str) -> Result<Peers, Problem> {
    let listed = settings.list("initial-cluster", owned)?;
    if !listed.iter().all(|member| member.split_once('=').is_some_and(|(own, _)| own == name)) {
        return Err(invalid("initial-cluster", NO_UNIX_SOCKETS));
    }
    let own = member_url("http://localhost:0").map_err(|why| invalid("listen-peer-urls", why))?;
    Ok(Peers {
        own: own.address.clone(),
        cluster: vec![own.address],
        ignored: Vec::new(),
        bind: None,
        args: PeerArgs { cluster_state: Some(StateFlag::New), ..PeerArgs::default() },
        route: Route::of_etcd_flags("http"),
    })
}

fn peer_url(text: &str) -> Result<PeerUrl, String> {
    let url = listen_url(text)?;
    let tcp = url.address.tcp().ok_or(NO_UNIX_SOCKETS)?;
    Ok(PeerUrl { address: tcp.clone(), is_tls: url.needs_tls })
}

/// Parses a URL that other members connect to. A wildcard host becomes `localhost`, because
/// connecting to a wildcard address reaches the local machine.
fn member_url(text: &str) -> Result<PeerUrl, String> {
    let mut url = peer_url(text)?;
    if url.address.host().is_none_or(is_wildcard) {
        url.address = address(&format!("localhost:{}", url.address.port()))?;
    }
    Ok(url)
}

/// Parses one `NAME=URL` entry of `--initial-cluster`.
fn named_url(text: &str) -> Result<(String, PeerUrl), String> {
    let (name, url) = text.split_once('=').ok_or(format!("expected NAME=URL, got '{text}'"))?;
    Ok((name.to_owned(), member_url(url)?))
}

/// Returns `true` if the two addresses are equal or resolve to a common socket address.
fn is_same_endpoint(a: &Address, b: &Address) -> bool {
    let resolve = |at: &Address| {
        let found = at.alternatives().into_iter().flat_map(|one| one.to_string().to_socket_addrs());
        found.flatten()
    };
    a.is_same_address(b) || resolve(a).any(|found| resolve(b).any(|other| other == found))
}

/// Merges the URLs of one member into a single address. Returns `None` if `urls` is empty.
fn join_urls(urls: &[PeerUrl]) -> Option<PeerUrl> {
    let address = Address::any_of(urls.iter().map(|url| url.address.clone()))?;
    Some(PeerUrl { address, is_tls: urls.iter().all(|url| url.is_tls) })
}

/// Merges the entries of `--initial-cluster` that have the same name. Entries with an empty name
/// are kept separate, because they are different members that have not started yet.
fn join_by_name(listed: &[(String, PeerUrl)]) -> Vec<(String, PeerUrl)> {
    let mut members: Vec<(String, Vec<PeerUrl>)> = Vec::new();
    for (name, url) in listed {
        match members.iter_mut().find(|(known, _)| known == name && !name.is_empty()) {
            Some((_, urls)) => urls.push(url.clone()),
            None => members.push((name.clone(), vec![url.clone()])),
        }
    }
    members.into_iter().filter_map(|(name, urls)| Some((name, join_urls(&urls)?))).collect()
}

/// Returns this member's URL and the addresses of the initial members.
///
/// The list is empty if this member is not in `--initial-cluster`. That is only allowed if the
/// directory is not new, so that unreadable data is reported instead of an outdated flag.
fn members(
    settings: &Settings,
    name: &str,
    is_new: bool,
) -> Result<(PeerUrl, Vec<Address>), Problem> {
    if is_new && !settings.is_given("initial-cluster") {
        // Discovery is not supported. If these flags were ignored, each server would bootstrap its
        // own single-member cluster.
        let names = ["discovery", "discovery-srv", "discovery-endpoints", "discovery-token"];
        reject_any(
            settings,
            &names,
            "discovery is not supported; list the members in --initial-cluster",
        )?;
    }

    let advertised = settings.list("initial-advertise-peer-urls", member_url)?;
    let mut listed = settings.list("initial-cluster", named_url)?;
    if listed.is_empty() {
        listed.extend(advertised.iter().map(|url| (name.to_owned(), url.clone())));
    }
    // Mixed schemes are allowed when joining, because the existing cluster may be in the middle of
    // a migration from http to https.
    let is_bootstrap = is_new && settings.text("initial-cluster-state") != Some("existing");
    if is_bootstrap
        && listed.iter().any(|(_, url)| url.is_tls)
        && listed.iter().any(|(_, url)| !url.is_tls)
    {
        return Err(invalid("initial-cluster", "cannot mix http and https in a new cluster"));
    }

    let listed = join_by_name(&listed);
    let is_advertised = |url: &PeerUrl| {
        !settings.is_given("initial-advertise-peer-urls")
            || advertised.iter().any(|own| is_same_endpoint(&own.address, &url.address))
    };
    let entry = listed.iter().find(|(other, url)| other == name && is_advertised(url));
    if let Some((_, own)) = entry {
        let cluster = listed.iter().map(|(_, url)| url.address.clone()).collect();
        return Ok((own.clone(), cluster));
    }
    if !is_new && let Some(own) = join_urls(&advertised) {
        return Ok((own, Vec::new()));
    }
    let why = format!("must contain {name}=URL, where URL matches --initial-advertise-peer-urls");
    Err(invalid("initial-cluster", why))
}

/// Translates the peer TLS flags and `--initial-cluster-state`. `is_listed` says whether this
/// server is one of the initial members.
fn peer_args(
    settings: &mut Settings,
    own: &PeerUrl,
    is_listed: bool,
    is_new: bool,
) -> Result<PeerArgs, Problem> {
    let state = settings.parse("initial-cluster-state", cluster_state)?;
    let cluster_state = if is_listed { state } else { Some(StateFlag::Existing) };
    // While a cluster migrates to https, an existing member may already have certificates but still
    // use an http URL.
    let files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
    let moves_to_tls = !own.is_tls && !is_new && files.iter().all(|name| settings.is_given(name));
    if !checks_peers(settings, own.is_tls || moves_to_tls)? {
        return Ok(PeerArgs { peer_plaintext: true, cluster_state, ..PeerArgs::default() });
    }

    let path = |name| settings.text(name).map(PathBuf::from);
    let for_dials = match (path("peer-client-cert-file"), path("peer-client-key-file")) {
        (None, None) => None,
        (Some(cert), Some(key)) => Some((cert, key)),
        _ => {
            return Err(invalid(
                "peer-client-cert-file",
                "must be used together with --peer-client-key-file",
            ));
        }
    };
    let peer_allowed_name = settings.names("peer-cert-allowed-cn")?;
    if !peer_allowed_name.is_empty() {
        reject_any(
            settings,
            &["peer-cert-allowed-hostname"],
            "cannot be used with --peer-cert-allowed-cn",
        )?;
    }
    Ok(PeerArgs {
        peer_cert: path("peer-cert-file"),
        peer_key: path("peer-key-file"),
        peer_ca: path("peer-trusted-ca-file"),
        peer_allowed_name,
        peer_allowed_host: settings.names("peer-cert-allowed-hostname")?,
        for_dials,
        peer_crl: path("peer-crl-file"),
        from_any_address: settings.is_on("peer-skip-client-san-verification"),
        peer_plaintext: false,
        is_peer_cert_optional: moves_to_tls,
        cluster_state,
    })
}

/// Returns `true` if peers must present a certificate.
///
/// If they need not, anyone who can reach the peer port can act as a member, as in etcd. In that
/// case, each peer TLS flag is dropped with a warning.
fn checks_peers(settings: &mut Settings, is_tls: bool) -> Result<bool, Problem> {
    const CHECKS: [&str; 3] =
        ["peer-client-cert-auth", "peer-cert-allowed-cn", "peer-cert-allowed-hostname"];
    const FILES: [&str; 6] = [
        "peer-cert-file",
        "peer-key-file",
        "peer-trusted-ca-file",
        "peer-client-cert-file",
        "peer-client-key-file",
        "peer-crl-file",
    ];
    let has_cert = settings.is_given("peer-cert-file");
    let why = if !is_tls {
        settings.ignore_any(&["peer-auto-tls"], "the peer URL does not use https");
        "the peer URL does not use https"
    } else if settings.is_on("peer-auto-tls") && !has_cert {
        "--peer-auto-tls does not verify certificates"
    } else if !has_cert || !settings.is_given("peer-key-file") {
        return Err(invalid(
            "peer-cert-file",
            "required for an https peer URL, along with --peer-key-file",
        ));
    } else if settings.is_given("peer-trusted-ca-file") {
        return Ok(true);
    } else {
        // Without a CA file, etcd would accept a certificate from any public CA. We do not support
        // that, so fail if the operator asked for certificate checks.
        reject_any(settings, &CHECKS, "requires --peer-trusted-ca-file")?;
        "--peer-trusted-ca-file is not set"
    };
    let why = format!("{why}, so anyone can act as a member");
    settings.ignore_any(&[&FILES[..], &CHECKS].concat(), &why);
    Ok(false)
}
