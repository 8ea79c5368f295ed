//! `metactl debug bundle`: writes the state of the cluster and of every replica to a directory, for later
//! analysis.
//!
//! Bundles are made during incidents, so a failed query does not stop the collection. Its error is listed in
//! `MANIFEST.txt`. A bundle holds no secrets, because replica settings name key files and not their contents.
//! It does hold addresses, names and the reasons that operators gave.

use std::fs::{DirBuilder, File};
use std::io::Write as _;
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv_base::clock::wall_clock_ms;
use metasrv_base::redact::hide_hot_keys;
use metasrv_proto::admin::{InspectReplicaResponse, ListEventsRequest, ReadLogRequest};
use metasrv_report::text::{Timestamp, cell};
use metasrv_settings::{build, shell, without_secrets};
use serde::Serialize;

use crate::cli::{Format, RegionFilter};
use crate::doctor::evidence::Evidence;
use crate::doctor::run_checks;
use crate::exit::{Exit, Failure};
use crate::output::{
    print, print_stderr, private_redirection, render_json, render_list, render_pairs, render_value,
};
use crate::session::Session;
use crate::{events, failover, fsck, logs, member, node, procedure, region, status};

/// Number of events in a bundle. Covers the last minutes of a busy cluster, or months of a quiet one.
const MAX_EVENTS: u32 = 2_000;

/// One file of a debug bundle. The JSON field names are stable.
#[derive(Serialize)]
struct BundleEntry {
    /// Name of the file in the bundle.
    file: String,
    /// The reason why the file could not be collected. Null if it was written.
    missing: Option<String>,
}

/// The summary of a finished debug bundle.
#[derive(Serialize)]
struct Bundle {
    /// The directory that contains the bundle.
    directory: String,
    /// Number of files that were written.
    files: usize,
    /// Number of files that could not be collected.
    missing: usize,
    /// Every file of the bundle, including those that could not be collected.
    parts: Vec<BundleEntry>,
}

/// Collects a debug bundle. With a `period`, first writes the initial state and metrics to `before/`, and
/// then waits.
pub async fn collect(
    session: &Session,
    directory: Option<PathBuf>,
    period: Option<Duration>,
) -> Result<(), Failure> {
    let directory = directory.unwrap_or_else(|| default_directory(wall_clock_ms()));
    let mut files = BundleWriter::create(&directory)?;
    // The bundle's files are always JSON, regardless of `--output`.
    let json_session = session.with_new_deadline().with_format(Format::Json);
    if let Some(period) = period {
        files.add_file(
            "before/status.json",
            status::render_status(&json_session, None).await.map(|screen| screen.text),
        )?;
        files.add_file("before/nodes.json", node::list(&json_session.with_new_deadline()).await)?;
        for (name, replica) in
            Evidence::collect(&json_session.with_new_deadline()).await.iter().flat_map(Evidence::inspected)
        {
            files.add_file(
                &format!("before/replicas/{}/metrics.txt", file_name(name)),
                Ok(replica.metrics.clone()),
            )?;
        }
        print_stderr(&format!("waiting for {}", metasrv_settings::value::format_duration(period)));
        tokio::time::sleep(period).await;
    }
    let json_session = &json_session.with_new_deadline();
    print_stderr("collecting status, settings, metrics and logs from every replica");
    files
        .add_file("status.json", status::render_status(json_session, None).await.map(|screen| screen.text))?;
    files.add_file("members.json", member::list(json_session).await.map(|screen| screen.text))?;
    let evidence = Evidence::collect(&json_session.with_new_deadline()).await.map_err(Failure::from);
    let judged =
        evidence.as_ref().map(|evidence| run_checks(evidence, wall_clock_ms())).map_err(Failure::clone);
    files.add_file("doctor.json", judged.and_then(|judgements| render_list(&judgements, Format::Json)))?;
    if let Ok(evidence) = &evidence {
        for (replica, answer) in evidence.survey.replicas.iter().zip(&evidence.inspected) {
            files.add_replica(&replica.addr, answer)?;
            if let Ok(inspected) = answer {
                let log = logs::read(json_session, &replica.addr, &mut ReadLogRequest::default()).await;
                files.add_file(
                    &format!("replicas/{}/log.txt", file_name(&inspected.name)),
                    log.map_err(Failure::from),
                )?;
            }
        }
    }
    print_stderr("collecting nodes, regions and running procedures");
    let nodes = node::list(&json_session.with_new_deadline()).await;
    files.hosts = nodes.as_deref().map(hosts).unwrap_or_default();
    files.add_file("nodes.json", nodes)?;
    files.add_file(
        "regions.jsonl",
        region::list(&json_session.with_new_deadline().with_format(Format::Jsonl), &RegionFilter::default())
            .await,
    )?;
    files.add_file("procedures.json", procedure::list(&json_session.with_new_deadline()).await)?;
    files.add_file("failovers.json", failover::render_state(&json_session.with_new_deadline(), 0).await)?;
    print_stderr("collecting events, and checking the stored records");
    let request = ListEventsRequest { limit: MAX_EVENTS, ..ListEventsRequest::default() };
    files.add_file(
        "events.jsonl",
        events::list(&json_session.with_new_deadline().with_format(Format::Jsonl), request).await,
    )?;
    files.add_file("fsck.json", fsck::render_check(&json_session.with_new_deadline()).await)?;
    let bundle = files.finish()?;
    print(&render_value(&bundle, |bundle, _| bundle.render(), session.format)?)?;
    print_stderr(&format!("to pack the bundle into one file, run: {}", pack_command(&directory)));
    if bundle.files == 0 {
        return Err(Failure::new(
            Exit::Unreachable,
            "the bundle is empty; its MANIFEST.txt lists the errors",
        ));
    }
    Ok(())
}

