//! A model of the parts of etcd that metasrv relies on. It serves etcd's own gRPC protocol, and can inject
//! etcd's faults.
//!
//! All members share one state, because etcd is linearizable. They differ only in whether they can reach the
//! others. `tests/linked/tests/store_contract.rs` runs the same checks against this model and a real etcd.

mod bugs;
mod election;
mod kv;
mod lease;
pub mod served;
mod state;
mod txn;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch as value;
use tonic::Status;
use tonic::transport::server::Router;

use crate::plant::Plant;
use state::State;
pub use state::{Change, Commit};

/// Generated from `proto/`.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, clippy::unwrap_used, clippy::panic)]
pub(crate) mod pb {
    pub mod mvccpb {
        tonic::include_proto!("mvccpb");
    }
    pub mod etcdserverpb {
        tonic::include_proto!("etcdserverpb");
    }
    pub mod v3electionpb {
        tonic::include_proto!("v3electionpb");
    }
}

/// Time after which a request fails if its member has no quorum.
const NO_QUORUM: Duration = Duration::from_secs(7);

/// Number of members in the model cluster. Each has its own endpoint.
pub const MEMBERS: usize = 3;

/// The prefix of the election keys in a simulated installation.
const QUEUE: &str = "/sim/v1/election/";

/// A handle to the model etcd cluster. Clones share one state.
#[derive(Clone)]
pub struct ModelEtcd {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    health: Mutex<Health>,
    /// A counter that increases whenever the data or a member's availability changes, to wake waiting
    /// requests.
    changed: value::Sender<u64>,
}

/// The faults that currently affect the members.
struct Health {
    random: StdRng,
    /// Whether each member is cut off from the others.
    alone: [bool; MEMBERS],
    /// The time until which etcd has no leader of its own, in nanoseconds of etcd's clock.
    leaderless_until: u64,
    /// Number of writes in a thousand that are applied but get no response. As many again are applied but get
    /// an error.
    lost_per_mille: u32,
    /// Longest time that a write takes, in milliseconds.
    write_ms: u64,
    /// The revision that reads return while the bugs of old releases are on.
    stale_revision: Option<i64>,
}

/// The fate of the response to a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reply {
    Sent,
    /// The write is applied, and no response is sent.
    Swallowed,
    /// The write is applied, and the client gets an error that leaves the outcome unknown.
    Denied,
}

impl ModelEtcd {
    /// Creates an empty cluster.
    pub fn new(seed: u64) -> ModelEtcd {
        ModelEtcd::with_state(seed, State::new(seed))
    }

    /// Creates a cluster from a backup of this one at `revision`, as `etcdutl snapshot restore` does. A `bump` above 0
    /// stands for `--bump-revision` with `--mark-compacted`.
    #[must_use]
    pub fn restored(&self, revision: i64, bump: i64) -> ModelEtcd {
        let seed = self.health().random.random();
        ModelEtcd::with_state(seed, self.state().restored(revision, bump))
    }

    /// Sets the cluster's id, which each response carries.
    pub fn set_cluster_id(&self, id: u64) {
        self.state().cluster_id = id;
    }

    /// Returns the current revision.
    pub fn revision(&self) -> i64 {
        self.state().revision()
    }

    fn with_state(seed: u64, state: State) -> ModelEtcd {
        let health = Health {
            random: StdRng::seed_from_u64(seed),
            alone: [false; MEMBERS],
            leaderless_until: 0,
            lost_per_mille: 0,
            write_ms: 2,
            stale_revision: None,
        };
        let shared =
            Shared { state: Mutex::new(state), health: Mutex::new(health), changed: value::channel(0).0 };
        ModelEtcd { shared: Arc::new(shared) }
    }

    /// Returns the gRPC services of one member, for the caller to serve at that member's address.
    pub fn member(&self, index: usize) -> Router {
        let member = Member { etcd: self.clone(), index };
        tonic::transport::Server::builder()
            .add_service(pb::etcdserverpb::kv_server::KvServer::new(member.clone()))
            .add_service(pb::etcdserverpb::lease_server::LeaseServer::new(member.clone()))
            .add_service(pb::etcdserverpb::watch_server::WatchServer::new(member.clone()))
            .add_service(pb::v3electionpb::election_server::ElectionServer::new(member))
    }

    /// Sets the planted bug. The model ignores bugs that concern other components.
    pub fn plant(&self, plant: Option<Plant>) {
        self.state().plant = plant;
    }

    /// Advances etcd's clock to `now`, in nanoseconds. Expires the leases that are due, if etcd has a leader
    /// and a quorum.
    pub fn advance(&self, now: u64) {
        let expired = {
            let serving = self.health().serves_anybody(now);
            let mut state = self.state();
            state.advance(now);
            serving && state.expire()
        };
        let back = {
            let mut health = self.health();
            let back = health.leaderless_until > 0 && health.leaderless_until <= now;
            if back {
                health.leaderless_until = 0;
            }
            back
        };
        if back {
            // A new etcd leader restarts the TTL of every lease.
            self.state().extend_leases();
        }
        if expired || back {
            self.changed();
        }
    }

