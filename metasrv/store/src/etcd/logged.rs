//! Sends reads through etcd's Raft log.
//!
//! A member answers an ordinary read from its own state, after it has asked etcd's leader how much of the log it needs.
//! Old releases can get an outdated answer to that question, and then return stale data. A transaction that may write is
//! instead evaluated at its place in the log, so it sees every change that was acknowledged before it was sent.
//!
//! etcd takes a transaction for read-only if both branches have only reads. An empty nested transaction is no read. It
//! also needs no permission, creates no revision, and is accepted while etcd is out of space.

use etcd_client::{Client, Txn, TxnOp, TxnResponse};
use metasrv_core::guard::Rule;
use tokio::time::Instant;

use super::connection::{ATTEMPT_TIMEOUT, CALL_TIMEOUT, EtcdConnection, kv};
use super::store::to_record;
use crate::store::{Record, StoreError};

/// Returns operations that change nothing, but make etcd log the transaction that has them in either branch.
pub(super) fn force_log() -> Vec<TxnOp> {
    Vec::from_iter(Rule::ReadsAreLogged.is_enabled().then(|| TxnOp::txn(Txn::new())))
}

impl EtcdConnection {
    /// Runs `reads` in one logged transaction. Its response also has etcd's current revision.
    ///
    /// # Errors
    /// As [`EtcdConnection::call_with_retry`].
    pub(super) async fn read_logged(
        &self,
        operation: &'static str,
        reads: Vec<TxnOp>,
    ) -> Result<TxnResponse, StoreError> {
        let request = Txn::new().and_then(reads).or_else(force_log());
        let call = |client: Client| {
            let request = request.clone();
            async move { kv(&client).txn(request).await }
        };
        // A logged request waits for etcd's disks. The first attempt therefore stays open while retries replace a
        // member that may hang, so that a slow disk does not fail every attempt.
        let mut first = Box::pin(self.call_once(operation, CALL_TIMEOUT, &call));
        let (endpoint, started) = (self.endpoint(), Instant::now());
        let is_open = match tokio::time::timeout(ATTEMPT_TIMEOUT, &mut first).await {
            Ok(Err(error)) if error.is_unanswered() => false,
            Ok(result) => return result,
            Err(_) => {
                self.abandon_endpoint(endpoint);
                true
            }
        };
        let left = CALL_TIMEOUT.saturating_sub(started.elapsed());
        tokio::select! {
            biased;
            Ok(answer) = first, if is_open => Ok(answer),
            result = self.call_with_retry(operation, left, &call) => result,
        }
    }

    /// Returns the record under `key`, from a logged transaction.
    ///
    /// # Errors
    /// As [`EtcdConnection::call_with_retry`].
    pub(super) async fn get_logged(
        &self,
        operation: &'static str,
        key: &str,
    ) -> Result<Option<Record>, StoreError> {
        let answer = self.read_logged(operation, vec![TxnOp::get(key, None)]).await?;
        match answer.op_responses().first() {
            Some(etcd_client::TxnOpResponse::Get(found)) => found.kvs().first().map(to_record).transpose(),
            _ => {
                Err(StoreError::Corrupt { why: format!("etcd's response to a read of {key} has no result") })
            }
        }
    }
}
