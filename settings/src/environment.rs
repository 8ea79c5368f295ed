//! Reads a program's environment variables, and reports those that have its prefix but match no setting.
//!
//! An unknown variable is usually a setting that would silently have no effect. Variables that Kubernetes or
//! Docker injects for a service with the program's name, such as `METASRV_SERVICE_HOST` and
//! `METASRV_PORT_3002_TCP`, are not reported.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use crate::path::expand_home;
use crate::program::Program;
use crate::source::Problem;
use crate::text::{clean, is_blank};

/// Largest edit distance at which an unknown variable counts as a misspelling of a known one.
const MAX_EDIT_DISTANCE: usize = 2;

/// Smallest Jaro-Winkler similarity at which a known variable is suggested for an unknown one.
const MIN_SIMILARITY: f64 = 0.9;

/// The values of a program's environment variables, and the problems found while reading them.
#[derive(Clone, Default, Debug)]
pub struct Environment {
    values: BTreeMap<String, String>,
    /// Known variables whose value is ambiguous, or is not valid UTF-8.
    pub unreadable: Vec<Problem>,
    /// Ignored variables whose name is within two edits of a known one.
    pub misspelt: Vec<Problem>,
    /// Other ignored variables that a user seems to have set for this program. Excludes those injected by
    /// Kubernetes or Docker.
    pub ignored: Vec<Problem>,
}

impl Environment {
    /// Collects the variables of `program` from `environment`. An empty variable counts as unset.
    pub fn read(
        program: &Program,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Environment {
        let prefix = format!("{}_", program.prefix);
        let known: Vec<String> =
            program.settings.iter().map(|setting| program.variable(setting.name)).collect();
        let is_known = |name: &str| known.iter().any(|known| known == name) || program.others.contains(&name);
        let mut found = Environment::default();
        for (name, value) in environment {
            let Some(name) = name.to_str() else { continue };
            let subject = format!("environment variable {name}");
            if is_known(name) {
                let text = value.to_str().ok_or("is not valid UTF-8");
                match text.and_then(variable_value) {
                    Ok("") => {}
                    Ok(text) => {
                        found.values.insert(name.to_owned(), text.to_owned());
                    }
                    Err(rule) => found.unreadable.push(Problem { subject, rule: rule.to_owned() }),
                }
                continue;
            }
            // Detect a known name that is written in lower case, with hyphens, or with stray quotes or
            // whitespace.
            let meant = clean(name).to_uppercase().replace('-', "_");
            if meant != name && is_known(&meant) {
                let rule = format!("is ignored; write {meant}");
                found.ignored.push(Problem { subject, rule });
                continue;
            }
            let Some(rest) = name.strip_prefix(&prefix) else { continue };
            if is_set_by_orchestrator(rest, &value.to_string_lossy()) {
                continue;
            }
            let nearly =
                known.iter().find(|known| strsim::damerau_levenshtein(known, name) <= MAX_EDIT_DISTANCE);
            if let Some(nearly) = nearly {
                let rule = format!("is not a setting; did you mean {nearly}?");
                found.misspelt.push(Problem { subject, rule });
                continue;
            }
            // Compare without the shared prefix, which would make all names similar.
            let likeness =
                |known: &str| known.strip_prefix(&prefix).map(|known| strsim::jaro_winkler(known, rest));
            let alike = known.iter().filter_map(|known| Some((likeness(known)?, known)));
            let alike =
                alike.filter(|(likeness, _)| *likeness >= MIN_SIMILARITY).max_by(|a, b| a.0.total_cmp(&b.0));
            let hint = alike.map_or(String::new(), |(_, known)| format!("; did you mean {known}?"));
            found.ignored.push(Problem { subject, rule: format!("is not a setting, and is ignored{hint}") });
        }
        found
    }

    /// Returns the value of a known variable, or `None` if it is unset or empty.
    pub fn get(&self, variable: &str) -> Option<&str> {
        self.values.get(variable).map(String::as_str)
    }
}

/// Returns a variable's value without its quotes.
///
/// # Errors
/// The value has typographic quotes, or what may be a comment, which systemd and Docker do not remove. The message omits the
/// value, which may hold a password.
fn variable_value(text: &str) -> Result<&str, &'static str> {
    let value = clean(text);
    let is_quoted = value != text.trim_matches(is_blank);
    if is_quoted || Path::new(&expand_home(value.strip_prefix("file://").unwrap_or(value))).exists() {
        Ok(value)
    } else if value.starts_with(['“', '‘', '„', '`']) {
        Err("has typographic quotes. Remove them")
    } else if text.contains(" #") || text.contains("\t#") {
        Err(
            "has a ` #` that may start a comment. Remove the comment, or pass the value as a flag. In a URL, write `%20%23`",
        )
    } else {
        Ok(value)
    }
}

