//! What etcd's flags say about the members: their addresses, and how they recognise each other.

use std::net::ToSocketAddrs;
use std::path::{Path, PathBuf};

use raftwright::ClusterState;
use raftwright_log::is_data_dir;
use raftwright_migrate::etcd::import::{etcd_member_address, has_etcd_data};
use raftwright_protocol::Address;
use raftwright_service::host::is_wildcard;

use super::settings::{Settings, invalid};
use super::translate::{listen_url, owned, refuse_any};
use crate::commands::server::peers::{PeerArgs, cluster_state};
use crate::errors::Problem;
use crate::offline::open::member_address;
use crate::route::Route;
use crate::values::address;

const NO_UNIX_SOCKETS: &str = "only a cluster of one can have unix sockets; use http or https";

/// The part of a server's configuration that is about members.
pub(super) struct Peers {
    /// Address that the other members dial.
    pub(super) own: Address,
    /// Addresses of the initial members, if this server is one of them.
    pub(super) cluster: Option<Vec<Address>>,
    pub(super) is_address_unconfirmed: bool,
    /// Address at which to listen, unless it is `own`.
    pub(super) bind: Option<Address>,
    pub(super) args: PeerArgs,
    /// Lets hints name the peer URLs with their scheme.
    pub(super) route: Route,
}

/// The URLs of a member. `is_tls` holds if all of them have `https`.
#[derive(Clone)]
struct PeerUrl {
    address: Address,
    is_tls: bool,
}

/// This server as a member.
struct OwnMember {
    own: PeerUrl,
    /// Addresses of the initial members, if this server is one of them.
    cluster: Option<Vec<Address>>,
    is_address_unconfirmed: bool,
}

/// Reads the flags about members, for the server with this name and data directory.
pub(super) fn peers(settings: &mut Settings, name: &str, dir: &Path) -> Result<Peers, Problem> {
    let is_new = !is_data_dir(dir) && !has_etcd_data(dir);
    let advertised = settings.list("initial-advertise-peer-urls", listen_url)?;
    if !advertised.is_empty() && advertised.iter().all(|url| url.address.tcp().is_none()) {
        return without_network(settings, name, is_new);
    }
    let OwnMember { own, cluster, is_address_unconfirmed } =
        own_member(settings, name, is_new, stored_address(settings, dir))?;
    let route = Route::of_etcd_flags(if own.is_tls { "https" } else { "http" });
    let bind = peer_bind(settings, &own)?;
    let args = peer_args(settings, &own, cluster.is_some(), is_new)?;
    Ok(Peers { own: own.address, cluster, is_address_unconfirmed, bind, args, route })
}

/// Handles a peer URL with a unix socket, which tools give a temporary server that is to have no peers. The server gets
/// a free port of this machine instead, at which only its own user and root get in.
fn without_network(settings: &Settings, name: &str, is_new: bool) -> Result<Peers, Problem> {
    let listed = settings.list("initial-cluster", owned)?;
    if !listed.iter().all(|member| member.split_once('=').is_some_and(|(own, _)| own == name)) {
        return Err(invalid("initial-cluster", NO_UNIX_SOCKETS));
    }
    let own = member_url("http://localhost:0").map_err(|why| invalid("listen-peer-urls", why))?;
    Ok(Peers {
        own: own.address,
        cluster: None,
        is_address_unconfirmed: !is_new,
        bind: None,
        args: PeerArgs { cluster_state: Some(ClusterState::New), ..PeerArgs::default() },
        route: Route::default(),
    })
}

fn peer_url(text: &str) -> Result<PeerUrl, String> {
    let url = listen_url(text)?;
    let tcp = url.address.tcp().ok_or(NO_UNIX_SOCKETS)?;
    Ok(PeerUrl { address: tcp.clone(), is_tls: url.needs_tls })
}

/// Parses a URL that members dial. To dial a wildcard means to dial this machine.
fn member_url(text: &str) -> Result<PeerUrl, String> {
    let mut url = peer_url(text)?;
    if url.address.host().is_none_or(is_wildcard) {
        url.address = address(&format!("localhost:{}", url.address.port()))?;
    }
    Ok(url)
}

