//! `metactl debug bundle`: what every replica says of itself and what they say together, as files in a directory, for whoever
//! looks at it later or elsewhere.
//!
//! What could not be had is a line in `MANIFEST.txt` with its reason, and stops nothing else: a bundle is made when things
//! do not work. There is nothing secret in it, because replicas hold nothing that is: settings name files of keys and not what
//! stands in them. Addresses, names and reasons that people gave are in it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use metasrv::clock::wall_clock_ms;
use metasrv_proto::admin::{InspectReplicaResponse, ListEventsRequest, ReadLogRequest};
use serde::Serialize;

use crate::cli::{Format, RegionFilter};
use crate::doctor::evidence::Evidence;
use crate::doctor::judge;
use crate::exit::{Exit, Failure};
use crate::output::{document, facts, listed, print, say, shown};
use crate::session::Session;
use crate::text::{Moment, cell};
use crate::{events, failover, fsck, logs, member, node, procedure, region, status};

/// Events that are kept: what happened in the last minutes of a busy system, or in months of a quiet one.
const EVENTS: u32 = 2_000;

/// A file, or why it is not there. The names of its fields are a contract.
#[derive(Serialize)]
struct Part {
    file: String,
    /// Null: it is there.
    missing: Option<String>,
}

/// What was collected.
#[derive(Serialize)]
struct Bundle {
    directory: String,
    files: usize,
    missing: usize,
    parts: Vec<Part>,
}

/// Collects it. With a period, the state and the metrics of its beginning are in `before/`.
pub async fn collect(
    session: &Session,
    directory: Option<PathBuf>,
    period: Option<Duration>,
) -> Result<(), Failure> {
    let directory = directory.unwrap_or_else(|| default_directory(wall_clock_ms()));
    let mut files = Files::create(&directory)?;
    // JSON, however this command prints what it has done.
    let asking = session.again().printing(Format::Json);
    if let Some(period) = period {
        files.keep("before/status.json", status::look(&asking).await.map(|screen| screen.text))?;
        files.keep("before/nodes.json", node::list(&asking.again()).await)?;
        for (name, replica) in Evidence::take(&asking.again()).await.iter().flat_map(Evidence::inspected) {
            files.keep(
                &format!("before/replicas/{}/metrics.txt", file_name(name)),
                Ok(replica.metrics.clone()),
            )?;
        }
        say(&format!("waiting for {}", humantime::format_duration(period)));
        tokio::time::sleep(period).await;
    }
    let asking = &asking.again();
    say("asking every replica");
    files.keep("status.json", status::look(asking).await.map(|screen| screen.text))?;
    files.keep("members.json", member::list(asking).await.map(|screen| screen.text))?;
    let evidence = Evidence::take(&asking.again()).await.map_err(Failure::from);
    let judged = evidence.as_ref().map(|evidence| judge(evidence, wall_clock_ms())).map_err(Failure::clone);
    files.keep("doctor.json", judged.and_then(|judgements| listed(&judgements, Format::Json)))?;
    if let Ok(evidence) = &evidence {
        for (replica, answer) in evidence.survey.replicas.iter().zip(&evidence.inspected) {
            files.replica(&replica.addr, answer)?;
            if let Ok(inspected) = answer {
                let log = logs::read(asking, &replica.addr, &mut ReadLogRequest::default()).await;
                files.keep(
                    &format!("replicas/{}/log.txt", file_name(&inspected.name)),
                    log.map_err(Failure::from),
                )?;
            }
        }
    }
    say("asking for nodes, regions and what is at work");
    let nodes = node::list(&asking.again()).await;
    files.hosts = nodes.as_deref().map(hosts).unwrap_or_default();
    files.keep("nodes.json", nodes)?;
    files.keep(
        "regions.jsonl",
        region::list(&asking.again().printing(Format::Jsonl), &RegionFilter::default()).await,
    )?;
    files.keep("procedures.json", procedure::list(&asking.again()).await)?;
    files.keep("failovers.json", failover::look(&asking.again(), 0).await)?;
    say("asking for the history, and checking what is stored");
    let request = ListEventsRequest { limit: EVENTS, ..ListEventsRequest::default() };
    files.keep("events.jsonl", events::list(&asking.again().printing(Format::Jsonl), request).await)?;
    files.keep("fsck.json", fsck::text(&asking.again()).await)?;
    let bundle = files.finish()?;
    print(&shown(&bundle, |bundle, _| bundle.page(), session.format)?)?;
    say(&format!("to send it as one file: tar czf {0}.tar.gz {0}", bundle.directory));
    if bundle.files == 0 {
        return Err(Failure::new(Exit::NobodyReachable, "nothing could be had; the manifest says why"));
    }
    Ok(())
}

