//! The follower checks of the contract test: a correct server passes, and each flaw is found.

use std::collections::BTreeMap;

use async_trait::async_trait;
use parking_lot::Mutex;

use super::*;
use crate::fencing::{self, Failure, ServerConnection, TestOptions, TestedServer, Violation};
use crate::{Abilities, Following, RegionRole, RegionServer, RegionStat};

type Pairs = Vec<(String, String)>;

/// The newest epoch, its owner and the pairs of each region.
type Table = Arc<Mutex<BTreeMap<RegionId, (Epoch, u64, Pairs)>>>;

#[derive(Clone, Copy, PartialEq, Debug)]
enum Flaw {
    FollowsNothing,
    IgnoresEpoch,
    ShowsBeforeChecking,
    PromotesWithoutReading,
    KeepsRefusedWrites,
}

struct TableServer {
    table: Table,
    process: u64,
    flaw: Option<Flaw>,
    copies: Mutex<BTreeMap<RegionId, Pairs>>,
    refused: Mutex<BTreeMap<RegionId, Pairs>>,
}

impl TableServer {
    fn stored(&self, region: RegionId) -> (Epoch, u64, Pairs) {
        self.table.lock().get(&region).cloned().unwrap_or_default()
    }

    fn show(&self, region: RegionId, pairs: Pairs) {
        self.copies.lock().insert(region, pairs);
    }

    fn raise(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        let mut table = self.table.lock();
        let (newest, owner, _) = table.entry(region).or_default();
        if epoch < *newest || (epoch == *newest && *owner != self.process) {
            return Err(RegionError::fenced(*newest));
        }
        (*newest, *owner) = (epoch, self.process);
        Ok(())
    }
}

#[async_trait]
impl RegionServer for TableServer {
    async fn open(&self, region: RegionId, _: crate::OpenOptions) -> Result<(), RegionError> {
        self.show(region, self.stored(region).2);
        Ok(())
    }

    async fn open_for_writing(&self, request: &crate::OpenRequest) -> Result<(), RegionError> {
        self.raise(request.region, request.epoch)?;
        if !(request.is_upgrade && matches!(self.flaw, Some(Flaw::PromotesWithoutReading))) {
            self.show(request.region, self.stored(request.region).2);
        }
        Ok(())
    }

    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}

    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }

    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, RegionError> {
        Ok(self.stored(region).0)
    }

    fn abilities(&self) -> Abilities<'_> {
        Abilities::default().with_following(self)
    }
}

#[async_trait]
impl Following for TableServer {
    async fn follow(
        &self,
        region: RegionId,
        epoch: Epoch,
        _: Option<&KeyRange>,
    ) -> Result<FollowOutcome, RegionError> {
        let (newest, _, mut pairs) = self.stored(region);
        match self.flaw {
            Some(Flaw::FollowsNothing) => return Ok(FollowOutcome::Current),
            Some(Flaw::ShowsBeforeChecking) => self.show(region, pairs.clone()),
            Some(Flaw::KeepsRefusedWrites) => {
                pairs.extend(self.refused.lock().remove(&region).unwrap_or_default())
            }
            _ => {}
        }
        if newest != epoch && self.flaw != Some(Flaw::IgnoresEpoch) {
            return Ok(FollowOutcome::OtherEpoch(newest));
        }
        self.show(region, pairs);
        Ok(FollowOutcome::Current)
    }
}

#[async_trait]
impl TestedServer for TableServer {
    async fn put(&self, region: RegionId, epoch: Epoch, pairs: Pairs) -> Result<(), Failure> {
        let mut table = self.table.lock();
        let (newest, owner, stored) = table.entry(region).or_default();
        if (*newest, *owner) != (epoch, self.process) {
            self.refused.lock().insert(region, pairs);
            return Err(Failure::Refused { newest: *newest });
        }
        stored.extend(pairs);
        self.show(region, stored.clone());
        Ok(())
    }

    async fn scan(&self, region: RegionId) -> Result<Pairs, Failure> {
        Ok(self.copies.lock()[&region].clone())
    }
}

async fn run_contract(flaw: Option<Flaw>) -> Result<(), Violation> {
    let table = Table::default();
    let connect = async |process: fencing::Process| {
        let (copies, refused) = Default::default();
        ServerConnection::new(TableServer {
            table: table.clone(),
            process: process.number,
            flaw,
            copies,
            refused,
        })
    };
    fencing::test_with(TestOptions { opens: 10, ..TestOptions::default() }, connect).await.map(drop)
}

#[tokio::test(start_paused = true)]
async fn the_contract_test_finds_each_flaw_of_a_follower() {
    run_contract(None).await.unwrap();
    for (flaw, expected) in [
        (Flaw::FollowsNothing, "while process B follows"),
        (Flaw::IgnoresEpoch, "reports epoch 2"),
        (Flaw::ShowsBeforeChecking, "changes nothing"),
        (Flaw::PromotesWithoutReading, "when a follower is promoted"),
        (Flaw::KeepsRefusedWrites, "no refused write"),
    ] {
        let violation = run_contract(Some(flaw)).await.expect_err(expected);
        assert!(violation.expected.contains(expected), "{flaw:?}: {violation}");
    }
}