fn named_url(text: &str) -> Result<(String, PeerUrl), String> {
    let (name, url) = text.split_once('=').ok_or(format!("'{text}' is not NAME=URL"))?;
    Ok((name.to_owned(), member_url(url)?))
}

fn is_same_place(a: &Address, b: &Address) -> bool {
    let resolve = |at: &Address| {
        let found = at.alternatives().into_iter().flat_map(|one| one.to_string().to_socket_addrs());
        found.flatten()
    };
    a.is_same_address(b) || resolve(a).any(|found| resolve(b).any(|other| other == found))
}

/// Joins the URLs of one member; `None` if there is none.
fn join_urls(urls: &[PeerUrl]) -> Option<PeerUrl> {
    let address = Address::any_of(urls.iter().map(|url| url.address.clone()))?;
    Some(PeerUrl { address, is_tls: urls.iter().all(|url| url.is_tls) })
}

/// Joins the URLs that have the same name. Members that have not started yet have no name, and stay apart.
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

/// Returns the address of the member in a data directory. etcd's takes long to read, so a flag has precedence there.
fn stored_address(settings: &Settings, dir: &Path) -> Option<Address> {
    let wal_dir = settings.text("wal-dir").map(Path::new);
    match settings.is_given("initial-advertise-peer-urls") {
        true => member_address(dir),
        false => member_address(dir).or_else(|| etcd_member_address(dir, wal_dir)),
    }
}

/// Decides what this server is as a member. `stored` is the address of the member in its data directory. As in etcd,
/// such a member needs no `--initial-*` flags, and the URLs at which it listens decide who gets in.
fn own_member(
    settings: &Settings,
    name: &str,
    is_new: bool,
    stored: Option<Address>,
) -> Result<OwnMember, Problem> {
    let (mut own, mut cluster) = members(settings, name, is_new)?;
    if settings.is_given("listen-peer-urls") {
        let urls = settings.list("listen-peer-urls", peer_url)?;
        if is_new && urls.iter().any(|url| url.is_tls != own.is_tls) {
            let why = "it needs the scheme of the advertised peer URL";
            return Err(invalid("listen-peer-urls", why));
        }
        own.is_tls = urls.first().map_or(own.is_tls, |url| url.is_tls);
        if urls.iter().any(|url| url.is_tls != own.is_tls) {
            let why = "all need http, or all need https: an http URL would open the others, too";
            return Err(invalid("listen-peer-urls", why));
        }
    }
    let other = stored.filter(|stored| !stored.is_same_address(&own.address));
    let is_address_unconfirmed = other.is_some();
    if let Some(stored) = other.filter(|_| !settings.is_given("initial-advertise-peer-urls")) {
        own.address = stored;
        cluster = None;
    }
    Ok(OwnMember { own, cluster, is_address_unconfirmed })
}

/// Returns the URL of this member, and the addresses of the initial members if it is one of them. As in etcd, it need
/// not be once it has data.
fn members(
    settings: &Settings,
    name: &str,
    is_new: bool,
) -> Result<(PeerUrl, Option<Vec<Address>>), Problem> {
    if is_new && !settings.is_given("initial-cluster") {
        // Each server would found a cluster of its own.
        let names = ["discovery", "discovery-srv", "discovery-endpoints", "discovery-token"];
        refuse_any(
            settings,
            &names,
            "there is no discovery; list the members in --initial-cluster",
        )?;
    }
    let advertised = settings.list("initial-advertise-peer-urls", member_url)?;
    let mut listed = settings.list("initial-cluster", named_url)?;
    if listed.is_empty() {
        listed.extend(advertised.iter().map(|url| (name.to_owned(), url.clone())));
    }
    // The others may be on their way from http to https when a member joins them.
    let founds = is_new && settings.text("initial-cluster-state") != Some("existing");
    if founds
        && listed.iter().any(|(_, url)| url.is_tls)
        && listed.iter().any(|(_, url)| !url.is_tls)
    {
        return Err(invalid("initial-cluster", "all members need http, or all need https"));
    }
    let listed = join_by_name(&listed);
    let is_advertised = |url: &PeerUrl| {
        !settings.is_given("initial-advertise-peer-urls")
            || advertised.iter().any(|own| is_same_place(&own.address, &url.address))
    };
    let entry = listed.iter().find(|(other, url)| other == name && is_advertised(url));
    let own = entry.map(|(_, url)| url.clone()).or(join_urls(&advertised).filter(|_| !is_new));
    let missing = format!("it needs {name}=URL, with the URL of --initial-advertise-peer-urls");
    let own = own.ok_or_else(|| invalid("initial-cluster", missing))?;
    Ok((own, entry.map(|_| listed.iter().map(|(_, url)| url.address.clone()).collect())))
}

