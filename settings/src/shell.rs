//! Quotes the arguments of commands that a message offers to the user.

/// Returns `argument` in a form that a POSIX shell reads as one unchanged word.
pub fn quote(argument: &str) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "_-+.,:/@%=".contains(character);
    // zsh expands a word that starts with `=`.
    if !argument.is_empty() && !argument.starts_with('=') && argument.chars().all(is_plain) {
        return argument.to_owned();
    }
    format!("'{}'", argument.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_special_characters_are_quoted() {
        assert_eq!(quote("user-17"), "user-17");
        assert_eq!(quote("Müller"), "Müller");
        assert_eq!(quote(""), "''");
        assert_eq!(quote("it's $5"), r"'it'\''s $5'");
    }
}
