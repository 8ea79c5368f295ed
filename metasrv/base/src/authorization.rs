//! Authorizes gRPC calls by the identity in the client's certificate.
//!
//! | calls | allowed clients |
//! | --- | --- |
//! | `Heartbeat` stream | the node itself, by role, cluster and id; a sidecar, by cluster and keyspace; frontends; replicas, for probes |
//! | `Supervisor` | the datanode whose process the report is about |
//! | `Replica` | replicas |
//! | `Admin`, `Operations`, `Inspection`; `Keyspaces` except `List` and `Locate` | operators; replicas, for calls that their consoles relay; the method's [`Audience`] |
//! | `Keyspaces.Create` | also a sidecar, for its own keyspace |
//! | `Overview` | operators, viewers and replicas |
//! | `AskLeader`, `Routes`, `Keyspaces.List` and `Locate`, health, reflection | any client with a certificate |
//!
//! If client certificates are not required, every call is allowed, as without TLS.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::automatic_id;
use metasrv_core::id::{NodeKey, Role};
use metasrv_core::time::{BootTime, Clock};
use metasrv_tls::Identity;
pub use metasrv_tls::incoming::Peer;
use parking_lot::Mutex;
use tonic::{Request, Status};

use crate::actor::ConsoleRelay;
use crate::metrics::Metrics;

/// Minimum interval between log lines about rejected clients.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// The operators' methods that change nothing.
const READING_METHODS: [&str; 15] = [
    "Admin/GetStatus",
    "Admin/ListMembers",
    "Admin/ListNodes",
    "Admin/ListRegions",
    "Inspection/InspectReplica",
    "Inspection/ReadLog",
    "Keyspaces/Advise",
    "Operations/AssessKeyspace",
    "Operations/CheckStore",
    "Operations/ExplainRegion",
    "Operations/GetBalance",
    "Operations/GetFailover",
    "Operations/InspectStore",
    "Operations/ListEvents",
    "Operations/ListProcedures",
];

/// The methods for which the request decides whether they change something. Each one's handler must call
/// [`Authorizer::require_operator_if`].
const PREVIEWING_METHODS: [&str; 6] = [
    "Operations/AcceptLoss",
    "Operations/ConfirmRestore",
    "Operations/DrainNode",
    "Operations/Fencing",
    "Operations/Rebalance",
    "Operations/Recover",
];

/// The clients that may call an operators' method besides operators. A method that is not listed has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Audience {
    /// Clients with the identity `viewer`.
    Viewers,
    /// Datanodes, whose certificate a backup on their machine uses.
    Datanodes,
}

impl Audience {
    /// Returns the audience of the gRPC method with this path.
    pub fn of_path(path: &str) -> Option<Audience> {
        match path.strip_prefix("/metasrv.v1.")? {
            "Operations/RecordBackup" => Some(Audience::Datanodes),
            method if READING_METHODS.contains(&method) || PREVIEWING_METHODS.contains(&method) => {
                Some(Audience::Viewers)
            }
            _ => None,
        }
    }

    fn includes(self, identity: &Identity) -> bool {
        match self {
            Audience::Viewers => identity.is_viewer(),
            Audience::Datanodes => identity.is_datanode(),
        }
    }
}

/// Counts every client that is rejected because of its certificate, and logs the rejections at a limited
/// rate.
pub struct RejectionLog {
    clock: Arc<dyn Clock>,
    metrics: Arc<Metrics>,
    state: Mutex<RejectionLogState>,
}

#[derive(Default)]
struct RejectionLogState {
    last: Option<BootTime>,
    /// Number of rejections that were not logged since `last`.
    suppressed: u64,
}

impl RejectionLog {
    /// Creates a rejection log that counts in the given metrics.
    pub fn new(clock: Arc<dyn Clock>, metrics: Arc<Metrics>) -> RejectionLog {
        RejectionLog { clock, metrics, state: Mutex::default() }
    }