/// Returns the address at which to listen for members, unless it is the one that they dial.
fn peer_bind(settings: &Settings, own: &PeerUrl) -> Result<Option<Address>, Problem> {
    let urls = settings.list("listen-peer-urls", peer_url)?;
    Ok(join_urls(&urls).map(|urls| urls.address).filter(|at| *at != own.address))
}

fn peer_args(
    settings: &mut Settings,
    own: &PeerUrl,
    is_listed: bool,
    is_new: bool,
) -> Result<PeerArgs, Problem> {
    let state = settings.parse("initial-cluster-state", cluster_state)?;
    let cluster_state = if is_listed { state } else { Some(ClusterState::Existing) };
    // A member with data and certificates may keep an http URL, while its cluster moves to https.
    let files = ["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"];
    let moves_to_tls = !own.is_tls && !is_new && files.iter().all(|name| settings.is_given(name));
    if !checks_peers(settings, own.is_tls || moves_to_tls)? {
        return Ok(PeerArgs { peer_plaintext: true, cluster_state, ..PeerArgs::default() });
    }
    let path = |name| settings.text(name).map(PathBuf::from);
    let for_dials = match (path("peer-client-cert-file"), path("peer-client-key-file")) {
        (None, None) => None,
        (Some(cert), Some(key)) => Some((cert, key)),
        _ => return Err(invalid("peer-client-cert-file", "give it and --peer-client-key-file")),
    };
    let peer_allowed_name = settings.list("peer-cert-allowed-cn", owned)?;
    if !peer_allowed_name.is_empty() {
        refuse_any(settings, &["peer-cert-allowed-hostname"], "give it or --peer-cert-allowed-cn")?;
    }
    Ok(PeerArgs {
        peer_cert: path("peer-cert-file"),
        peer_key: path("peer-key-file"),
        peer_ca: path("peer-trusted-ca-file"),
        peer_allowed_name,
        peer_allowed_host: settings.list("peer-cert-allowed-hostname", owned)?,
        for_dials,
        peer_crl: path("peer-crl-file"),
        from_any_address: settings.is_on("peer-skip-client-san-verification"),
        peer_plaintext: false,
        is_peer_cert_optional: moves_to_tls,
        cluster_state,
    })
}

/// Returns `true` if members need certificates. If not, everybody can act as a member, in etcd too.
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
        settings.ignore_any(&["peer-auto-tls"], "the peer URL has no https");
        "the peer URL has no https"
    } else if settings.is_on("peer-auto-tls") && !has_cert {
        "--peer-auto-tls checks no certificates"
    } else if !has_cert || !settings.is_given("peer-key-file") {
        return Err(invalid("peer-cert-file", "an https peer URL needs it and --peer-key-file"));
    } else if settings.is_given("peer-trusted-ca-file") {
        return Ok(true);
    } else {
        // etcd would accept the certificates of all public CAs.
        refuse_any(settings, &CHECKS, "it needs the issuers of members in --peer-trusted-ca-file")?;
        "there is no --peer-trusted-ca-file"
    };
    let why = format!("{why}, so everybody can act as a member");
    settings.ignore_any(&[&FILES[..], &CHECKS].concat(), &why);
    Ok(false)
}
