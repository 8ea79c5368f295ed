//! Looks up a password in a file with the format of `.pgpass`.

/// Returns the password of the first line `HOST:PORT:DATABASE:USER:PASSWORD` that matches `wanted`. A `*` matches anything.
pub(super) fn find(text: &str, wanted: [&str; 4]) -> Option<String> {
    let lines = text.split(['\n', '\r']).filter(|line| !line.starts_with('#'));
    lines.map(split_fields).find_map(|mut fields| {
        let is_match = fields.len() > 4
            && fields.iter().zip(wanted).all(|(field, value)| field == "*" || field == value);
        is_match.then(|| fields.swap_remove(4))
    })
}

/// Splits a line at each colon that no backslash escapes.
fn split_fields(line: &str) -> Vec<String> {
    let (mut fields, mut field, mut chars) = (Vec::new(), String::new(), line.chars());
    while let Some(next) = chars.next() {
        match next {
            ':' => fields.push(std::mem::take(&mut field)),
            '\\' => field.push(chars.next().unwrap_or('\\')),
            other => field.push(other),
        }
    }
    fields.push(field);
    fields
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_matching_line_wins() {
        let text = "db:5432:bank:app:a\\:b\\\\c\r\n#*:*:*:*:comment\r\n\r\nshort:line\n\\:\\:1:*:*:app:v6\n*:*:*:app:any";
        let find = |host, user| find(text, [host, "5432", "bank", user]);
        assert_eq!(
            [find("db", "app"), find("::1", "app"), find("x", "app")].map(Option::unwrap),
            [r"a:b\c", "v6", "any"]
        );
        assert_eq!(find("db", "other"), None);
    }
}