    /// Starts an election among the members. They serve no requests for the duration `takes`.
    pub fn change_leader(&self, takes: Duration) {
        let now = self.state().now();
        let nanos = u64::try_from(takes.as_nanos()).unwrap_or(0);
        self.health().leaderless_until = now + nanos.max(1);
        self.changed();
    }

    /// Cuts a member off from the others, or reconnects it. Without two connected members, no request is
    /// served.
    pub fn isolate(&self, member: usize, alone: bool) {
        let regained = {
            let mut health = self.health();
            let before = health.has_quorum();
            health.alone[member] = alone;
            !before && health.has_quorum()
        };
        if regained {
            // The members had no leader without a quorum, so they must elect one first.
            self.change_leader(Duration::from_millis(500));
        }
        self.changed();
    }

    /// Sets how many writes in a thousand get no response. As many again get an error. All are applied.
    pub fn lose_answers(&self, per_mille: u32) {
        self.health().lost_per_mille = per_mille;
    }

    /// Sets the longest duration of a write, in milliseconds.
    pub fn slow_writes(&self, millis: u64) {
        self.health().write_ms = millis;
    }

    /// Raises or clears the out-of-space alarm. While it is raised, puts and new leases are rejected.
    pub fn out_of_space(&self, full: bool) {
        self.state().set_alarm(full);
    }

    /// Compacts the history up to the current revision.
    pub fn compact(&self) {
        let mut state = self.state();
        let present = state.revision();
        // This fails only if the revision is already compacted.
        let _ = state.compact(present);
        drop(state);
        self.changed();
    }

    /// Reconnects all members, and ends lost responses, slow writes, the out-of-space alarm and the old bugs.
    pub fn heal(&self) {
        for member in 0..MEMBERS {
            self.isolate(member, false);
        }
        self.lose_answers(0);
        self.slow_writes(2);
        self.out_of_space(false);
        self.set_old_bugs(false);
    }

    /// Returns the commits since the last call.
    pub fn commits(&self) -> Vec<Commit> {
        self.state().take_commits()
    }

    /// Returns every key with this prefix and its value, in key order.
    pub fn stored(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        self.state().stored(prefix)
    }

    /// Returns the value of the earliest created key with this prefix.
    pub fn oldest(&self, prefix: &str) -> Option<Vec<u8>> {
        self.state().oldest(prefix).map(|kv| kv.value.clone())
    }

    /// Returns the number of election candidates in the simulated installation, including the leader.
    pub fn candidates(&self) -> usize {
        self.state().below(QUEUE).count()
    }

    /// Returns the time at which the oldest candidate's lease was last renewed, in nanoseconds of etcd's
    /// clock.
    pub fn renewed_at(&self) -> Option<u64> {
        let state = self.state();
        state.renewed_at(state.oldest(QUEUE)?.lease)
    }

    /// Returns the number of leases that have expired.
    pub fn expired(&self) -> u64 {
        self.state().expired
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared.state.lock()
    }

    fn health(&self) -> MutexGuard<'_, Health> {
        self.shared.health.lock()
    }

    fn changed(&self) {
        self.shared.changed.send_modify(|changes| *changes += 1);
    }
}

impl Health {
    fn has_quorum(&self) -> bool {
        self.alone.iter().filter(|alone| !**alone).count() * 2 > MEMBERS
    }

    fn serves_anybody(&self, now: u64) -> bool {
        self.has_quorum() && self.leaderless_until <= now
    }
}

/// One member of the model cluster. It implements the gRPC services.
#[derive(Clone)]
struct Member {
    etcd: ModelEtcd,
    index: usize,
}

impl Member {
    fn serves(&self) -> bool {
        let now = self.etcd.state().now();
        let health = self.etcd.health();
        health.serves_anybody(now) && !health.alone[self.index]
    }

    /// Waits until this member can serve requests. Fails with `UNAVAILABLE` after `NO_QUORUM`.
    async fn ready(&self) -> Result<(), Status> {
        let mut changes = self.etcd.shared.changed.subscribe();
        let served = async {
            while !self.serves() {
                // `self` keeps the sender alive, so the channel stays open.
                if changes.changed().await.is_err() {
                    return;
                }
            }
        };
        match tokio::time::timeout(NO_QUORUM, served).await {
            Ok(()) => Ok(()),
            Err(_) => Err(Status::unavailable("etcdserver: request timed out")),
        }
    }

    /// Applies a write after a random delay, once this member can serve. A fault may then withhold the
    /// response, or replace it with an error.
    async fn write<T>(&self, write: impl FnOnce(&mut State) -> Result<T, Status>) -> Result<T, Status> {
        let (pause, reply) = {
            let mut health = self.etcd.health();
            let most = health.write_ms;
            let pause = health.random.random_range(0..=most);
            let lost = health.lost_per_mille;
            let reply = match health.random.random_range(0..1_000) {
                drawn if drawn < lost => Reply::Swallowed,
                drawn if drawn < 2 * lost => Reply::Denied,
                _ => Reply::Sent,
            };
            (pause, reply)
        };
        tokio::time::sleep(Duration::from_millis(pause)).await;
        self.ready().await?;
        let done = write(&mut self.etcd.state());
        self.etcd.changed();
        match reply {
            Reply::Sent => done,
            Reply::Swallowed => std::future::pending().await,
            Reply::Denied => Err(Status::unavailable("etcdserver: leader changed")),
        }
    }
}
