//! The implementation of `datanode sidecar`: a datanode that runs an application as its child, and calls it over HTTP.
//! The user's guide is `docs/build/sidecar.md`. This API is internal, and may change with any commit.
//!
//! Four rules make the sidecar safe:
//!
//! 1. The application acts only inside a call, and each call holds a [`WriteGuard`](datanode::WriteGuard). A stream
//!    holds none, but ends with its epoch.
//! 2. The two processes end together. If the end of a hook's call is unknown, its guard is never released: the sidecar
//!    kills the application, reports the exit, and exits.
//! 3. A watchdog knows the deadline of each call, and kills the application if the sidecar is paused, hangs or dies.
//! 4. An application that may remember keys is restarted before they return from another owner.

mod address;
mod admission;
mod app;
mod budget;
mod child;
mod connections;
mod deadlines;
mod descriptors;
mod head;
mod hooks;
mod key;
mod key_rules;
mod keyspace;
mod life;
mod liveness;
mod local;
mod memory;
mod outcome;
mod owner;
mod path;
mod processes;
mod proxy;
mod refusal;
mod region;
mod regions;
mod restart;
mod slots;
mod status;
mod upload;
mod watchdog;
mod work;

use std::time::Duration;

use axum::http::uri::PathAndQuery;
use datanode::{MetaClient, NodeInfo};

pub use key::KeySource;
pub use life::{Exit, Ports, run};
pub use liveness::parse_ping_path;
pub use path::RoutePattern;
pub use watchdog::run_watchdog;

/// The settings of a sidecar.
#[non_exhaustive]
pub struct Config {
    /// The client for metasrv, in the role of a datanode.
    pub client: MetaClient,
    /// Name of the keyspace, which is also the id of the storage.
    pub keyspace: String,
    /// The advertised address of the sidecar's port.
    pub addr: String,
    /// The version, and the attributes for placement.
    pub info: NodeInfo,
    /// The application's port. `None` selects a free one.
    pub app_port: Option<u16>,
    /// Whether to call the hook `work`.
    pub has_work: bool,
    /// Whether to call the hooks `open` and `close`.
    pub has_hooks: bool,
    /// Whether the application keeps nothing of a key between calls and streams.
    pub is_stateless: bool,
    /// Whether the application speaks HTTP/2 instead of HTTP/1.
    pub has_http2: bool,
    /// Whether the application runs only while the sidecar owns a region.
    pub runs_while_owner: bool,
    /// The sources of the key of a request that matches no route, in order.
    pub keys: Vec<KeySource>,
    /// The paths whose requests go to their key's owner.
    pub routes: Vec<RoutePattern>,
    /// Number of regions with which to create the keyspace if it does not exist.
    pub initial_regions: Option<u32>,
    /// Whether the application's storage checks epochs, or two owners are harmless.
    pub allows_overlap: bool,
    /// Time limit of a hook's call, and of a client's request.
    pub call_timeout: Duration,
    /// Whether `call_timeout` also applies to a gRPC call that the application has received.
    pub limits_grpc: bool,
    /// Time without a response after which the application is killed. Zero means never.
    pub hang_timeout: Duration,
    /// Whether any silence may be a computation, and so gets `call_timeout` before `hang_timeout` begins.
    pub may_compute: bool,
    /// The application's own health check, which replaces the hook `ping`.
    pub ping_path: Option<PathAndQuery>,
    /// Time limit for the application's first response.
    pub start_timeout: Duration,
    /// Time limit of a graceful shutdown.
    pub shutdown_timeout: Duration,
    /// A rule that a test has disabled.
    pub without: Option<Rule>,
}

impl Config {
    /// Creates settings without work and routes, and with time limits of zero.
    pub fn new(client: MetaClient, keyspace: String, addr: String) -> Config {
        Config {
            client,
            keyspace,
            addr,
            info: NodeInfo::default(),
            app_port: None,
            has_work: false,
            has_hooks: true,
            is_stateless: false,
            has_http2: false,
            runs_while_owner: false,
            keys: Vec::new(),
            routes: Vec::new(),
            initial_regions: None,
            allows_overlap: false,
            call_timeout: Duration::ZERO,
            limits_grpc: false,
            hang_timeout: Duration::ZERO,
            may_compute: false,
            ping_path: None,
            start_timeout: Duration::ZERO,
            shutdown_timeout: Duration::ZERO,
            without: None,
        }
    }

