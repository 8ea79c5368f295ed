//! [`Connections`]: spreads calls over as many HTTP/2 connections as the application's limit of streams requires.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use axum::response::Response;
use datanode::internal::{Allowance, Client, StreamLimit};
use parking_lot::Mutex;

/// The limit until the application has stated its own. RFC 9113 recommends at least this one.
const USUAL_LIMIT: u32 = 100;

pub(crate) struct Connections {
    addr: SocketAddr,
    allowance: Allowance,
    /// Each client has one connection for each host. Each of its calls holds a clone.
    clients: Mutex<Vec<Arc<Client>>>,
    limit: AtomicU32,
}

impl Connections {
    pub fn new(addr: SocketAddr, allowance: Allowance) -> Connections {
        Connections { addr, allowance, clients: Mutex::default(), limit: USUAL_LIMIT.into() }
    }

    /// Returns a client with room for one more call. Keep it until the call has ended.
    pub fn take(&self) -> Arc<Client> {
        let (mut clients, limit) = (self.clients.lock(), self.limit.load(Ordering::Relaxed) as usize);
        clients.iter().find(|client| Arc::strong_count(client) <= limit).cloned().unwrap_or_else(|| {
            Arc::clone(clients.push_mut(Arc::new(Client::for_app(self.addr, true, self.allowance))))
        })
    }

    /// Adopts the limit of the connection that has carried a response.
    pub fn learn(&self, response: &Response) {
        if let Some(limit) = response.extensions().get::<StreamLimit>().and_then(StreamLimit::get) {
            self.limit.store(limit.max(1), Ordering::Relaxed);
        }
    }
}
