//! Builds and inspects SQL text.

use datanode::shard::{Error, KeyRange, Result, Serial};
use tokio_postgres::SimpleQueryRow;

/// Returns the condition that `column` lies in `keys`, for the query in [`Shard::load`](datanode::shard::Shard::load).
///
/// `column` is the name of a `bytea` column that holds [`Turn::place`](datanode::shard::Turn::place). The condition can use an index
/// on that column.
///
/// ```
/// # let keys = datanode::KeyRange { start: b"a".to_vec(), ..Default::default() };
/// assert_eq!(datanode_postgres::in_range("place", &keys), "(place >= decode('61', 'hex'))");
/// ```
pub fn in_range(column: &'static str, keys: &KeyRange) -> String {
    let from = format!("{column} >= {}", bytea(&keys.start));
    if keys.end.is_empty() {
        format!("({from})")
    } else {
        format!("({from} AND {column} < {})", bytea(&keys.end))
    }
}

pub(crate) fn bytea(bytes: &[u8]) -> String {
    format!("decode('{}', 'hex')", const_hex::encode(bytes))
}

pub(crate) fn from_hex(text: &str) -> Result<Vec<u8>> {
    const_hex::decode(text).map_err(Error::failed)
}

pub(crate) fn text(text: &str) -> String {
    format!("convert_from({}, 'UTF8')", bytea(text.as_bytes()))
}

/// Parses a column of a result in text format.
pub(crate) fn column<T: std::str::FromStr>(row: &SimpleQueryRow, index: usize) -> Result<T> {
    let value = row.try_get(index).ok().flatten().and_then(|value| value.parse().ok());
    value.ok_or_else(|| {
        let names: Vec<&str> = row.columns().iter().map(|column| column.name()).collect();
        Error::Failed(format!("the schema metasrv is damaged: column {index} of {names:?} is invalid"))
    })
}

/// Parses a result of `metasrv.signed_serial`.
pub(crate) fn serial(row: &SimpleQueryRow, index: usize) -> Result<Serial> {
    column::<i64>(row, index).map(|signed| Serial::new(signed.unsigned_abs(), signed < 0))
}

/// Returns whether a statement would end the transaction. Statements after it would run outside the fence.
pub(crate) fn ends_transaction(statement: &str) -> bool {
    let mut rest = statement;
    let mut next_word = || {
        rest = skip_trivia(rest);
        let (word, tail) = rest.split_at(rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len()));
        rest = tail;
        word.to_ascii_uppercase()
    };
    match next_word().as_str() {
        "COMMIT" | "END" | "ABORT" => true,
        "PREPARE" => next_word() == "TRANSACTION",
        // ROLLBACK [WORK | TRANSACTION] TO SAVEPOINT stays in the transaction.
        "ROLLBACK" => next_word() != "TO" && next_word() != "TO",
        _ => false,
    }
}

/// Skips white space, empty statements and comments. Block comments nest.
fn skip_trivia(mut text: &str) -> &str {
    let mut depth = 0_usize;
    loop {
        let mut chars = text.chars();
        text = if let Some(rest) = text.strip_prefix("/*") {
            depth += 1;
            rest
        } else if let Some(rest) = text.strip_prefix("*/").filter(|_| depth > 0) {
            depth -= 1;
            rest
        } else if depth == 0 && text.starts_with("--") {
            text.split_once(['\n', '\r']).map_or("", |(_, rest)| rest)
        } else if chars.next().is_some_and(|next| depth > 0 || next.is_whitespace() || next == ';') {
            chars.as_str()
        } else {
            return text;
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statements_that_end_a_transaction_are_recognized() {
        let ending = [
            "COMMIT",
            " ; commit and chain;",
            "-- note\nEnd",
            "/* a /* é */ c */abort",
            "ROLLBACK",
            "rollback work and chain",
            "PREPARE /**/ TRANSACTION 'x'",
        ];
        let others = [
            "",
            "SELECT 'COMMIT'",
            "-- COMMIT",
            "/* COMMIT",
            "ROLLBACK TO a",
            "rollback work to savepoint a",
        ];
        assert_eq!(ending.map(ends_transaction), [true; 7]);
        assert_eq!(others.map(ends_transaction), [false; 6]);
    }
}
