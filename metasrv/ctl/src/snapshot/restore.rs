//! `metactl snapshot restore`: the command around `metasrv_store::snapshot::restore`, which documents the
//! steps and why they are safe.

use metasrv_base::actor::{self, Actor};
use metasrv_base::format::{format_count, format_list};
use metasrv_report::text::{Timestamp, cell};
use metasrv_settings::shell::quote_path;
use metasrv_store::snapshot::changes::{self, ChangedKeyspace};
use metasrv_store::snapshot::restore::{Progress, Restore, RestoreError, RestoreSummary};
use metasrv_store::snapshot::{Snapshot, replicas};
use metasrv_store::store::Page;
use parking_lot::Mutex;
use serde::Serialize;

use super::{STDIO, read};
use crate::cli::{Format, GlobalArgs, Restore as RestoreArgs};
use crate::exit::{Exit, Failure};
use crate::output::{print, print_stderr, render_aligned, render_pairs, render_value};
use crate::session;
use crate::store::{self, IfMissing, OpenedStore};

/// The result of a completed restore. The JSON field names are stable.
#[derive(Serialize)]
struct RestoreReport {
    /// Path of the snapshot file.
    file: String,
    /// The snapshot's checksum.
    sha256: String,
    /// The key prefix into which the snapshot was restored.
    prefix: String,
    /// Number of records that are stored now.
    records: u64,
    /// The next leader's term (election number) will be above this number.
    terms_above: u64,
    /// After the restore, every region reopens with this epoch or a higher one.
    epoch: u64,
    /// New regions get ids above this number.
    region_ids_above: u64,
    /// Number of migrations and drains that were running when the snapshot was taken. A restore does not
    /// continue them.
    procedures_left_out: u64,
    /// Whether the command continued an interrupted restore of the same file.
    resumed: bool,
    #[serde(flatten)]
    comparison: KeyspaceComparison,
}

/// The result of `snapshot restore --dry-run`. The JSON field names are stable.
#[derive(Serialize)]
struct RestorePlan {
    /// Always true.
    dry_run: bool,
    /// A description of the change that the command would make.
    would: String,
    /// Time at which the snapshot was taken.
    taken_at: Timestamp,
    /// Names of the keyspaces in the snapshot.
    keyspaces: Vec<String>,
    #[serde(flatten)]
    comparison: KeyspaceComparison,
}

/// The differences between the keyspaces in the store and in the snapshot. Exactly one field is null.
#[derive(Serialize)]
struct KeyspaceComparison {
    /// The keyspaces that changed after the snapshot was taken. Null if the command did not compare the
    /// snapshot with the metadata that it replaces.
    changed_keyspaces: Option<Vec<KeyspaceRow>>,
    /// The reason why the command did not compare the snapshot with the metadata that it replaces. Null if it
    /// did compare them.
    not_compared: Option<String>,
}

/// A keyspace that changed after the snapshot was taken.
#[derive(Serialize)]
struct KeyspaceRow {
    /// Name of the keyspace.
    name: String,
    /// What happened after the snapshot: any of `split`, `merged`, `created` and `dropped`.
    changes: Vec<&'static str>,
    /// Number of the keyspace's regions in the snapshot.
    regions_in_snapshot: usize,
    /// Number of the keyspace's regions in the metadata store before the restore.
    regions_in_store: usize,
}

impl KeyspaceComparison {
    fn new(opened: &OpenedStore, snapshot: &Snapshot, stored: &Page) -> KeyspaceComparison {
        let row = |ChangedKeyspace { name, changes, regions_in_snapshot, regions_in_store }| {
            let changes = changes.into_iter().map(changes::Change::name).collect();
            KeyspaceRow { name, changes, regions_in_snapshot, regions_in_store }
        };
        match changes::compare(&opened.keys, snapshot, stored) {
            Ok(changed) => KeyspaceComparison {
                changed_keyspaces: Some(changed.into_iter().map(row).collect()),
                not_compared: None,
            },
            Err(why) => KeyspaceComparison::impossible(why.to_string()),
        }
    }

    fn impossible(why: String) -> KeyspaceComparison {
        KeyspaceComparison { changed_keyspaces: None, not_compared: Some(why) }
    }

    fn render(&self) -> String {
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
        let table = render_aligned(std::iter::once(titles.to_vec()).chain(rows));
        format!("{} changed after the snapshot:\n{table}", format_count(changed.len(), "keyspace"))
    }
}