impl Bundle {
    fn page(&self) -> String {
        let mut page = facts(&[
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

/// A line for each datanode of `nodes.json`.
fn hosts(nodes: &str) -> String {
    let nodes: Vec<serde_json::Value> = serde_json::from_str(nodes).unwrap_or_default();
    let datanodes = nodes.iter().filter(|node| node["role"] == "datanode");
    datanodes
        .map(|node| format!("  datanode {} on {} at {}\n", node["node_id"], node["hostname"], node["addr"]))
        .collect()
}

fn default_directory(now_ms: u64) -> PathBuf {
    let time: String = Moment(now_ms).clock().chars().filter(|c| c.is_ascii_alphanumeric()).collect();
    PathBuf::from(format!("metasrv-debug-{time}"))
}

/// The directory, as it fills.
struct Files {
    directory: PathBuf,
    /// Where the datanodes are.
    hosts: String,
    parts: Vec<Part>,
}

impl Files {
    /// Makes the directory: one that is there is somebody else's.
    fn create(directory: &Path) -> Result<Files, Failure> {
        fs::create_dir(directory).map_err(|error| {
            Failure::new(Exit::Failed, format!("{}: it cannot be made: {error}", directory.display()))
                .advise("Name another one by --directory.")
        })?;
        Ok(Files { directory: directory.to_owned(), hosts: String::new(), parts: Vec::new() })
    }

    /// Keeps an answer, or why there is none.
    fn keep(&mut self, file: &str, answer: Result<String, Failure>) -> Result<(), Failure> {
        let missing = match answer {
            Ok(text) => {
                self.write(file, &text)?;
                None
            }
            Err(failure) => Some(failure.to_string().split_whitespace().collect::<Vec<_>>().join(" ")),
        };
        self.parts.push(Part { file: file.to_owned(), missing });
        Ok(())
    }

    /// Keeps what a replica knows of itself.
    fn replica(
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
                self.parts.push(Part { file: folder, missing: Some(why.clone()) });
                return Ok(());
            }
        };
        self.keep(&format!("{folder}/metrics.txt"), Ok(replica.metrics.clone()))?;
        self.keep(&format!("{folder}/settings.json"), document(&Settings::of(replica), Format::Json))
    }

    fn write(&self, file: &str, text: &str) -> Result<(), Failure> {
        let path = self.directory.join(file);
        let written = path.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(&path, text));
        written.map_err(|error| Failure::new(Exit::Failed, format!("{}: {error}", path.display())))
    }

    /// Writes the manifest.
    fn finish(self) -> Result<Bundle, Failure> {
        let mut manifest = format!(
            "Made by metactl {} at {}.\n\n",
            env!("CARGO_PKG_VERSION"),
            Moment(wall_clock_ms()).clock()
        );
        for Part { file, missing } in &self.parts {
            let line = missing.as_ref().map_or_else(|| "ok".to_owned(), |why| format!("MISSING: {why}"));
            manifest.push_str(&format!("{file}: {line}\n"));
        }
        manifest.push_str(
            "\nThe logs of datanodes are not here: metasrv cannot read them. Fetch them from their hosts.\n",
        );
        manifest.push_str(&self.hosts);
        manifest.push_str("\nMay be confidential: addresses, names of hosts and people, reasons, and the keys at which regions were split.\n");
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

/// What a replica runs by.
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
    fn of(replica: &'a InspectReplicaResponse) -> Settings<'a> {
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
                    value: without_password(&setting.value),
                    source: &setting.source,
                })
                .collect(),
        }
    }
}

/// No setting of ours has one; an address that somebody wrote with one must not be passed on.
fn without_password(value: &str) -> String {
    let mut clean = String::new();
    for (index, part) in value.split("://").enumerate() {
        if index > 0 {
            clean.push_str("://");
        }
        let end = part.find(['/', ',']).unwrap_or(part.len());
        let (authority, rest) = part.split_at(end);
        match authority.rsplit_once('@') {
            Some((_, host)) if index > 0 => clean.push_str(&format!("***@{host}{rest}")),
            _ => clean.push_str(part),
        }
    }
    clean
}

/// A name that a replica gave itself, fit for a file.
fn file_name(name: &str) -> String {
    let clean: String = name
        .chars()
        .map(|c| if c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_') { c } else { '_' })
        .collect();
    // Neither this directory nor the one above it, and no hidden file.
    format!("{}{clean}", if clean.starts_with('.') || clean.is_empty() { "_" } else { "" })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_could_not_be_had_is_in_the_manifest_and_stops_nothing() {
        let above = tempfile::tempdir().unwrap();
        let directory = above.path().join("bundle");
        let mut files = Files::create(&directory).unwrap();
        files.keep("status.json", Ok("{}\n".to_owned())).unwrap();
        files.keep("nodes.json", Err(Failure::new(Exit::Unhealthy, "no leader").advise("wait"))).unwrap();
        files.replica("a:1", &Err("refused".to_owned())).unwrap();
        let replica = InspectReplicaResponse {
            name: "../m1".to_owned(),
            metrics: "up 1\n".to_owned(),
            ..Default::default()
        };
        files.replica("b:1", &Ok(replica)).unwrap();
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
        assert!(Files::create(&directory).is_err(), "what is there is somebody else's");
    }

    #[test]
    fn no_password_leaves() {
        for (value, clean) in [
            ("http://a:1,http://u:p@b:2/x", "http://a:1,http://***@b:2/x"),
            ("https://u@h", "https://***@h"),
            ("/etc/key@home.pem", "/etc/key@home.pem"),
            ("5s", "5s"),
        ] {
            assert_eq!(without_password(value), clean);
        }
    }

    #[test]
    fn the_directory_says_when() {
        assert_eq!(default_directory(1_700_000_000_000), PathBuf::from("metasrv-debug-20231114T221320Z"));
    }
}
