//! Opens regions, and closes them again if the open fails.
//!
//! A failed open can leave a region half open in the region server, with a raised epoch but without its
//! take-over. The keeper does not report such a region, so metasrv would never send an instruction to close
//! it.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::catalog::Entry;
use metasrv_core::guard::Rule;
use metasrv_core::id::{Epoch, RegionId};
use metasrv_core::keyspace::check_name;
use metasrv_proto::admin::RegionTarget;

use super::InstructionExecutor;
use crate::abilities::StoredRegion;
use crate::fit_check::check_owner;
use crate::instructions::action::{Action, WorkKey};
use crate::instructions::region_work::catch_panic;
use crate::open_mode::OpenMode;
use crate::open_request::OpenRequest;
use crate::region_server::OpenOptions;
use crate::region_server::{RegionError, RegionServerEvent};

/// Number of attempts to close a region that was not reported to metasrv as open.
const CLOSE_ATTEMPTS: u32 = 3;

/// Delay between attempts to close an unreported region.
const CLOSE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of keyspaces whose catalog entries a process remembers.
const MAX_NAMED_KEYSPACES: usize = 2_000;

/// Rise of the epoch after which a process adds a keyspace's name to the catalog again.
const RENAME_AFTER_EPOCHS: u64 = 100_000;

/// The purpose of an open, which decides how it is compared with the storage's records.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Opener {
    Writer,
    Candidate,
    /// A follower may lag behind its route. It serves only while the storage is at its epoch, whose writer was checked.
    Follower,
}

impl InstructionExecutor {
    pub(super) async fn open_candidate(
        &self,
        held: Option<OpenMode>,
        target: &RegionTarget,
    ) -> Result<(), RegionError> {
        let (region, epoch) = (RegionId(target.region_id), Epoch(target.epoch));
        if is_open_as(held, OpenMode::candidate(epoch))? {
            return Ok(());
        }
        let request = OpenRequest::from_target(target, self.client.installation(), false);
        self.check_fit(&request, Opener::Candidate).await?;
        if let Some(follower) = self.keeper.follower(region) {
            return self.open_follower_as_candidate(&follower, target).await;
        }
        if let Err(error) =
            catch_panic(async { self.server.open(region, OpenOptions::new(epoch)).await }).await
        {
            self.close_after_failed_open(region).await;
            return Err(error);
        }
        self.keeper.apply_event_with_range(
            RegionServerEvent::RegisteredCandidate(region, epoch),
            target.range.clone(),
        );
        Ok(())
    }

    pub(super) async fn open_for_writing(
        self: &Arc<Self>,
        held: Option<OpenMode>,
        target: &RegionTarget,
        is_upgrade: bool,
    ) -> Result<(), RegionError> {
        let mut request = OpenRequest::from_target(target, self.client.installation(), is_upgrade);
        let (region, epoch) = (request.region, request.epoch);
        self.check_not_stopped(region, epoch)?;
        if is_open_as(held, OpenMode::writer(epoch))? {
            if request.range.is_none() || request.range == self.keeper.range(region) {
                return Ok(());
            }
            // The earlier open had no range and only fenced the region. Close it first, because the keeper
            // changes a range only together with the epoch.
            self.close(region).await?;
            request.is_upgrade = false;
        } else if held.is_some() && request.range.is_some() {
            // Let in-flight writes finish, because the storage rejects them once the epoch is raised.
            self.end_writes_below(region, epoch).await?;
        }
        if let Some(part) = &request.take_over {
            self.end_writes_below(part.from, part.epoch).await?;
        }
        if request.loss_accepted {
            tracing::warn!(%region, %epoch, "opening a region whose data loss an operator has accepted");
        }
        self.promote_follower(&mut request).await;
        let open = async {
            self.check_fit(&request, Opener::Writer).await?;
            self.open_beside_followers(&request).await
        };
        let (opened, named) = tokio::join!(open, self.name_keyspace(target));
        let opened = opened.and(named);
        if let Some(part) = &request.take_over {
            self.close_source(part.from, WorkKey::CloseSource(region, epoch));
        }
        if let Err(error) = opened {
            self.close_after_failed_open(region).await;
            return Err(error);
        }
        if request.take_over.is_some() {
            self.keeper.register_after_take_over(region, epoch, request.range);
        } else {
            self.keeper.apply_event_with_range(RegionServerEvent::Registered(region, epoch), request.range);
        }
        if target.until_refused {
            self.keeper.write_until_refused(region, epoch);
        }
        Ok(())
    }

