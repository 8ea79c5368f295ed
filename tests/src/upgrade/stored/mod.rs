//! What the released programs have stored, and today's have to open: `tests/compat/stored`. Written by the released programs
//! themselves, each while it was at work.

pub mod accounts;
pub mod backup;
pub mod bundles;
pub mod disk;
pub mod etcd;
pub mod keyspaces;
pub mod long_leases;
pub mod nodes;
pub mod recovered;
pub mod sidecars;

use std::fmt::Write as _;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use metasrv_store::store::{Change, Page, Store as _, Txn};

use crate::etcd::Etcd;
use crate::space::{ask_as, store};

/// Changes of one transaction.
const AT_ONCE: usize = 100;

/// What the keys of replicas' elections begin with. They hang on leases, and end with them.
const ELECTION: &str = "/metasrv/v1/election/";

/// Keys and values of an installation in etcd, without those that end with their process.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Records(pub Vec<(String, Vec<u8>)>);

impl Records {
    /// What a store held at one revision.
    pub fn of(page: Page) -> Records {
        let stays = page.records.into_iter().filter(|record| !record.key.starts_with(ELECTION));
        Records(stays.map(|record| (record.key, record.value)).collect())
    }

    /// Reads what etcd held at an earlier revision.
    async fn at(etcd: &Etcd, revision: i64) -> Records {
        let [from, end] = ["/metasrv/", "/metasrv0"].map(|key| BASE64_STANDARD.encode(key));
        let range = serde_json::json!({ "key": from, "range_end": end, "revision": revision });
        let found = ask_as(etcd, 0, "", "kv/range", &range).await;
        let pairs = found["kvs"].as_array().expect("some keys").iter().map(|pair| {
            let bytes = |field: &str| {
                BASE64_STANDARD.decode(pair[field].as_str().unwrap_or_default()).expect("Base64")
            };
            (String::from_utf8_lossy(&bytes("key")).into_owned(), bytes("value"))
        });
        Records(pairs.filter(|(key, _)| !key.starts_with(ELECTION)).collect())
    }

    /// Reads a file of them: a key and its value in hexadecimal digits on each line.
    pub fn read(path: &Path) -> Records {
        let text =
            std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
        let record = |line: &str| {
            let (key, digits) = line.split_once(' ').unwrap_or_else(|| panic!("no key and value: {line}"));
            let byte = |at: usize| u8::from_str_radix(&digits[at..at + 2], 16);
            let value = (0..digits.len()).step_by(2).map(byte).collect::<Result<Vec<u8>, _>>();
            (key.to_owned(), value.unwrap_or_else(|error| panic!("{key}: {error}")))
        };
        Records(text.lines().map(record).collect())
    }

    /// Writes such a file.
    pub fn write(&self, path: &Path) {
        let mut text = String::new();
        for (key, value) in &self.0 {
            text.push_str(key);
            text.push(' ');
            for byte in value {
                let _ = write!(text, "{byte:02x}");
            }
            text.push('\n');
        }
        std::fs::write(path, text).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    }

    /// Brings them into an etcd.
    pub async fn put_into(&self, etcd: &Etcd) {
        for part in self.0.chunks(AT_ONCE) {
            let put =
                |(key, value): &(String, Vec<u8>)| Change::Put { key: key.clone(), value: value.clone() };
            let txn = Txn { compares: Vec::new(), changes: part.iter().map(put).collect() };
            store(etcd).commit(txn).await.unwrap_or_else(|error| panic!("etcd takes no records: {error}"));
        }
    }

    /// The messages of the keys that begin so, after the prefix and the version.
    pub fn messages<M: prost::Message + Default>(&self, kind: &str) -> Vec<(String, M)> {
        let prefix = format!("/metasrv/v1/{kind}");
        let of_kind = self.0.iter().filter_map(|(key, value)| Some((key.strip_prefix(&prefix)?, value)));
        let read = |(rest, value): (&str, &Vec<u8>)| {
            let message = value.split_first().filter(|(format, _)| **format == 1).map(|(_, message)| message);
            let message = message.unwrap_or_else(|| panic!("{kind}{rest} is not of format 1"));
            (rest.to_owned(), M::decode(message).unwrap_or_else(|error| panic!("{kind}{rest}: {error}")))
        };
        of_kind.map(read).collect()
    }
}
