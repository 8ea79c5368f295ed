//! A procedure, a scheduler and a command that exist only here, to check that the runners need no edit for
//! new ones.

use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::FutureExt as _;
use metasrv_core::id::{ClusterId, Epoch};
use metasrv_core::procedure::{Kind, ProcedureId};
use metasrv_proto::admin::{CancelProcedureRequest, ListProceduresRequest, ProcedureRecord, ProcedureView};
use parking_lot::Mutex;

use super::*;
use crate::commands::Command;
use crate::context::Context;
use crate::context::claims::Claim;
use crate::procedures::runner::Origin;
use crate::procedures::transaction::Transaction;
use crate::procedures::{Action, Event, Procedure, Receipt, Step};
use crate::schedulers::scheduler::{ClusterView, Plan, Proposal, ProposalOutcome, ProposalResult, Scheduler};
use crate::state::ControlState;
use metasrv_leader::{Leader, Reply};

const SECOND: Duration = Duration::from_secs(1);
const REGION: RegionId = RegionId(101);

/// Claims a region for some time, with a record in the store.
#[derive(Clone, Copy)]
struct Pin {
    region: RegionId,
    lasts: Duration,
}

struct PinRun {
    id: ProcedureId,
    region: RegionId,
    until: BootTime,
    is_stored: bool,
}

impl Action for Pin {
    fn prepare(self: Box<Self>, cx: &Context, now: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        let id = ProcedureId(cx.leader.writer().new_id());
        Ok(Box::new(PinRun { id, region: self.region, until: now + self.lasts, is_stored: false }))
    }
}

impl Procedure for PinRun {
    fn id(&self) -> ProcedureId {
        self.id
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::route(ClusterId(0), Kind::Range, self.region)]
    }

    fn step(&mut self, _: &mut Context, now: BootTime) -> Step {
        let record = Some(ProcedureRecord { id: self.id.0, ..ProcedureRecord::default() });
        match self.is_stored {
            false => Transaction { record, ..Transaction::default() }.into(),
            true if now < self.until => Step::Wait(self.until),
            true => Transaction::default().into(),
        }
    }

    fn on_event(&mut self, _: &mut Context, event: Event<'_>, _: BootTime) {
        self.is_stored |= matches!(event, Event::Committed(_));
    }

    fn describe(&self) -> Option<ProcedureView> {
        Some(ProcedureView { id: self.id.0, kind: "pin".to_owned(), ..ProcedureView::default() })
    }

    fn cancel(&mut self, _: &Context, _: &str) -> Result<Transaction, ControlError> {
        Ok(Transaction::default())
    }
}

/// A procedure whose background task panics.
struct Panics;

impl Action for Panics {
    fn prepare(self: Box<Self>, _: &Context, _: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        Ok(self)
    }
}

impl Procedure for Panics {
    fn id(&self) -> ProcedureId {
        ProcedureId(1)
    }

    fn claims(&self) -> Vec<Claim> {
        Vec::new()
    }

    fn step(&mut self, _: &mut Context, _: BootTime) -> Step {
        Step::Run(async { panic!("planted") }.boxed())
    }
}

/// A procedure without a record that claims a region as a split does, and never finishes.
struct EndlessSplit;

impl Action for EndlessSplit {
    fn prepare(self: Box<Self>, _: &Context, _: BootTime) -> Result<Box<dyn Procedure>, ControlError> {
        Ok(self)
    }
}

impl Procedure for EndlessSplit {
    fn id(&self) -> ProcedureId {
        ProcedureId(1)
    }

    fn claims(&self) -> Vec<Claim> {
        vec![Claim::route(ClusterId(0), Kind::Range, REGION)]
    }

    fn step(&mut self, _: &mut Context, _: BootTime) -> Step {
        Step::Run(std::future::pending().boxed())
    }
}

/// Submits any action as an operator.
struct Submit<A>(A);

impl<A: Action + 'static> Command for Submit<A> {
    type Response = Receipt;

    fn run(self, state: &mut ControlState, reply: Reply<Receipt>, now: BootTime) {
        let _ = state.procedures.submit(&mut state.cx, Box::new(self.0), Origin::reply(reply, |it| it), now);
    }
}

/// The test's side of a [`Pinner`].
#[derive(Default)]
struct Script {
    /// The epoch that the next plan assumes. 0: propose nothing.
    epoch: AtomicU64,
    results: Mutex<Vec<&'static str>>,
}

/// Proposes to pin a region for a second whenever the script has an epoch.
struct Pinner {
    next_run: BootTime,
    script: Arc<Script>,
}

