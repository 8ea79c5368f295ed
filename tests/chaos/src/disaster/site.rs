//! A world with two keyspaces, their writers, and random changes of their regions.

use std::cell::Cell;
use std::time::Duration;

use metasrv_core::time::BootTime;
use metasrv_proto::admin::{MergeRequest, MigrateRegionRequest, SplitRequest};
use metasrv_tests::object::ledger::{Ledger, Running, Verdict};
use metasrv_tests::wait::{now, reach};
use rand::RngExt as _;
use rand::seq::IndexedRandom as _;

use crate::REASON;
use crate::order::Scale;
use crate::storage::StorageKind;
use crate::workload::{KEYSPACES, create_keyspace};
use crate::world::{Setup, World};

/// Pause between two attempts to change the regions.
const CHANGE_PAUSE: Duration = Duration::from_millis(150);

pub struct Site {
    pub world: World,
    pub ledgers: [Ledger; 2],
    /// The number of changes in one phase.
    changes: usize,
    /// The splits, merges and moves that the leader has accepted.
    counts: [Cell<usize>; 3],
}

impl Site {
    /// Starts a world, and writes every key.
    pub async fn start(
        storage: StorageKind,
        scale: Scale,
        is_isolated: bool,
        is_quick: bool,
    ) -> Result<Site, String> {
        let setup = Setup {
            storage,
            datanodes: scale.nodes,
            is_isolated,
            has_two_keyspaces: true,
            has_storage_proxies: true,
            compacts_often: true,
            ..Setup::default()
        };
        let (world, ledgers) = (World::start(setup).await?, KEYSPACES.map(|(name, _)| Ledger::new(name)));
        let mut site =
            Site { world, ledgers, changes: if is_quick { 6 } else { 20 }, counts: Default::default() };
        let filled = async {
            let regions = scale.nodes as u8 * scale.regions as u8;
            for keyspace in 0..KEYSPACES.len() {
                let bounds = (1..regions).map(|index| vec![b'a' + index * 26 / regions]).collect();
                create_keyspace(&site.world, keyspace, bounds, 0).await?;
            }
            site.write_all().await
        };
        let filled = filled.await;
        site.world.explain(filled).await.map(|()| site)
    }

    pub async fn write_all(&self) -> Result<(), String> {
        for ledger in &self.ledgers {
            ledger.write_all(&self.world.addrs()).await?;
        }
        Ok(())
    }

    pub async fn start_writers(&self) -> Result<Running, String> {
        let mut running = Running::default();
        for ledger in &self.ledgers {
            ledger.start_writers(&ledger.connect(&self.world.addrs()).await?, &mut running);
        }
        Ok(running)
    }

    /// Makes the random splits, merges and moves of one phase. Does not wait for the last ones to finish.
    pub async fn change_regions(&self) -> Result<(), String> {
        let total = || self.counts.iter().map(Cell::get).sum::<usize>();
        let wanted = total() + self.changes;
        reach("the regions change", async || {
            self.try_change().await;
            if total() >= wanted { Ok(()) } else { Err(format!("{} of {wanted} changes", total())) }
        })
        .await
    }

    /// Sends one random command. The leader rejects many of them, for example while the region moves.
    async fn try_change(&self) {
        tokio::time::sleep(CHANGE_PAUSE).await;
        let (meta, reason) = (&self.world.meta, REASON.to_owned());
        let regions = meta.admin().list_regions(None).await.map(|listed| listed.regions).unwrap_or_default();
        let (kind, letter) = (rand::rng().random_range(0..3), rand::rng().random_range(b'b'..=b'z'));
        let Some((region_id, range)) =
            regions.choose(&mut rand::rng()).and_then(|it| Some((it.region_id, it.range.clone()?)))
        else {
            return;
        };
        let keyspace = KEYSPACES[usize::from(range.hashed)].0.to_owned();
        let is_accepted = match kind {
            0 => {
                let at =
                    if range.hashed { rand::random::<u64>().to_be_bytes().to_vec() } else { vec![letter] };
                meta.keyspaces().split(SplitRequest { keyspace, at, region_id: 0, reason }).await.is_ok()
            }
            1 => meta.keyspaces().merge(MergeRequest { keyspace, at: range.start, reason }).await.is_ok(),
            _ => meta
                .operations()
                .migrate_region(MigrateRegionRequest { region_id, to_node: None, reason })
                .await
                .is_ok(),
        };
        self.counts[kind].set(self.counts[kind].get() + usize::from(is_accepted));
    }

    /// Reads every key through new routes. See [`Ledger::check`].
    pub async fn check(&self, since: BootTime, limit: Duration) -> Result<Verdict, String> {
        let mut all = Verdict::default();
        for ledger in &self.ledgers {
            let mut verdict = ledger.check(&ledger.connect(&self.world.addrs()).await?, since, limit).await;
            verdict.wrong.iter().for_each(|key| eprintln!("error: {key}"));
            all.wrong.append(&mut verdict.wrong);
            all.unreadable.append(&mut verdict.unreadable);
        }
        Ok(all)
    }

    /// Waits until the status offers `metactl recover`, and runs that command once.
    pub async fn recover(&self) -> Result<(), String> {
        reach("the status offers `metactl recover`", async || match self.world.metactl("status").await {
            run if run.code != 0 && format!("{}{}", run.data, run.said).contains("metactl recover") => Ok(()),
            run => Err(format!("{run:?}")),
        })
        .await?;
        self.world.command("recover --yes").await
    }

    /// Counts the keys that are wrong or unreadable. Then requires that all can be written, and that the metadata is consistent.
    pub async fn count_wrong_keys(&self, since: BootTime) -> Result<usize, String> {
        let verdict = self.check(since, Duration::from_secs(30)).await?;
        if let Some(why) = verdict.unreadable.first() {
            eprintln!("error: {why}");
            return Ok(verdict.wrong.len() + verdict.unreadable.len());
        }
        self.write_all().await?;
        let again = self.check(now(), Duration::from_secs(30)).await?;
        match self.world.findings().await?.first() {
            Some(finding) => Err(finding.clone()),
            None => Ok(verdict.wrong.len() + again.wrong.len() + again.unreadable.len()),
        }
    }

    pub fn acknowledged(&self, since: BootTime) -> usize {
        self.ledgers.iter().map(|ledger| ledger.acknowledged(since)).sum()
    }

    pub fn describe_work(&self) -> String {
        let [splits, merges, moves] = self.counts.each_ref().map(Cell::get);
        format!(
            "{splits} splits, {merges} merges, {moves} moves, {} puts and deletes",
            self.acknowledged(self.world.origin)
        )
    }
}
