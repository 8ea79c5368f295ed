//! `metactl snapshot restore`: `metasrv::snapshot::restore` has the steps, and why they are safe.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use metasrv::clock::SystemClock;
use metasrv::snapshot::changes::{self, ChangedKeyspace};
use metasrv::snapshot::file::hex;
use metasrv::snapshot::restore::{Progress, Restore, RestoreError, Restored};
use metasrv::snapshot::{Snapshot, replicas};
use metasrv::store::Page;
use metasrv::words::counted;
use serde::Serialize;

use super::read;
use crate::cli::{Format, Global, Restore as Wanted};
use crate::exit::{Exit, Failure};
use crate::output::{aligned, facts, print, say, shown};
use crate::store::{self, Missing, Opened};
use crate::text::cell;

/// Waiting is told of so often.
const TOLD: Duration = Duration::from_secs(5);

/// What was done. The names of its fields are a contract.
#[derive(Serialize)]
struct Done {
    file: String,
    sha256: String,
    prefix: String,
    records: u64,
    terms_above: u64,
    epoch: u64,
    region_ids_above: u64,
    procedures_left_out: u64,
    resumed: bool,
    #[serde(flatten)]
    comparison: Comparison,
}

/// The result of `--dry-run`. The names of its fields are a contract.
#[derive(Serialize)]
struct Plan {
    dry_run: bool,
    would: String,
    #[serde(flatten)]
    comparison: Comparison,
}

/// How the store differs from the snapshot. Exactly one field is null.
#[derive(Serialize)]
struct Comparison {
    changed_keyspaces: Option<Vec<KeyspaceRow>>,
    not_compared: Option<String>,
}

/// A keyspace that changed after the snapshot was taken.
#[derive(Serialize)]
struct KeyspaceRow {
    name: String,
    changes: Vec<&'static str>,
    regions_in_snapshot: usize,
    regions_in_store: usize,
}

impl Comparison {
    fn new(opened: &Opened, snapshot: &Snapshot, stored: &Page) -> Comparison {
        let row = |ChangedKeyspace { name, changes, regions_in_snapshot, regions_in_store }| {
            let changes = changes.into_iter().map(changes::Change::name).collect();
            KeyspaceRow { name, changes, regions_in_snapshot, regions_in_store }
        };
        match changes::compare(&opened.keys, snapshot, stored) {
            Ok(changed) => Comparison {
                changed_keyspaces: Some(changed.into_iter().map(row).collect()),
                not_compared: None,
            },
            Err(why) => Comparison::impossible(why.to_string()),
        }
    }

    fn impossible(why: String) -> Comparison {
        Comparison { changed_keyspaces: None, not_compared: Some(why) }
    }

    fn page(&self) -> String {
        let Some(changed) = &self.changed_keyspaces else {
            let why = cell(self.not_compared.as_deref().unwrap_or_default());
            return format!("Keyspaces were not compared with the store: {why}\n");
        };
        if changed.is_empty() {
            return "No keyspace was split, merged, created or dropped after the snapshot.\n".to_owned();
        }
        let titles = ["KEYSPACE", "CHANGE", "REGIONS IN SNAPSHOT", "REGIONS IN STORE"].map(str::to_owned);
        let rows = changed.iter().map(|row| {
            let (before, after) = (row.regions_in_snapshot.to_string(), row.regions_in_store.to_string());
            vec![cell(&row.name), row.changes.join(", "), before, after]
        });
        let table = aligned(std::iter::once(titles.to_vec()).chain(rows));
        format!("{} changed after the snapshot:\n{table}", counted(changed.len(), "keyspace"))
    }
}

impl Done {
    fn page(&self) -> String {
        let facts = facts(&[
            ("FILE", cell(&self.file)),
            ("RECORDS", self.records.to_string()),
            ("TERMS ABOVE", self.terms_above.to_string()),
            ("EPOCH OF REGIONS", self.epoch.to_string()),
            ("REGION IDS ABOVE", self.region_ids_above.to_string()),
            ("PROCEDURES LEFT OUT", self.procedures_left_out.to_string()),
        ]);
        format!("{facts}\n{}", self.comparison.page())
    }
}

