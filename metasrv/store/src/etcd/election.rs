//! Leader election through etcd's campaign and lease APIs.
//!
//! The election has its own connections, so that store traffic cannot delay a keep-alive.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use etcd_client::{Error, GetOptions, ResponseHeader, SortOrder, SortTarget, WatchOptions};
use metasrv_core::id::Fence;
use tokio::sync::mpsc;

use super::connection::{CALL_TIMEOUT, EtcdConnection, Members, kv};
use super::error::{classify, is_lease_gone};
use super::store::to_record;
use crate::store::{Page, Record, StoreError};

/// Operation name of a campaign in errors.
const CAMPAIGN: &str = "campaign";

/// Interval at which the election queue is read again if its watch reports no change.
const QUEUE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The result of a lease keep-alive.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeepAliveResult {
    /// The lease was renewed for another TTL.
    Renewed,
    /// The lease has expired or was revoked.
    Gone,
}

/// The result of revoking a lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RevokeResult {
    /// The lease was revoked, and its keys were deleted.
    Revoked,
    /// The lease had already expired or been revoked.
    NotFound,
}

/// A watch on the election queue.
pub struct QueueWatch {
    signals: mpsc::Receiver<()>,
    revision: Arc<AtomicI64>,
}

impl QueueWatch {
    /// Waits for a possible change of the queue. Returns `None` once the watch has ended. This method is cancel safe.
    pub async fn recv(&mut self) -> Option<()> {
        self.signals.recv().await
    }

    /// Returns the revision of the watch's last response, or 0. A later read that returns a lower one is stale.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Relaxed)
    }
}

/// A client for the election of the metasrv leader in etcd.
pub struct EtcdElection {
    /// Connection for keep-alives and reads of this replica's election key, which together prove leadership.
    leases: EtcdConnection,
    /// Connection for reading and watching the queue of candidates.
    queue: EtcdConnection,
}

impl EtcdElection {
    /// Creates an election client that connects on first use.
    ///
    /// # Errors
    /// [`StoreError::Invalid`] if an endpoint is not a URL.
    pub fn new(members: impl Into<Members>) -> Result<EtcdElection, StoreError> {
        let members = members.into();
        Ok(EtcdElection { leases: EtcdConnection::new(&members)?, queue: EtcdConnection::new(&members)? })
    }

    /// Requests a lease. Returns its id and the TTL that etcd chose.
    ///
    /// # Errors
    /// Fails if the request fails. A lease whose response was lost has no key, and expires by itself.
    pub async fn grant(&self, ttl: Duration) -> Result<(i64, Duration), StoreError> {
        let seconds = i64::try_from(ttl.as_secs()).unwrap_or(i64::MAX);
        let granted = self
            .leases
            .call_once("grant a lease", CALL_TIMEOUT, |client| async move {
                client.lease_client().grant(seconds, None).await
            })
            .await?;
        Ok((granted.id(), Duration::from_secs(u64::try_from(granted.ttl()).unwrap_or(0))))
    }

    /// Sends one keep-alive and waits for the response. Each call uses its own stream, so an expired lease or
    /// a slow member cannot delay other keep-alives.
    ///
    /// # Errors
    /// Fails if no response arrives within `timeout`. A stream that ends without a response does not count as
    /// a renewal.
    pub async fn keep_alive_once(
        &self,
        lease: i64,
        timeout: Duration,
    ) -> Result<KeepAliveResult, StoreError> {
        let kept = self.leases.call_with_retry("keep a lease alive", timeout, |client| async move {
            match client.lease_client().keep_alive(lease).await {
                Ok(_) => Ok(KeepAliveResult::Renewed),
                Err(error) if is_lease_gone(&error) => Ok(KeepAliveResult::Gone),
                Err(error) => Err(error),
            }
        });
        kept.await
    }

    /// Joins the election queue, waits until this lease's key is the oldest, and returns the fence.
    ///
    /// There is no timeout: the caller cancels the wait, and HTTP/2 pings detect a dead connection. If the
    /// campaign is cancelled or its connection breaks, etcd deletes the key, possibly later. A retry
    /// therefore needs a new lease.
    ///
    /// # Errors
    /// After any error, it is unknown whether the campaign was won.
    pub async fn campaign(&self, name: &str, lease: i64, value: Vec<u8>) -> Result<Fence, StoreError> {
        let unknown = |why: String| StoreError::Unknown { operation: CAMPAIGN, why };
        let (endpoint, client) = self.leases.dedicated_client(CAMPAIGN).await?;
        // `dedicated_client` has just checked the auth token. Never repeat the request with a new one: etcd would overwrite the
        // existing key, and so erase a term that the previous leader has handed over in it.
        let response = client.election_client().campaign(name, value, lease).await;
        let won = match response.map_err(|error| classify(CAMPAIGN, &error)) {
            Ok(won) => won,
            Err(StoreError::Refused { why, .. }) if self.leases.has_credentials() => {
                return self.wait_until_first(&format!("{name}/{lease:x}"), name, &why).await;
            }
            Err(error) => {
                self.leases.rotate(endpoint);
                return Err(error);
            }
        };
        let leader = won.leader().ok_or_else(|| unknown("the response has no election key".to_owned()))?;
        let key = leader.key_str().map_err(|error| unknown(error.to_string()))?.to_owned();
        Ok(Fence { key, create_revision: leader.rev() })
    }

