//! `metactl fencing`: shows which storages fence, and returns one to leases.

use metasrv_proto::admin::FencingRequest;
use metasrv_report::fencing::{FencingRow, StorageRow};
use metasrv_report::text::cell;

use crate::cli::FencingCommand;
use crate::exit::{Exit, Failure};
use crate::output::{print, render_pairs, render_value};
use crate::session::Session;

/// Advice for when the outcome of a release is unknown.
const VERIFY_ADVICE: &str = "Run `metactl fencing show` to see whether the change was stored.";

/// Releases a storage if requested, and prints the kinds of all storages.
pub async fn run(session: &Session, command: FencingCommand) -> Result<(), Failure> {
    let operations = session.operations();
    let response = match command {
        FencingCommand::Show => operations.fencing(FencingRequest::default()).await?,
        FencingCommand::Release { storage, why } => {
            let request = FencingRequest { release_storage: storage, reason: why.reason, on: None };
            session.run_change(operations.fencing(request), VERIFY_ADVICE).await?
        }
    };
    let summary = response.summary.ok_or_else(|| {
        Failure::new(
            Exit::Refused,
            "the leader does not know the kinds of storages. Upgrade all replicas".to_owned(),
        )
    })?;
    print(&render_value(&FencingRow::from(&summary), |row, _| render(row), session.format)?)
}

fn render(row: &FencingRow) -> String {
    let describe = |it: &StorageRow| {
        let kind = match it.kind {
            "fences" => {
                "fences: regions fail over at once, and writes continue while metasrv or etcd is down"
            }
            _ => "leases: a failover waits for the lease, and writes stop while metasrv or etcd is down",
        };
        render_pairs(&[
            ("STORAGE", cell(&it.id)),
            ("KIND", kind.to_owned()),
            ("WHY", cell(&it.why)),
            ("DATANODES", it.datanodes.to_string()),
            ("REGIONS", it.regions.to_string()),
        ])
    };
    let mut blocks: Vec<String> = row.storages.iter().map(describe).collect();
    match (row.fencing_storages + row.leased_storages)
        .saturating_sub(blocks.len().try_into().unwrap_or(u64::MAX))
    {
        0 if blocks.is_empty() => blocks.push(format!("{}\n", row.text)),
        0 => {}
        more => blocks.push(format!("{more} more with fewer regions are not shown.\n")),
    }
    blocks.join("\n")
}