/// Prints what a restore would do. Compares the snapshot with the store if that can be read; replicas may run meanwhile.
pub async fn plan(wanted: &Wanted, format: Format) -> Result<(), Failure> {
    let (snapshot, _) = read(&wanted.file)?;
    let checked = snapshot.check();
    let place = if wanted.replace {
        "in the place of all that the store holds"
    } else {
        "into a store that is empty"
    };
    let (records, findings) = (checked.records, checked.findings.len());
    let would = format!("write {records} records with {findings} findings {place}, if no replica runs");
    let compared = async {
        let opened = store::open(&wanted.store, Missing::IsAnError).await?;
        let stored = opened.store.list(&opened.keys.all()).await.map_err(store::failed)?;
        Ok(Comparison::new(&opened, &snapshot, &stored))
    };
    let comparison = compared.await.unwrap_or_else(|failure: Failure| {
        let text = failure.to_string();
        let lines: Vec<&str> = text.trim_start_matches("error: ").lines().map(str::trim).collect();
        Comparison::impossible(lines.join(". "))
    });
    let page = |plan: &Plan, _| {
        format!("This would {}. Nothing was changed.\n{}", cell(&plan.would), plan.comparison.page())
    };
    print(&shown(&Plan { dry_run: true, would, comparison }, page, format)?)
}

/// Refuses if replicas run that the restore itself would miss, and compares the snapshot with the store. Changes nothing.
async fn prepare(opened: &Opened, snapshot: &Snapshot) -> Result<Comparison, Failure> {
    let stored = opened.store.list(&opened.keys.all()).await.map_err(store::failed)?;
    if let Some(queue) = &opened.queue
        && replicas::may_be_out_of_queue(&opened.keys, &stored)
    {
        say(&format!("watching the election for {}s, to find running replicas", replicas::WINDOW.as_secs()));
        let running = replicas::campaigning(queue.as_ref()).await.map_err(store::failed)?;
        if !running.is_empty() {
            return Err(failed(RestoreError::Alive(running)));
        }
    }
    let comparison = Comparison::new(opened, snapshot, &stored);
    // An interrupted restore prints no result, and cannot compare when it is resumed.
    let changed = comparison.changed_keyspaces.iter().flatten();
    for KeyspaceRow { name, changes, .. } in changed {
        say(&format!("keyspace {} was {} after the snapshot", cell(name), changes.join(" and ")));
    }
    Ok(comparison)
}

