//! Declares a program's settings in one list, from which its flags, environment variables, file keys and help
//! text are derived.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches, Command};

/// The declaration of one setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Setting {
    /// Name of the flag without its leading dashes. Also the key in a configuration file.
    pub name: &'static str,
    /// Placeholder for the value in the help text, such as `DURATION`. Empty for a boolean flag that takes no
    /// value.
    pub value: &'static str,
    /// The default value. `None` if there is no fixed default, in which case `help` describes the behavior.
    pub default: Option<&'static str>,
    /// One phrase that describes the setting in `--help`.
    pub help: &'static str,
}

/// Creates a [`Setting`]. A shorthand for writing lists of settings.
pub const fn setting(
    name: &'static str,
    value: &'static str,
    default: Option<&'static str>,
    help: &'static str,
) -> Setting {
    Setting { name, value, default, help }
}

/// The settings and environment variables that a program accepts.
#[derive(Clone, Copy, Debug)]
pub struct Program {
    /// Prefix of the program's environment variables, such as `METASRV`.
    pub prefix: &'static str,
    /// All settings, in the order in which they are displayed.
    pub settings: &'static [Setting],
    /// Valid environment variables that have the prefix but are not settings, such as `METASRV_CONFIG`.
    pub others: &'static [&'static str],
}

impl Program {
    /// Returns the name of the environment variable for the setting `name`.
    pub fn variable(&self, name: &str) -> String {
        format!("{}_{}", self.prefix, name.replace('-', "_").to_uppercase())
    }

    /// Returns the setting called `name`, if there is one.
    pub fn named(&self, name: &str) -> Option<&'static Setting> {
        self.settings.iter().find(|setting| setting.name == name)
    }

    /// Adds a flag to `command` for each setting that passes `is_meant`. Values stay strings, so that they
    /// can be validated later together with those from other sources.
    pub fn augment(&self, command: Command, is_meant: impl Fn(&Setting) -> bool) -> Command {
        command.args(self.settings.iter().filter(|setting| is_meant(setting)).map(|setting| {
            let default = setting.default.map_or(String::new(), |default| format!(" [default: {default}]"));
            // On its own line, so that wrapping never separates the variable from its label.
            let help = format!("{}{default}\n[env: {}=]", setting.help, self.variable(setting.name));
            let flag = Arg::new(setting.name).long(setting.name).help(help);
            match setting.value {
                "" => flag.action(ArgAction::SetTrue),
                value => flag.value_name(value),
            }
        }))
    }

    /// Returns the values given on the command line, by setting name. Settings for which the command has no
    /// flag are skipped.
    pub fn flag_values(&self, matches: &ArgMatches) -> BTreeMap<&'static str, String> {
        let text = |setting: &Setting| match setting.value {
            "" => {
                let is_given = matches!(matches.try_get_one::<bool>(setting.name), Ok(Some(true)));
                is_given.then(|| "true".to_owned())
            }
            _ => matches.try_get_one::<String>(setting.name).ok().flatten().cloned(),
        };
        self.settings.iter().filter_map(|setting| Some((setting.name, text(setting)?))).collect()
    }
}
