//! A replica that leads and says what each test of `metactl` needs.

// Each of the tests that use this uses a part of it.
#![allow(dead_code)]

mod one_region;

use std::path::Path;

use metasrv_fakes::replica::FakeMetasrv;
use metasrv_proto::admin::Event;
use metasrv_proto::admin::admin_server::AdminServer;
use metasrv_tests::binaries::binary;
use metasrv_tests::metactl::{Run, bare};
use metasrv_tests::process::Process;

pub use metasrv_fakes::operations::{FakeOperations, RecordedCall, ScriptedReply};

/// A replica that leads.
pub struct Leader {
    pub fake: FakeMetasrv,
    pub operations: FakeOperations,
}

impl Leader {
    pub async fn start(plan: impl FnMut(&RecordedCall) -> ScriptedReply + Send + 'static) -> Leader {
        let operations = FakeOperations::new(plan);
        let service = operations.service();
        let fake = FakeMetasrv::start_with(|routes| {
            routes.add_service(service);
        })
        .await;
        Leader { fake, operations }
    }

    /// Starts a leader that also lists one region as writable.
    pub async fn with_writable_region(
        region: u64,
        plan: impl FnMut(&RecordedCall) -> ScriptedReply + Send + 'static,
    ) -> Leader {
        let operations = FakeOperations::new(plan);
        let service = operations.service();
        let fake = FakeMetasrv::start_with(|routes| {
            routes.add_service(service).add_service(AdminServer::new(one_region::OneRegion(region)));
        })
        .await;
        Leader { fake, operations }
    }

    /// Runs `metactl` against it.
    pub async fn run(&self, line: &str) -> Run {
        bare(&format!("{line} --metasrv {}", self.fake.addr)).await
    }

    /// The same as a process of its own, which goes on meanwhile.
    pub fn begin(&self, words: &[&str], directory: &Path) -> Process {
        let arguments = words.iter().copied().chain(["--metasrv", &self.fake.addr]);
        Process::start("metactl", &binary("metactl"), arguments, directory)
    }

    pub fn last_asked(&self) -> RecordedCall {
        self.operations.calls().pop().unwrap_or_else(|| panic!("nothing was asked"))
    }
}

/// An event at so many milliseconds after a certain second, about a procedure.
pub fn event(id: u64, kind: &str, procedure_id: u64) -> Event {
    Event { id, kind: kind.to_owned(), procedure_id, at_ms: 1_700_000_000_000 + id, ..Event::default() }
}
