//! The services of compose.yaml: what has to be true of them, and neither docker-compose 1.29 nor Compose v2 says.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use serde_json::Value;

use super::container::{Container, Volumes, ending};
use super::object::{at, list, text};
use super::programs::{self, takes};
use super::tools::output;
use crate::binaries::binary;

/// The profile of what is not ours.
const OBSERVE: &str = "observe";

/// What is wrong with this file, whose variables are to stand in `.env` with these names.
pub fn findings(file: &Value, variables: &BTreeSet<String>) -> Vec<String> {
    let mut found = Vec::new();
    let services = at(file, "/services").as_object().cloned().unwrap_or_default();
    let mut volumes = Volumes::new();
    for (name, service) in services.iter().filter(|(_, service)| runs_once(service)) {
        match made_once(service) {
            Ok(made) => volumes.extend(made),
            Err(why) => found.push(format!("{name}: {why}")),
        }
    }
    for image in
        services.values().filter(|service| service.get("build").is_some()).map(|it| text(it, "/image"))
    {
        let builders =
            services.values().filter(|it| it.get("build").is_some() && text(it, "/image") == image);
        let count = builders.count();
        if count > 1 {
            found.push(format!(
                "{count} services build {image} side by side: one does, and the others find it"
            ));
        }
    }
    for (name, service) in &services {
        let mut wrong = |why: String| found.push(format!("{name}: {why}"));
        for text in texts(service) {
            let used = text.split("${").skip(1).filter_map(|rest| rest.split(['}', ':']).next());
            used.filter(|used| !variables.contains(*used))
                .for_each(|used| wrong(format!("{used} is not in .env")));
        }
        if text(service, "/restart") != "unless-stopped" && !runs_once(service) {
            wrong("restart: it stays down".to_owned());
        }
        for port in list(service, "/ports").iter().filter_map(Value::as_str) {
            if !port.starts_with("127.0.0.1:") {
                wrong(format!("port {port} is open to everybody"));
            }
        }
        for volume in list(service, "/volumes").iter().filter_map(Value::as_str) {
            let source = volume.split(':').next().unwrap_or_default();
            if !source.starts_with('.') && at(file, "/volumes").get(source).is_none() {
                wrong(format!("there is no volume {source:?}"));
            }
        }
        for needed in at(service, "/depends_on").as_object().into_iter().flatten() {
            let other = services.get(needed.0).unwrap_or(&Value::Null);
            match text(needed.1, "/condition") {
                "service_completed_successfully" if runs_once(other) => {}
                "service_healthy" if other.get("healthcheck").is_some() => {}
                _ => wrong(format!("it does not wait until {} is healthy, or done", needed.0)),
            }
        }
        if list(service, "/profiles").contains(&Value::from(OBSERVE)) {
            continue;
        }
        restricted(service, &mut wrong);
        if runs_once(service) {
            continue;
        }
        let container = Container::of_service(name, service, &volumes);
        health(&container, service, &mut wrong);
        stopped(&container, service, &mut wrong);
        names(&container, &services, &volumes, &mut wrong);
        if container.program() == "etcd" && service.get("depends_on").is_some() {
            wrong("members of etcd that wait for others never start".to_owned());
        }
        found.extend(programs::findings(&container));
    }
    found
}

/// It does something, and ends.
fn runs_once(service: &Value) -> bool {
    text(service, "/restart") == "no"
}

/// Runs a service that runs once, with a directory for each of its volumes. Returns the files that it leaves in them.
///
/// # Errors
/// The service's program fails.
pub fn made_once(service: &Value) -> Result<Volumes, String> {
    let container = Container::of_service("", service, &Volumes::new());
    let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mounts = || list(service, "/volumes").iter().filter_map(|mount| mount.as_str()?.split_once(':'));
    let words = container.words.iter().skip(1).map(|word| {
        mounts().fold(word.clone(), |word, (volume, place)| {
            word.replace(place, &directory.path().join(volume).to_string_lossy())
        })
    });
    output(Command::new(binary(&container.program())).args(words), "")?;
    let mut volumes = Volumes::new();
    for (volume, _) in mounts() {
        let mut files = BTreeMap::new();
        for entry in directory.path().join(volume).read_dir().into_iter().flatten().flatten() {
            let content = std::fs::read_to_string(entry.path()).map_err(|error| error.to_string())?;
            files.insert(entry.file_name().to_string_lossy().into_owned(), content);
        }
        volumes.insert(volume.to_owned(), files);
    }
    Ok(volumes)
}