    /// Records a rejection. `reason` is the metric's label, and `whom` and `why` appear in the log.
    pub fn record(&self, reason: &'static str, whom: &str, why: &str) {
        self.metrics.tls_refused.with_label_values(&[reason]).inc();
        let now = self.clock.now();
        let mut told = self.state.lock();
        if told.last.is_some_and(|last| now.since(last) < REJECTION_LOG_INTERVAL) {
            told.suppressed = told.suppressed.saturating_add(1);
            return;
        }
        let others = std::mem::take(&mut told.suppressed);
        told.last = Some(now);
        drop(told);
        tracing::warn!(peer = whom, reason, why, others, "client refused by its certificate");
    }
}

/// The authorization check that all gRPC services share.
#[derive(Clone)]
pub struct Authorizer {
    /// The log of rejections, or `None` if client certificates are not required.
    refusals: Option<Arc<RejectionLog>>,
}

impl Authorizer {
    /// Returns a check that authorizes each client by its certificate.
    pub fn by_certificate(refusals: Arc<RejectionLog>) -> Authorizer {
        Authorizer { refusals: Some(refusals) }
    }

    /// Returns a check that allows every client, for replicas that require no client certificates.
    pub fn allow_all() -> Authorizer {
        Authorizer { refusals: None }
    }

    /// Allows only operators.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_admin(&self, peer: &Peer) -> Result<(), Status> {
        self.admit(peer, "admin", Identity::is_admin)
    }

    /// Allows only replicas.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_replica(&self, peer: &Peer) -> Result<(), Status> {
        self.admit(peer, "replica", Identity::is_replica)
    }

    /// Allows only a client whose certificate identifies `node`. Any frontend or operator certificate may act
    /// as a frontend.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_node(&self, peer: &Peer, node: &NodeKey) -> Result<(), Status> {
        let (role, cluster, id) = (node.role.name(), node.cluster.0, node.id.0);
        match node.role {
            Role::Frontend => {
                self.admit(peer, "frontend", |identity| identity.is_frontend() || identity.is_admin())
            }
            Role::Datanode | Role::Flownode => {
                self.admit(peer, &format!("{role}/{cluster}/{id}"), |identity| {
                    identity.is_node(role, cluster, id)
                })
            }
        }
    }

    /// Like [`Authorizer::require_node`], but also allows a sidecar's certificate for an automatic id of its keyspace.
    /// Returns that keyspace, to which the caller must confine the datanode.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_node_or_sidecar<'a>(
        &self,
        peer: &'a Peer,
        node: &NodeKey,
    ) -> Result<Option<&'a str>, Status> {
        let identity = peer.0.as_deref().filter(|_| node.role == Role::Datanode && self.refusals.is_some());
        let keyspaces =
            || identity.into_iter().flat_map(|identity| identity.sidecar_keyspaces(node.cluster.0));
        if let Some(keyspace) = keyspaces().find(|keyspace| automatic_id::belongs_to(node.id, keyspace)) {
            return Ok(Some(keyspace));
        }
        self.require_node(peer, node).map(|()| None).map_err(|refusal| match keyspaces().next() {
            Some(permitted) if automatic_id::has_form(node.id) => Status::permission_denied(format!(
                "the client certificate permits only a sidecar of keyspace {permitted}, and this one has another \
                 --keyspace. Correct that, or get its certificate with `metactl cert issue --role sidecar`"
            )),
            _ => refusal,
        })
    }

    /// Allows operators, and the sidecars of this keyspace. Returns whether the client is only a sidecar.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_admin_or_sidecar(
        &self,
        peer: &Peer,
        cluster: u64,
        keyspace: &str,
    ) -> Result<bool, Status> {
        let is_sidecar =
            |it: &Identity| !it.is_admin() && it.sidecar_keyspaces(cluster).any(|name| name == keyspace);
        if self.refusals.is_some() && peer.0.as_deref().is_some_and(is_sidecar) {
            return Ok(true);
        }
        self.require_admin(peer).map(|()| false)
    }

    fn admit(&self, peer: &Peer, wanted: &str, fits: impl Fn(&Identity) -> bool) -> Result<(), Status> {
        let Some(refusals) = &self.refusals else { return Ok(()) };
        if peer.0.as_deref().is_some_and(fits) {
            return Ok(());
        }
        let named = peer.0.as_deref().cloned().unwrap_or_default();
        let why =
            format!("this call requires the identity {wanted}, but the client certificate names {named}");
        refusals.record("identity", &named.to_string(), &why);
        Err(Status::permission_denied(format!(
            "{why}. Use a certificate with the URI name spiffe://DOMAIN/metasrv/{wanted}"
        )))
    }

    /// For a call that changes something, allows only operators, and replicas that relay it from their console.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_operator_if<T>(&self, is_change: bool, request: &Request<T>) -> Result<(), Status> {
        if !is_change || request.extensions().get::<ConsoleRelay>().is_some() {
            Ok(())
        } else {
            self.require_admin(&peer(request))
        }
    }

    /// Allows operators, directly or through a replica's console, and the method's [`Audience`].
    ///
    /// # Errors
    /// `PERMISSION_DENIED` for any other client.
    pub fn require_operator_or_audience<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let (audience, caller) = (request.extensions().get::<Audience>(), peer(request));
        let is_included = audience.zip(caller.0).is_some_and(|(audience, caller)| audience.includes(&caller));
        self.require_operator_if(!is_included, request)
    }

    /// Returns an interceptor that allows operators, viewers and replicas.
    pub fn readers(&self) -> impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + use<> {
        let fits = |it: &Identity| it.is_admin() || it.is_viewer() || it.is_replica();
        let admission = self.clone();
        move |request| admission.admit(&peer(&request), "admin", fits).map(|()| request)
    }

    /// Returns an interceptor for [`Authorizer::require_operator_or_audience`].
    pub fn admins(&self) -> impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + use<> {
        let admission = self.clone();
        move |request| admission.require_operator_or_audience(&request).map(|()| request)
    }

    /// Returns an interceptor that allows only replicas.
    pub fn replicas(&self) -> impl FnMut(Request<()>) -> Result<Request<()>, Status> + Clone + use<> {
        let admission = self.clone();
        move |request| admission.require_replica(&peer(&request)).map(|()| request)
    }
}

