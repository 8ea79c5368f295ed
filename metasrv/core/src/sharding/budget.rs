//! Rate limits for sharding steps. Moving regions too often costs more than the imbalance that it removes.
//!
//! Moves are limited by a token bucket: each datanode earns one move per 24 minutes (2.5 per hour), and saves
//! up to two. A new hot spot is therefore spread at once, but one that keeps jumping is not chased
//! indefinitely. Filling a new datanode is free.

use std::time::Duration;

use crate::guard::{Rule, holds};

/// Time in which one datanode earns one move.
const MOVE_COST: Duration = Duration::from_secs(24 * 60);

/// Maximum number of unused moves that accumulate per datanode.
const MAX_SAVED_MOVES: u32 = 2;

/// Maximum number of splits in one round.
const MAX_SPLITS_PER_ROUND: u32 = 4;

/// Maximum number of merges in one round.
const MAX_MERGES_PER_ROUND: u32 = 2;

/// The token bucket for moves, in datanode time. `None` before the first round, which fills the bucket.
#[derive(Clone, Copy, Default, Debug)]
pub struct Budget {
    saved: Option<Duration>,
}

/// The number of steps that may still be planned in the current round.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// Number of moves that may still be planned.
    pub moves: u32,
    /// Number of splits that may still be planned.
    pub splits: u32,
    /// Number of merges that may still be planned.
    pub merges: u32,
}

impl Budget {
    /// Adds the budget that `datanodes` datanodes have earned during `elapsed`.
    pub fn refill(&mut self, datanodes: usize, elapsed: Duration) {
        let datanodes = u32::try_from(datanodes).unwrap_or(u32::MAX);
        let most = MOVE_COST.saturating_mul(MAX_SAVED_MOVES).saturating_mul(datanodes);
        let earned = elapsed.saturating_mul(datanodes);
        self.saved = Some(self.saved.map_or(most, |saved| saved.saturating_add(earned).min(most)));
    }

    /// Deducts the cost of one move.
    pub fn spend(&mut self) {
        self.saved = self.saved.map(|saved| saved.saturating_sub(MOVE_COST));
    }

    /// Refunds moves that were planned but not executed.
    pub fn refund(&mut self, moves: u32) {
        self.saved = self.saved.map(|saved| saved.saturating_add(MOVE_COST.saturating_mul(moves)));
    }

    /// Returns the limits for the next round.
    pub fn allowance(&self) -> Allowance {
        let moves = self.saved.unwrap_or_default().as_nanos() / MOVE_COST.as_nanos();
        Allowance {
            moves: u32::try_from(moves).unwrap_or(u32::MAX),
            splits: MAX_SPLITS_PER_ROUND,
            merges: MAX_MERGES_PER_ROUND,
        }
    }
}

/// Decrements the allowance `left`. Returns `false` if it was already 0.
pub fn take(left: &mut u32) -> bool {
    let is_left = holds(Rule::BudgetHolds, *left > 0);
    *left = left.saturating_sub(1);
    is_left
}
