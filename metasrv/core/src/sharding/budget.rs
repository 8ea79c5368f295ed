//! How much may be done: what is moved too often costs more than the load that it evens out.
//!
//! Moves are paid with time: each datanode earns one in 24 minutes, 2.5 an hour, and saves up to two. So a hot spot that appears is
//! spread at once, and one that jumps about is not followed for ever.

use std::time::Duration;

use crate::guard::{Rule, holds};

/// What a move costs: time of one datanode.
const MOVE: Duration = Duration::from_secs(24 * 60);

/// Moves that a datanode saves up.
const SAVED: u32 = 2;

/// Splits of a round.
const SPLITS: u32 = 4;

/// Merges of a round.
const MERGES: u32 = 2;

/// What is saved up for moves. `None` before the first round: a new leader begins with all that can be.
#[derive(Clone, Copy, Default, Debug)]
pub struct Budget {
    saved: Option<Duration>,
}

/// What is left in a round.
#[derive(Clone, Copy, Debug)]
pub struct Allowance {
    /// Moves.
    pub moves: u32,
    /// Splits.
    pub splits: u32,
    /// Merges.
    pub merges: u32,
}

impl Budget {
    /// So many datanodes have earned for so long.
    pub fn refill(&mut self, datanodes: usize, elapsed: Duration) {
        let datanodes = u32::try_from(datanodes).unwrap_or(u32::MAX);
        let most = MOVE.saturating_mul(SAVED).saturating_mul(datanodes);
        let earned = elapsed.saturating_mul(datanodes);
        self.saved = Some(self.saved.map_or(most, |saved| saved.saturating_add(earned).min(most)));
    }

    /// Pays one move.
    pub fn spend(&mut self) {
        self.saved = self.saved.map(|saved| saved.saturating_sub(MOVE));
    }

    /// So many moves were paid and not made.
    pub fn give_back(&mut self, moves: u32) {
        self.saved = self.saved.map(|saved| saved.saturating_add(MOVE.saturating_mul(moves)));
    }

    /// For the round that begins.
    pub fn allowance(&self) -> Allowance {
        let moves = self.saved.unwrap_or_default().as_nanos() / MOVE.as_nanos();
        Allowance { moves: u32::try_from(moves).unwrap_or(u32::MAX), splits: SPLITS, merges: MERGES }
    }
}

/// Takes one of what is left; `false` if there is none.
pub fn take(left: &mut u32) -> bool {
    let is_left = holds(Rule::BudgetHolds, *left > 0);
    *left = left.saturating_sub(1);
    is_left
}
