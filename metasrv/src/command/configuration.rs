//! `metasrv config check` and `metasrv config show`, which validate and print the configuration without
//! starting a replica.

use std::io::Write;
use std::process::ExitCode;

use clap::{Args, Subcommand, ValueEnum};
use comfy_table::{Table, presets};
use metasrv_base::config::setting::{Flags, SETTINGS};
use metasrv_base::config::source::Settings;
use metasrv_base::config::{self, ConfigErrors, Problem};
use metasrv_settings::without_secrets;
use serde::Serialize;

use super::{EXIT_FAILURE, report_config_errors};

/// The subcommands of `metasrv config`.
#[derive(Subcommand)]
pub enum Command {
    /// Validate the configuration. Prints ok, or lists all errors and exits with 64
    #[command(after_help = "Example:\n  metasrv config check --config /etc/metasrv/metasrv.toml")]
    Check(Flags),
    /// Print every setting's effective value and where it comes from
    #[command(after_help = "Example:\n  metasrv config show --config /etc/metasrv/metasrv.toml")]
    Show(ShowArguments),
}

/// The arguments of `metasrv config show`.
#[derive(Args)]
pub struct ShowArguments {
    #[command(flatten)]
    flags: Flags,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
}

#[derive(Clone, Copy, ValueEnum)]
enum Format {
    Table,
    Json,
}

/// One setting in `config show -o json`.
#[derive(Serialize)]
struct Row<'a> {
    name: &'a str,
    value: Option<String>,
    source: Option<String>,
}

/// Runs a `metasrv config` subcommand, and returns its exit code.
pub fn run(command: &Command) -> ExitCode {
    match command {
        Command::Check(flags) => {
            let loaded = config::load(flags, std::env::vars_os());
            print_warnings(&loaded.warnings);
            match loaded.config {
                Ok(_) if loaded.certificate_problems.is_empty() => print("ok"),
                Ok(_) => report_config_errors(&ConfigErrors(loaded.certificate_problems)),
                Err(ConfigErrors(problems)) => {
                    report_config_errors(&ConfigErrors([problems, loaded.certificate_problems].concat()))
                }
            }
        }
        Command::Show(ShowArguments { flags, output }) => {
            let loaded = config::load(flags, std::env::vars_os());
            let shown = print(&render(&loaded.settings, *output));
            print_warnings(&[loaded.warnings, loaded.certificate_problems].concat());
            match loaded.config {
                Ok(_) => shown,
                Err(problems) => report_config_errors(&problems),
            }
        }
    }
}

/// Prints configuration warnings to stderr. Warnings do not affect the exit code.
fn print_warnings(warnings: &[Problem]) {
    for warning in warnings {
        eprintln!("warning: {warning}");
    }
}

fn render(settings: &Settings, format: Format) -> String {
    let rows = SETTINGS.iter().map(|setting| {
        let value = settings.get(setting.name);
        Row {
            name: setting.name,
            value: value.map(|value| without_secrets(&value.text)),
            source: value.map(|value| value.source.to_string()),
        }
    });
    match format {
        Format::Json => {
            let rows: Vec<Row> = rows.collect();
            serde_json::to_string_pretty(&rows).unwrap_or_else(|error| error.to_string())
        }
        Format::Table => {
            let mut table = Table::new();
            table.load_style(presets::NOTHING).set_header(["SETTING", "VALUE", "SOURCE"]);
            for row in rows {
                table.add_row([
                    row.name,
                    row.value.as_deref().unwrap_or("-"),
                    row.source.as_deref().unwrap_or("not set"),
                ]);
            }
            table.trim_fmt()
        }
    }
}

/// Prints to stdout. A broken pipe is not an error, because a reader such as `head` may close it early.
fn print(text: &str) -> ExitCode {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            eprintln!("error: cannot write to stdout: {error}");
            ExitCode::from(EXIT_FAILURE)
        }
        _ => ExitCode::SUCCESS,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(format: Format) -> String {
        let mut flags = Flags::default();
        flags.values.insert("embedded", "/data".to_owned());
        flags.values.insert("grpc-addr", "10.0.0.1:3002".to_owned());
        render(&config::load(&flags, []).settings, format)
    }

    #[test]
    fn every_setting_is_shown_with_its_source() {
        let rows: Vec<serde_json::Value> = serde_json::from_str(&rendered(Format::Json)).unwrap();
        assert_eq!(rows.len(), SETTINGS.len());
        let row = |name: &str| rows.iter().find(|row| row["name"] == name).unwrap();
        assert_eq!(row("grpc-addr")["source"], "flag");
        assert_eq!(row("advertise-addr")["value"], "10.0.0.1:3002");
        assert_eq!(row("region-lease")["source"], "default");
        assert!(row("etcd-endpoints")["value"].is_null());
        let table = rendered(Format::Table);
        assert!(table.lines().next().unwrap().contains("SETTING"), "{table}");
        assert!(
            table.lines().any(|line| line.contains("etcd-endpoints") && line.ends_with("not set")),
            "{table}"
        );
    }
}
