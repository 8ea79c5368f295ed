//! Waits for the signals that shut down a replica and close its streams.

use tokio::sync::watch;

/// Waits until `told` becomes true or its sender is dropped.
pub async fn wait_for(mut told: watch::Receiver<bool>) {
    // The sender is dropped only at shutdown, so an error also ends the wait.
    let _ = told.wait_for(|told| *told).await.map(|told| *told);
}