/// Returns the identity from the client certificate of a request's connection.
pub fn peer<T>(request: &Request<T>) -> Peer {
    request.extensions().get::<Peer>().cloned().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use metasrv_core::id::{ClusterId, NodeId};

    use super::*;
    use crate::clock::SystemClock;

    fn named(uris: &[&str]) -> Peer {
        Peer(Some(Arc::new(Identity::named(uris.iter().copied()))))
    }

    fn node(role: Role, id: u64) -> NodeKey {
        NodeKey { role, ..NodeKey::datanode(ClusterId(0), NodeId(id)) }
    }

    #[test]
    fn each_may_do_what_its_certificate_names_and_nothing_else() {
        let metrics = Arc::new(Metrics::new());
        let refusals = Arc::new(RejectionLog::new(Arc::new(SystemClock), Arc::clone(&metrics)));
        let admission = Authorizer::by_certificate(refusals);
        let seven = named(&["spiffe://x/metasrv/datanode/0/7"]);
        let (admin, replica) = (named(&["spiffe://x/metasrv/admin"]), named(&["spiffe://x/metasrv/replica"]));
        let frontend = named(&["spiffe://x/metasrv/frontend"]);
        assert!(admission.require_node(&seven, &node(Role::Datanode, 7)).is_ok());
        assert!(admission.require_node(&frontend, &node(Role::Frontend, 0)).is_ok());
        assert!(admission.require_admin(&admin).is_ok() && admission.require_replica(&replica).is_ok());
        let refused = [
            admission.require_node(&seven, &node(Role::Datanode, 8)),
            admission.require_node(&seven, &node(Role::Flownode, 7)),
            admission.require_node(&seven, &node(Role::Frontend, 7)),
            admission.require_node(&admin, &node(Role::Datanode, 7)),
            admission.require_node(&Peer(None), &node(Role::Datanode, 7)),
            admission.require_admin(&seven),
            admission.require_admin(&replica),
            admission.require_replica(&admin),
            admission.require_admin(&Peer::default()),
        ];
        for refusal in &refused {
            assert_eq!(refusal.as_ref().unwrap_err().code(), tonic::Code::PermissionDenied);
        }
        let counted = metrics.tls_refused.with_label_values(&["identity"]).get();
        assert_eq!(counted, u64::try_from(refused.len()).unwrap());
        assert!(Authorizer::allow_all().require_admin(&Peer::default()).is_ok());
    }
}
