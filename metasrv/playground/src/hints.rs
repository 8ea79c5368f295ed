//! Builds the commands that the playground offers for copying into a second terminal.

use std::path::{Path, PathBuf};

use metasrv_settings::shell::{quote, quote_path};

use super::DIR_ENV_VAR;
use super::certificates::Certificates;
use super::cluster::find_in_path;
use super::watch::KEYSPACE;

/// Builds suggested commands that the user can copy and paste.
///
/// The commands use the path by which this program was started, and the flags needed to find this playground.
pub struct Hints {
    /// Path of `metasrv`. The other programs are in the same directory.
    program: PathBuf,
    /// The `--dir` flag with a leading space, or nothing.
    dir_flag: String,
}

/// The commands that reach one running playground.
#[derive(Clone, Default, Debug)]
pub struct ClusterCommands {
    /// The `export` command that points `metactl` and `datanode` at the playground.
    pub export: String,
    /// A short command with the same effect as `export`.
    pub eval: String,
    /// `metactl` with the flags that reach the playground without `export`.
    pub metactl: String,
    /// Commands that put a key and get it. Both need `export`.
    pub put_and_get: [String; 2],
    /// Commands that show the cluster's health and inject a fault.
    pub status_and_fault: [String; 2],
}

impl Hints {
    /// Creates hints for a playground in `dir`, or in the default directory if `dir` is `None`.
    pub fn new(dir: Option<&Path>) -> Hints {
        let typed = std::env::args_os().next().map_or_else(|| PathBuf::from("metasrv"), PathBuf::from);
        let is_in_path = find_in_path("metasrv", std::env::var_os("PATH")).as_ref() == Some(&typed);
        // Assume that a second terminal has the same environment, so only a directory given by flag needs
        // repeating.
        let from_environment = std::env::var_os(DIR_ENV_VAR).map(PathBuf::from);
        let dir_flag = match dir.filter(|dir| from_environment.as_deref() != Some(*dir)) {
            Some(dir) => {
                format!(" --dir {}", quote_path(&std::path::absolute(dir).unwrap_or_else(|_| dir.to_owned())))
            }
            None => String::new(),
        };
        Hints { program: if is_in_path { PathBuf::from("metasrv") } else { typed }, dir_flag }
    }

    /// Returns the command line that starts a playground.
    pub fn playground(&self) -> String {
        format!("{} playground{}", quote_path(&self.program), self.dir_flag)
    }

    /// Returns the command line that runs the subcommand `command` against this playground.
    pub fn command(&self, command: &str) -> String {
        format!("{} playground {command}{}", quote_path(&self.program), self.dir_flag)
    }

    /// Returns the commands for the playground whose replicas have the addresses `addrs`.
    pub fn for_cluster(&self, addrs: &[String], certificates: Option<&Path>) -> ClusterCommands {
        let [metactl, datanode] =
            ["metactl", "datanode"].map(|name| quote_path(&self.program.with_file_name(name)));
        let mut flags = vec!["--metasrv".to_owned(), addrs.join(",")];
        flags.extend(
            certificates.into_iter().flat_map(|it| Certificates::from_directory(it).flags("", "admin")),
        );
        let flags: Vec<String> = flags.iter().map(|flag| quote(flag)).collect();
        ClusterCommands {
            export: export_command(addrs, certificates),
            eval: format!("eval \"$({})\"", self.command("env")),
            metactl: format!("{metactl} {}", flags.join(" ")),
            put_and_get: [
                format!("{datanode} put --keyspace {KEYSPACE} hello world"),
                format!("{datanode} get --keyspace {KEYSPACE} hello"),
            ],
            status_and_fault: [format!("{metactl} status"), self.command("kill d1")],
        }
    }

    /// Returns the hints printed when a playground exits.
    pub fn on_exit(&self) -> Vec<String> {
        let hints = [
            (self.command("tour"), "five faults in a minute"),
            (format!("{} --datanodes 9 --regions 900", self.playground()), "a larger cluster"),
            (format!("{} --keep", self.playground()), "keeps logs and data"),
        ];
        let width = hints.iter().map(|(command, _)| command.chars().count()).max().unwrap_or_default();
        hints.iter().map(|(command, why)| format!("  {command:<width$}  # {why}")).collect()
    }
}

