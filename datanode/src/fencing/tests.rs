//! Tests of the contract test: a correct storage passes, and each injected flaw fails the case meant to
//! detect it.
//!
//! The tests run in virtual time, so a slow machine does not affect them.

use std::sync::Arc;

use async_trait::async_trait;
use metasrv_core::id::Epoch;
use tokio::sync::Mutex;

use super::memory::{COMBINED_FLAWS, FLAWS, Flaw, Memory, Storage};
use super::*;

async fn try_memory(flaw: Option<Flaw>, opens: usize) -> Result<Report, Violation> {
    let storage = Storage::default();
    let options = TestOptions { opens, ..TestOptions::default() };
    test_with(options, async |process| storage.connect(process, flaw)).await
}

#[tokio::test(start_paused = true)]
async fn a_storage_that_fences_passes_all_cases() {
    let report = try_memory(None, TestOptions::default().opens).await.unwrap();
    assert_eq!(report.untried, []);
    assert_eq!(report.passed(), Case::ALL);
    assert!(report.opens >= 1_000 && report.writes > 0 && report.reads > 0, "{report}");
}

/// Checks that each flaw fails its expected case, and that every case has at least one flaw.
#[tokio::test(start_paused = true)]
async fn each_mistake_of_a_storage_is_found_by_its_case() {
    for (flaw, case) in FLAWS {
        let violation = try_memory(Some(flaw), 100).await.expect_err(&format!("{flaw:?} is not found"));
        assert_eq!(violation.case, case, "{flaw:?}: {violation}");
        println!("{flaw:?}: {violation}\n");
    }
    assert!(Case::ALL.iter().all(|case| FLAWS.iter().any(|(_, finds)| finds == case)));
}

/// Checks that each flaw in overlapping opens or take-overs fails the check meant to detect it.
#[tokio::test(start_paused = true)]
async fn mistakes_in_overlapping_opens_and_take_overs_are_found() {
    for (flaw, case, situation) in COMBINED_FLAWS {
        let violation = try_memory(Some(flaw), 25).await.expect_err(&format!("{flaw:?} is not found"));
        assert!(violation.case == case && violation.expected.contains(situation), "{flaw:?}: {violation}");
        println!("{flaw:?}: {violation}\n");
    }
}

/// A connection that implements only the required methods.
struct MinimalConnection {
    memory: Memory,
    /// If set, every open and append holds this lock.
    lock: Option<Arc<Mutex<()>>>,
}

impl MinimalConnection {
    async fn lock(&self) -> Option<tokio::sync::MutexGuard<'_, ()>> {
        match &self.lock {
            Some(lock) => Some(lock.lock().await),
            None => None,
        }
    }
}

#[async_trait]
impl Connection for MinimalConnection {
    async fn open(&self, region: RegionId, epoch: Epoch) -> Result<Vec<Record>, Failure> {
        let _lock = self.lock().await;
        self.memory.open(region, epoch).await
    }

    async fn append(&self, region: RegionId, epoch: Epoch, batch: Vec<Record>) -> Result<(), Failure> {
        let _lock = self.lock().await;
        self.memory.append(region, epoch, batch).await
    }

    async fn read(&self, region: RegionId) -> Result<Vec<Record>, Failure> {
        self.memory.read(region).await
    }

    async fn newest_epoch(&self, region: RegionId) -> Result<Epoch, Failure> {
        self.memory.newest_epoch(region).await
    }
}

/// Checks that a storage without pause points or optional methods has those cases reported as untried, not as
/// passed.
#[tokio::test(start_paused = true)]
async fn what_could_not_be_tried_is_said_so() {
    let storage = Storage::default();
    let connect = async |process| {
        let process = Process { pauses: Pauses::default(), ..process };
        MinimalConnection { memory: storage.connect(process, None), lock: None }
    };
    let options = TestOptions { opens: 100, ..TestOptions::default() };
    let report = test_with(options, connect).await.unwrap();
    let tried = [1, 3, 4, 9, 10, 13];
    assert_eq!(report.passed().into_iter().map(|case| case as u8).collect::<Vec<_>>(), tried, "{report}");
    let reasons = report.to_string();
    for reason in ["Point::BeforeConfirm", "Point::BeforeRaise", "Connection::compact is not implemented"] {
        assert!(reasons.contains(reason), "{reasons}");
    }
}

/// Checks that a hanging storage causes a violation instead of hanging the test. A held writer keeps a global
/// lock.
#[tokio::test(start_paused = true)]
async fn a_storage_that_hangs_fails_the_case_in_which_it_does() {
    let (storage, lock) = (Storage::default(), Arc::default());
    let connect = async |process| MinimalConnection {
        memory: storage.connect(process, None),
        lock: Some(Arc::clone(&lock)),
    };
    let violation = test(connect).await.unwrap_err();
    assert_eq!(violation.case, Case::HeldWriter, "{violation}");
    assert!(violation.happened.contains("did not return within 30s"), "{violation}");
}
