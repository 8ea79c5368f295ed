//! Generates `docs/reference/conditions.md` and the runbook's table of causes from the table of faults.

use metasrv_base::fault_table::{Kind, Severity, Situation};
use metasrv_tests::manifests::tools::top;

use super::{check_generated, table};

/// The values of the placeholders in the runbook.
const WORDS: [(&str, &str); 11] = [
    ("nodes", "the datanode"),
    ("it", "it"),
    ("its", "its"),
    ("has", "has"),
    ("process", "process"),
    ("repair", "Start or repair the regions' datanode"),
    ("where", " that can take them"),
    ("id", "ID"),
    ("regions", "ID"),
    ("keyspace", "NAME"),
    ("endpoints", "URL"),
];

/// The commands and flags that discard data without showing a plan first.
const DISCARDING: [&str; 9] = [
    "accept-loss",
    "snapshot confirm",
    "keyspace drop",
    "region drop",
    "storage sweep",
    "--new-installation",
    "--replace",
    "--allow-gaps",
    "--yes",
];

/// Returns the alert that fires for a condition, if any. The alert's name is its heading in the runbook.
fn alert(kind: Kind) -> Option<&'static str> {
    match kind {
        Kind::CrashLoop => Some("MetasrvCrashLoop"),
        Kind::StorageDown => Some("MetasrvStorageDown"),
        Kind::NodeImpaired => Some("MetasrvNodeImpaired"),
        Kind::WritesStuck => Some("MetasrvWritesStuck"),
        Kind::PortUnreachable => Some("MetasrvPortUnreachable"),
        Kind::FollowersMissing => Some("MetasrvFollowersMissing"),
        Kind::ShardingFails => Some("MetasrvShardingRefused"),
        Kind::RequestsFail => Some("MetasrvRequestsFail"),
        Kind::RegionQuarantined => Some("MetasrvRegionQuarantined"),
        Kind::EtcdMemberDown => Some("MetasrvEtcdMemberDown"),
        Kind::EtcdGrowing => Some("MetasrvEtcdGrowing"),
        Kind::CertificateExpires => Some("MetasrvPeerCertificateExpires"),
        Kind::LeaderOverloaded => Some("MetasrvLeaderSaturating"),
        Kind::NoSuccessor => Some("MetasrvNoFailoverTarget"),
        _ => (kind.severity() == Severity::Bad).then_some("MetasrvConditionBad"),
    }
}

/// Returns a link to the page that explains the background of a condition.
fn background(kind: Kind) -> &'static str {
    match kind {
        Kind::OtherInstallation
        | Kind::InstallationMissing
        | Kind::RecoveryPending
        | Kind::StorageChanged => "[Recover from the storage](../operate/backup.md#recover-from-the-storage)",
        Kind::RestoreHeld | Kind::RestoreUnconfirmed => {
            "[Restore a backup](../operate/backup.md#restore-a-snapshot)"
        }
        Kind::KeyspaceMissing | Kind::KeyspaceMisplaced => {
            "[The sidecar's keyspace](sidecar.md#the-keyspace)"
        }
        Kind::KeyRulesConflict | Kind::KeyRulesDiffer => "[Different routes](sidecar.md#different-routes)",
        Kind::CrashLoop => "[Health and rollouts](sidecar.md#health-and-rollouts)",
        Kind::DuplicateNodeId | Kind::StartFailed => "[Maintenance](../operate/maintenance.md)",
        Kind::DuplicateReplicaName | Kind::UnreachableAddress => "[Configuration](configuration.md)",
        Kind::StorageNotNamed => "[Name the storage](../build/custom-datanode.md#name-the-storage)",
        Kind::StorageMissing | Kind::OpeningsFail | Kind::NoSuccessor => "[Failover](../design/failover.md)",
        Kind::StorageCopied => "[Copies of a disk](../operate/maintenance.md#resolve-a-copied-disk)",
        Kind::PortUnreachable => "[The port probe](../design/failover.md#the-port-probe)",
        Kind::StoreFailed | Kind::RecordUnreadable => "[Keys in the metadata store](keys.md)",
        Kind::StoreRefuses
        | Kind::StoreLimits
        | Kind::FailoverRejected
        | Kind::EtcdVersion
        | Kind::EtcdMemberDown
        | Kind::EtcdGrowing
        | Kind::EtcdClusterMismatch => "[etcd](../deploy/etcd.md)",
        Kind::CertificateExpires => "[Security](../deploy/security.md)",
        Kind::NameLookupSlow => "[Production](../deploy/production.md)",
        Kind::StaleAddresses => "[Remove a replica](../operate/maintenance.md#remove-a-replica)",
        Kind::LeaderOverloaded => "[Overload](../deploy/production.md#overload)",
        Kind::RegionQuarantined => "[Quarantine](../design/failover.md#quarantine)",
        Kind::ConnectionsExhausted => "[Sizing](../deploy/production.md#sizing)",
        Kind::KeyspaceSpansStorages | Kind::OutsideZones => {
            "[Placement of a keyspace](../operate/keyspaces.md#restrict-the-zones)"
        }
        Kind::NodeImpaired | Kind::WritesStuck | Kind::RequestsFail | Kind::StorageDown => {
            "[Impaired datanodes](../design/failover.md#impaired-datanodes)"
        }
        Kind::FleetUneven | Kind::BalanceBlocked => "[Balancing](../operate/load.md#balancing)",
        Kind::FollowersMissing => "[Followers](../operate/followers.md)",
        Kind::ShardingFails => "[Sharding](../operate/load.md#sharding-by-load)",
    }
}