/// Returns the `export` command that points `metactl` and the client commands of `datanode` at a playground.
fn export_command(addrs: &[String], certificates: Option<&Path>) -> String {
    let programs = ["METACTL", "DATANODE"];
    let mut variables = programs.map(|program| format!("{program}_METASRV={}", addrs.join(","))).to_vec();
    if let Some(directory) = certificates {
        // `metactl` changes the cluster. A client of the datanodes only needs to read routes.
        for (program, holder) in programs.into_iter().zip(["admin", "frontend"]) {
            let files = [
                ("CA", "ca.pem".to_owned()),
                ("CERTIFICATE", format!("{holder}.pem")),
                ("KEY", format!("{holder}.key")),
            ];
            variables.extend(
                files.map(|(name, file)| {
                    format!("{program}_TLS_{name}={}", quote_path(&directory.join(file)))
                }),
            );
        }
    }
    format!("export {}", variables.join(" "))
}

/// Breaks a shell command into lines of at most `width` columns, joined by backslashes. Breaks only between
/// words. Returns `None` if one word is too long for a line.
pub fn wrap_command(command: &str, width: usize) -> Option<Vec<String>> {
    const CONTINUATION: &str = " \\";
    if command.chars().count() <= width {
        return Some(vec![command.to_owned()]);
    }
    let (mut open_quote, mut is_escaped) = (None, false);
    let mut words = command.split(|character| {
        match (open_quote, character) {
            _ if is_escaped => {}
            (None, '\'' | '"') => open_quote = Some(character),
            // Within `"$(…)"`, spaces separate words again. `quote` never puts a `$` between double quotes.
            (Some('"'), '$') => open_quote = None,
            (Some(open), _) if open == character => open_quote = None,
            _ => {}
        }
        is_escaped = character == '\\' && !is_escaped && open_quote != Some('\'');
        character == ' ' && open_quote.is_none()
    });
    let (mut lines, mut line) = (Vec::new(), words.next()?.to_owned());
    for word in words {
        if line.chars().count() + 1 + word.chars().count() + CONTINUATION.len() > width {
            lines.push(std::mem::replace(&mut line, " ".to_owned()) + CONTINUATION);
        }
        line.push(' ');
        line.push_str(word);
    }
    lines.push(line);
    lines.iter().all(|line| line.chars().count() <= width).then_some(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hints() -> Hints {
        Hints { program: "target/debug/metasrv".into(), dir_flag: " --dir /tmp/p".to_owned() }
    }

    #[test]
    fn commands_use_the_path_and_directory_of_the_playground() {
        let commands = hints().for_cluster(&["a:1".to_owned(), "b:2".to_owned()], None);
        assert_eq!(commands.export, "export METACTL_METASRV=a:1,b:2 DATANODE_METASRV=a:1,b:2");
        assert_eq!(commands.eval, "eval \"$(target/debug/metasrv playground env --dir /tmp/p)\"");
        assert_eq!(commands.metactl, "target/debug/metactl --metasrv a:1,b:2");
        assert_eq!(commands.put_and_get[1], "target/debug/datanode get --keyspace playground hello");
        assert!(hints().on_exit().iter().any(|hint| hint.contains("playground --dir /tmp/p --keep")));
    }

    #[test]
    fn certificate_paths_are_quoted() {
        let commands = hints().for_cluster(&["a:1".to_owned()], Some(Path::new("/c d")));
        let flags = "--tls-ca '/c d/ca.pem' --tls-certificate '/c d/admin.pem' --tls-key '/c d/admin.key'";
        assert_eq!(commands.metactl, format!("target/debug/metactl --metasrv a:1 {flags}"));
        assert!(commands.export.contains(" METACTL_TLS_KEY='/c d/admin.key' "), "{}", commands.export);
        assert!(commands.export.ends_with(" DATANODE_TLS_KEY='/c d/frontend.key'"), "{}", commands.export);
    }

    #[test]
    fn a_command_is_wrapped_between_words_and_never_inside_quotes() {
        let command = format!("export A={} B=2", quote("it's a b"));
        assert_eq!(wrap_command(&command, 80).unwrap(), [command.as_str()]);
        assert_eq!(wrap_command(&command, 18).unwrap(), ["export \\", r#"  A="it's a b" \"#, "  B=2"]);
        assert_eq!(wrap_command(&command, 12), None);
        for text in ["a b", "a\" b", "it's \" $5 \\ !"] {
            let lines =
                wrap_command(&format!("eval \"$(some-long-program-name {} x)\"", quote(text)), 32).unwrap();
            assert!(lines.iter().any(|line| line.contains(&quote(text))), "{lines:?}");
        }
    }
}