/// Two files as Compose reads them together: maps are merged, these lists are joined, and all else is replaced.
pub fn over(base: &Value, above: &Value) -> Value {
    const JOINED: [&str; 2] = ["volumes", "ports"];
    let (Value::Object(base), Value::Object(above)) = (base, above) else { return above.clone() };
    let mut merged = base.clone();
    for (name, value) in above {
        let both = match (base.get(name), value) {
            (Some(Value::Array(before)), Value::Array(further)) if JOINED.contains(&name.as_str()) => {
                Value::Array([before.clone(), further.clone()].concat())
            }
            (Some(before), value) => over(before, value),
            (None, value) => value.clone(),
        };
        merged.insert(name.clone(), both);
    }
    Value::Object(merged)
}

fn restricted(service: &Value, wrong: &mut impl FnMut(String)) {
    if at(service, "/read_only") != &Value::Bool(true) {
        wrong("its root file system can be written to".to_owned());
    }
    if list(service, "/cap_drop") != [Value::from("ALL")] {
        wrong("it keeps capabilities".to_owned());
    }
    if !list(service, "/security_opt").contains(&Value::from("no-new-privileges:true")) {
        wrong("it may get privileges".to_owned());
    }
}

/// The image has no shell: the check is a program, and its flags exist.
fn health(container: &Container, service: &Value, wrong: &mut impl FnMut(String)) {
    let test = list(service, "/healthcheck/test").iter().filter_map(Value::as_str);
    let mut words = test.map(str::to_owned);
    if words.next().as_deref() != Some("CMD") {
        return wrong("its health check needs a shell".to_owned());
    }
    let check = Container { words: words.collect(), ..container.clone() };
    // etcdctl is part of the image of etcd, and not of this machine.
    if check.program() == "etcdctl" {
        if check.words.ends_with(&["endpoint".to_owned(), "health".to_owned()]) {
            wrong("its health check says no while etcd is out of space: read a key".to_owned());
        }
        return;
    }
    if let Err(why) = takes(&check) {
        wrong(format!("its health check: {why}"));
    }
}

fn stopped(container: &Container, service: &Value, wrong: &mut impl FnMut(String)) {
    let given = text(service, "/stop_grace_period").trim_end_matches('s').parse().unwrap_or(0);
    let (program, needed) = (container.program(), ending(&container.program()).as_secs());
    if given < needed {
        wrong(format!("stop_grace_period: {given} s, and {program} may need {needed} s"));
    }
}

/// Addresses NAME:PORT, wherever they stand in variables: services, and ports at which they listen.
fn names(
    container: &Container,
    services: &serde_json::Map<String, Value>,
    volumes: &Volumes,
    wrong: &mut impl FnMut(String),
) {
    for (variable, value) in &container.environment {
        for word in value.split([',', '=', '/']) {
            let Some((host, port)) = word.rsplit_once(':') else { continue };
            let Ok(port) = port.parse::<u16>() else { continue };
            if !host.starts_with(|first: char| first.is_ascii_alphabetic()) || host.contains(':') {
                continue;
            }
            let Some(other) = services.get(host) else {
                wrong(format!("{variable}: there is no service {host:?}"));
                continue;
            };
            let listens = programs::listening(&Container::of_service(host, other, volumes));
            if !listens.contains(&port) {
                wrong(format!("{variable}: {host} does not listen at {port}"));
            }
        }
    }
}

/// Every text below a value.
fn texts(value: &Value) -> Vec<&str> {
    match value {
        Value::String(text) => vec![text],
        Value::Array(all) => all.iter().flat_map(texts).collect(),
        Value::Object(all) => all.values().flat_map(texts).collect(),
        _ => Vec::new(),
    }
}