/// Restores what a file holds.
pub async fn restore(wanted: &Wanted, global: &Global) -> Result<(), Failure> {
    let (snapshot, digest) = read(&wanted.file)?;
    let findings = snapshot.check().findings.len();
    if findings > 0 && !wanted.accept_findings {
        let what = format!(
            "nothing was changed: what {} holds does not fit together: {findings} findings",
            wanted.file.display()
        );
        return Err(Failure::new(Exit::Unhealthy, what)
            .advise("`metactl snapshot show` lists them. Take another file, or add --accept-findings."));
    }
    let opened = store::open(&wanted.store, Missing::IsMade).await?;
    let told = Told::default();
    let restore = Restore {
        store: opened.store.as_ref(),
        keys: &opened.keys,
        guard: opened.guard,
        snapshot: &snapshot,
        digest,
        replace: wanted.replace,
        given_up: wanted.replace_installation,
        least_wait: wanted.wait,
        reason: &wanted.why.reason,
        clock: &SystemClock,
        progress: &|progress| told.tell(progress),
    };
    let limit = global.timeout;
    let too_long = async {
        match limit {
            Some(limit) => tokio::time::sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let again =
        "It may be half done, and then nobody comes to lead: run it again, with the same file, to its end.";
    let run = async {
        let comparison = prepare(&opened, &snapshot).await?;
        Ok::<_, Failure>((restore.run().await.map_err(failed)?, comparison))
    };
    let (restored, comparison): (Restored, Comparison) = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => return Err(Failure::new(Exit::Failed, "interrupted").advise(again)),
        () = too_long => return Err(Failure::new(Exit::TimedOut, "not done within --timeout").advise(again)),
        result = run => result?,
    };
    let done = Done {
        file: wanted.file.display().to_string(),
        sha256: hex(&digest),
        prefix: opened.prefix.clone(),
        records: restored.records,
        terms_above: restored.floors.term,
        epoch: restored.floors.epoch,
        region_ids_above: restored.floors.region_id,
        procedures_left_out: restored.procedures,
        resumed: restored.resumed,
        comparison,
    };
    print(&shown(&done, |done, _| done.page(), global.output)?)?;
    say("restored: start the replicas, then `metactl wait --for healthy --timeout 60s` and `metactl fsck`");
    say(
        "The leader compares each keyspace with the storage before it serves the keyspace. `metactl status` shows the result.",
    );
    Ok(())
}

fn failed(error: RestoreError) -> Failure {
    const UNCHANGED: &str = "nothing was changed: ";
    let what = error.to_string();
    match error {
        RestoreError::Store(error) => store::failed(error)
            .advise("It may be half done, and then nobody comes to lead: run it again, with the same file, to its end."),
        RestoreError::Alive(_) => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}"))
            .advise("End every replica first. One that was killed stands there until its lease ends, after etcd-lease-ttl."),
        RestoreError::NotOurs(_) => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}")).advise(
            "Another installation may have its prefix there: restore under another --prefix. Keys that are nobody's: `etcdctl del KEY`.",
        ),
        RestoreError::NotEmpty { .. } => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}"))
            .advise("Save it first (`metactl snapshot save`), then add --replace to give it up."),
        RestoreError::OtherInstallation { there, .. } => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}"))
            .advise(format!("Another --prefix keeps both. To give up the one that is there, add --replace-installation {there:016x}.")),
        RestoreError::OtherRestore => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}"))
            .advise("Finish it with its own file, or add --replace to begin anew with this one."),
        RestoreError::TooHigh(_) => Failure::new(Exit::Refused, what).advise("Take another snapshot file."),
        RestoreError::Overtaken => Failure::new(Exit::Failed, what).advise("Let one of them run, to its end."),
        RestoreError::Differs(_) => {
            Failure::new(Exit::Failed, what).advise("Somebody else writes there. End it, then run this again.")
        }
        RestoreError::Findings(_) => {
            Failure::new(Exit::Unhealthy, what).advise("Nobody comes to lead. Take another snapshot file, with --replace.")
        }
    }
}

/// What was told last: the same is not told again.
#[derive(Default)]
struct Told(Mutex<Option<(u8, u64)>>);

impl Told {
    fn tell(&self, progress: Progress) {
        let (now, text) = match progress {
            Progress::Reading => ((0, 0), "reading what is there".to_owned()),
            Progress::Writing { done, of } => {
                let tenth = done.saturating_mul(10).checked_div(of).unwrap_or_default();
                let tenth = u64::try_from(tenth).unwrap_or_default();
                ((1, tenth), format!("writing: {done} of {of} batches"))
            }
            Progress::Verifying => ((2, 0), "reading it again, and checking it".to_owned()),
            Progress::Waiting { left } => {
                let (steps, seconds) =
                    (left.as_secs().div_ceil(TOLD.as_secs()), left.as_millis().div_ceil(1000));
                (
                    (3, steps),
                    format!("waiting {seconds}s, until nothing that was granted before is valid any more"),
                )
            }
        };
        let mut last = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if *last != Some(now) {
            say(&text);
            *last = Some(now);
        }
    }
}