impl Bundle {
    fn render(&self) -> String {
        let mut page = render_pairs(&[
            ("DIRECTORY", cell(&self.directory)),
            ("FILES", self.files.to_string()),
            ("MISSING", self.missing.to_string()),
        ]);
        for part in &self.parts {
            if let Some(why) = &part.missing {
                page.push_str(&format!("{}: {}\n", cell(&part.file), cell(why)));
            }
        }
        page
    }
}

/// Returns one manifest line for each datanode in the contents of `nodes.json`.
fn hosts(nodes: &str) -> String {
    let nodes: Vec<serde_json::Value> = serde_json::from_str(nodes).unwrap_or_default();
    let datanodes = nodes.iter().filter(|node| node["role"] == "datanode");
    datanodes
        .map(|node| format!("  datanode {} on {} at {}\n", node["node_id"], node["hostname"], node["addr"]))
        .collect()
}

/// Returns the shell command that packs `directory` into an archive beside it.
fn pack_command(directory: &Path) -> String {
    // GNU tar reads a backslash in a name as an escape.
    let flag = if directory.to_string_lossy().contains('\\') { " --no-unquote" } else { "" };
    let archive = directory.components().as_path().with_added_extension("tar.gz");
    private_redirection(&format!("tar czf -{flag} {}", shell::quote_path(directory)), &archive)
}

fn default_directory(now_ms: u64) -> PathBuf {
    let time: String = Timestamp(now_ms).format_utc().chars().filter(|c| c.is_ascii_alphanumeric()).collect();
    PathBuf::from(format!("metasrv-debug-{time}"))
}

/// Writes the files of a debug bundle, and tracks them for the manifest.
struct BundleWriter {
    directory: PathBuf,
    /// The manifest lines that list each datanode's host and address.
    hosts: String,
    parts: Vec<BundleEntry>,
}

