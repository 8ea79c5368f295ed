//! Compares or rewrites the sections of the manual that are generated from the code.

use std::fs::File;
use std::io::{Read, Seek, Write};
use std::ops::Range;
use std::path::Path;

use crate::manifests::tools::top;

const REGENERATE: &str = "make reference";

/// Compares `text` with a generated section of `page`, whose path is relative to the repository. With
/// `UPDATE_GOLDEN=1`, rewrites the section instead.
///
/// The section stands between the lines `<!-- begin generated: SECTION -->` and `<!-- end generated: SECTION -->`.
/// An empty line separates it from each of them, so that a table ends before the second one.
pub fn check_generated(page: &str, section: &str, text: &str) {
    let update = std::env::var_os("UPDATE_GOLDEN").is_some_and(|value| value == "1");
    if let Err(why) = compare_or_update(&top().join(page), section, text, update) {
        panic!("{page}: {why}");
    }
}

/// Formats a Markdown table.
pub fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> String {
    let line =
        |cells: [String; N]| format!("| {} |\n", cells.map(|cell| cell.replace('|', "\\|")).join(" | "));
    let head = [head, ["---"; N]].map(|cells| cells.map(str::to_owned));
    head.into_iter().chain(rows).map(line).collect()
}

fn compare_or_update(page: &Path, section: &str, text: &str, update: bool) -> Result<(), String> {
    let mut file = File::options().read(true).write(update).open(page).map_err(|error| error.to_string())?;
    // Tests in other threads and processes may be updating other sections of this page.
    if update { file.lock() } else { file.lock_shared() }.map_err(|error| error.to_string())?;
    let mut content = String::new();
    file.read_to_string(&mut content).map_err(|error| error.to_string())?;

    let range = find_section(&content, section)?;
    let expected = format!("\n{}\n\n", text.trim_matches('\n'));
    if content[range.clone()] == expected {
        return Ok(());
    }
    if !update {
        let (index, in_page, in_code) = first_difference(&content[range.clone()], &expected);
        let line = content[..range.start].lines().count() + index + 1;
        return Err(format!(
            "line {line} differs from the code, in the section \"{section}\".\n\
             page: {in_page}\ncode: {in_code}\nChange the code, not the page. Then run: {REGENERATE}"
        ));
    }
    content.replace_range(range, &expected);
    file.rewind()
        .and_then(|()| file.write_all(content.as_bytes()))
        .and_then(|()| file.set_len(content.len() as u64))
        .map_err(|error| error.to_string())
}

/// Returns the bytes between the two marker lines of a section.
fn find_section(content: &str, section: &str) -> Result<Range<usize>, String> {
    let marker = |edge: &str| {
        let line = format!("<!-- {edge} generated: {section} -->");
        match content.match_indices(&format!("{line}\n")).collect::<Vec<_>>()[..] {
            [(at, found)] => Ok(at..at + found.len()),
            _ => Err(format!("the line `{line}` must occur exactly once")),
        }
    };
    let (begin, end) = (marker("begin")?, marker("end")?);
    if end.start < begin.end {
        return Err(format!("the section \"{section}\" ends before it begins"));
    }
    Ok(begin.end..end.start)
}

/// Returns the index of the first line in which two different texts differ, and that line of each.
fn first_difference<'a>(left: &'a str, right: &'a str) -> (usize, &'a str, &'a str) {
    let (mut left, mut right) = (left.split('\n'), right.split('\n'));
    let mut index = 0;
    loop {
        match (left.next(), right.next()) {
            (Some(left), Some(right)) if left == right => index += 1,
            (left, right) => return (index, left.unwrap_or("(no line)"), right.unwrap_or("(no line)")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_section_is_reported_and_an_update_rewrites_only_that_section() {
        let page = tempfile::NamedTempFile::new().unwrap();
        let with = |text: &str| {
            format!("# Title\n<!-- begin generated: a -->\n\n{text}\n\n<!-- end generated: a -->\nProse\n")
        };
        std::fs::write(page.path(), with("one\na stale line")).unwrap();

        let why = compare_or_update(page.path(), "a", "one\ntwo\n", false).unwrap_err();
        for part in ["line 5 ", "page: a stale line\n", "code: two\n", REGENERATE] {
            assert!(why.contains(part), "{why}");
        }
        assert!(compare_or_update(page.path(), "b", "one\n", true).unwrap_err().contains("exactly once"));

        compare_or_update(page.path(), "a", "one\ntwo\n", true).unwrap();
        assert_eq!(std::fs::read_to_string(page.path()).unwrap(), with("one\ntwo"));
        compare_or_update(page.path(), "a", "one\ntwo\n", false).unwrap();
    }
}
