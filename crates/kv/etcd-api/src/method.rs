//! The table of all gRPC methods: their service, their call type, who may call them, and their
//! paths in the JSON gateway. Other per-method rules are methods of [`Method`].

use std::fmt;

/// A gRPC service. `Console` and `Admin` are specific to this server; all others exist in etcd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Service {
    Kv,
    Watch,
    Lease,
    Cluster,
    Maintenance,
    Auth,
    Lock,
    Election,
    Health,
    Console,
    Admin,
}

/// The call type of a method: how many messages are sent in each direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Shape {
    /// One request and one response.
    Unary,
    /// One request and one logical response, which is sent as several messages.
    Pieces,
    /// One request and a stream of responses.
    Stream,
    /// A stream in each direction.
    Bidi,
}

/// Who may call a method while authentication is enabled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Callers {
    /// Anyone, because clients call the method before they authenticate. For example, Patroni
    /// before version 4.1 lists the members first.
    Everybody,
    /// Any authenticated user. The handler checks the permissions that the request needs.
    Users,
    /// Users with the role `root`.
    Administrators,
}

/// The properties of one method: a row of the method table below.
pub(crate) struct Row {
    pub(crate) name: &'static str,
    pub(crate) service: Service,
    pub(crate) shape: Shape,
    pub(crate) callers: Callers,
    /// The method's paths in the JSON gateway, relative to `/v3/`.
    json_paths: &'static [&'static str],
}

macro_rules! methods {
    ($($name:ident $(($on_wire:literal))? $service:ident $shape:ident $callers:ident $json_paths:tt)*) => {
        /// A gRPC method. Each variant has the method's name from `proto/`, except where two
        /// services use the same name.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[allow(missing_docs, reason = "`proto/` describes them")]
        pub enum Method {
            $($name,)*
        }

        impl Method {
            pub(crate) const ALL: &[Self] = &[$(Self::$name,)*];

            pub(crate) const fn row(self) -> &'static Row {
                match self {
                    $(Self::$name => &Row {
                        name: [$($on_wire,)? stringify!($name)][0],
                        service: Service::$service,
                        shape: Shape::$shape,
                        callers: Callers::$callers,
                        json_paths: &$json_paths,
                    },)*
                }
            }
        }
    };
}

methods! {
    Range                 Kv           Unary   Users           ["kv/range"]
    Put                   Kv           Unary   Users           ["kv/put"]
    DeleteRange           Kv           Unary   Users           ["kv/deleterange"]
    Txn                   Kv           Unary   Users           ["kv/txn"]
    Compact               Kv           Unary   Administrators  ["kv/compaction"]
    RangeStream           Kv           Pieces  Users           []
    Watch                 Watch        Bidi    Users           ["watch"]
    LeaseGrant            Lease        Unary   Users           ["lease/grant"]
    LeaseRevoke           Lease        Unary   Users           ["lease/revoke", "kv/lease/revoke"]
    LeaseKeepAlive        Lease        Bidi    Users           ["lease/keepalive"]
    LeaseTimeToLive       Lease        Unary   Users           ["lease/timetolive", "kv/lease/timetolive"]
    LeaseLeases           Lease        Unary   Users           ["lease/leases", "kv/lease/leases"]
    MemberAdd             Cluster      Unary   Administrators  ["cluster/member/add"]
    MemberRemove          Cluster      Unary   Administrators  ["cluster/member/remove"]
    MemberUpdate          Cluster      Unary   Administrators  ["cluster/member/update"]
    MemberList            Cluster      Unary   Everybody       ["cluster/member/list"]
    MemberPromote         Cluster      Unary   Administrators  ["cluster/member/promote"]
    Alarm                 Maintenance  Unary   Users           ["maintenance/alarm"]
    Status                Maintenance  Unary   Users           ["maintenance/status"]
    Defragment            Maintenance  Unary   Administrators  ["maintenance/defragment"]
    Hash                  Maintenance  Unary   Administrators  ["maintenance/hash"]
    HashKV                Maintenance  Unary   Administrators  ["maintenance/hashkv"]
    MoveLeader            Maintenance  Unary   Administrators  ["maintenance/transfer-leadership"]
    Snapshot              Maintenance  Stream  Administrators  ["maintenance/snapshot"]
    AuthEnable            Auth         Unary   Administrators  ["auth/enable"]
    AuthDisable           Auth         Unary   Administrators  ["auth/disable"]
    AuthStatus            Auth         Unary   Everybody       ["auth/status"]
    Authenticate          Auth         Unary   Everybody       ["auth/authenticate"]
    UserAdd               Auth         Unary   Administrators  ["auth/user/add"]
    UserGet               Auth         Unary   Users           ["auth/user/get"]
    UserList              Auth         Unary   Administrators  ["auth/user/list"]
    UserDelete            Auth         Unary   Administrators  ["auth/user/delete"]
    UserChangePassword    Auth         Unary   Administrators  ["auth/user/changepw"]
    UserGrantRole         Auth         Unary   Administrators  ["auth/user/grant"]
    UserRevokeRole        Auth         Unary   Administrators  ["auth/user/revoke"]
    RoleAdd               Auth         Unary   Administrators  ["auth/role/add"]
    RoleGet               Auth         Unary   Users           ["auth/role/get"]
    RoleList              Auth         Unary   Administrators  ["auth/role/list"]
    RoleDelete            Auth         Unary   Administrators  ["auth/role/delete"]
    RoleGrantPermission   Auth         Unary   Administrators  ["auth/role/grant"]
    RoleRevokePermission  Auth         Unary   Administrators  ["auth/role/revoke"]
    Lock                  Lock         Unary   Users           ["lock/lock"]
    Unlock                Lock         Unary   Users           ["lock/unlock"]
    Campaign              Election     Unary   Users           ["election/campaign"]
    Proclaim              Election     Unary   Users           ["election/proclaim"]
    Leader                Election     Unary   Users           ["election/leader"]
    Resign                Election     Unary   Users           ["election/resign"]
    Observe               Election     Stream  Users           ["election/observe"]
    Check                 Health       Unary   Everybody       []
    HealthWatch("Watch")  Health       Stream  Everybody       []
    KeyList               Console      Unary   Users           ["console/keys"]
    KeyHistory            Console      Unary   Users           ["console/history"]
    KeyChange             Console      Unary   Users           ["console/change"]
    DeletedKeyList        Console      Unary   Users           ["console/deleted"]
    Undo                  Console      Unary   Users           ["console/undo"]
    LeaseList             Console      Unary   Users           ["console/leases"]
    Connect               Admin        Unary   Administrators  []
    Send                  Admin        Unary   Administrators  []
    MemberStatus          Admin        Unary   Administrators  []
}

