//! [`Builder`], which configures a node, validates the configuration and starts the node.
//!
//! This file also maps the errors that can occur at startup to a [`FailureClass`].

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftwright_log::{
    DataDir, Disk, ForceMark, LockHolder, NodeState, OpenError, RealDisk, SnapshotError,
    is_data_dir, is_full, is_state_machine_name, layout,
};
use raftwright_protocol::format::newest_format;
use raftwright_protocol::status::{MEMBER_DATA_BYTES_MAX, member_data_bytes};
use raftwright_protocol::wire::FRAME_BYTES_MAX;
use raftwright_protocol::{Address, MemberData};
use raftwright_replica::notice::Notice;
use raftwright_replica::replica::{ClientLimits, Limits, SnapshotLimits, Unusable};
use raftwright_replica::server::{ClusterState, Pass, Settings};
use raftwright_replica::state_machine::FeedFile;
use raftwright_replica::storage::database::{self, LoadError};
use raftwright_replica::{
    DiskStateMachine, DynStateMachine, Hosted, Persistence, State, StateMachine, StateView,
};

use crate::budget::Budget;
use crate::clients::admin::timeout_ms;
use crate::handle::SharedHandle;
use crate::health::Checks;
use crate::join::prepare_secret;
use crate::log_context::LogContext;
use crate::net::handshake_threads::HandshakeThreads;
use crate::observe::Observed;
use crate::release::release_of;
use crate::runtime::context::NodeContext;
use crate::runtime::listen::ListenAddress;
use crate::runtime::{node_threads, runs, stopping};
use crate::security::certificates::ServerCertificates;
use crate::security::local_secret;
use crate::security::local_users::LocalUsers;
use crate::security::policy::{PeerTrust, Security};
use crate::security::secret::Secret;
use crate::security::tls::TlsKey;
use crate::workers::output::Lines;
use crate::workers::readers::Readers;
use crate::{Failure, FailureClass, JoinToken, Node, notice};

/// Default election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Default interval between two comparisons of a state in memory.
const VERIFY_INTERVAL: Duration = Duration::from_hours(1);

/// The configuration of a node that has not been started yet. Create one with [`node`].
///
/// At a minimum, set the node's address with [`Self::listen`], and then call [`Self::start`]. To
/// bootstrap a new cluster, also call [`Self::cluster`]. To join an existing one, use
/// [`Self::join`] or [`Admin::add_member`](crate::Admin::add_member).
#[derive(derive_more::Debug)]
#[debug("Builder {{ dir: {dir:?}, .. }}")]
pub struct Builder {
    pub(crate) dir: PathBuf,
    listen: Option<Address>,
    pub(crate) bind: Option<Address>,
    pub(crate) cluster: Vec<Address>,
    pub(crate) cluster_state: Option<ClusterState>,
    election_timeout: Duration,
    snapshots: SnapshotLimits,
    pub(crate) security: Security,
    verify_interval: Option<Duration>,
    key_table_bytes_max: u32,
    join: Option<JoinToken>,
    member_data: MemberData,
    pub(crate) lines: Lines,
    pub(crate) budget: Option<Arc<Budget>>,
    /// Returns `true` if startup should stop waiting for the server that issued the join token.
    pub(crate) is_cancelled: Box<dyn Fn() -> bool + Send>,
    feed_bytes: usize,
    pub(crate) bump: Option<u64>,
    /// Whether the server has `--force-new-cluster`. `None` for an application, which has no such flag.
    pub(crate) has_force_flag: Option<bool>,
    /// Set if a restored cluster replaces the old one. Holds further clusters to replace.
    pub(crate) replaces: Option<Vec<u128>>,
    pub(crate) exits_if_left_out: bool,
    #[cfg(feature = "backup")]
    pub(crate) backup: Option<crate::backup::BackupTarget>,
    #[cfg(feature = "backup")]
    pub(crate) if_backup_exists: crate::backup::IfBackupExists,
    #[cfg(feature = "backup")]
    pub(crate) restore_advice: crate::internal::RestoreAdvice,
    #[cfg(feature = "backup")]
    pub(crate) turns_backup_off: bool,
}

