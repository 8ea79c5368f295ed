//! Generates the table of a replica's settings from `SETTINGS`.

use metasrv_base::config::setting::SETTINGS;

use super::check_generated;
use super::commands::help::Flag;

#[test]
fn the_settings_match_their_page() {
    let mut lines = vec![
        "| setting | value | default | description |".to_owned(),
        "| --- | --- | --- | --- |".to_owned(),
    ];
    for setting in SETTINGS {
        // A default that is derived from other values is part of the help text.
        let flag = Flag::parse(setting.name, setting.help);
        let default = setting.default.map_or_else(|| flag.default_cell(), |value| format!("`{value}`"));
        // A flag without a value is a boolean in the file and in the environment.
        let value = if setting.value.is_empty() { "true|false" } else { setting.value }.replace('|', "\\|");
        lines.push(format!("| `{}` | `{value}` | {default} | {} |", setting.name, flag.description()));
    }
    check_generated("docs/reference/configuration.md", "settings", &lines.join("\n"));
}
