//! `metactl snapshot restore`: `metasrv::snapshot::restore` has the steps, and why they are safe.

use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use metasrv::clock::SystemClock;
use metasrv::snapshot::file::hex;
use metasrv::snapshot::restore::{Progress, Restore, RestoreError, Restored};
use serde::Serialize;

use super::read;
use crate::cli::{Global, Restore as Wanted};
use crate::exit::{Exit, Failure};
use crate::output::{facts, print, say, shown};
use crate::store::{self, Missing};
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
}

impl Done {
    fn page(&self) -> String {
        facts(&[
            ("FILE", cell(&self.file)),
            ("RECORDS", self.records.to_string()),
            ("TERMS ABOVE", self.terms_above.to_string()),
            ("EPOCH OF REGIONS", self.epoch.to_string()),
            ("REGION IDS ABOVE", self.region_ids_above.to_string()),
            ("PROCEDURES LEFT OUT", self.procedures_left_out.to_string()),
        ])
    }
}

/// What a restore would do, by its file alone.
pub fn plan(wanted: &Wanted) -> Result<String, Failure> {
    let checked = read(&wanted.file)?.0.check();
    let place = if wanted.replace {
        "in the place of all that the store holds"
    } else {
        "into a store that is empty"
    };
    let (records, findings) = (checked.records, checked.findings.len());
    Ok(format!(
        "write {records} records with {findings} findings {place}, if no replica runs. The store was not looked at"
    ))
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
    let restored: Restored = tokio::select! {
        biased;
        _ = tokio::signal::ctrl_c() => return Err(Failure::new(Exit::Failed, "interrupted").advise(again)),
        () = too_long => return Err(Failure::new(Exit::TimedOut, "not done within --timeout").advise(again)),
        result = restore.run() => result.map_err(failed)?,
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
    };
    print(&shown(&done, |done, _| done.page(), global.output)?)?;
    say("restored: start the replicas, then `metactl wait --for healthy --timeout 60s` and `metactl fsck`");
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
