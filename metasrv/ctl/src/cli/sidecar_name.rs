//! Lets a sidecar's name stand wherever a command expects a datanode's id.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// A command line that names a sidecar. It must be parsed again once the id is known.
pub struct NamedSidecar {
    /// The name, such as `rooms@web-1` or `rooms@web-1/686345`.
    pub name: String,
    words: Vec<OsString>,
}

impl NamedSidecar {
    /// Returns the name that has caused `error`, if there is one.
    pub fn find(error: &clap::Error, words: Vec<OsString>) -> Option<NamedSidecar> {
        let text = |kind| match error.get(kind) {
            Some(ContextValue::String(text)) => Some(text),
            _ => None,
        };
        let is_node =
            error.kind() == ErrorKind::ValueValidation && text(ContextKind::InvalidArg)?.contains("NODE");
        let name = text(ContextKind::InvalidValue).filter(|name| is_node && name.contains('@'))?;
        Some(NamedSidecar { name: name.clone(), words })
    }

    /// Returns the command line with `id` in place of the name.
    pub fn with_id(&self, id: u64) -> Vec<OsString> {
        let mut is_reason = false;
        let replace = |word: &OsString| {
            let before = word.to_str().and_then(|word| word.strip_suffix(&self.name));
            let is_flag = |it: &str| it.starts_with("--") && it.ends_with('=') && it != "--reason=";
            let before = before.filter(|it| !is_reason && (it.is_empty() || is_flag(it)));
            is_reason = word == "--reason";
            before.map_or_else(|| word.clone(), |before| format!("{before}{id}").into())
        };
        self.words.iter().map(replace).collect()
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_name_in_the_place_of_an_id_is_replaced() {
        for (line, expected) in [
            ("node show rooms@a", "node show 7"),
            ("node drain --wait rooms@a/12 --reason rooms@a/12", "node drain --wait 7 --reason rooms@a/12"),
            ("region migrate 3 --to=rooms@a", "region migrate 3 --to=7"),
            ("events --node rooms@a", "events --node 7"),
        ] {
            let words = |line: &str| format!("metactl {line}").split(' ').map(Into::into).collect::<Vec<_>>();
            assert_eq!(crate::cli::parse(words(line)).unwrap().sidecar.unwrap().with_id(7), words(expected));
        }
    }
}