impl Scheduler for Pinner {
    fn name(&self) -> &'static str {
        "pinner"
    }

    fn next_run(&self) -> BootTime {
        self.next_run
    }

    fn plan(&mut self, _: &ClusterView, now: BootTime) -> Plan {
        self.next_run = now + SECOND;
        let epoch = self.script.epoch.swap(0, Ordering::SeqCst);
        let (planned, action) =
            (vec![(REGION, Epoch(epoch))], Box::new(Pin { region: REGION, lasts: SECOND }));
        let proposal = Proposal { token: 0, label: Some("pin"), cluster: ClusterId(0), planned, action };
        Plan { proposals: (epoch > 0).then_some(proposal).into_iter().collect(), ..Plan::default() }
    }

    fn observe(&mut self, _: &Leader, outcomes: &[ProposalOutcome], _: BootTime) {
        self.script.results.lock().extend(outcomes.iter().map(|outcome| match outcome.result {
            ProposalResult::Succeeded => "succeeded",
            ProposalResult::Skipped => "skipped",
            ProposalResult::Refused(_) => "refused",
            ProposalResult::Failed(..) => "failed",
        }));
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_procedure_is_stored_listed_exclusive_and_can_be_cancelled() {
    let world = World::new(1, 1).await;
    let control = world.leader.control();
    let pin = Pin { region: REGION, lasts: SECOND * 60 };
    let id = control.send(Submit(pin)).await.unwrap().id;
    assert!(world.store.get(&keys().procedure(id)).await.unwrap().is_some());
    assert_eq!(control.send(ListProceduresRequest {}).await.unwrap().procedures[0].kind, "pin");

    assert!(control.send(Submit(pin)).await.unwrap_err().to_string().contains(&format!("procedure {id} ")));
    let drop_region = || DropRegionRequest { region_id: REGION.0, ..DropRegionRequest::default() };
    assert!(matches!(control.send(drop_region()).await, Err(ControlError::Refused(_))));

    control.send(CancelProcedureRequest { id: id.0, ..CancelProcedureRequest::default() }).await.unwrap();
    assert!(world.store.get(&keys().procedure(id)).await.unwrap().is_none());
    control.send(drop_region()).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_new_scheduler_obeys_claims_epochs_and_maintenance() {
    let mut world = World::new(1, 1).await;
    let script = Arc::new(Script::default());
    let pinner = Pinner { next_run: BootTime::ZERO, script: Arc::clone(&script) };
    world.leader.end();
    let prepared = win_election(&world.store, world.store.clone(), &world.pushers, &world.clock).await;
    (world.leader, world._tasks) =
        crate::controller::start(prepared.lead(world.clock.now()), vec![Box::new(pinner)]);
    let (control, epoch) = (world.leader.control(), world.leader.nodes().route_of(REGION).unwrap().1.0);
    let propose = async |epoch: u64| {
        script.epoch.store(epoch, Ordering::SeqCst);
        world.advance(3, [1]).await;
        std::mem::take(&mut *script.results.lock())
    };
    assert_eq!(propose(epoch).await, ["succeeded"]);
    assert_eq!(propose(epoch + 1).await, ["skipped"], "the plan assumed another epoch");

    control.send(Submit(Pin { region: REGION, lasts: SECOND * 2 })).await.unwrap();
    assert_eq!(propose(epoch).await, ["refused"], "another procedure has claimed the region");

    control.send(SetMaintenanceRequest { on: true, reason: "test".to_owned() }).await.unwrap();
    assert_eq!(propose(epoch).await, ["skipped"], "maintenance pauses every scheduler");
}

#[tokio::test(start_paused = true)]
async fn a_task_that_panics_ends_the_term() {
    let world = World::new(1, 0).await;
    assert_eq!(world.leader.control().send(Submit(Panics)).await.unwrap_err(), ControlError::Ended);
    assert!(!world.leader.leadership().leads(world.clock.now()));
}

#[tokio::test(start_paused = true)]
async fn a_refusal_during_a_split_names_no_procedure() {
    let world = World::new(2, 1).await;
    let split = world.leader.control().send(Submit(EndlessSplit));
    assert!(tokio::time::timeout(SECOND, split).await.is_err());
    let expected = "region 101 is being split, merged or unpinned. Retry in a few seconds";
    assert_eq!(world.drop_region(REGION.0).await, Err(ControlError::Refused(expected.to_owned())));
    assert_eq!(world.migrate(REGION.0, Some(2)).await, Err(ControlError::Refused(expected.to_owned())));
    let verdict = world.verdict(REGION.0).await;
    assert!(!verdict.contains("procedure"), "{verdict}");
}
