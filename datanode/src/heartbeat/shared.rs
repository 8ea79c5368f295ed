//! State shared by the heartbeat task, its session and the UDP renewals.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};

use metasrv_client::MetaClient;
use metasrv_proto::admin::{DirectoryLock, RegionStorage};
use metasrv_proto::meta::NodeInfo;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::heartbeat::served::ServedReports;
use crate::heartbeat::storage_offers::Rejection;
use crate::heartbeat::testimony::Testimony;
use crate::lease::alive_keeper::RegionAliveKeeper;
use crate::response_handler::HandlerGroupExecutor;

/// The datanode's identity, keeper and response handlers, shared by all parts of a heartbeat task.
pub(crate) struct HeartbeatState {
    pub(crate) client: MetaClient,
    pub(crate) addr: String,
    pub(crate) info: NodeInfo,
    pub(crate) keeper: Arc<RegionAliveKeeper>,
    /// Start time of this incarnation, in milliseconds since the Unix epoch.
    pub(crate) node_epoch: AtomicU64,
    pub(crate) nonce: u64,
    pub(crate) directory_lock: Option<DirectoryLock>,
    pub(crate) storage: Option<RegionStorage>,
    /// Whether the region server offers a storage check.
    pub(crate) has_storage_check: bool,
    /// The capabilities announced in each stream's handshake.
    pub(crate) capabilities: Vec<i32>,
    pub(crate) leases_notifier: Option<Arc<Notify>>,
    pub(crate) handlers: HandlerGroupExecutor,
    pub(crate) streams: AtomicU64,
    pub(crate) udp_enabled: AtomicBool,
    /// Whether a heartbeat stream is open.
    pub(crate) has_stream: AtomicBool,
    /// Whether none of the configured addresses leads to a replica.
    pub(crate) has_dead_addresses: AtomicBool,
    /// The latest reason why a replica has not accepted this datanode's installation.
    pub(crate) rejection: Mutex<Option<Rejection>>,
    pub(crate) served: ServedReports,
    pub(crate) testimony: Testimony,
    /// The application's values, which each heartbeat carries.
    pub(crate) extensions: Mutex<HashMap<String, Vec<u8>>>,
}