/// Returns a builder for a node that stores its data in `dir`.
///
/// Any writable directory works. The node keeps its files in the subdirectory `member/`, and does
/// not touch anything else, except that a [restore](Builder::restore) marks the directory while it runs.
pub fn node(dir: impl Into<PathBuf>) -> Builder {
    Builder {
        dir: dir.into(),
        listen: None,
        bind: None,
        cluster: Vec::new(),
        cluster_state: None,
        election_timeout: ELECTION_TIMEOUT,
        snapshots: SnapshotLimits::default(),
        verify_interval: None,
        key_table_bytes_max: Limits::default().key_table_bytes_max,
        security: Security { demands_secret: true, ..Security::default() },
        join: None,
        member_data: MemberData::new(),
        lines: Box::new(|_| Ok(())),
        budget: None,
        is_cancelled: Box::new(|| false),
        feed_bytes: 16 * 1024 * 1024,
        bump: None,
        has_force_flag: None,
        replaces: None,
        exits_if_left_out: false,
        #[cfg(feature = "backup")]
        backup: None,
        #[cfg(feature = "backup")]
        if_backup_exists: crate::backup::IfBackupExists::Wait,
        #[cfg(feature = "backup")]
        restore_advice: Arc::new(|_, _| "stop this node, and use Builder::restore".into()),
        #[cfg(feature = "backup")]
        turns_backup_off: false,
    }
}

impl Builder {
    /// Sets the address that other members use to connect to this node. This setting is required.
    ///
    /// The node also listens on this address, unless you call [`Self::bind`].
    #[must_use]
    pub fn listen(mut self, address: Address) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the local address to listen on, if it differs from the address that other members
    /// connect to. Use this behind NAT or in a container.
    #[must_use]
    pub fn bind(mut self, address: Address) -> Self {
        self.bind = Some(address);
        self
    }

    /// Sets the initial members of a new cluster, including this node.
    ///
    /// If no initial members are set, the node waits to be added to an existing cluster. The
    /// setting is ignored once the data directory contains state.
    ///
    /// If this node is the only initial member and is reachable from other machines, it does not
    /// create the cluster until you call [`Admin::init`](crate::Admin::init). Without this
    /// safeguard, a node that lost its data directory would bootstrap a second cluster.
    #[must_use]
    pub fn cluster(mut self, initial_members: impl IntoIterator<Item = Address>) -> Self {
        self.cluster = initial_members.into_iter().collect();
        self
    }

    /// Sets how this node authenticates the other members. All members must use the same method.
    #[must_use]
    pub fn peers(mut self, peers: PeerTrust) -> Self {
        self.security.peers = peers;
        self
    }

    /// Sets the election timeout. The default is 1 s, and the minimum is 50 ms.
    ///
    /// The heartbeat interval is a tenth of the election timeout. All members should use the same
    /// value.
    #[must_use]
    pub const fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// Sets when snapshots are taken, how much of the log before a snapshot is kept, and how fast
    /// snapshots are sent to other members.
    #[must_use]
    pub const fn snapshots(mut self, limits: SnapshotLimits) -> Self {
        self.snapshots = limits;
        self
    }

    /// Makes this node run [`Admin::verify`](crate::Admin::verify) at the given interval while it
    /// is the leader, and has it compared after it has started with another release. Zero disables both.
    ///
    /// The default is an hour for a [`State`], and zero for a database, because only you can tell that equal
    /// databases have the same [hash](crate::Snapshot::hash). Responses are always compared.
    #[must_use]
    pub const fn verify_interval(mut self, interval: Duration) -> Self {
        self.verify_interval = Some(interval);
        self
    }

    /// Sets the size at which the table of [idempotency keys](crate::Node::write_idempotent) is full.
    /// It must be a power of two, and the default is 64 MiB.
    ///
    /// The setting of the current leader applies, so you can change it one member at a time. Every
    /// member keeps the whole table in memory and in its snapshots.
    #[must_use]
    pub const fn idempotency_table_bytes(mut self, bytes: u32) -> Self {
        self.key_table_bytes_max = bytes;
        self
    }

    /// Sets the cluster secret, which all nodes and clients of the cluster share. A node that is
    /// reachable from other machines needs a secret.
    #[must_use]
    pub fn secret(mut self, secret: Secret) -> Self {
        self.security.secret = secret;
        self
    }

