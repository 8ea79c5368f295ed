//! Quotes the arguments of commands that a message offers to the user, and the values of environment files.

use std::path::Path;

/// Returns `argument` in a form that a POSIX shell reads as one unchanged word. systemd reads the same value
/// from an `EnvironmentFile`.
pub fn quote(argument: &str) -> String {
    // `shlex` also quotes `Müller` and `a=b,c`, which are easier to read as they are.
    let is_plain = |character: char| character.is_alphanumeric() || "_-+.,:/@%=".contains(character);
    // zsh expands a word that starts with `=`.
    if !argument.is_empty() && !argument.starts_with('=') && argument.chars().all(is_plain) {
        return argument.to_owned();
    }
    // The only error is a null byte that is not allowed.
    let quoted = shlex::Quoter::new().allow_nul(true).quote(argument).unwrap_or_default();
    // `shlex` writes `a^b` as `a'^b'`, but systemd takes a quote after unquoted text literally.
    match quoted.find(['\'', '"']).and_then(|at| quoted.split_at_checked(at)) {
        Some((unquoted, rest)) if !unquoted.is_empty() => format!("'{unquoted}'{rest}"),
        _ => quoted.into_owned(),
    }
}

/// Quotes a path as [`quote`] does, and writes `./` before a leading dash, so that no program takes the path
/// for an option.
pub fn quote_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    if text.starts_with('-') { quote(&format!("./{text}")) } else { quote(&text) }
}

/// Returns `--name value` with the value quoted, or `--name=value` if the value would pass for another option.
pub fn flag(name: &str, value: &str) -> String {
    let separator = if value.starts_with('-') { '=' } else { ' ' };
    format!("--{name}{separator}{}", quote(value))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use super::*;

    /// Returns all texts of up to three characters that have a meaning for a shell or for systemd.
    fn texts() -> Vec<String> {
        let parts = || "a'\"\\^$`!#;*~= \n\rü".chars().map(String::from).chain([String::new()]);
        let pairs = parts().flat_map(|first| parts().map(move |second| format!("{first}{second}")));
        let triples = pairs.flat_map(|pair| parts().map(move |third| format!("{pair}{third}")));
        triples.chain(["it's-made-up".to_owned(), "it's $5 \\^".to_owned()]).collect()
    }

    /// Reads a value by the rules of `EnvironmentFile=` in systemd.exec(5). Quotes count only at the start of
    /// the value, or directly after other quoted text.
    fn as_systemd_reads(written: &str) -> String {
        let (mut value, mut rest) = (String::new(), written.chars());
        while let Some(first) = rest.next() {
            if !matches!(first, '\'' | '"') {
                let unquoted = format!("{first}{}", rest.as_str());
                assert!(!unquoted.contains(['\\', '\n', '\r', ' ']), "{written}");
                return value + &unquoted;
            }
            loop {
                match rest.next().unwrap() {
                    closing if closing == first => break,
                    '\\' if first == '"' => match rest.next().unwrap() {
                        '\n' => {}
                        escaped @ ('"' | '\\' | '`' | '$') => value.push(escaped),
                        other => value.extend(['\\', other]),
                    },
                    other => value.push(other),
                }
            }
        }
        value
    }

    #[test]
    fn only_special_characters_are_quoted() {
        for plain in ["user-17", "Müller", "a=b,c", "/srv/a.b"] {
            assert_eq!(quote(plain), plain);
        }
        assert_eq!(quote(""), "''");
        assert_eq!(quote("new york"), "'new york'");
        assert_eq!(quote("it's-made-up"), "\"it's-made-up\"");
    }

    #[test]
    fn systemd_reads_every_text_unchanged() {
        for text in texts() {
            assert_eq!(as_systemd_reads(&quote(&text)), text, "{}", quote(&text));
        }
    }

    /// Lets `sh` print each text as an argument, and as the value of a variable.
    #[test]
    fn a_shell_reads_every_text_unchanged() {
        let line = |text: &String| format!("V={0}\nprintf '%s\\0' {0} \"$V\"\n", quote(text));
        let script: String = texts().iter().map(line).collect();
        let mut shell = Command::new("sh").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut input = shell.stdin.take().unwrap();
        let writer = std::thread::spawn(move || input.write_all(script.as_bytes()));
        let printed = String::from_utf8(shell.wait_with_output().unwrap().stdout).unwrap();
        writer.join().unwrap().unwrap();
        let mut printed = printed.split('\0');
        for text in texts() {
            assert_eq!([printed.next(), printed.next()], [Some(text.as_str()); 2], "{}", quote(&text));
        }
    }

    #[test]
    fn no_path_or_value_passes_for_an_option() {
        assert_eq!(quote_path(Path::new("-my bundle")), "'./-my bundle'");
        assert_eq!(quote_path(Path::new("-")), "./-");
        assert_eq!(quote_path(Path::new("a/-b")), "a/-b");
        assert_eq!(flag("reason", "-v"), "--reason=-v");
        assert_eq!(flag("reason", "new disk"), "--reason 'new disk'");
    }
}
