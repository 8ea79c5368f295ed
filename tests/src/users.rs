//! An etcd that wants to know who asks: users, roles and passwords, as its operator makes them.

use serde_json::json;

use crate::etcd::Etcd;
use crate::space::ask_as;

/// Who may do anything.
pub const ROOT: &str = "root";

/// Who may read and write below `/metasrv/`, and nothing else.
pub const METASRV: &str = "metasrv";

/// What both begin with.
pub const PASSWORD: &str = "correct horse";

/// `/metasrv/` and `/metasrv0`, as etcd's JSON gateway has bytes: what `etcdctl role grant-permission --prefix=true` grants.
const BELOW: (&str, &str) = ("L21ldGFzcnYv", "L21ldGFzcnYw");

/// Makes the two users, and has etcd refuse everybody else.
pub async fn enable(etcd: &Etcd) {
    let steps = [
        ("auth/role/add", json!({"name": METASRV})),
        (
            "auth/role/grant",
            json!({"name": METASRV, "perm": {"permType": "READWRITE", "key": BELOW.0, "range_end": BELOW.1}}),
        ),
        ("auth/user/add", json!({"name": METASRV, "password": PASSWORD})),
        ("auth/user/grant", json!({"user": METASRV, "role": METASRV})),
        ("auth/user/add", json!({"name": ROOT, "password": PASSWORD})),
        ("auth/user/grant", json!({"user": ROOT, "role": "root"})),
        ("auth/enable", json!({})),
    ];
    for (path, body) in steps {
        ask_as(etcd, 0, "", path, &body).await;
    }
}

/// Gives a user another password.
pub async fn change_password(etcd: &Etcd, user: &str, password: &str) {
    ask_as_root(etcd, "auth/user/changepw", &json!({"name": user, "password": password})).await;
}

/// Adds a role. That raises the revision of etcd's auth store, which invalidates every JWT.
pub async fn add_role(etcd: &Etcd, name: &str) {
    ask_as_root(etcd, "auth/role/add", &json!({"name": name})).await;
}

async fn ask_as_root(etcd: &Etcd, path: &str, body: &serde_json::Value) {
    let root = json!({"name": ROOT, "password": PASSWORD});
    let answer = ask_as(etcd, 0, "", "auth/authenticate", &root).await;
    let token = answer["token"].as_str().unwrap_or_else(|| panic!("no token: {answer}"));
    ask_as(etcd, 0, token, path, body).await;
}