impl RestoreReport {
    fn render(&self) -> String {
        let facts = render_pairs(&[
            ("FILE", cell(&self.file)),
            ("RECORDS", self.records.to_string()),
            ("TERMS ABOVE", self.terms_above.to_string()),
            ("EPOCH OF REGIONS", self.epoch.to_string()),
            ("REGION IDS ABOVE", self.region_ids_above.to_string()),
            ("PROCEDURES LEFT OUT", self.procedures_left_out.to_string()),
        ]);
        format!("{facts}\n{}", self.comparison.render())
    }
}

/// Prints what a restore would do, and compares the snapshot with the store if the store is readable. Safe to
/// run while replicas are running.
pub async fn plan(args: &RestoreArgs, format: Format) -> Result<(), Failure> {
    let (snapshot, _) = read(&args.file)?;
    let checked = snapshot.check();
    let place = if args.replace { "in place of the store's content" } else { "into an empty store" };
    let (records, findings) =
        (format_count(checked.records, "record"), format_count(checked.findings.len(), "finding"));
    let would = format!("restore a snapshot of {records} with {findings} {place}, if no replica is running");
    let compared = async {
        let opened = store::open(&args.store, IfMissing::Fail).await?;
        let stored = opened.store.list(&opened.keys.all()).await.map_err(store::store_failure)?;
        Ok(KeyspaceComparison::new(&opened, &snapshot, &stored))
    };
    let comparison = compared.await.unwrap_or_else(|failure: Failure| {
        let text = failure.to_string();
        let lines: Vec<&str> = text.trim_start_matches("error: ").lines().map(str::trim).collect();
        KeyspaceComparison::impossible(lines.join(". "))
    });
    let page = |plan: &RestorePlan, now_ms| {
        let keyspaces =
            if plan.keyspaces.is_empty() { "none".to_owned() } else { format_list(&plan.keyspaces) };
        let facts = render_pairs(&[
            ("TAKEN", format!("{} ({})", plan.taken_at.format_local(), plan.taken_at.age(now_ms))),
            ("KEYSPACES", cell(&keyspaces)),
        ]);
        format!("This would {}. Nothing was changed.\n{facts}{}", cell(&plan.would), plan.comparison.render())
    };
    let (taken_at, keyspaces) = (Timestamp(snapshot.header.taken_at_ms), changes::keyspace_names(&snapshot));
    print(&render_value(
        &RestorePlan { dry_run: true, would, taken_at, keyspaces, comparison },
        page,
        format,
    )?)
}

/// Compares the snapshot with the store, without changing anything. Fails if it detects running replicas that
/// the restore's own check would miss.
async fn prepare(opened: &OpenedStore, snapshot: &Snapshot) -> Result<KeyspaceComparison, Failure> {
    let stored = opened.store.list(&opened.keys.all()).await.map_err(store::store_failure)?;
    if let Some(queue) = &opened.queue
        && replicas::may_be_out_of_queue(&opened.keys, &stored)
    {
        print_stderr(&format!(
            "watching the election for {}s to find running replicas",
            replicas::QUEUE_WATCH_DURATION.as_secs()
        ));
        let running =
            replicas::find_campaigning_replicas(queue.as_ref()).await.map_err(store::store_failure)?;
        if !running.is_empty() {
            return Err(restore_failure(RestoreError::Alive(running)));
        }
    }
    let comparison = KeyspaceComparison::new(opened, snapshot, &stored);
    // Print the changes now: an interrupted restore prints no result, and a resumed one can no longer
    // compare.
    let changed = comparison.changed_keyspaces.iter().flatten();
    for KeyspaceRow { name, changes, .. } in changed {
        print_stderr(&format!("keyspace {} was {} after the snapshot", cell(name), changes.join(" and ")));
    }
    Ok(comparison)
}