impl Service {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kv => "KV",
            Self::Watch => "Watch",
            Self::Lease => "Lease",
            Self::Cluster => "Cluster",
            Self::Maintenance => "Maintenance",
            Self::Auth => "Auth",
            Self::Lock => "Lock",
            Self::Election => "Election",
            Self::Health => "Health",
            Self::Console => "Console",
            Self::Admin => "Admin",
        }
    }

    pub(crate) const fn package(self) -> &'static str {
        match self {
            Self::Lock => "v3lockpb",
            Self::Election => "v3electionpb",
            Self::Health => "grpc.health.v1",
            _ => "etcdserverpb",
        }
    }
}

impl Method {
    /// Looks up the method for a path of the JSON gateway, such as `kv/put`.
    pub(crate) fn of_json_path(path: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|method| method.row().json_paths.contains(&path))
    }

    /// Returns `true` if the handler keeps producing responses until the call is closed.
    pub(crate) const fn is_stream(self) -> bool {
        matches!(self.row().shape, Shape::Stream | Shape::Bidi)
    }

    /// Returns `true` if the method only reports on the cluster. Such a method exposes no stored
    /// data, and operators need it while there is no leader.
    pub(crate) const fn is_report(self) -> bool {
        matches!(self, Self::MemberList | Self::Status)
    }

    /// Returns `true` if the server runs the call as root, regardless of who the caller is.
    ///
    /// The call could otherwise fail for two reasons. A new leader rejects all users except root
    /// until it has committed an entry, and authentication may already be enabled on another
    /// member.
    pub(crate) fn runs_as_root(self) -> bool {
        self.is_report() || self.row().callers == Callers::Everybody
    }

    /// Returns `true` if a learner serves the method, as in etcd. A learner serves `Range` only if
    /// the request is serializable.
    pub(crate) fn is_served_by_learners(self) -> bool {
        matches!(self, Self::Range | Self::Status | Self::Snapshot)
            || matches!(self.row().service, Service::Admin | Service::Health)
    }

    /// Returns `true` if the call blocks by design, so its duration says nothing about the server's
    /// performance.
    pub(crate) const fn waits(self) -> bool {
        matches!(self, Self::Lock | Self::Campaign | Self::Send)
    }

    /// Returns `true` if calls of this method can be slow in a healthy cluster, because they wait
    /// for other clients or members, hash a password, or process the whole store.
    pub(crate) const fn is_slow_by_design(self) -> bool {
        self.waits()
            || matches!(
                self,
                Self::Authenticate
                    | Self::UserAdd
                    | Self::UserChangePassword
                    | Self::Compact
                    | Self::Defragment
                    | Self::Hash
                    | Self::HashKV
                    | Self::MoveLeader
                    | Self::MemberAdd
                    | Self::MemberRemove
                    | Self::MemberUpdate
                    | Self::MemberPromote
                    | Self::MemberStatus
            )
    }
}

/// Formats the method as `Service/Method`, for example `KV/Put`.
impl fmt::Display for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.row().service.name(), self.row().name)
    }
}