    /// Reads the [cluster secret](Self::secret) from a file, which must be outside the data
    /// directory.
    ///
    /// If the file does not exist, a new node creates it when it joins with [`Self::join`] or is
    /// the only initial member. The created file is readable only by the user that runs the
    /// process.
    ///
    /// When the file changes, the node reloads it within a second. If a secret was removed from the
    /// file, all clients have to reconnect.
    ///
    /// To rotate the secret without downtime, complete each of these steps on all members before
    /// you begin the next:
    ///
    /// 1. Write the old secret followed by the new secret.
    /// 2. Write the new secret followed by the old secret.
    /// 3. Write only the new secret.
    #[must_use]
    pub fn secret_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.security.secret_file = Some(file.into());
        self
    }

    /// Joins an existing cluster with a token from [`Node::create_join_token`].
    ///
    /// At startup, the node exchanges the token for the cluster secret and stores the secret in
    /// [`Self::secret_file`]. [`Self::start`] blocks until the member that issued the token
    /// responds. The running node then asks to be added to the cluster, and retries until it is a
    /// member. A node with a join token never creates a cluster.
    ///
    /// You can leave the token in the configuration. If the data directory already contains a
    /// member's data, the node ignores the token and logs a message. A node that was removed from
    /// the cluster does not add itself again, and a member that has lost its data waits for
    /// [`Admin::replace_member`](crate::Admin::replace_member).
    #[must_use]
    pub fn join(mut self, token: JoinToken) -> Self {
        self.join = Some(token);
        self
    }

    /// Sets which other operating system users on this machine may connect over loopback. Root and
    /// the user that runs this process may also connect, unless the setting is `none`.
    #[must_use]
    pub fn local_users(mut self, users: LocalUsers) -> Self {
        self.security.local_users = users;
        self
    }

    /// Lets clients authenticate with certificates issued by your organization.
    #[must_use]
    pub fn certificates(mut self, certificates: Arc<ServerCertificates>) -> Self {
        self.security.certificates = Some(certificates);
        self
    }

    /// Turns off encryption and authentication. Anyone who can reach the node can then read and
    /// change all data.
    #[must_use]
    pub const fn insecure(mut self, insecure: bool) -> Self {
        self.security.insecure = insecure;
        self
    }

    /// Sets how many bytes of recent commands and responses this node keeps in memory for
    /// [`Node::feed`]. The default is 16 MiB, in which each command counts 160 bytes more than its size.
    ///
    /// A graceful shutdown writes them to the data directory. With zero, the node keeps and writes none.
    #[must_use]
    pub const fn feed_bytes(mut self, bytes: usize) -> Self {
        self.feed_bytes = bytes;
        self
    }

    /// Publishes a name-value pair about this member, such as the address at which the application
    /// serves HTTP.
    ///
    /// All names and values together are limited to 2,048 bytes. Every client can read them,
    /// through [`Node::membership`] or the member list in [`Admin::status`](crate::Admin::status).
    ///
    /// Another member receives the data when it connects with this node, and keeps the data in
    /// memory until that member stops. If one of the names is `name`, the leader also writes this
    /// member's data to the log, so that the data stays available while the member is down.
    #[must_use]
    pub fn member_data(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.member_data.insert(name.into(), value.into());
        self
    }

    /// Opens the data directory, listens on the node's address, and starts the node.
    ///
    /// Name the type of the state, as in `start::<Counter>()`.
    ///
    /// If the host name of the listen address does not resolve yet, the node waits until it does.
    /// The node logs to the `tracing` subscriber of the calling thread, inside that thread's current
    /// span. The span stays open until the node has stopped.
    ///
    /// # Errors
    /// Fails if the configuration is invalid, or if the secret, the data directory or the address
    /// cannot be used. [`Failure::class`] identifies the cause. Nothing was changed, except that a
    /// new data directory and the secret file may have been created.
    pub fn start<S: State>(self) -> Result<Node<S>, Failure> {
        let machine = Hosted::new(S::default).with_feed(self.feed_bytes);
        self.start_hosted(machine)
    }

    /// Like [`Self::start`], for a state machine that keeps its state in a database.
    ///
    /// The database must be stored outside the `member/` subdirectory of the data directory. The
    /// database and `member/` belong together, so always keep both or delete both. `machine` is
    /// dropped when the node stops.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::start`], and [`FailureClass::OtherDatabase`] if the data
    /// directory is new but the database is not. If the database is inconsistent with the log, the
    /// node starts and then stops, and [`Node::ended`] returns a failure of that class.
    pub fn start_on_disk<M: DiskStateMachine>(self, machine: M) -> Result<Node<M>, Failure> {
        let machine = Hosted::on_disk(machine).with_feed(self.feed_bytes);
        self.start_hosted(machine)
    }

    pub(crate) fn start_hosted<M: StateMachine>(
        self,
        machine: Hosted<M>,
    ) -> Result<Node<M>, Failure> {
        check_state_machine_name(M::NAME)?;
        let machine_type = machine.machine_type();
        let address = self.checked_address()?;
        // Check the format first, because obtaining the secret may create a file or use up a join
        // token.
        layout::reject_unknown_format(&self.dir)?;
        self.obtain_secret(&address)?;
        let (mut dir, key) = self.lock_data_dir(&address, M::NAME, machine_type.persistence())?;
        database::attach(&mut dir, &machine)?;
        let listen_address = ListenAddress::open(&address, self.bind.clone())?;
        self.report_settings(&address, dir.identity(), M::VERSION);

        let has_key = cfg!(feature = "tls") && dir.private_key().is_ok_and(|it| it.is_some());
        let settings = self.server_settings::<M>(&address, has_key.then(|| key.incarnation()));
        let budget = self.budget.clone().unwrap_or_else(|| Budget::of_process(None));
        let limits = self.limits::<M>(&budget, machine_type.persistence());
        let observed = Observed::new(&self.dir, self.election_timeout);
        #[cfg(feature = "backup")]
        let first_start = self.first_start_settings(dir.identity());
        // Members need each other's permission anyway, unless they have other credentials.
        let local_servers = Some(self.security.local_users.clone())
            .filter(|users| !users.is_nobody() && matches!(self.security.peers, PeerTrust::Secret));
        let security = Arc::new(Security { key: Some(key), local_servers, ..self.security });
        let handshakes = HandshakeThreads::start(Arc::clone(&security))
            .map_err(Failure::cannot("start a thread"))?;
        let feed = FeedFile::new(machine.view());
        #[cfg_attr(not(feature = "backup"), expect(unused_mut))]
        let mut context = NodeContext::new(
            settings,
            handshakes,
            Arc::clone(&observed),
            Arc::clone(&budget),
            feed,
        );
        #[cfg(feature = "backup")]
        {
            use crate::workers::backup::NodeBackup;
            context.backup = self.backup.map(|to| NodeBackup::new(to, Arc::clone(&observed)));
            context.first_start_settings = first_start;
        }
        let events = context.outside_sender.clone();
        let runtime = context.handshakes.runtime().clone();

        // The application receives its handle before the state is loaded. Hide the state until
        // then, so that a read cannot observe an empty state machine.
        if matches!(dir.identity(), NodeState::Member(_)) {
            machine_type.hide();
        }
        let state = machine.view();
        let database = (machine_type.persistence() == Persistence::Database).then(|| state.clone());

        let jobs = Arc::clone(&context.jobs);
        // This must match the heartbeat interval in `runs::create_member`.
        let heartbeat = self.election_timeout / 10;
        let run = runs::run(context, dir, Box::new(machine), self.lines, limits, listen_address);
        let log_context = Arc::new(LogContext::current());
        let readers = Readers::new(log_context.downgrade());
        let end = node_threads::start(jobs, heartbeat, close_after(run, database, log_context))
            .map_err(Failure::cannot("start a thread"))?;

        let shared = SharedHandle {
            events,
            end,
            security,
            address,
            observed,
            budget,
            checks: Checks::default(),
            runtime,
            last_client: 1.into(),
            readers,
        };
        let node = Node::new(shared, state);
        if let Some(token) = self.join {
            node.join_cluster(token);
        }
        Ok(node)
    }

    /// Locks and opens the data directory, and returns it together with the node's private key.
    fn lock_data_dir(
        &self,
        address: &Address,
        state_machine: &'static str,
        persistence: Persistence,
    ) -> Result<(DataDir, TlsKey), Failure> {
        // A node in this process that is still shutting down holds the lock until it has stopped.
        stopping::wait_for(&self.dir);
        let holder = LockHolder { pid: std::process::id(), address: address.to_string() };
        layout::settle(&self.dir)?;
        reject_unfinished_restore(&self.dir)?;
        let files = layout::member_dir(&self.dir);
        let unusable = |error: std::io::Error| Failure::of_directory("use", &self.dir, error);
        let disk =
            Arc::new(RealDisk::open(&files).and_then(RealDisk::keeping_owner).map_err(unusable)?);
        let (mut dir, key) = open_data_dir(Arc::clone(&disk), holder, state_machine)?;
        if let Some(has_flag) = self.has_force_flag {
            match dir.set_force_mark(has_flag.then_some(ForceMark::Used)) {
                // A member must be able to start on a full disk. The old mark only disables the flag.
                Err(error) if !has_flag && is_full(&error) => {}
                recorded => recorded.map_err(unusable)?,
            }
        }
        disk.expect_present_files().map_err(unusable)?;
        // The guard file stops etcd from creating an empty store here after a rollback to etcd. Only
        // the built-in store replaces etcd, and only that keeps its state in files.
        if files != self.dir && persistence == Persistence::Files {
            match layout::write_guard(&**dir.disk()) {
                // A member must be able to start on a full disk. The next startup tries again.
                Err(OpenError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {}
                written => written?,
            }
        }
        Ok((dir, key))
    }

    fn server_settings<M: StateMachine>(&self, address: &Address, key: Option<u128>) -> Settings {
        let is_open =
            self.security.peers.admits_everybody() && !self.security.members_need_secret();
        // A node with a join token never creates a cluster.
        let cluster_state =
            if self.join.is_some() { Some(ClusterState::Existing) } else { self.cluster_state };
        Settings {
            address: address.clone(),
            bind: self.bind.clone(),
            cluster: self.cluster.clone(),
            cluster_state,
            exits_if_left_out: self.exits_if_left_out,
            election_timeout: u64::try_from(self.election_timeout.as_millis()).unwrap_or(u64::MAX),
            member_data: self.member_data.clone(),
            key,
            pass: (key.is_some() && is_open).then(|| Pass(rand::random())),
            #[cfg(feature = "backup")]
            backup: self.local_backup(),
            #[cfg(not(feature = "backup"))]
            backup: raftwright_protocol::backup::LocalBackup::Unset,
            state_machine: M::NAME,
            newest_format: newest_format(M::VERSION),
        }
    }

    fn limits<M: StateMachine>(&self, budget: &Budget, persistence: Persistence) -> Limits {
        // The limit must leave room for at least one response of the maximum size.
        let unread_bytes_max = (budget.bytes_max() / 8).max(FRAME_BYTES_MAX);
        let defaults = Limits::default();
        // The log buffer holds up to three times this much.
        let uncommitted_bytes_max = (budget.bytes_max() as u64 / 8)
            .clamp(defaults.command_bytes_max, defaults.uncommitted_bytes_max);
        let usual_interval = (persistence == Persistence::Snapshot).then_some(VERIFY_INTERVAL);
        Limits {
            uncommitted_bytes_max,
            clients: ClientLimits { unread_bytes_max, ..ClientLimits::default() },
            snapshots: self.snapshots,
            key_table_bytes_max: self.key_table_bytes_max,
            verify_interval: self
                .verify_interval
                .or(usual_interval)
                .map(timeout_ms)
                .filter(|ms| *ms > 0),
            release: if M::COMPARES_RESPONSES { release_of::<M>() } else { 0 },
            bump_after_loss: self.bump.unwrap_or(defaults.bump_after_loss),
            ..defaults
        }
    }

    /// Logs the versions, the data directory, and any settings that are insecure or have no effect.
    fn report_settings(&self, address: &Address, identity: &NodeState, commands_version: u32) {
        let library = env!("CARGO_PKG_VERSION");
        let versions = format!("raftwright {library} with commands version {commands_version}");
        notice::emit(&Notice::Fact(versions));
        notice::emit(&Notice::Fact(format!("data in {}", self.dir.display())));
        // The mode only selects a warning, and the directory has already been opened.
        if self.dir.metadata().is_ok_and(|dir| dir.permissions().mode() & 0o1002 == 0o002) {
            let dir = self.dir.display();
            let what = format!(
                "{dir} is world-writable, so every user may replace the data in it; to prevent \
                 that, run: chmod o-w '{dir}'"
            );
            notice::emit(&Notice::Warning(what));
        }
        if self.join.is_some() && !matches!(identity, NodeState::New { .. }) {
            let what = "the join token is ignored, because the data directory already contains a \
                        member's data; to join again, start with an empty data directory";
            notice::emit(&Notice::Fact(what.into()));
        }
        if self.security.insecure {
            let what = "insecure: anyone who can reach this server can read and change all data";
            notice::emit(&Notice::Warning(what.into()));
        }
        if self.security.peers.admits_everybody() && !self.security.members_need_secret() {
            let what = format!(
                "insecure: anyone who can reach {address} can act as a member while this server \
                 is joining its cluster, or until an upgrade from 0.7.0 is finished"
            );
            notice::emit(&Notice::Warning(what));
        }
    }

    pub(crate) fn own_address(&self) -> Result<&Address, Failure> {
        self.listen
            .as_ref()
            .ok_or_else(|| Failure::usage("no listen address is set; call Builder::listen"))
    }

    /// Validates the configuration, and returns the node's own address.
    pub(crate) fn checked_address(&self) -> Result<Address, Failure> {
        let address = self.own_address()?.clone();
        let data_bytes = member_data_bytes(&self.member_data);
        if data_bytes > MEMBER_DATA_BYTES_MAX {
            return Err(Failure::usage(format!(
                "the member data is {data_bytes} bytes, above the limit of \
                 {MEMBER_DATA_BYTES_MAX} bytes"
            )));
        }
        if !self.key_table_bytes_max.is_power_of_two() {
            return Err(Failure::usage("Builder::idempotency_table_bytes needs a power of two"));
        }
        if self.election_timeout < Duration::from_millis(50) {
            return Err(Failure::usage(format!(
                "an election timeout of {} ms is too short: it has to be at least 50 ms",
                self.election_timeout.as_millis()
            )));
        }
        Ok(address)
    }

    /// Reads, creates or fetches the cluster secret, and fails if the node needs a secret but has
    /// none.
    ///
    /// This may use up a join token, so the caller validates the other settings first.
    fn obtain_secret(&self, address: &Address) -> Result<(), Failure> {
        let bind_address = self.bind.as_ref().unwrap_or(address);
        #[cfg(not(feature = "tls"))]
        self.security.check_without_tls(bind_address, self.join.is_some())?;

        let is_alone = matches!(&self.cluster[..], [only] if only.is_same_address(address))
            && self.cluster_state != Some(ClusterState::Existing);
        let is_new = !is_data_dir(&self.dir);
        prepare_secret(&self.security, self.join.as_ref(), is_new, is_alone, &self.is_cancelled)?;

        let lacks_secret =
            matches!(self.security.peers, PeerTrust::Secret) && self.security.secret.is_empty();
        if !bind_address.is_loopback() && !self.security.insecure && lacks_secret {
            return Err(Failure::new(
                FailureClass::Exposed,
                format!("{bind_address} can be reached from other machines, and no secret is set"),
            ));
        }
        if self.security.local_users.is_nobody() && lacks_secret {
            let what = "all local users need the secret to connect, but no secret is set";
            return Err(Failure::new(FailureClass::Exposed, what));
        }
        self.prepare_local_secret()
    }

    /// Creates the local secret file, which authenticates local clients on systems that cannot
    /// identify the user behind a loopback connection.
    ///
    /// If the file cannot be prepared, the node starts only if clients have another way to connect.
    fn prepare_local_secret(&self) -> Result<(), Failure> {
        const WHY: &str = "this system cannot identify the connecting user";
        let Security { local_users, secret, insecure, .. } = &self.security;
        if !self.security.accepts_local_secret() {
            return Ok(());
        }
        if local_users.has_names() {
            let what = format!("{WHY}, so the other local users need the secret");
            notice::emit(&Notice::Warning(what));
        }
        let prepared = if cfg!(feature = "tls") {
            local_secret::prepare().map_err(|error| error.to_string())
        } else {
            Err("raftwright was built without the feature `tls`".into())
        };
        let has_other_way = !secret.is_empty() || local_users.is_everybody() || *insecure;
        match prepared {
            Err(cause) if !has_other_way => {
                let file = local_secret::NAME;
                Err(Failure::usage(format!(
                    "{WHY}, and the server cannot use {file}: {cause}; alternatively, set a secret \
                     or allow all local users"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Runs a node, and closes its database and its span when it stops. Otherwise, any handle that the
/// application still holds would keep them open.
async fn close_after<M, T>(
    run: impl Future<Output = T>,
    database: Option<StateView<M>>,
    _log_context: Arc<LogContext>,
) -> T {
    let end = run.await;
    if let Some(database) = database {
        database.close();
    }
    end
}

fn check_state_machine_name(name: &str) -> Result<(), Failure> {
    if is_state_machine_name(name) {
        return Ok(());
    }
    let what = format!(
        "invalid state machine name {name:?}: use 1 to 64 printable ASCII characters without spaces"
    );
    Err(Failure::usage(what))
}

/// Fails if a restore into `dir` has begun and not succeeded.
pub(crate) fn reject_unfinished_restore(dir: &std::path::Path) -> Result<(), Failure> {
    let Some(mark) = layout::unfinished_restore(dir) else { return Ok(()) };
    let what = format!(
        "a restore into {} has not finished; repeat it, or delete {} to start without its data",
        dir.display(),
        mark.display()
    );
    Err(Failure::new(FailureClass::UnfinishedRestore, what))
}

/// Opens the data directory and reads the private key stored in it.
///
/// A new or restored directory gets a new key. One that was created without the `tls` feature has none,
/// and the node then uses a fresh key at every startup.
fn open_data_dir(
    disk: Arc<RealDisk>,
    holder: LockHolder,
    state_machine: &'static str,
) -> Result<(DataDir, TlsKey), Failure> {
    let path = disk.path("KEY");
    let failed = |error: std::io::Error| {
        let class = match error.kind() {
            ErrorKind::PermissionDenied => FailureClass::Directory,
            ErrorKind::StorageFull => FailureClass::Disk,
            _ => FailureClass::Identity,
        };
        Failure::new(class, format!("{}: {error}", path.display())).with_source(error)
    };
    let (new_key, new) = TlsKey::with_identity(state_machine).map_err(failed)?;
    let dir = DataDir::open_with(disk, holder, new)?;
    let key = TlsKey::of_directory(&dir).map_err(failed)?;
    Ok((dir, key.unwrap_or(new_key)))
}

impl From<OpenError> for Failure {
    fn from(error: OpenError) -> Self {
        let class = match &error {
            OpenError::Locked { pid, .. } if *pid == Some(std::process::id()) => {
                let what = format!(
                    "{error}; if another node in this process uses it, call `shutdown` on that \
                     node first"
                );
                return Self::new(FailureClass::Locked, what).with_source(error);
            }
            OpenError::Corrupt { .. } => FailureClass::Corrupt,
            OpenError::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
                FailureClass::Directory
            }
            OpenError::Io { .. } | OpenError::NoSpace { .. } => FailureClass::Disk,
            OpenError::Locked { .. } => FailureClass::Locked,
            OpenError::ForeignFiles { .. }
            | OpenError::OtherIdentity { .. }
            | OpenError::NotMember { .. } => FailureClass::Identity,
            OpenError::OtherStateMachine(_) => FailureClass::OtherStateMachine,
            OpenError::UnknownFormat { .. } | OpenError::OldMarker { .. } => {
                FailureClass::UnknownFormat
            }
        };
        Self::from_error(class, error)
    }
}

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        let class = match &error {
            SnapshotError::Io { .. } | SnapshotError::NoSpace { .. } => FailureClass::Disk,
            SnapshotError::UnknownFormat { .. } => FailureClass::UnknownFormat,
            SnapshotError::Unusable { source, .. } if source.kind() == ErrorKind::Unsupported => {
                FailureClass::UnknownFormat
            }
            // The checksums are valid, so neither the disk nor the format version is at fault.
            SnapshotError::Unusable { .. } | SnapshotError::Unencodable { .. } => {
                FailureClass::StateMachine
            }
            SnapshotError::OtherStateMachine(_) => FailureClass::OtherStateMachine,
            SnapshotError::Corrupt { .. } | SnapshotError::OtherCluster { .. } => {
                FailureClass::Corrupt
            }
        };
        Self::from_error(class, error)
    }
}

impl From<LoadError> for Failure {
    fn from(error: LoadError) -> Self {
        let class = match error {
            LoadError::Snapshot(error) => return error.into(),
            LoadError::StateMachine(ref error) if error.kind() == ErrorKind::Unsupported => {
                FailureClass::UnknownFormat
            }
            LoadError::StateMachine(_) => FailureClass::StateMachine,
            LoadError::Mismatch(_) | LoadError::Recovered => FailureClass::OtherDatabase,
        };
        Self::from_error(class, error)
    }
}

impl From<Unusable> for Failure {
    fn from(error: Unusable) -> Self {
        let class = match &error {
            Unusable::Membership { .. } => FailureClass::UnknownFormat,
            Unusable::LostTerm { .. } => FailureClass::Corrupt,
        };
        Self::from_error(class, error)
    }
}
