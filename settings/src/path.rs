//! Expands `~` in paths that no shell has expanded, such as those from a settings file or a unit's environment.

use std::path::{Path, PathBuf};

/// Replaces a leading `~` with the user's home directory.
///
/// Returns the text unchanged if a file with that literal name exists. Released versions did not expand `~`,
/// and their data must still be found.
pub fn expand_home(text: &str) -> String {
    if Path::new(text).exists() { text.to_owned() } else { expand(text, std::env::home_dir()) }
}

/// Returns an error if [`expand_home`] left a `~` at the start of a path that does not exist. Creating the
/// path would make a directory with `~` in its name.
///
/// # Errors
/// The path starts with `~user`, or with `~` while the home directory is unknown.
pub fn check_expanded(text: &str) -> Result<(), String> {
    if text.starts_with('~') && !Path::new(text).exists() {
        return Err("starts with a `~` that cannot be expanded. Write the absolute path".to_owned());
    }
    Ok(())
}

fn expand(text: &str, home: Option<PathBuf>) -> String {
    let rest = text.strip_prefix('~').filter(|rest| rest.is_empty() || rest.starts_with('/'));
    match (rest, home.as_deref().and_then(Path::to_str)) {
        (Some(rest), Some(home)) if !home.is_empty() => format!("{home}{rest}"),
        _ => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_leading_tilde_is_expanded() {
        let expanded = |text| expand(text, Some("/home/ops".into()));
        assert_eq!(expanded("~/meta"), "/home/ops/meta");
        assert_eq!(expanded("~"), "/home/ops");
        for unchanged in ["/a/~/b", "./~", "~other/meta", "meta~"] {
            assert_eq!(expanded(unchanged), unchanged);
        }
        assert_eq!(expand("~/meta", None), "~/meta");
    }

    #[test]
    fn an_unexpanded_tilde_is_an_error() {
        assert!(check_expanded("~other/meta").unwrap_err().contains("absolute path"));
        assert_eq!(check_expanded("./~/meta"), Ok(()));
    }
}
