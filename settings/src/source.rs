//! Resolves the value of each setting. In order of precedence, the sources are: flag, environment variable,
//! file, default.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use crate::environment::Environment;
use crate::path::expand_home;
use crate::program::{Program, Setting};
use crate::text::clean;
use crate::value::boolean;

/// The origin of a setting's value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Source {
    /// A command-line flag.
    Flag,
    /// The environment variable with this name.
    Environment(String),
    /// The configuration file at this path.
    File(PathBuf),
    /// The setting's default, because no other source sets it.
    Default,
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Source::Flag => f.write_str("flag"),
            Source::Environment(variable) => write!(f, "environment {variable}"),
            Source::File(path) => write!(f, "file {}", path.display()),
            Source::Default => f.write_str("default"),
        }
    }
}

/// The unparsed value of a setting, and its origin.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Value {
    /// The value without surrounding whitespace and quotes.
    pub text: String,
    /// The flag, variable or file that supplied the value.
    pub source: Source,
}

/// An error or warning about the configuration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Problem {
    /// The setting, variable or file concerned, including the source of its value.
    pub subject: String,
    /// Description of the problem, usually the rule that the value breaks.
    pub rule: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.subject, self.rule)
    }
}

/// The resolved values of a program's settings.
#[derive(Clone, Default, Debug)]
pub struct Settings {
    values: BTreeMap<&'static str, Value>,
}

impl Settings {
    /// Creates settings that hold the defaults of `program`.
    pub fn with_defaults(program: &Program) -> Settings {
        let mut settings = Settings::default();
        for setting in program.settings {
            if let Some(default) = setting.default {
                settings.derive(setting.name, default.to_owned());
            }
        }
        settings
    }

    /// Sets a value, replacing any earlier one. Surrounding whitespace and quotes are removed.
    pub fn set(&mut self, name: &'static str, text: &str, source: Source) {
        self.values.insert(name, Value { text: clean(text).to_owned(), source });
    }

    /// Applies environment variables and then flags, so that a flag overrides a variable. Call this last: it
    /// also normalizes the values from all sources.
    pub fn overlay(
        &mut self,
        program: &Program,
        environment: &Environment,
        flags: &BTreeMap<&'static str, String>,
    ) {
        for setting in program.settings {
            let variable = program.variable(setting.name);
            if let Some(text) = environment.get(&variable) {
                self.set(setting.name, text, Source::Environment(variable));
            }
            if let Some(text) = flags.get(setting.name) {
                self.set(setting.name, text, Source::Flag);
            }
            if let Some(value) = self.values.get_mut(setting.name) {
                value.text = normalize(setting, &value.text);
            }
        }
    }

    /// Returns the value of a setting and its source, or `None` if it is unset.
    pub fn get(&self, name: &str) -> Option<&Value> {
        self.values.get(name)
    }

    /// Returns the text of a setting, or `None` if it is unset or empty.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.get(name).map(|value| value.text.as_str()).filter(|text| !text.is_empty())
    }

    /// Sets a default that is computed from other settings. Does nothing if the setting already has a value.
    pub fn derive(&mut self, name: &'static str, text: String) {
        self.values.entry(name).or_insert(Value { text, source: Source::Default });
    }

    /// Formats a setting's name, value and source for an error message. Credentials in URLs are masked.
    pub fn subject(&self, name: &str) -> String {
        match self.get(name) {
            Some(Value { text, source }) => format!("{name} = {:?} ({source})", without_secrets(text)),
            None => name.to_owned(),
        }
    }
}

/// Expands `~` in a path. Replaces `false` with `off` if that is one of the setting's values, because YAML
/// reads an unquoted `off` as `false`.
fn normalize(setting: &Setting, text: &str) -> String {
    if matches!(setting.value, "DIR" | "FILE") {
        expand_home(text)
    } else if setting.value.split('|').any(|value| value == "off") && boolean(text) == Ok(false) {
        "off".to_owned()
    } else {
        text.to_owned()
    }
}

/// Returns `text` with the user and password of each URL (the part before `@`) replaced by `…`.
pub fn without_secrets(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("://") {
        shown.push_str(before);
        shown.push_str("://");
        let end = after.find([',', ';', ' ']).unwrap_or(after.len());
        let (authority, behind) = after.split_at(end);
        match authority.rsplit_once('@') {
            Some((_, host)) => {
                shown.push_str("…@");
                shown.push_str(host);
            }
            None => shown.push_str(authority),
        }
        rest = behind;
    }
    shown.push_str(rest);
    shown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::program::setting;

    const PROGRAM: Program = Program {
        prefix: "DATANODE",
        settings: &[setting("zone", "NAME", Some("a"), ""), setting("weight", "N", Some("1"), "")],
        others: &[],
    };

    #[test]
    fn the_flag_wins_over_the_environment_over_the_default() {
        let environment = [("DATANODE_ZONE", "b"), ("DATANODE_WEIGHT", "")];
        let environment = environment.map(|(name, value)| (name.into(), value.into()));
        let environment = Environment::read(&PROGRAM, environment);
        let mut settings = Settings::with_defaults(&PROGRAM);
        settings.overlay(&PROGRAM, &environment, &BTreeMap::new());
        assert_eq!(settings.subject("zone"), "zone = \"b\" (environment DATANODE_ZONE)");
        assert_eq!(settings.subject("weight"), "weight = \"1\" (default)");
        settings.overlay(&PROGRAM, &environment, &[("zone", " c ".to_owned())].into());
        assert_eq!(settings.subject("zone"), "zone = \"c\" (flag)");
    }

    #[test]
    fn no_message_shows_a_password() {
        for (written, shown) in [
            ("http://user:pa@ss@a:1,https://b:2", "http://…@a:1,https://b:2"),
            ("http://a:1 http://u:p/w@b:2/x", "http://a:1 http://…@b:2/x"),
            ("me@example", "me@example"),
        ] {
            assert_eq!(without_secrets(written), shown);
        }
    }
}
