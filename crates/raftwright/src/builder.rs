//! Starting a node.

use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raftwright_log::{
    DataDir, Disk, LockHolder, NodeState, OpenError, RealDisk, SnapshotError, is_data_dir,
    is_state_machine_name, layout,
};
use raftwright_protocol::format::newest_format;
use raftwright_protocol::status::{MEMBER_DATA_BYTES_MAX, member_data_bytes};
use raftwright_protocol::wire::FRAME_BYTES_MAX;
use raftwright_protocol::{Address, MemberData};
use raftwright_server::notice::Notice;
use raftwright_server::replica::{ClientLimits, Limits, Revisions, SnapshotLimits, Unusable};
use raftwright_server::server::{ClusterState, LEADER_PRIORITY, Settings};
use raftwright_server::storage::database::{self, LoadError};
use raftwright_server::{
    DiskStateMachine, DynStateMachine, Hosted, Persistence, StateMachine, StateView,
};

use crate::budget::Budget;
use crate::clients::admin::{PROGRAM, timeout_ms};
use crate::handle::SharedHandle;
use crate::health::Checks;
use crate::join::{Join, prepare_secret};
use crate::net::handshake_threads::HandshakeThreads;
use crate::notice;
use crate::observe::Observed;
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
use crate::{Failure, FailureClass, JoinToken, Node};

/// Default election timeout.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

/// Settings of a node that is not started yet. See [`node`].
pub struct Builder {
    pub(crate) dir: PathBuf,
    listen: Option<Address>,
    pub(crate) bind: Option<Address>,
    pub(crate) cluster: Vec<Address>,
    cluster_state: Option<ClusterState>,
    election_timeout: Duration,
    snapshots: SnapshotLimits,
    pub(crate) security: Security,
    verify_interval: Duration,
    join: Option<Join>,
    is_address_unconfirmed: bool,
    member_data: MemberData,
    lines: Lines,
    pub(crate) budget: Option<Arc<Budget>>,
    /// Returns `true` if a start should give up waiting.
    pub(crate) is_cancelled: Box<dyn Fn() -> bool + Send>,
    pub(crate) commands_version: u32,
    pub(crate) revisions: Revisions,
    #[cfg(feature = "backup")]
    pub(crate) backup: Option<crate::backup::BackupTarget>,
}

impl std::fmt::Debug for Builder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Builder").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Returns a builder for a node with this data directory. Any writable directory will do: the node keeps its files
/// in `member/` there, and leaves all others alone.
pub fn node(dir: impl Into<PathBuf>) -> Builder {
    Builder {
        dir: dir.into(),
        listen: None,
        bind: None,
        cluster: Vec::new(),
        cluster_state: None,
        election_timeout: ELECTION_TIMEOUT,
        snapshots: SnapshotLimits::default(),
        verify_interval: Duration::ZERO,
        security: Security::default(),
        join: None,
        is_address_unconfirmed: false,
        member_data: MemberData::new(),
        lines: Box::new(|_| Ok(())),
        budget: None,
        is_cancelled: Box::new(|| false),
        commands_version: 0,
        revisions: Revisions::Bump,
        #[cfg(feature = "backup")]
        backup: None,
    }
}

impl Builder {
    /// Sets the address that other members dial. The node listens there, unless [`Self::bind`] is
    /// used.
    #[must_use]
    pub fn listen(mut self, address: Address) -> Self {
        self.listen = Some(address);
        self
    }

    /// Sets the address to listen at, if other members dial another one: behind NAT, in a
    /// container.
    #[must_use]
    pub fn bind(mut self, address: Address) -> Self {
        self.bind = Some(address);
        self
    }

    /// Sets the initial members of a new cluster, including this node. Without initial members, the
    /// node waits to be added to a cluster. Ignored once the directory has state.
    ///
    /// If this node is the only initial member and other machines can reach it, it creates the
    /// cluster only after [`Admin::init`](crate::Admin::init). Otherwise it would create a second one after the loss of
    /// its directory.
    #[must_use]
    pub fn cluster(mut self, initial_members: impl IntoIterator<Item = Address>) -> Self {
        self.cluster = initial_members.into_iter().collect();
        self
    }

