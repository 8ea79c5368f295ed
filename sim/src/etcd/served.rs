//! Serves the model etcd over TCP and in real time, so that the same contract tests can run against the model
//! and a real etcd.

use std::time::Duration;

use metasrv_base::clock::SystemClock;
use metasrv_core::time::Clock as _;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tonic::transport::server::TcpIncoming;

use super::{MEMBERS, ModelEtcd};

/// Interval at which the model's clock advances, so that leases expire.
const TICK: Duration = Duration::from_millis(20);

/// A model etcd whose members listen on loopback ports until this value is dropped.
pub struct EtcdService {
    /// The model, through which a test injects faults.
    pub etcd: ModelEtcd,
    endpoints: Vec<String>,
    _tasks: JoinSet<()>,
}

impl EtcdService {
    /// Starts an empty model.
    ///
    /// # Errors
    /// Fails if no loopback port can be bound.
    pub async fn start() -> std::io::Result<EtcdService> {
        let etcd = ModelEtcd::new(1);
        let (mut endpoints, mut tasks) = (Vec::new(), JoinSet::new());
        for member in 0..MEMBERS {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            endpoints.push(format!("http://{}", listener.local_addr()?));
            let server = etcd.member(member).serve_with_incoming(TcpIncoming::from(listener));
            tasks.spawn(async move {
                // The server runs until `EtcdService` is dropped, which aborts this task.
                let _ = server.await;
            });
        }
        let ticking = etcd.clone();
        tasks.spawn(async move {
            loop {
                ticking.advance(SystemClock.now().as_nanos());
                tokio::time::sleep(TICK).await;
            }
        });
        etcd.advance(SystemClock.now().as_nanos());
        Ok(EtcdService { etcd, endpoints, _tasks: tasks })
    }

    /// Returns `http://host:port` of each member.
    pub fn endpoints(&self) -> Vec<String> {
        self.endpoints.clone()
    }
}