impl BundleWriter {
    /// Creates the bundle's directory for its owner only. Fails if it exists, so that no other files are overwritten.
    fn create(directory: &Path) -> Result<BundleWriter, Failure> {
        DirBuilder::new().mode(0o700).create(directory).map_err(|error| {
            Failure::new(
                Exit::Failed,
                format!("cannot create the directory {}: {error}", directory.display()),
            )
            .with_advice("Choose a new directory with --directory.")
        })?;
        Ok(BundleWriter { directory: directory.to_owned(), hosts: String::new(), parts: Vec::new() })
    }

    /// Writes a response to `file`, or records the error for the manifest.
    fn add_file(&mut self, file: &str, answer: Result<String, Failure>) -> Result<(), Failure> {
        let missing = match answer {
            Ok(text) => {
                // During an upgrade, a replica of 0.1.4 names hot keys in its events, its conditions and its log.
                self.write(file, &hide_hot_keys(&text))?;
                None
            }
            Err(failure) => Some(failure.to_string().split_whitespace().collect::<Vec<_>>().join(" ")),
        };
        self.parts.push(BundleEntry { file: file.to_owned(), missing });
        Ok(())
    }

    /// Writes a replica's metrics and settings, or records the error for the manifest.
    fn add_replica(
        &mut self,
        addr: &str,
        answer: &Result<InspectReplicaResponse, String>,
    ) -> Result<(), Failure> {
        let folder = match answer {
            Ok(replica) => file_name(&replica.name),
            Err(_) => file_name(addr),
        };
        let folder = format!("replicas/{folder}");
        let replica = match answer {
            Ok(replica) => replica,
            Err(why) => {
                self.parts.push(BundleEntry { file: folder, missing: Some(why.clone()) });
                return Ok(());
            }
        };
        self.add_file(&format!("{folder}/metrics.txt"), Ok(replica.metrics.clone()))?;
        self.add_file(
            &format!("{folder}/settings.json"),
            render_json(&Settings::from_response(replica), Format::Json),
        )
    }

    fn write(&self, file: &str, text: &str) -> Result<(), Failure> {
        let path = self.directory.join(file);
        let parent = path.parent().unwrap_or(&self.directory);
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)
            .and_then(|()| File::options().write(true).create(true).truncate(true).mode(0o600).open(&path))
            .and_then(|mut file| file.write_all(text.as_bytes()))
            .map_err(|error| Failure::new(Exit::Failed, format!("cannot write {}: {error}", path.display())))
    }

    /// Writes the manifest, and returns the bundle's summary.
    fn finish(self) -> Result<Bundle, Failure> {
        let mut manifest = format!(
            "Created by metactl {} at {}.\n\n",
            build::version_with_commit(),
            Timestamp(wall_clock_ms()).format_utc()
        );
        for BundleEntry { file, missing } in &self.parts {
            let line = missing.as_ref().map_or_else(|| "ok".to_owned(), |why| format!("MISSING: {why}"));
            manifest.push_str(&format!("{file}: {line}\n"));
        }
        manifest.push_str(
            "\nThe bundle has no datanode logs, because metasrv cannot read them. Collect them from these hosts:\n",
        );
        manifest.push_str(&self.hosts);
        manifest.push_str("\nThe bundle may contain confidential data: addresses, host and user names, reasons and split keys.\n");
        self.write("MANIFEST.txt", &manifest)?;
        let missing = self.parts.iter().filter(|part| part.missing.is_some()).count();
        Ok(Bundle {
            directory: self.directory.display().to_string(),
            files: self.parts.len().saturating_sub(missing),
            missing,
            parts: self.parts,
        })
    }
}

/// A replica's settings, log filter and readiness checks, as written to `settings.json`.
#[derive(Serialize)]
struct Settings<'a> {
    name: &'a str,
    log_filter: Option<&'a str>,
    checks: Vec<Check<'a>>,
    settings: Vec<Setting<'a>>,
}

#[derive(Serialize)]
struct Check<'a> {
    name: &'a str,
    ok: bool,
    what: &'a str,
}