    /// Says if the cluster of [`Self::cluster`] is new or exists. Only [`ClusterState::New`] lets a single node that
    /// other machines can reach create one without [`Admin::init`](crate::Admin::init).
    #[must_use]
    pub const fn cluster_state(mut self, state: Option<ClusterState>) -> Self {
        self.cluster_state = state;
        self
    }

    /// Sets how this node recognises the other members. All of them need the same way.
    #[must_use]
    pub fn peers(mut self, peers: PeerTrust) -> Self {
        self.security.peers = peers;
        self
    }

    /// Sets the election timeout T, one second by default and at least 50 ms. Heartbeats are sent every
    /// T / 10. All members should use the same value.
    #[must_use]
    pub const fn election_timeout(mut self, timeout: Duration) -> Self {
        self.election_timeout = timeout;
        self
    }

    /// Sets when snapshots are taken, how much of the log below them is kept, and how fast they are
    /// sent.
    #[must_use]
    pub const fn snapshots(mut self, limits: SnapshotLimits) -> Self {
        self.snapshots = limits;
        self
    }

    /// Lets this node call [`Admin::verify`](crate::Admin::verify) at this interval while it leads. By default,
    /// and with zero, it never does. Equal states must have an equal [`Snapshot::hash`](crate::Snapshot::hash).
    #[must_use]
    pub const fn verify_interval(mut self, interval: Duration) -> Self {
        self.verify_interval = interval;
        self
    }

    /// Sets the secret that all nodes and clients of the cluster share. A node that other machines
    /// can reach needs one.
    #[must_use]
    pub fn secret(mut self, secret: Secret) -> Self {
        self.security.secret = secret;
        self
    }

