//! Runs an etcd out of space, and makes room again as its operator would: compact, defragment, disarm the alarm.

use std::time::Duration;

use metasrv_store::etcd::store::EtcdStore;
use metasrv_store::store::{Change, Store as _, StoreError, Txn};
use serde_json::{Value, json};

use crate::etcd::Etcd;
use crate::http::Client;
use crate::wait::eventually;

/// A quota of the etcd of a test: little enough to be filled in a moment, room enough for what a test stores.
pub const QUOTA: [&str; 2] = ["--quota-backend-bytes", "4194304"];

/// The key that fills etcd. It is that of another installation, so `metactl etcd reclaim-space` needs no confirmation.
const FILLER: &str = "/filler/v1/installation";

/// Defragmenting takes milliseconds; a loaded machine takes longer.
const LIMIT: Duration = Duration::from_secs(20);

/// etcd's metric for the bytes of all keys and values that were put.
pub const PUT_BYTES: &str = "etcd_debugging_mvcc_total_put_size_in_bytes";

/// Returns the value of a metric without labels, from the first member.
pub async fn etcd_metric(etcd: &Etcd, name: &str) -> f64 {
    let page = crate::http::get(&etcd.addr(0), "/metrics").await.expect("etcd's metrics").body;
    let value = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    value.unwrap_or_else(|| panic!("etcd has no metric {name}"))
}

/// A store on this etcd, to look at what is there, and to meddle with it.
pub fn store(etcd: &Etcd) -> EtcdStore {
    EtcdStore::new(&etcd.endpoints()).expect("an etcd that serves")
}

/// Writes until etcd raises its alarm, and refuses also the smallest write.
pub async fn fill(etcd: &Etcd) {
    let store = store(etcd);
    for bytes in [256 << 10, 1] {
        eventually(LIMIT, "etcd is out of space", async || {
            let change = Change::Put { key: FILLER.to_owned(), value: vec![0x5a; bytes] };
            match store.commit(Txn { compares: vec![], changes: vec![change] }).await {
                Err(StoreError::OutOfSpace) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        })
        .await;
    }
}

/// Makes room, and disarms the alarm.
pub async fn make_room(etcd: &Etcd) {
    let changes = vec![Change::Delete { key: FILLER.to_owned() }];
    store(etcd).commit(Txn { compares: vec![], changes }).await.expect("a delete needs no space");
    compact(etcd).await;
    let raised = ask(etcd, 0, "maintenance/alarm", &json!({"action": "GET"})).await;
    let alarms = raised["alarms"].as_array().cloned().unwrap_or_default();
    assert!(!alarms.is_empty(), "no alarm was raised: {raised}");
    for alarm in alarms {
        let disarm = json!({"action": "DEACTIVATE", "memberID": alarm["memberID"], "alarm": alarm["alarm"]});
        ask(etcd, 0, "maintenance/alarm", &disarm).await;
    }
}

/// Compacts up to the present revision, and defragments every member, one after the other.
pub async fn compact(etcd: &Etcd) {
    let present = store(etcd).list(FILLER).await.expect("etcd answers").revision;
    ask(etcd, 0, "kv/compaction", &json!({"revision": present.to_string(), "physical": true})).await;
    for member in 0..etcd.members() {
        ask(etcd, member, "maintenance/defragment", &json!({})).await;
    }
}

/// One call of etcd's JSON gateway.
async fn ask(etcd: &Etcd, member: usize, path: &str, body: &Value) -> Value {
    ask_as(etcd, member, "", path, body).await
}

/// The same with this token.
pub(crate) async fn ask_as(etcd: &Etcd, member: usize, token: &str, path: &str, body: &Value) -> Value {
    let client = Client::new(&etcd.addr(member)).with_header("authorization", token);
    let path = format!("/v3/{path}");
    eventually(LIMIT, &format!("etcd does {path} {body}"), async || {
        let reply = client.request("POST", &path, &body.to_string()).await?;
        match serde_json::from_str::<Value>(&reply.body) {
            Ok(answer) if reply.status == 200 => Ok(answer),
            _ => Err(reply.to_string()),
        }
    })
    .await
}