    /// Fails if the request contradicts the storage's records.
    pub(super) async fn check_fit(&self, request: &OpenRequest, opener: Opener) -> Result<(), RegionError> {
        let abilities = self.server.abilities();
        let only_fences = request.range.is_none() && request.created_at_ms.is_none();
        let Some(storage) = abilities.recovery.filter(|_| !only_fences) else { return Ok(()) };
        if opener == Opener::Writer && storage.checks_opens() {
            return Ok(());
        }
        catch_panic(async {
            let served = async {
                let is_due = opener == Opener::Candidate && request.served.is_some();
                if is_due { storage.check_served(request).await } else { Ok(()) }
            };
            let (stored, ()) = tokio::try_join!(storage.stored_region(request.region), served)?;
            let stored = stored.unwrap_or_else(|| StoredRegion::new(request.region, Epoch(0)));
            let checked = match opener {
                Opener::Writer => self.fit.check(request, &stored, storage).await,
                Opener::Candidate => self.fit.check_ranges(request, &stored, storage).await,
                Opener::Follower => check_owner(request, &stored),
            };
            let (Err(_), Some(catalog)) = (&checked, abilities.catalog) else { return checked };
            // The records of another installation would look like changes that metasrv has lost.
            match (catalog.installation().await?, request.installation) {
                (found @ 1.., own @ 1..) if found != own => Err(RegionError::new(format!(
                    "the storage holds the regions of installation {found:016x}, but metasrv is installation \
                     {own:016x}. Give each installation its own storage. If metasrv has lost its store, run \
                     `metactl recover`"
                ))),
                _ => checked,
            }
        })
        .await
    }

    /// Adds the name of the region's keyspace to the storage's catalog, unless this process has done so.
    async fn name_keyspace(&self, target: &RegionTarget) -> Result<(), RegionError> {
        let (Some(catalog), Some(range)) = (self.server.abilities().catalog, &target.range) else {
            return Ok(());
        };
        if check_name(&target.keyspace).is_err() {
            return Ok(());
        }
        let entry = Entry::Name(range.keyspace_id, target.keyspace.clone()).to_string();
        let named = || self.named.lock();
        // A restore or a recovery raises epochs by far more, and its storage may lack the entry.
        if named().get(&entry).is_some_and(|at| target.epoch <= at.0.saturating_add(RENAME_AFTER_EPOCHS)) {
            return Ok(());
        }
        catch_panic(catalog.add_entry(self.client.installation(), &entry)).await?;
        let mut named = named();
        if named.len() >= MAX_NAMED_KEYSPACES {
            named.clear();
        }
        named.insert(entry, Epoch(target.epoch));
        Ok(())
    }

    /// Closes a region after a failed open. The region is deregistered even if it was open under an earlier
    /// epoch, because its state in the region server is unknown.
    async fn close_after_failed_open(&self, region: RegionId) {
        self.keeper.health.note_region_failure();
        if Rule::FailedOpenCloses.is_enabled() {
            self.keeper.apply_event(RegionServerEvent::Deregistered(region));
            self.close_unreported(region).await;
        }
    }

    /// Closes the source of a take-over, which the region server may have opened to fence it, unless this
    /// datanode hosts or follows that region. The close is queued behind the source's other work, so it cannot hit a
    /// region that is being opened.
    fn close_source(self: &Arc<Self>, source: RegionId, what: WorkKey) {
        let this = Arc::clone(self);
        let work = || async move {
            if this.keeper.region(source).is_none() && !this.keeper.is_follower(source) {
                this.close_unreported(source).await;
            }
            Ok(0)
        };
        if let Err(error) =
            self.work_queues.submit(source, what, self.limiters.for_action(Action::Close), work)
        {
            tracing::warn!(region = %source, %error, "could not close the source region of a split or merge");
        }
    }

    pub(super) async fn close_unreported(&self, region: RegionId) {
        for attempt in 1..=CLOSE_ATTEMPTS {
            match catch_panic(async { self.server.close(region).await }).await {
                Ok(()) => return,
                Err(_) if attempt < CLOSE_ATTEMPTS => tokio::time::sleep(CLOSE_RETRY_DELAY).await,
                Err(error) => {
                    tracing::error!(%region, %error, "could not close a region that is no longer served")
                }
            }
        }
    }

    /// Stops writes to a region under epochs below `epoch`, and waits for its in-flight writes.
    async fn end_writes_below(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        let is_above = || self.keeper.region(region).is_some_and(|open| open.epoch() >= epoch);
        if is_above() {
            return Ok(());
        }
        self.keeper.stop(region, Epoch(epoch.0.saturating_sub(1)));
        let limit = self.write_drain_timeout();
        if let Some(writes) = self.keeper.writes(region)
            && tokio::time::timeout(limit, writes.drained()).await.is_err()
            // The in-flight writes may already belong to the new epoch.
            && !is_above()
            && !self.keeper.is_fenced()
        {
            return Err(RegionError::new(format!(
                "writes to region {region} did not finish within {limit:?}"
            )));
        }
        Ok(())
    }

    fn check_not_stopped(&self, region: RegionId, epoch: Epoch) -> Result<(), RegionError> {
        let stopped = self.keeper.stopped(region);
        if epoch <= stopped {
            return Err(RegionError::new(format!("this process has stopped writing under epoch {stopped}")));
        }
        Ok(())
    }
}

/// Returns whether the region is already open in the `wanted` mode. Fails if it is open under the same
/// epoch in the other role.
fn is_open_as(held: Option<OpenMode>, wanted: OpenMode) -> Result<bool, RegionError> {
    match held {
        Some(held) if held == wanted => Ok(true),
        Some(OpenMode { epoch, kind }) if epoch == wanted.epoch => {
            Err(RegionError::new(format!("the region is already open as a {kind:?} under the same epoch")))
        }
        _ => Ok(false),
    }
}