/// Restores the store from a snapshot file, and prints the result.
pub async fn restore(args: &RestoreArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let (snapshot, digest) = read(&args.file)?;
    let findings = snapshot.check().findings.len();
    if findings > 0 && !args.accept_findings {
        let file = args.file.display().to_string();
        let findings = format_count(findings, "finding");
        let what = format!("nothing was changed: the records in {file} are inconsistent: {findings}");
        return Err(Failure::new(Exit::Unhealthy, what).with_advice(format!(
            "`metactl snapshot show {}` lists the findings. Use another file, or add --accept-findings.",
            if file == STDIO { file } else { quote_path(&args.file) }
        )));
    }
    let opened = store::open(&args.store, IfMissing::Create).await?;
    let printer = ProgressPrinter::default();
    let restore = Restore {
        store: opened.store.as_ref(),
        keys: &opened.keys,
        guard: opened.guard,
        snapshot: &snapshot,
        digest,
        replace: args.replace,
        given_up: args.replace_installation,
        least_wait: args.wait,
        reason: &args.why.reason,
        progress: &|progress| printer.print(progress),
    };
    let limit = global.timeout;
    let too_long = async {
        match limit {
            Some(limit) => tokio::time::sleep(limit).await,
            None => std::future::pending().await,
        }
    };
    let retry_advice = "The restore may be incomplete, and no replica can lead until it is finished. Run the same \
         command again.";
    // No replica handles this command, so the event takes its actor from this process.
    let user = Actor { name: session::user_at_host().into(), verified: false, via: None };
    let run = async {
        let comparison = prepare(&opened, &snapshot).await?;
        Ok::<_, Failure>((restore.run().await.map_err(restore_failure)?, comparison))
    };
    let run = user.in_scope(|| actor::inherit(run));
    let (restored, comparison): (RestoreSummary, KeyspaceComparison) = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => return Err(Failure::new(Exit::Failed, "interrupted").with_advice(retry_advice)),
        () = too_long => return Err(Failure::new(Exit::TimedOut, "the restore did not finish within --timeout").with_advice(retry_advice)),
        result = run => result?,
    };
    let done = RestoreReport {
        file: args.file.display().to_string(),
        sha256: const_hex::encode(digest),
        prefix: opened.prefix.clone(),
        records: restored.records,
        terms_above: restored.floors.term,
        epoch: restored.floors.epoch,
        region_ids_above: restored.floors.region_id,
        procedures_left_out: restored.procedures,
        resumed: restored.resumed,
        comparison,
    };
    print(&render_value(&done, |done, _| done.render(), global.output)?)?;
    print_stderr(
        "restored. Start the replicas, then run `metactl wait --for healthy --timeout 60s` and `metactl \
         fsck`.",
    );
    print_stderr(
        "The leader compares each keyspace with the storage before it serves the keyspace. `metactl status` shows the result.",
    );
    Ok(())
}

fn restore_failure(error: RestoreError) -> Failure {
    const UNCHANGED: &str = "nothing was changed: ";
    let what = error.to_string();
    match error {
        RestoreError::Store(error) => store::store_failure(error).with_advice(
            "The restore may be incomplete, and no replica can lead until it is finished. Run the \
                 same command again.",
        ),
        RestoreError::Alive(_) => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}")).with_advice(
            "Stop all replicas first. A killed replica counts as running until its etcd-lease-ttl \
                 has expired.",
        ),
        RestoreError::NotOurs(_) => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}")).with_advice(
            "The keys may belong to an installation with a nested prefix. Restore under another \
             --prefix, or delete unused keys with `etcdctl del`.",
        ),
        RestoreError::NotEmpty { .. } => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}"))
            .with_advice("Save the store with `metactl snapshot save`, then add --replace to overwrite it."),
        RestoreError::OtherInstallation { there, .. } => {
            Failure::new(Exit::Refused, format!("{UNCHANGED}{what}")).with_advice(format!(
                "To keep both, use another --prefix. To overwrite the stored installation, add \
                 --replace-installation {there:016x}."
            ))
        }
        RestoreError::OtherRestore => Failure::new(Exit::Refused, format!("{UNCHANGED}{what}")).with_advice(
            "Finish that restore with its own file, or add --replace to start over with this one.",
        ),
        RestoreError::TooHigh(_) => {
            Failure::new(Exit::Refused, what).with_advice("Use another snapshot file.")
        }
        RestoreError::Overtaken => {
            Failure::new(Exit::Failed, what).with_advice("Run only one restore, and let it finish.")
        }
        RestoreError::Differs(_) => Failure::new(Exit::Failed, what).with_advice(
            "Another program writes under this prefix. Stop it, then run the same command again.",
        ),
        RestoreError::Findings(_) => Failure::new(Exit::Unhealthy, what)
            .with_advice("No replica can lead this store. Restore another snapshot file with --replace."),
    }
}

/// Prints the progress of a restore. Remembers the last phase and step, to avoid repeating a message.
#[derive(Default)]
struct ProgressPrinter(Mutex<Option<(u8, u64)>>);

impl ProgressPrinter {
    fn print(&self, progress: Progress) {
        let (now, text) = match progress {
            Progress::Reading => ((0, 0), "reading the store".to_owned()),
            Progress::Writing { done, of } => {
                let tenth = done.saturating_mul(10).checked_div(of).unwrap_or_default();
                let tenth = u64::try_from(tenth).unwrap_or_default();
                ((1, tenth), format!("writing: {done} of {of} batches"))
            }
            Progress::Verifying => ((2, 0), "verifying the restored records".to_owned()),
        };
        let mut last = self.0.lock();
        if *last != Some(now) {
            print_stderr(&text);
            *last = Some(now);
        }
    }
}