    /// Names the file with the [secret](Self::secret), which must be outside of the data directory. If it is missing,
    /// a new node creates it: with [`Self::join`], or as the only initial member. Only this user can read it then.
    ///
    /// The node reads the file again within a second when it changes. If a secret is no longer in it, all clients
    /// have to connect again.
    ///
    /// To change the secret without an interruption, change the files of all members three times: to the old and
    /// the new one, to the new and the old one, and to the new one alone.
    #[must_use]
    pub fn secret_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.security.secret_file = Some(file.into());
        self
    }

    /// Joins the cluster of the member that [created this join token](Node::create_join_token). The start gets the
    /// secret, and stores it in the [`Self::secret_file`]; for that it waits until that member answers. Then the node
    /// asks to be added, until it is a member. It never creates a cluster.
    ///
    /// The join token may stay: a start with data ignores it, and logs that. A node that was removed does not add itself again. One that has lost
    /// its data waits for [`Admin::replace_member`](crate::Admin::replace_member).
    #[must_use]
    pub fn join(mut self, token: JoinToken) -> Self {
        self.join = Some(Join { token, as_learner: false });
        self
    }

    /// Like [`Self::join`], but the node gets no vote before [`Admin::promote`](crate::Admin::promote).
    #[must_use]
    pub fn join_as_learner(mut self, token: JoinToken) -> Self {
        self.join = Some(Join { token, as_learner: true });
        self
    }

    /// Sets which other users of this machine may connect over loopback. Root and the user of this
    /// process may too, except with `none`.
    #[must_use]
    pub fn local_users(mut self, users: LocalUsers) -> Self {
        self.security.local_users = users;
        self
    }

    /// Lets clients log in with certificates of an organisation.
    #[must_use]
    pub fn certificates(mut self, certificates: Arc<ServerCertificates>) -> Self {
        self.security.certificates = Some(certificates);
        self
    }

    /// Lets everybody who can reach the node use it, without encryption and without a secret.
    #[must_use]
    pub const fn insecure(mut self, insecure: bool) -> Self {
        self.security.insecure = insecure;
        self
    }

    /// Treats this node like a member at a new address, even if its directory has this address: it joins the others
    /// only after one of them has dialled it. The only voter of a cluster serves at once, at any address. This is for
    /// etcd's command line, which need not say at which address the other members dial the server.
    #[doc(hidden)]
    #[must_use]
    pub const fn unconfirmed_address(mut self, is_unconfirmed: bool) -> Self {
        self.is_address_unconfirmed = is_unconfirmed;
        self
    }

    /// Sets the version of this program's commands, zero by default. Increase it with each release whose
    /// commands an older release does not understand, and send those only once
    /// [`Node::commands_version`] has reached it. A release with a higher version must not go back to an
    /// older version of this library.
    #[must_use]
    pub const fn commands_version(mut self, version: u32) -> Self {
        self.commands_version = version;
        self
    }

    /// Publishes a text under a name, such as the address at which this program serves HTTP. All names and values
    /// together may have 2,048 bytes. Every client can read them.
    ///
    /// Each other member learns them when it connects with this one, and keeps them until it ends. They are in
    /// [`Node::membership`] and in the members of [`Admin::status`](crate::Admin::status). If one of the names is
    /// `name`, the leader also writes this member's data into the log, so that it is known while the member is down.
    #[must_use]
    pub fn member_data(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.member_data.insert(name.into(), value.into());
        self
    }

    /// Sets this member's priority for leadership, zero by default. A leader hands over to the voter with the highest
    /// priority above its own, once that has kept up for five election timeouts. Elections ignore priorities, so they
    /// never delay a failover. The priority is [member data](Self::member_data).
    #[must_use]
    pub fn leader_priority(self, priority: u32) -> Self {
        self.member_data(LEADER_PRIORITY, priority.to_string())
    }

    /// Sets the function that receives the output lines of the state machine.
    #[must_use]
    pub fn lines(mut self, lines: Lines) -> Self {
        self.lines = lines;
        self
    }

    /// Opens the data directory, listens, and starts the node. If the host name to listen at does
    /// not resolve yet, the node waits for it. The node's events go to the `tracing` subscriber of
    /// this thread.
    ///
    /// `create` returns an empty state machine. The node calls it again for each snapshot that it
    /// takes or restores, while another one is in use. So the machines must not share their state.
    ///
    /// # Errors
    /// Nothing was changed, except that a new directory and the file of the secret may have been created.
    pub fn start<M: StateMachine>(
        self,
        create: impl Fn() -> M + Send + Sync + 'static,
    ) -> Result<Node<M>, Failure> {
        self.start_hosted(Hosted::new(create))
    }

    /// Like [`Self::start`], for a state machine that keeps its state in a database. That must be outside of
    /// `member/` in the data directory, and belongs to it: keep or remove both. The machine is dropped when the node ends.
    ///
    /// # Errors
    /// The same as for [`Self::start`]. [`FailureClass::OtherDatabase`] if the directory is new and the database is
    /// not. If the database does not fit the log, [`Node::ended`] returns that class.
    pub fn start_on_disk<M: DiskStateMachine>(self, machine: M) -> Result<Node<M>, Failure> {
        self.start_hosted(Hosted::on_disk(machine))
    }

    fn start_hosted<M: StateMachine>(self, machine: Hosted<M>) -> Result<Node<M>, Failure> {
        check_state_machine_name(M::NAME)?;
        let address = self.checked_address()?;
        // This comes before the secret, which may create a file or use up a join token.
        layout::refuse_older_format(&self.dir)?;
        self.obtain_secret(&address)?;
        let (mut dir, key) = self.lock_data_dir(&address, M::NAME)?;
        database::attach(&mut dir, &machine)?;
        let listen_address = ListenAddress::open(&address, self.bind.clone())?;
        self.report_settings(&address, dir.identity());

        let settings = self.server_settings(&address, M::NAME);
        let budget = self.budget.clone().unwrap_or_else(|| Budget::of_process(None));
        let limits = self.limits(&budget);
        let observed = Observed::new(&self.dir);
        let security = Arc::new(Security { key: Some(key), ..self.security });
        let handshakes = HandshakeThreads::start(Arc::clone(&security))
            .map_err(Failure::cannot("start a thread"))?;
        #[cfg_attr(not(feature = "backup"), expect(unused_mut))]
        let mut context =
            NodeContext::new(settings, handshakes, Arc::clone(&observed), Arc::clone(&budget));
        #[cfg(feature = "backup")]
        context.set_backup(self.backup);
        let events = context.outside_sender.clone();
        let checks = Checks::new(context.handshakes.runtime().clone());

        // The program gets its handle before the state is loaded, and must not read an empty one.
        if matches!(dir.identity(), NodeState::Member(_)) {
            machine.hide_until_loaded();
        }
        let state = machine.view();
        let database = (machine.persistence() == Persistence::Database).then(|| state.clone());

        let jobs = Arc::clone(&context.jobs);
        // As in `runs::create_member`.
        let heartbeat = self.election_timeout / 10;
        let run = runs::run(context, dir, Box::new(machine), self.lines, limits, listen_address);
        let end = node_threads::start(jobs, heartbeat, close_after(run, database))
            .map_err(Failure::cannot("start a thread"))?;

        let shared = SharedHandle {
            events,
            end,
            security,
            address,
            observed,
            budget,
            checks,
            last_client: PROGRAM.into(),
            readers: Readers::default(),
        };
        let node = Node::new(shared, state);
        if let Some(join) = self.join {
            node.join_cluster(join);
        }
        Ok(node)
    }

    /// Takes the data directory for this node, and returns it with its private key.
    fn lock_data_dir(
        &self,
        address: &Address,
        state_machine: &'static str,
    ) -> Result<(DataDir, TlsKey), Failure> {
        // A node of this process that is stopping still holds the lock.
        stopping::wait_for(&self.dir);
        let holder = LockHolder { pid: std::process::id(), address: address.to_string() };
        layout::settle(&self.dir)?;
        let files = layout::member_dir(&self.dir);
        let disk = RealDisk::open(&files)
            .and_then(RealDisk::keeping_owner)
            .map_err(|error| Failure::of_directory("use", &self.dir, error))?;
        let (dir, key) = open_data_dir(Arc::new(disk), holder, state_machine)?;
        if files != self.dir {
            match layout::write_guard(&**dir.disk()) {
                // A member must start on a full disk, too. The next start tries again.
                Err(OpenError::Io { source, .. }) if source.kind() == ErrorKind::StorageFull => {}
                written => written?,
            }
        }
        refuse_fenced(&dir, &self.dir)?;
        Ok((dir, key))
    }

    fn server_settings(&self, address: &Address, state_machine: &'static str) -> Settings {
        // A node with a join token never creates a cluster.
        let cluster_state =
            if self.join.is_some() { Some(ClusterState::Existing) } else { self.cluster_state };
        Settings {
            address: address.clone(),
            bind: self.bind.clone(),
            cluster: self.cluster.clone(),
            cluster_state,
            election_timeout: u64::try_from(self.election_timeout.as_millis()).unwrap_or(u64::MAX),
            is_address_unconfirmed: self.is_address_unconfirmed,
            member_data: self.member_data.clone(),
            state_machine,
            newest_format: newest_format(self.commands_version),
        }
    }

    fn limits(&self, budget: &Budget) -> Limits {
        // The longest answer must always be possible.
        let unread_bytes_max = (budget.bytes_max() / 4).max(FRAME_BYTES_MAX);
        Limits {
            clients: ClientLimits { unread_bytes_max, ..ClientLimits::default() },
            snapshots: self.snapshots,
            verify_interval: Some(timeout_ms(self.verify_interval)).filter(|ms| *ms > 0),
            ..Limits::default()
        }
    }

    /// Logs where the data is, and which settings are insecure or have no effect.
    fn report_settings(&self, address: &Address, identity: &NodeState) {
        notice::emit(&Notice::Fact(format!("data in {}", self.dir.display())));
        if self.dir.metadata().is_ok_and(|dir| dir.permissions().mode() & 0o1002 == 0o002) {
            let dir = self.dir.display();
            let what = format!(
                "every user may replace the data in {dir}; to prevent that: chmod o-w '{dir}'"
            );
            notice::emit(&Notice::Warning(what));
        }
        if self.join.is_some() && !matches!(identity, NodeState::New { .. }) {
            let what = "the join token adds nobody, because this directory has the data of a member; to \
                        join anew, start without any old data";
            notice::emit(&Notice::Fact(what.into()));
        }
        if self.security.insecure {
            let what = "everybody who reaches this server can read and change all data (insecure)";
            notice::emit(&Notice::Warning(what.into()));
        }
        if self.security.peers.admits_everybody() {
            let what = format!(
                "everybody who reaches {address} can act as a member, and so read and change all data (insecure)"
            );
            notice::emit(&Notice::Warning(what));
        }
    }

    pub(crate) fn own_address(&self) -> Result<&Address, Failure> {
        self.listen.as_ref().ok_or_else(|| Failure::usage("a node needs an address to listen at"))
    }

    /// Returns the node's own address, if the settings are valid.
    fn checked_address(&self) -> Result<Address, Failure> {
        let address = self.own_address()?.clone();
        if !self.security.secret.user().is_root() {
            let what = "this is the secret of a user; a node needs that of the cluster";
            return Err(Failure::usage(what));
        }
        if member_data_bytes(&self.member_data) > MEMBER_DATA_BYTES_MAX {
            return Err(Failure::usage(format!(
                "a member can publish {MEMBER_DATA_BYTES_MAX} bytes at most"
            )));
        }
        if self.election_timeout < Duration::from_millis(50) {
            return Err(Failure::usage(format!(
                "an election timeout of {} ms is too short: it has to be at least 50 ms",
                self.election_timeout.as_millis()
            )));
        }
        Ok(address)
    }

    /// Reads, creates or fetches the secret, and checks that the node has one if it needs one. This may use up a
    /// join token, so the other settings are checked before.
    fn obtain_secret(&self, address: &Address) -> Result<(), Failure> {
        let open = self.bind.as_ref().unwrap_or(address);
        #[cfg(not(feature = "tls"))]
        self.security.check_without_tls(open, self.join.is_some())?;

        let is_alone = matches!(&self.cluster[..], [only] if only.is_same_address(address))
            && self.cluster_state != Some(ClusterState::Existing);
        let is_new = !is_data_dir(&self.dir);
        prepare_secret(&self.security, self.join.as_ref(), is_new, is_alone, &self.is_cancelled)?;

        let lacks_secret =
            matches!(self.security.peers, PeerTrust::Secret) && self.security.secret.is_empty();
        if !open.is_loopback() && !self.security.insecure && lacks_secret {
            return Err(Failure::new(
                FailureClass::Exposed,
                format!("{open} can be reached from other machines, and no secret is set"),
            ));
        }
        if self.security.local_users.is_nobody() && lacks_secret {
            let what =
                "no user of this machine may connect without the secret, and no secret is set";
            return Err(Failure::new(FailureClass::Exposed, what));
        }
        self.prepare_local_secret()
    }

    /// Creates the local secret where it is needed. Without it, only a node that has another way in may start.
    fn prepare_local_secret(&self) -> Result<(), Failure> {
        const WHY: &str = "this system does not tell which user connects";
        let Security { local_users, secret, insecure, .. } = &self.security;
        if !self.security.accepts_local_secret() {
            return Ok(());
        }
        if local_users.has_names() {
            let what = format!("{WHY}, so the other local users need the secret");
            notice::emit(&Notice::Warning(what));
        }
        let prepared = match cfg!(feature = "tls") {
            true => local_secret::prepare().map_err(|error| error.to_string()),
            false => Err("that needs the feature `tls` of raftwright".into()),
        };
        let has_other_way = !secret.is_empty() || local_users.is_everybody() || *insecure;
        match prepared {
            Err(cause) if !has_other_way => {
                let file = local_secret::NAME;
                Err(Failure::usage(format!(
                    "{WHY}, and the server cannot use {file}: {cause}; or set a secret, or allow all local users"
                )))
            }
            _ => Ok(()),
        }
    }
}