#[derive(Serialize)]
struct Setting<'a> {
    name: &'a str,
    value: String,
    source: &'a str,
}

impl<'a> Settings<'a> {
    fn from_response(replica: &'a InspectReplicaResponse) -> Settings<'a> {
        let checks = replica.checks.iter();
        let settings = replica.settings.iter();
        Settings {
            name: &replica.name,
            log_filter: replica.log.as_ref().map(|log| log.filter.as_str()),
            checks: checks
                .map(|check| Check { name: &check.name, ok: check.ok, what: &check.what })
                .collect(),
            settings: settings
                .map(|setting| Setting {
                    name: &setting.name,
                    value: without_secrets(&setting.value),
                    source: &setting.source,
                })
                .collect(),
        }
    }
}

/// Converts a name chosen by a replica into a safe file name.
fn file_name(name: &str) -> String {
    let clean: String = name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_') { c } else { '_' })
        .collect();
    // Prefix an underscore to avoid empty names, `.`, `..` and hidden files.
    format!("{}{clean}", if clean.starts_with('.') || clean.is_empty() { "_" } else { "" })
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn what_could_not_be_had_is_in_the_manifest_and_stops_nothing() {
        let above = tempfile::tempdir().unwrap();
        let directory = above.path().join("bundle");
        let mut files = BundleWriter::create(&directory).unwrap();
        files.add_file("status.json", Ok("{}\n".to_owned())).unwrap();
        files
            .add_file("nodes.json", Err(Failure::new(Exit::Unhealthy, "no leader").with_advice("wait")))
            .unwrap();
        files.add_replica("a:1", &Err("refused".to_owned())).unwrap();
        let replica = InspectReplicaResponse {
            name: "../m1".to_owned(),
            metrics: "up 1\n".to_owned(),
            ..Default::default()
        };
        files.add_replica("b:1", &Ok(replica)).unwrap();
        let bundle = files.finish().unwrap();
        assert_eq!((bundle.files, bundle.missing), (3, 2));
        let manifest = fs::read_to_string(directory.join("MANIFEST.txt")).unwrap();
        for line in [
            "status.json: ok",
            "nodes.json: MISSING: error: no leader wait",
            "replicas/a_1: MISSING: refused",
        ] {
            assert!(manifest.contains(line), "{line}: {manifest}");
        }
        assert_eq!(fs::read_to_string(directory.join("replicas/_.._m1/metrics.txt")).unwrap(), "up 1\n");
        assert!(BundleWriter::create(&directory).is_err(), "what is there is somebody else's");
    }

    #[test]
    fn no_password_leaves() {
        let mut replica = InspectReplicaResponse::default();
        replica.settings.resize_with(1, Default::default);
        replica.settings[0].value = "http://a:1,http://user:se/cret@b:2/x".to_owned();
        assert_eq!(Settings::from_response(&replica).settings[0].value, "http://a:1,http://…@b:2/x");
    }

    #[test]
    fn the_offered_command_packs_any_directory_into_a_new_private_file() {
        let above = tempfile::tempdir().unwrap();
        for name in ["-my bundle", "-", "host:file", "it's $HOME", "a\\nb", "two\nlines", "~", "*", "slash/"]
        {
            fs::create_dir(above.path().join(name)).unwrap();
            let script = format!("umask 0; {}", pack_command(Path::new(name)));
            let pack = || Command::new("sh").args(["-c", &script]).current_dir(&above).output().unwrap();
            assert!(pack().status.success(), "{script}");
            let archive = above.path().join(format!("{}.tar.gz", name.trim_end_matches('/')));
            assert_eq!(archive.metadata().unwrap().permissions().mode() & 0o077, 0, "{script}");
            assert!(!pack().status.success(), "{script} overwrites a file");
        }
    }

    #[test]
    fn the_directory_says_when() {
        assert_eq!(default_directory(1_700_000_000_000), PathBuf::from("metasrv-debug-20231114T221320Z"));
    }
}