/// Returns the target of a word such as `(docs/runbook.md#causes).`, without `docs/`.
fn link(word: &str) -> Option<&str> {
    Some(word.strip_prefix("(docs/")?.split_once(')')?.0)
}

/// Formats the flags, Rust paths and links in a remedy, which is written for terminals. `docs` leads from the page to
/// that folder.
fn as_markdown(remedy: &str, docs: &str) -> String {
    let format_word = |word: &str| {
        if let Some(link) = link(word) {
            return word.replace(&format!("docs/{link}"), &format!("[how]({docs}{link})"));
        }
        let name = word.trim_end_matches(['.', ',']);
        let is_code = name.starts_with("--") || name.contains("::");
        if is_code { format!("`{name}`{}", &word[name.len()..]) } else { word.to_owned() }
    };
    let format_text = |text: &str| text.split(' ').map(format_word).collect::<Vec<_>>().join(" ");
    // Every second part is already code.
    let format_part =
        |(index, part): (usize, &str)| if index % 2 == 0 { format_text(part) } else { part.to_owned() };
    remedy.split('`').enumerate().map(format_part).collect::<Vec<_>>().join("`")
}

fn section(kind: Kind) -> String {
    let items = [
        Some(format!("**Severity:** {}", kind.severity().name())),
        Some(format!("**Log message:** `{}`", kind.title())),
        Some(format!("**Fix:** {}", as_markdown(kind.remedy(), "../"))),
        kind.command("keyspace NAME").map(|command| format!("**Command:** `{command}`")),
        alert(kind).map(|alert| format!("**Runbook:** [{alert}](../runbook.md#{})", alert.to_lowercase())),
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
    check_generated("docs/reference/conditions.md", "overview", &overview);
    let sections: Vec<String> = kinds.into_iter().map(section).collect();
    check_generated("docs/reference/conditions.md", "conditions", &sections.join("\n"));
}

#[test]
fn the_causes_in_the_runbook_match_the_code() {
    let row = |it: &Situation| {
        let command = it.command(&WORDS).map(|command| format!(" `{command}`")).unwrap_or_default();
        let fix = as_markdown(&it.advice(&WORDS), "") + &command;
        [format!("`{}`", it.code().name()), it.description().trim_end_matches('.').to_owned(), fix]
    };
    let causes = table(["Code", "Meaning", "Fix"], Situation::ALL.iter().map(row));
    check_generated("docs/runbook.md", "causes", &causes);
}

/// Returns the advice and the command of each row.
fn remedies() -> impl Iterator<Item = String> {
    let of_conditions = Kind::ALL.iter().map(|it| (it.remedy().to_owned(), it.command("keyspace NAME")));
    let of_causes = Situation::ALL.iter().map(|it| (it.advice(&WORDS), it.command(&WORDS)));
    of_conditions
        .chain(of_causes)
        .map(|(advice, command)| format!("{advice} {}", command.unwrap_or_default()))
}

#[test]
fn no_remedy_has_a_command_that_discards_data() {
    for remedy in remedies() {
        let remedy = remedy.replace("`metactl snapshot confirm --dry-run`", "a dry run");
        assert_eq!(DISCARDING.iter().find(|command| remedy.contains(*command)), None, "{remedy}");
    }
}

#[test]
fn each_link_in_a_remedy_leads_to_a_section() {
    for remedy in remedies() {
        assert_eq!(remedy.split(' ').filter_map(link).count(), remedy.matches("docs/").count(), "{remedy}");
        for link in remedy.split(' ').filter_map(link) {
            let (page, anchor) = link.split_once('#').unwrap_or((link, ""));
            let text = std::fs::read_to_string(top().join("docs").join(page)).expect(link);
            let mut anchors = text.lines().filter_map(|line| line.strip_prefix("## "));
            assert!(
                anchor.is_empty() || anchors.any(|it| it.to_lowercase().replace(' ', "-") == anchor),
                "{link}"
            );
        }
    }
}