    /// Polls the election queue until `key` is the oldest, and returns the fence.
    ///
    /// This is the fallback for a campaign that etcd aborts. etcd waits with the auth token of this or
    /// another candidate, and fails once that token expires. The key stays in the queue.
    async fn wait_until_first(&self, key: &str, name: &str, refusal: &str) -> Result<Fence, StoreError> {
        tracing::debug!(refusal, "etcd aborted the campaign; polling the election queue instead");
        loop {
            let mut changes = self.watch_candidates(name).await.ok();
            loop {
                match self.candidates(name).await {
                    Ok(queue) => match queue.records.iter().position(|record| record.key == key) {
                        Some(0) => {
                            let create_revision =
                                queue.records.first().map_or(0, |first| first.create_revision);
                            return Ok(Fence { key: key.to_owned(), create_revision });
                        }
                        Some(_) => {}
                        None => {
                            return Err(StoreError::Refused { operation: CAMPAIGN, why: refusal.to_owned() });
                        }
                    },
                    Err(error @ StoreError::Refused { .. }) => return Err(error),
                    Err(error) => tracing::debug!(%error, "failed to read the election queue"),
                }
                let Some(watch) = &mut changes else {
                    tokio::time::sleep(QUEUE_POLL_INTERVAL).await;
                    break;
                };
                if let Ok(None) = tokio::time::timeout(QUEUE_POLL_INTERVAL, watch.recv()).await {
                    break;
                }
            }
        }
    }

    /// Reads one key through etcd's log. Leadership rests on this read, because etcd may confirm the keep-alive of a
    /// revoked lease.
    ///
    /// # Errors
    /// Fails if etcd rejects the read or does not respond in time.
    pub async fn read_key(&self, key: &str) -> Result<Option<Record>, StoreError> {
        self.leases.get_logged("read the election key", key).await
    }

    /// Revokes a lease, which deletes its election key.
    ///
    /// # Errors
    /// Fails if etcd rejects the request or does not respond in time. The call can be retried until it
    /// returns [`RevokeResult::NotFound`].
    pub async fn revoke(&self, lease: i64) -> Result<RevokeResult, StoreError> {
        let revoked = self.leases.call_with_retry("revoke a lease", CALL_TIMEOUT, |client| async move {
            match client.lease_client().revoke(lease).await {
                Ok(_) => Ok(RevokeResult::Revoked),
                Err(Error::GRpcStatus(status)) if status.code() == tonic::Code::NotFound => {
                    Ok(RevokeResult::NotFound)
                }
                Err(error) => Err(error),
            }
        });
        revoked.await
    }

    /// Returns the election keys of all candidates, oldest first. The oldest key belongs to the leader.
    ///
    /// The result may be stale. A key that was ever the oldest stays so until it is deleted, so no candidate wins early.
    ///
    /// # Errors
    /// Fails if etcd rejects the read or does not respond in time.
    pub async fn candidates(&self, name: &str) -> Result<Page, StoreError> {
        let read = self.queue.call_with_retry("read the queue", CALL_TIMEOUT, |client| {
            let prefix = format!("{name}/");
            let options = GetOptions::new().with_prefix().with_sort(SortTarget::Create, SortOrder::Ascend);
            async move { kv(&client).get(prefix, Some(options)).await }
        });
        let answer = read.await?;
        let records: Result<Vec<Record>, StoreError> = answer.kvs().iter().map(to_record).collect();
        let revision = answer.header().map_or(0, ResponseHeader::revision);
        Ok(Page { records: records?, revision })
    }

    /// Watches the election queue until any error. A watch can also stall silently, so callers must still poll the queue.
    ///
    /// # Errors
    /// Fails if the watch cannot be opened.
    pub async fn watch_candidates(&self, name: &str) -> Result<QueueWatch, StoreError> {
        let mut watch = self
            .queue
            .call_with_retry("watch the queue", CALL_TIMEOUT, |client| {
                let prefix = format!("{name}/");
                let options = WatchOptions::new().with_prefix();
                async move { client.watch_client().watch(prefix, Some(options)).await }
            })
            .await?;
        // One pending signal is enough, because the receiver reads the whole queue.
        let (sender, signals) = mpsc::channel(1);
        let revision = Arc::new(AtomicI64::new(0));
        let reported = Arc::clone(&revision);
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    biased;
                    () = sender.closed() => return,
                    message = watch.message() => match message {
                        Ok(Some(change)) if !change.canceled() => {
                            reported.store(change.header().map_or(0, ResponseHeader::revision), Ordering::Relaxed);
                            // A full channel means that a signal is already pending.
                            let _ = sender.try_send(());
                        }
                        Ok(_) | Err(_) => return,
                    },
                }
            }
        });
        Ok(QueueWatch { signals, revision })
    }
}
