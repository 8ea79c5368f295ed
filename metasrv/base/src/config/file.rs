//! Reads the TOML settings file, whose keys are the names of the flags.
//!
//! An unknown key is an error, because a misspelt setting would otherwise be silently ignored.

use std::collections::BTreeMap;
use std::path::Path;

use metasrv_settings::Problem;
use toml::Value as Toml;

use super::setting::{PROGRAM, SETTINGS};

/// A key without effect, which `metactl init` of release 0.1.4 has written into the file of every replica.
const RETIRED: &str = "initial-fencing";

/// Returns the values in a settings file, by setting name. Appends errors in individual entries to
/// `problems`.
///
/// # Errors
/// The file cannot be read, or is not valid TOML.
pub(super) fn read(
    path: &Path,
    problems: &mut Vec<Problem>,
) -> Result<BTreeMap<&'static str, String>, Problem> {
    let wrong = |rule: String| Problem { subject: format!("file {}", path.display()), rule };
    let bytes = std::fs::read(path).map_err(|error| wrong(format!("cannot be read: {error}")))?;
    let text = metasrv_settings::decode(&bytes).map_err(&wrong)?;
    let table = text.parse::<toml::Table>().map_err(|error| {
        let hint = if text.contains(['“', '”', '„']) {
            "\nReplace the typographic quotes with straight quotes: \"…\""
        } else if text.contains('\u{a0}') {
            "\nReplace the non-breaking spaces with plain spaces"
        } else {
            ""
        };
        wrong(format!("is not valid TOML: {}{hint}", error.to_string().trim_end()))
    })?;
    let mut values = BTreeMap::new();
    for (key, value) in table.into_iter().filter(|(key, _)| key != RETIRED) {
        let subject = format!("{key} (file {})", path.display());
        let Some(setting) = PROGRAM.named(&key) else {
            let rule = match suggest_setting(&key) {
                Some(meant) => format!("is not a setting; did you mean {meant}?"),
                None => "is not a setting; `metasrv config show` lists them all".to_owned(),
            };
            problems.push(Problem { subject, rule });
            continue;
        };
        match value_to_text(&value) {
            Some(text) => {
                values.insert(setting.name, text);
            }
            None => {
                let rule = match setting.value {
                    "" => format!("must be true or false, not {}", value.type_str()),
                    form => format!("must be {form}, in quotes, not {}", value.type_str()),
                };
                problems.push(Problem { subject, rule });
            }
        }
    }
    Ok(values)
}

/// Converts a TOML value to the text form of a setting, joining arrays with commas. Returns `None` for dates
/// and tables.
fn value_to_text(value: &Toml) -> Option<String> {
    match value {
        Toml::String(text) => Some(text.clone()),
        Toml::Integer(number) => Some(number.to_string()),
        Toml::Float(number) => Some(number.to_string()),
        Toml::Boolean(is_on) => Some(is_on.to_string()),
        Toml::Array(parts) => {
            let parts: Option<Vec<String>> = parts.iter().map(value_to_text).collect();
            parts.map(|parts| parts.join(","))
        }
        Toml::Datetime(_) | Toml::Table(_) => None,
    }
}

/// Returns the name of the setting that is most similar to a misspelt key.
fn suggest_setting(key: &str) -> Option<&'static str> {
    /// Minimum Jaro-Winkler similarity for a suggestion. Weaker matches would only confuse.
    const MIN_SIMILARITY: f64 = 0.8;
    let key = key.replace('_', "-").to_lowercase();
    SETTINGS
        .iter()
        .map(|setting| (strsim::jaro_winkler(&key, setting.name), setting.name))
        .filter(|(likeness, _)| *likeness >= MIN_SIMILARITY)
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::super::setting::Flags;
    use super::super::{Config, ConfigErrors, load};

    fn loaded(bytes: &[u8]) -> Result<Config, ConfigErrors> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), bytes).unwrap();
        load(&Flags { config: Some(file.path().to_owned()), ..Flags::default() }, []).config
    }

    /// Checks that a setting accepts both its natural TOML type and a string.
    #[test]
    fn values_may_have_their_natural_type() {
        let head = "etcd-endpoints = [\"http://127.0.0.1:1\", \"http://127.0.0.1:2\"]\n";
        for (line, nodes, level) in [
            ("full-rate-nodes = 5000\nlog-level = \"debug \"", 5000, "debug"),
            (
                "full-rate-nodes = 5_000\nlog-level = [\"warn\", \"metasrv=debug\"]",
                5000,
                "warn,metasrv=debug",
            ),
            ("full-rate-nodes = \"5 000\"\ntls-http = true", 5000, "info"),
        ] {
            let config = loaded(format!("{head}{line}\n").as_bytes()).unwrap();
            assert_eq!((config.timing.full_rate_nodes, config.log.level.as_str()), (nodes, level), "{line}");
        }
        assert!(
            loaded(format!("{head}region-lease = 5").as_bytes())
                .unwrap_err()
                .to_string()
                .contains("write 5s")
        );
        assert!(
            loaded(format!("{head}[name]\na = 1").as_bytes()).unwrap_err().to_string().contains("not table")
        );
    }

    /// Checks that an unreadable file is the only reported error, without follow-up errors about missing
    /// settings.
    #[test]
    fn a_file_that_cannot_be_read_is_the_only_problem() {
        for (bytes, why) in [
            (&b"embedded = \"/d\xe4ta\"\n"[..], "save it as UTF-8"),
            (b"embedded = ", "is not valid TOML"),
            ("embedded = “/data”".as_bytes(), "straight quotes"),
        ] {
            let problems = loaded(bytes).unwrap_err().0;
            assert!(matches!(problems.as_slice(), [one] if one.rule.contains(why)), "{problems:?}");
        }
        let missing = Flags { config: Some("/nonexistent.toml".into()), ..Flags::default() };
        let problems = load(&missing, []).config.unwrap_err().0;
        assert!(
            matches!(problems.as_slice(), [one] if one.rule.starts_with("cannot be read")),
            "{problems:?}"
        );
        let utf16: Vec<u8> =
            "\u{feff}embedded = \"/data\"\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
        assert!(loaded(&utf16).is_ok());
    }
}