/// Runs a node, and then closes its database, which a handle of the program would otherwise keep open.
async fn close_after<M, T>(run: impl Future<Output = T>, database: Option<StateView<M>>) -> T {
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
        "{name:?} cannot name a state machine: use 1 to 64 printable ASCII characters, without spaces"
    );
    Err(Failure::usage(what))
}

/// Refuses a member that has found itself in a second cluster: see [`ClusterState::New`].
fn refuse_fenced(dir: &DataDir, path: &std::path::Path) -> Result<(), Failure> {
    let file = dir.fence_file().map_err(|error| Failure::of_directory("use", path, error))?;
    let Some(file) = file else { return Ok(()) };
    let what = format!(
        "this server has stopped serving, because an older cluster has a member at its address; only if that \
         cluster is obsolete, stop its members and remove {}",
        file.display()
    );
    Err(Failure::new(FailureClass::Identity, what))
}

/// Opens the data directory, and reads the private key in it. A new directory gets a new key. One
/// without a key gets another at each start: it was restored from
/// a snapshot, or created without the feature `tls`.
fn open_data_dir(
    disk: Arc<RealDisk>,
    holder: LockHolder,
    state_machine: &'static str,
) -> Result<(DataDir, TlsKey), Failure> {
    let path = disk.path("KEY");
    let failed = |error: std::io::Error| {
        let class = match error.kind() {
            ErrorKind::PermissionDenied => FailureClass::Directory,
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
                    "{error}; if that is a node of this program, call its `shutdown` first"
                );
                return Self::new(FailureClass::Locked, what).with_source(error);
            }
            OpenError::Damaged { .. } => FailureClass::Damaged,
            OpenError::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
                FailureClass::Directory
            }
            OpenError::Io { .. } | OpenError::NoSpace { .. } => FailureClass::Disk,
            OpenError::Locked { .. } => FailureClass::Locked,
            OpenError::ForeignFiles { .. }
            | OpenError::OtherIdentity { .. }
            | OpenError::NotMember { .. } => FailureClass::Identity,
            OpenError::OtherStateMachine(_) => FailureClass::OtherStateMachine,
            OpenError::TooOld { .. } => FailureClass::TooOld,
            OpenError::TooNew { .. } => FailureClass::TooNew,
        };
        Self::from_error(class, error)
    }
}

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        let class = match &error {
            SnapshotError::Io { .. } | SnapshotError::NoSpace { .. } => FailureClass::Disk,
            SnapshotError::TooOld { .. } => FailureClass::TooOld,
            SnapshotError::TooNew { .. } => FailureClass::TooNew,
            SnapshotError::Unusable { source, .. } if source.kind() == ErrorKind::Unsupported => {
                FailureClass::TooNew
            }
            // The checksums are right, so neither the disk nor the version of the format is the cause.
            SnapshotError::Unusable { .. } | SnapshotError::Unencodable { .. } => {
                FailureClass::StateMachine
            }
            SnapshotError::OtherStateMachine(_) => FailureClass::OtherStateMachine,
            SnapshotError::Damaged { .. } | SnapshotError::OtherCluster { .. } => {
                FailureClass::Damaged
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
                FailureClass::TooNew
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
            Unusable::Membership { .. } => FailureClass::TooNew,
            Unusable::LostTerm { .. } => FailureClass::Damaged,
        };
        Self::from_error(class, error)
    }
}
