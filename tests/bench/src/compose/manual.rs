//! Reads the Compose commands from the manual, so that the test runs what the pages print.

use super::project::top;

/// The page of compose.yaml and compose.tls.yaml.
pub const CONTAINERS: &str = "docs/deploy/containers.md";

/// The page of compose.s3.yaml.
pub const KEY_VALUE_STORE: &str = "docs/deploy/key-value-store.md";

/// Returns the page's only `sh` block that runs Compose.
///
/// # Errors
/// The page has no such block, or several.
pub fn block(page: &str) -> Result<String, String> {
    let text = read(page)?;
    let blocks = text.split("```").skip(1).step_by(2).filter_map(|block| block.strip_prefix("sh\n"));
    only(blocks.filter(|block| block.contains("docker compose ")), page, "block that runs Compose")
}

/// Returns the words after `docker compose` in the page's only line of prose or table row that contains `phrase`.
///
/// # Errors
/// The page has no such line, or several.
pub fn words(page: &str, phrase: &str) -> Result<String, String> {
    let text = read(page)?;
    let lines = text.lines().filter(|line| line.contains(phrase));
    let spans = lines.filter_map(|line| line.rsplit('|').find_map(|cell| cell.split('`').nth(1)));
    only(
        spans.map(|span| span.trim_start_matches("docker compose ")),
        page,
        &format!("command for {phrase:?}"),
    )
}

fn read(page: &str) -> Result<String, String> {
    std::fs::read_to_string(top().join(page)).map_err(|error| format!("{page}: {error}"))
}

fn only<'a>(found: impl Iterator<Item = &'a str>, page: &str, what: &str) -> Result<String, String> {
    match found.collect::<Vec<_>>()[..] {
        [one] => Ok(one.to_owned()),
        ref all => Err(format!("{page} must have one {what}, but has {}", all.len())),
    }
}
