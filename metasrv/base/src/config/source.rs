//! Resolves each setting from its sources, in order of precedence: flag, environment variable, file, default.

use std::ffi::OsString;
use std::path::PathBuf;

use metasrv_settings::path::expand_home;
use metasrv_settings::{Environment, Problem};
pub use metasrv_settings::{Settings, Source, Value};

use super::file;
use super::setting::{CONFIG_VARIABLE, Flags, PROGRAM};

/// The settings after merging all sources, before validation.
pub struct ResolvedSettings {
    /// The effective value of every setting.
    pub settings: Settings,
    /// Errors found while reading the sources.
    pub problems: Vec<Problem>,
    /// Warnings about environment variables that were ignored.
    pub warnings: Vec<Problem>,
    /// False if the settings file could not be read. Its settings are then missing, so validation errors
    /// would mislead.
    pub is_complete: bool,
}

/// Reads the flags, the environment and the settings file, and merges them with the defaults.
pub fn resolve(
    flags: &Flags,
    environment: impl IntoIterator<Item = (OsString, OsString)>,
) -> ResolvedSettings {
    let environment = Environment::read(&PROGRAM, environment);
    let mut problems = [environment.unreadable.clone(), environment.misspelt.clone()].concat();
    let mut settings = Settings::with_defaults(&PROGRAM);
    let mut is_whole = true;
    let path =
        flags.config.clone().or_else(|| environment.get(CONFIG_VARIABLE).map(expand_home).map(PathBuf::from));
    if let Some(path) = path {
        match file::read(&path, &mut problems) {
            Ok(values) => {
                for (name, text) in values {
                    settings.set(name, &text, Source::File(path.clone()));
                }
            }
            Err(problem) => {
                problems.push(problem);
                is_whole = false;
            }
        }
    }
    settings.overlay(&PROGRAM, &environment, &flags.values);
    ResolvedSettings { settings, problems, warnings: environment.ignored, is_complete: is_whole }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    fn flags(values: &[(&'static str, &str)], config: Option<&Path>) -> Flags {
        Flags {
            config: config.map(Path::to_owned),
            values: values.iter().map(|(name, value)| (*name, (*value).to_owned())).collect(),
        }
    }

    fn environment(values: &[(&str, &str)]) -> Vec<(OsString, OsString)> {
        values.iter().map(|(name, value)| (name.into(), value.into())).collect()
    }

    fn file(text: &str) -> tempfile::NamedTempFile {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), text).unwrap();
        file
    }

    #[test]
    fn the_flag_wins_over_environment_over_file_over_default() {
        let file = file("name = \"file\"\nprefix = \"/file\"\nregion-lease = \"9s\"\n");
        let flags = flags(&[("name", "flag")], Some(file.path()));
        let environment =
            environment(&[("METASRV_NAME", "env"), ("METASRV_PREFIX", "/env\r"), ("METASRV_HTTP_ADDR", "")]);
        let ResolvedSettings { settings, problems, .. } = resolve(&flags, environment);
        assert_eq!(problems, vec![]);
        let found =
            |name: &str| settings.get(name).map(|value| (value.text.as_str(), value.source.to_string()));
        assert_eq!(found("name"), Some(("flag", "flag".to_owned())));
        assert_eq!(found("prefix"), Some(("/env", "environment METASRV_PREFIX".to_owned())));
        assert_eq!(found("region-lease"), Some(("9s", format!("file {}", file.path().display()))));
        assert_eq!(found("http-addr"), Some(("127.0.0.1:3003", "default".to_owned())));
        assert_eq!(found("embedded"), None);
    }

    #[test]
    fn what_is_unknown_is_reported_with_what_was_meant() {
        let file = file("grpc_addr = \"1.2.3.4:1\"\nfrobnicate = 1\nname = 2026-01-31\n");
        let environment = environment(&[
            ("METASRV_CONFIG", file.path().to_str().unwrap()),
            ("METASRV_GRPC_ADR", "x"),
            ("METASRV_REGION_LEASE_MS", "9"),
            ("METASRV_SERVICE_HOST", "10.0.0.1"),
            ("METASRV_PORT_3002_TCP", "tcp://10.0.0.1:3002"),
        ]);
        let ResolvedSettings { problems, warnings, .. } = resolve(&Flags::default(), environment);
        let problems: Vec<String> = problems.iter().map(Problem::to_string).collect();
        assert_eq!(problems.len(), 4, "{problems:#?}");
        assert_eq!(
            problems[0],
            "environment variable METASRV_GRPC_ADR: is not a setting; did you mean METASRV_GRPC_ADDR?"
        );
        assert!(
            problems.iter().any(|p| p.starts_with("grpc_addr") && p.ends_with("did you mean grpc-addr?"))
        );
        assert!(problems.iter().any(|p| p.starts_with("frobnicate") && p.contains("is not a setting")));
        assert!(
            problems.iter().any(|p| p.starts_with("name") && p.contains("not datetime")),
            "{problems:#?}"
        );
        let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
        assert!(warning.to_string().contains("METASRV_REGION_LEASE_MS: is not a setting, and is ignored"));
    }
}