    /// Returns whether any request can have a key.
    pub fn routes_requests(&self) -> bool {
        !self.routes.is_empty() || !self.keys.is_empty()
    }

    /// Returns whether the application must be restarted before keys return that it has not closed.
    fn may_remember(&self) -> bool {
        !self.is_stateless && !self.runs_while_owner && self.has(Rule::OutdatedAppRestarts)
    }

    /// Returns whether a planned stop ends the application before its region stops.
    fn stops_program_first(&self) -> bool {
        self.runs_while_owner && self.has(Rule::ProgramStopsFirst)
    }

    /// Returns whether the code that implements `rule` should run.
    pub fn has(&self, rule: Rule) -> bool {
        self.without != Some(rule)
    }
}

/// A rule behind one of the sidecar's guarantees. Tests disable each, and expect the guarantee to fail.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Rule {
    /// A region is handed over only after its work call has ended.
    HandOverWaitsForWork,
    /// The application is killed if a work call is about to outlast its lease.
    LateWorkKills,
    /// The application's exit is reported to metasrv.
    ExitIsCertified,
    /// An application that stops responding is killed.
    HungAppIsKilled,
    /// The watchdog kills the application when the sidecar exits.
    AppEndsWithSidecar,
    /// Each work call needs a valid lease.
    WorkNeedsLease,
    /// No work call starts shortly before the lease expires.
    WorkNeedsMargin,
    /// Each epoch begins with a call of `open`.
    EachEpochOpens,
    /// In a shutdown, the regions leave before the application gets the signal.
    RegionsLeaveFirst,
    /// A request whose response is lost is never repeated.
    LostResponseIsFinal,
    /// No client's request reaches a hook.
    HooksAreHidden,
    /// A client's `metasrv-` headers are removed.
    HeadersAreRemoved,
    /// A stream ends with its epoch.
    StreamsEndWithEpoch,
    /// The streams of other regions stay open.
    OtherStreamsStay,
    /// metasrv learns that a region is still stopping.
    SlowStopIsReported,
    /// A nested request reaches a region whose move waits for its caller.
    NestedRequestsPass,
    /// In a shutdown, the regions are closed before metasrv learns that they have stopped.
    CloseIsBeforeReport,
    /// An application that runs while its sidecar owns a region holds a guard.
    ChildHoldsGuard,
    /// A move waits for the handler of a cancelled call.
    CancelledCallHoldsGuard,
    /// The streams of stalled clients end before the application's silence counts.
    StalledClientsEndFirst,
    /// In a planned stop with `--while-owner`, the application ends while its lease is still renewed.
    ProgramStopsFirst,
    /// The watchdog kills a singleton or a worker before its lease ends, if the sidecar does not run.
    WatchdogKeepsDeadlines,
    /// An application that has not handled `close` is restarted before the keys return from another owner.
    OutdatedAppRestarts,
    /// A sidecar refuses a request to which the keyspace's other sidecars give another key.
    SidecarsAgreeOnKeys,
}

impl Rule {
    const ALL: [Rule; 24] = [
        Rule::HandOverWaitsForWork,
        Rule::LateWorkKills,
        Rule::ExitIsCertified,
        Rule::HungAppIsKilled,
        Rule::AppEndsWithSidecar,
        Rule::WorkNeedsLease,
        Rule::WorkNeedsMargin,
        Rule::EachEpochOpens,
        Rule::RegionsLeaveFirst,
        Rule::LostResponseIsFinal,
        Rule::HooksAreHidden,
        Rule::HeadersAreRemoved,
        Rule::StreamsEndWithEpoch,
        Rule::OtherStreamsStay,
        Rule::SlowStopIsReported,
        Rule::NestedRequestsPass,
        Rule::CloseIsBeforeReport,
        Rule::ChildHoldsGuard,
        Rule::CancelledCallHoldsGuard,
        Rule::StalledClientsEndFirst,
        Rule::ProgramStopsFirst,
        Rule::WatchdogKeepsDeadlines,
        Rule::OutdatedAppRestarts,
        Rule::SidecarsAgreeOnKeys,
    ];

    /// Returns the rule whose variant has this name.
    pub fn named(name: &str) -> Option<Rule> {
        Rule::ALL.into_iter().find(|rule| format!("{rule:?}") == name)
    }
}
