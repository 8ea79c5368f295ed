//! The parameters of a request, and the shape of its answer: pages, and ids as numbers or as text.

use std::collections::BTreeMap;

use axum::http::Uri;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::Error;

/// Items of a page where nothing is said, and at most.
const USUAL: usize = 100;
const MOST: usize = 1_000;

/// What follows the `?`.
pub struct Query(BTreeMap<String, String>);

impl Query {
    /// Refuses parameters other than `ids` and the `known` ones: a mistyped filter must not look like an answer.
    pub fn of(uri: &Uri, known: &str) -> Result<Query, Error> {
        let parsed =
            axum::extract::Query::try_from_uri(uri).map_err(|error| Error::wrong(error.body_text()))?;
        let (query, known) = (Query(parsed.0), known.split_whitespace().chain(["ids"]).collect::<Vec<_>>());
        match query.0.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => {
                Err(Error::wrong(format!("{name}: no such parameter; there are {}", known.join(", "))))
            }
            None => Ok(query),
        }
    }

    /// A parameter as it was given.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// A whole number.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Error> {
        self.text(name).map(|text| number(name, text)).transpose()
    }

    /// Those of the `allowed` words that are given, with commas between them.
    pub fn words(&self, name: &str, allowed: &[&'static str]) -> Result<Vec<&'static str>, Error> {
        let given = || self.text(name).into_iter().flat_map(|text| text.split(','));
        match given().find(|word| !allowed.contains(word)) {
            Some(word) => Err(Error::wrong(format!("{name}: {word:?} is none of {}", allowed.join(", ")))),
            None => Ok(allowed.iter().copied().filter(|word| given().any(|it| it == *word)).collect()),
        }
    }

    /// Whether it is `true`.
    pub fn is_set(&self, name: &str) -> Result<bool, Error> {
        Ok(self.words(name, &["true", "false"])? == ["true"])
    }

    /// A time in RFC 3339, as milliseconds since 1970.
    pub fn time(&self, name: &str) -> Result<Option<u64>, Error> {
        let parse = |text: &str| {
            // The plus of an offset that nobody has escaped comes as a blank.
            let time = chrono::DateTime::parse_from_rfc3339(&text.replace(' ', "+")).ok();
            let ms = time.and_then(|time| u64::try_from(time.timestamp_millis()).ok());
            ms.ok_or_else(|| Error::wrong(format!("{name}: {text:?} is no time like 2026-12-18T14:03:00Z")))
        };
        self.text(name).map(parse).transpose()
    }

    /// How many items a page may have.
    pub fn limit(&self) -> Result<usize, Error> {
        match self.number("limit")?.map_or(Ok(USUAL), usize::try_from) {
            Ok(limit @ 1..=MOST) => Ok(limit),
            _ => Err(Error::wrong(format!("limit: must be 1 to {MOST}"))),
        }
    }

    /// The items of a list that are asked for, where `after` counts those before them; and `next`.
    pub fn part<T>(&self, items: impl IntoIterator<Item = T>) -> Result<(Vec<T>, Option<String>), Error> {
        let before = usize::try_from(self.number("after")?.unwrap_or(0)).unwrap_or(usize::MAX);
        let mut rest = items.into_iter().skip(before);
        let part: Vec<T> = rest.by_ref().take(self.limit()?).collect();
        let next = rest.next().map(|_| (before + part.len()).to_string());
        Ok((part, next))
    }

    /// The same as an answer.
    pub fn page<T, R: Serialize>(
        &self,
        items: impl IntoIterator<Item = T>,
        row: impl Fn(T) -> R,
    ) -> Result<Value, Error> {
        let (items, next) = self.part(items)?;
        Ok(page(items.into_iter().map(row), next))
    }

    /// How ids are wanted.
    pub fn ids(&self) -> Result<Ids, Error> {
        Ok(if self.words("ids", &["number", "text"])? == ["text"] { Ids::Text } else { Ids::Number })
    }
}

/// A whole number in a path or a parameter.
pub fn number(name: &str, text: &str) -> Result<u64, Error> {
    text.parse().map_err(|_| Error::wrong(format!("{name}: {text:?} is no whole number below 2^64")))
}

/// A part of a list. `next` goes into `after` for the next part.
pub fn page(items: impl IntoIterator<Item = impl Serialize>, next: Option<String>) -> Value {
    json!({ "items": items.into_iter().collect::<Vec<_>>(), "next": next })
}

/// How ids are written. Browsers round numbers above 2^53.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    /// As `metactl` writes them.
    Number,
    /// As strings.
    Text,
}

impl Ids {
    /// The JSON of a value.
    pub fn write(self, mut value: Value) -> String {
        if self == Ids::Text {
            quote_ids(&mut value);
        }
        value.to_string()
    }
}

/// Whether a field of this name holds an id.
pub fn is_id(name: &str) -> bool {
    name == "id" || name == "to_node" || name.ends_with("_id")
}

fn quote_ids(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(quote_ids),
        Value::Object(fields) => {
            for (name, value) in fields {
                match value {
                    Value::Number(id) if is_id(name) => *value = id.to_string().into(),
                    other => quote_ids(other),
                }
            }
        }
        _ => {}
    }
}
