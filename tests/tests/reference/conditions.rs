//! Generates `docs/conditions.md` from the kinds of conditions.

use metasrv::conditions::{Kind, Severity};

use super::{check_generated, table};

/// Returns the alert that fires for a condition, if any. The alert's name is its heading in the runbook.
fn alert(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::StorageDown => Some("MetasrvStorageDown"),
        Kind::NodeImpaired => Some("MetasrvNodeImpaired"),
        Kind::WritesStuck => Some("MetasrvWritesStuck"),
        Kind::PortUnreachable => Some("MetasrvPortUnreachable"),
        Kind::FollowersMissing => Some("MetasrvFollowersMissing"),
        Kind::ShardingFails => Some("MetasrvShardingRefused"),
        _ => (kind.severity() == Severity::Bad).then_some("MetasrvConditionBad"),
    }
}

/// Returns a link to the page that explains the background of a condition.
fn background(kind: Kind) -> &'static str {
    match kind {
        Kind::OtherInstallation
        | Kind::InstallationMissing
        | Kind::RestoreHeld
        | Kind::RestoreUnconfirmed => "[Restore a backup](backup-restore.md)",
        Kind::DuplicateNodeId => "[Scale and replace](scale-and-replace.md)",
        Kind::DuplicateReplicaName | Kind::UnreachableAddress => "[Configuration](configuration.md)",
        Kind::ReplicaTooOld | Kind::LeaseBoundDatanodes => "[Fencing](fencing.md)",
        Kind::StorageNotNamed => "[Storage in the low-level API](low-level-api-storage.md)",
        Kind::StorageMissing | Kind::OpeningsFail | Kind::NoSuccessor => "[Failover](failover.md)",
        Kind::StorageCopied => "[Copies of a disk](failover-disk-copies.md)",
        Kind::PortUnreachable => "[The port probe](failover-detection.md#the-port-probe)",
        Kind::StoreFailed | Kind::RecordUnreadable => "[Keys in the metadata store](keys.md)",
        Kind::StoreRefuses | Kind::EtcdVersion | Kind::EtcdClusterMismatch => "[etcd](etcd.md)",
        Kind::ConnectionsExhausted => "[Sizing](sizing.md)",
        Kind::KeyspaceSpansStorages | Kind::OutsideZones => {
            "[Placement of a keyspace](keyspaces-placement.md)"
        }
        Kind::NodeImpaired | Kind::WritesStuck | Kind::StorageDown => {
            "[Impaired datanodes](balancing-impaired.md)"
        }
        Kind::FleetUneven | Kind::BalanceBlocked => "[Balancing](balancing.md)",
        Kind::FollowersMissing | Kind::FollowersUnsupported => "[Followers](followers.md)",
        Kind::ShardingFails => "[Sharding](sharding.md)",
    }
}

/// Formats the flags and Rust paths in a remedy as code. A remedy is written for terminals, where they are plain text.
fn as_markdown(remedy: &str) -> String {
    let format_word = |word: &str| {
        let name = word.trim_end_matches(['.', ',']);
        let is_code = name.starts_with("--") || name.contains("::");
        if is_code { format!("`{name}`{}", &word[name.len()..]) } else { word.to_owned() }
    };
    remedy.split(' ').map(format_word).collect::<Vec<_>>().join(" ")
}

fn section(kind: Kind) -> String {
    let items = [
        Some(format!("**Severity:** {}", kind.severity().name())),
        Some(format!("**Log message:** `{}`", kind.title())),
        Some(format!("**Fix:** {}", as_markdown(kind.remedy()))),
        kind.command("keyspace NAME").map(|command| format!("**Command:** `{command}`")),
        alert(kind).map(|alert| format!("**Runbook:** [{alert}](runbook.md#{})", alert.to_lowercase())),
        Some(format!("**Background:** {}", background(kind))),
    ];
    let items: Vec<String> = items.into_iter().flatten().collect();
    format!("### {}\n\n{}\n\n- {}\n", kind.name(), kind.description(), items.join("\n- "))
}

#[test]
fn the_conditions_page_matches_the_code() {
    let mut kinds = Kind::ALL.to_vec();
    kinds.sort_by_key(|kind| kind.name());
    let row = |kind: &Kind| {
        [format!("[`{0}`](#{0})", kind.name()), kind.severity().name().to_owned(), kind.title().to_owned()]
    };
    let overview = table(["condition", "severity", "summary"], kinds.iter().map(row));
    check_generated("docs/conditions.md", "overview", &overview);
    let sections: Vec<String> = kinds.into_iter().map(section).collect();
    check_generated("docs/conditions.md", "conditions", &sections.join("\n"));
}