/// Returns whether Kubernetes or Docker injected a variable for a service whose name starts with the
/// program's. `rest` is the variable's name after the prefix.
///
/// Matches `SERVICE_HOST`, `SERVICE_PORT`, `SERVICE_PORT_GRPC`, `PORT`, `PORT_3002_TCP` and
/// `PORT_3002_TCP_ADDR`, each optionally preceded by the rest of the service's name.
fn is_set_by_orchestrator(rest: &str, value: &str) -> bool {
    let parts: Vec<&str> = rest.split('_').collect();
    let is_number = |part: &str| !part.is_empty() && part.chars().all(|c| c.is_ascii_digit());
    let of_service = parts.windows(2).any(|pair| matches!(pair, ["SERVICE", "HOST" | "PORT"]));
    let of_port = parts
        .windows(3)
        .any(|three| matches!(three, ["PORT", number, "TCP" | "UDP" | "SCTP"] if is_number(number)));
    // In a `PORT` variable, a user writes a number and an orchestrator writes a URL.
    let of_link = parts.last() == Some(&"PORT") && value.contains("://");
    of_service || of_port || of_link
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::program::setting;

    const PROGRAM: Program = Program {
        prefix: "METASRV",
        settings: &[
            setting("region-lease", "DURATION", Some("5s"), ""),
            setting("grpc-addr", "IP:PORT", None, ""),
            setting("embedded", "DIR", None, ""),
            setting("store", "URL", None, ""),
            setting("name", "NAME", None, ""),
        ],
        others: &["METASRV_CONFIG"],
    };

    fn read(variables: &[(&str, &str)]) -> Environment {
        Environment::read(&PROGRAM, variables.iter().map(|(name, value)| (name.into(), value.into())))
    }

    #[test]
    fn values_are_bare_and_empty_ones_are_absent() {
        let found = read(&[
            ("METASRV_REGION_LEASE", "\"9s\"\r"),
            ("METASRV_GRPC_ADDR", " \r"),
            ("METASRV_CONFIG", " a.toml "),
        ]);
        assert_eq!(found.get("METASRV_REGION_LEASE"), Some("9s"));
        assert_eq!(found.get("METASRV_GRPC_ADDR"), None);
        assert_eq!(found.get("METASRV_CONFIG"), Some("a.toml"));
    }

    /// Returns the value of one variable, or `None` if the variable is refused.
    fn value_of(name: &str, text: &str) -> Option<String> {
        let found = read(&[(name, text)]);
        assert_eq!(found.get(name).is_none(), found.unreadable.len() == 1, "{found:?}");
        found.get(name).map(str::to_owned)
    }

    /// Tries each kind of path with each form of comment, before and after either reading of it exists.
    #[test]
    fn a_path_with_a_possible_comment_must_exist_or_be_quoted() {
        let kinds = [("METASRV_EMBEDDED", ""), ("METASRV_CONFIG", ""), ("METASRV_STORE", "file://")];
        for (name, scheme) in kinds {
            for tail in [" #2", "\t#old", " # data", " #"] {
                let parent = tempfile::tempdir().unwrap();
                let disk = parent.path().join("disk").display().to_string();
                let whole = format!("{scheme}{disk}{tail}");
                std::fs::create_dir(&disk).unwrap();
                assert_eq!(value_of(name, &whole), None, "{whole}");
                assert_eq!(value_of(name, &format!("\"{whole}\"")), Some(whole.clone()));
                std::fs::create_dir(format!("{disk}{tail}")).unwrap();
                assert_eq!(value_of(name, &whole), Some(whole));
            }
        }
    }

    #[test]
    fn a_comment_or_typographic_quotes_never_become_part_of_a_value() {
        assert_eq!(value_of("METASRV_NAME", "rack#2").as_deref(), Some("rack#2"));
        for text in ["rack #2", "rack # the first", "\"rack\" # the first", " # unset", "“rack”"] {
            assert_eq!(value_of("METASRV_NAME", text), None, "{text}");
        }
    }

    /// Checks that unknown variables set by a user are reported, while those that Kubernetes injects for the
    /// services `metasrv` and `metasrv-grpc` are not.
    #[test]
    fn what_a_person_set_in_vain_is_named() {
        let found = read(&[
            ("METASRV_SERVICE_HOST", "10.0.0.1"),
            ("METASRV_SERVICE_PORT", "3002"),
            ("METASRV_SERVICE_PORT_GRPC", "3002"),
            ("METASRV_PORT", "tcp://10.0.0.1:3002"),
            ("METASRV_PORT_3002_TCP", "tcp://10.0.0.1:3002"),
            ("METASRV_PORT_3002_TCP_ADDR", "10.0.0.1"),
            ("METASRV_GRPC_SERVICE_HOST", "10.0.0.1"),
            ("METASRV_GRPC_PORT", "tcp://10.0.0.1:3002"),
            ("METASRV_GRPC_PORT_3002_TCP_PROTO", "tcp"),
            ("OTHER", "x"),
            ("METASRVX", "x"),
        ]);
        assert!(found.ignored.is_empty() && found.misspelt.is_empty(), "{found:?}");
        for (name, hint) in [
            ("METASRV_REGION_LEASE_MS", "did you mean METASRV_REGION_LEASE?"),
            ("METASRV_GRPC_PORT", "is ignored"),
            ("METASRV_FROBNICATE", "is not a setting, and is ignored"),
            ("metasrv_grpc_addr", "write METASRV_GRPC_ADDR"),
            ("METASRV_GRPC-ADDR", "write METASRV_GRPC_ADDR"),
        ] {
            let found = read(&[(name, "9")]);
            let [problem] = found.ignored.as_slice() else { panic!("{name}: {found:?}") };
            assert!(problem.subject.ends_with(name) && problem.rule.contains(hint), "{problem}");
        }
        assert!(
            read(&[("METASRV_GRPC_ADR", "9")]).misspelt[0].rule.contains("did you mean METASRV_GRPC_ADDR?")
        );
    }
}
