//! Parsing of query parameters, pagination of responses, and the encoding of ids as numbers or strings.

use std::collections::BTreeMap;

use axum::http::Uri;
use metasrv_report::text::time;
use metasrv_settings::value;
use serde::Serialize;
use serde_json::{Value, json};

use super::error::Error;

/// Number of items in a page if the request has no `limit`.
const DEFAULT_PAGE_SIZE: usize = 100;
const MAX_PAGE_SIZE: usize = 1_000;

/// The parsed query parameters of a request.
pub struct Query(BTreeMap<String, String>);

impl Query {
    /// Parses the query string. Rejects parameters other than `ids` and those in `known`, so that a
    /// misspelled filter does not return unfiltered results.
    pub fn parse(uri: &Uri, known: &str) -> Result<Query, Error> {
        let parsed =
            axum::extract::Query::try_from_uri(uri).map_err(|error| Error::bad_request(error.body_text()))?;
        let (query, known) = (Query(parsed.0), known.split_whitespace().chain(["ids"]).collect::<Vec<_>>());
        match query.0.keys().find(|name| !known.contains(&name.as_str())) {
            Some(name) => Err(Error::invalid_field(
                name,
                format!("no such parameter. This route accepts {}", known.join(", ")),
            )),
            None => Ok(query),
        }
    }

    /// Returns the raw value of a parameter.
    pub fn text(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    /// Parses a parameter as an unsigned integer.
    pub fn number(&self, name: &str) -> Result<Option<u64>, Error> {
        self.text(name).map(|text| number(name, text)).transpose()
    }

    /// Parses a parameter as a datanode id.
    pub fn node_id(&self, name: &str) -> Result<Option<u64>, Error> {
        self.text(name).map(|text| parse_node_id(name, text)).transpose()
    }

    /// Parses a parameter as a region id.
    pub fn region_id(&self, name: &str) -> Result<Option<u64>, Error> {
        self.text(name).map(|text| parse_region_id(name, text)).transpose()
    }

    /// Parses a parameter as a comma-separated subset of `allowed`.
    pub fn words(&self, name: &str, allowed: &[&'static str]) -> Result<Vec<&'static str>, Error> {
        let given = || self.text(name).into_iter().flat_map(|text| text.split(','));
        match given().find(|word| !allowed.contains(word)) {
            Some(word) => {
                Err(Error::invalid_field(name, format!("{word:?} is not one of {}", allowed.join(", "))))
            }
            None => Ok(allowed.iter().copied().filter(|word| given().any(|it| it == *word)).collect()),
        }
    }

    /// Parses a boolean parameter. A missing parameter is false.
    pub fn is_set(&self, name: &str) -> Result<bool, Error> {
        Ok(self.words(name, &["true", "false"])? == ["true"])
    }

    /// Parses a parameter as a time, in any form that `metactl` accepts. A time without an offset is UTC.
    /// Returns milliseconds since the Unix epoch.
    pub fn time(&self, name: &str) -> Result<Option<u64>, Error> {
        let parse = |text: &str| {
            // An unescaped `+` in the UTC offset is decoded as a space.
            let exact = text.replace(' ', "+").parse::<jiff::Timestamp>().ok();
            match exact.and_then(|exact| u64::try_from(exact.as_millisecond()).ok()) {
                Some(ms) => Ok(ms),
                None => time::parse(text, &jiff::Timestamp::now().to_zoned_datetime(jiff::tz::TimeZone::UTC))
                    .map(|parsed| parsed.at_ms)
                    .map_err(|why| Error::invalid_value(name, text, "time", &why)),
            }
        };
        self.text(name).map(parse).transpose()
    }

    /// Returns the page size from the `limit` parameter, or the default.
    pub fn limit(&self) -> Result<usize, Error> {
        match self.number("limit")?.map_or(Ok(DEFAULT_PAGE_SIZE), usize::try_from) {
            Ok(limit @ 1..=MAX_PAGE_SIZE) => Ok(limit),
            _ => Err(Error::invalid_field("limit", format!("must be from 1 to {MAX_PAGE_SIZE}"))),
        }
    }

    /// Selects the requested page of `items`, with `after` as the number of items to skip. Returns the page
    /// and the cursor of the next page.
    pub fn paginate<T>(&self, items: impl IntoIterator<Item = T>) -> Result<(Vec<T>, Option<String>), Error> {
        let before = usize::try_from(self.number("after")?.unwrap_or(0)).unwrap_or(usize::MAX);
        let mut rest = items.into_iter().skip(before);
        let part: Vec<T> = rest.by_ref().take(self.limit()?).collect();
        let next = rest.next().map(|_| (before + part.len()).to_string());
        Ok((part, next))
    }

    /// Builds a response from the requested page of `items`, converting each item with `row`.
    pub fn page<T, R: Serialize>(
        &self,
        items: impl IntoIterator<Item = T>,
        row: impl Fn(T) -> R,
    ) -> Result<Value, Error> {
        let (items, next) = self.paginate(items)?;
        Ok(page(items.into_iter().map(row), next))
    }

    /// Returns the id format requested by the `ids` parameter.
    pub fn ids(&self) -> Result<IdFormat, Error> {
        Ok(if self.words("ids", &["number", "text"])? == ["text"] {
            IdFormat::Text
        } else {
            IdFormat::Number
        })
    }
}

/// Parses a path segment or parameter as an unsigned integer. `name` is used in the error message.
pub fn number(name: &str, text: &str) -> Result<u64, Error> {
    text.parse().map_err(|_| Error::invalid_field(name, format!("{text:?} is not a whole number below 2^64")))
}

/// Parses a datanode id in any form that `metactl` accepts, such as `2` or `d2`.
pub fn parse_node_id(name: &str, text: &str) -> Result<u64, Error> {
    let id = text.parse().or_else(|_| value::node_id(text));
    id.map_err(|_| Error::invalid_field(name, format!("{text:?} is not a datanode id, such as 2 or d2")))
}

/// Parses a region id in any form that `metactl` accepts, such as `7` or `r7`.
pub fn parse_region_id(name: &str, text: &str) -> Result<u64, Error> {
    let id = text.parse().or_else(|_| value::region_id(text));
    id.map_err(|_| Error::invalid_field(name, format!("{text:?} is not a region id, such as 7")))
}

/// Builds the response for one page of a list. The client passes `next` as `after` to get the next page.
pub fn page(items: impl IntoIterator<Item = impl Serialize>, next: Option<String>) -> Value {
    json!({ "items": items.into_iter().collect::<Vec<_>>(), "next": next })
}

/// The encoding of ids in JSON. Browsers need strings, because they round numbers above 2^53.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IdFormat {
    /// Ids are JSON numbers, as in the output of `metactl`.
    Number,
    /// Ids are JSON strings.
    Text,
}

impl IdFormat {
    /// Serializes a value with its ids in this format.
    pub fn to_json(self, mut value: Value) -> String {
        if self == IdFormat::Text {
            quote_ids(&mut value);
        }
        value.to_string()
    }
}

/// Returns whether a JSON field with this name holds an id.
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
