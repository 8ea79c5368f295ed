//! Whether somebody looks. What costs much is kept only then.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

/// After the last request, somebody counts as looking for so long.
const SPAN: Duration = Duration::from_secs(120);

/// The time of the last request. Clones share it.
#[derive(Clone, Default)]
pub struct Attention(watch::Sender<Option<Instant>>);

impl Attention {
    /// A request came.
    pub fn renew(&self) {
        self.0.send_replace(Some(Instant::now()));
    }

    /// Whether somebody looks.
    pub fn is_on(&self) -> bool {
        is_recent(&self.0.borrow())
    }

    /// Waits until somebody does.
    pub async fn on(&self) {
        let _ = self.0.subscribe().wait_for(is_recent).await;
    }
}

fn is_recent(at: &Option<Instant>) -> bool {
    at.is_some_and(|at| at.elapsed() < SPAN)
}
