//! The rows of the causes: the reasons why regions have no writer.
//!
//! The remedy of a cause depends on its [`Situation`]. Advice and commands have placeholders in braces, such as `{nodes}`.

use metasrv_core::health_verdict::CauseCode;
use metasrv_proto::admin::Cause;

use super::{Effects, FULL_STORE, Kind, OVERRIDE_COMMAND};

/// The advice for a fault that ends without an operator.
const NO_ACTION: &str = "No action is needed: writes resume automatically.";

/// The effects of a silent etcd. A leader may be left for a few seconds, but can answer no query.
const SILENT_ETCD: Effects = Effects::root(
    1,
    &[
        "ready/store",
        "ready/mirror",
        "ready/leader",
        "standby",
        "mirrors",
        "backlog",
        "stored",
        "snapshot",
        "etcd_members",
        "leader",
        "regions",
        "nodes",
        "failovers",
        "waiting",
        "procedures",
    ],
)
.blocks_store();

/// The effects of a datanode that cannot write.
const DATANODE: Effects = Effects::root(12, &["regions", "waiting", "room"]);

/// The effects of a hold on failovers.
const HOLD: Effects = Effects::root(13, &["regions", "waiting"]).holds_regions();

/// The effects of regions that have nowhere to go.
const NO_MOVE: Effects = Effects::root(14, &["regions", "storage_missing", "no_successor"]).holds_regions();

/// The effects of a datanode that cannot write, if it also explains other findings.
const fn datanode_with(explains: &'static [&'static str]) -> Effects {
    Effects { explains, ..DATANODE }
}

/// The row of one cause.
#[derive(Clone, Copy, Debug)]
pub struct CauseEntry {
    /// The cause.
    pub code: CauseCode,
    /// The check of `doctor` that shows the cause.
    pub check: &'static str,
    /// How the cause relates to other faults.
    pub effects: Effects,
}

impl CauseEntry {
    /// Returns the row of the cause with this name. A cause of a newer version counts as a fault of a datanode.
    pub fn named(name: &str) -> CauseEntry {
        let unknown = CauseEntry { code: CauseCode::NodeLost, check: "nodes", effects: DATANODE };
        CAUSES.iter().copied().find(|row| row.code.name() == name).unwrap_or(unknown)
    }
}

macro_rules! causes {
    ($($code:ident in $check:literal, $effects:expr => {
        $($(#[doc = $doc:literal])+ $situation:ident: $advice:expr $(, $command:expr)?;)+
    })*) => {
        /// The rows of all causes. Where causes hold regions, their commands must run in this order.
        pub const CAUSES: &[CauseEntry] =
            &[$(CauseEntry { code: CauseCode::$code, check: $check, effects: $effects }),*];

        /// A form of a cause that has its own remedy. `docs/runbook.md` lists each.
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Situation {
            $($($(#[doc = $doc])+ $situation,)+)*
        }

        impl Situation {
            /// Every situation.
            pub const ALL: &[Situation] = &[$($(Situation::$situation,)+)*];

            /// Returns the cause that this is a form of.
            pub fn code(self) -> CauseCode {
                match self { $($(Situation::$situation)|+ => CauseCode::$code,)* }
            }

            /// Returns the doc comment, from which the runbook's table is generated.
            pub fn description(self) -> &'static str {
                match self { $($(Situation::$situation => concat!($($doc),+).trim_ascii_start(),)+)* }
            }

            fn templates(self) -> (&'static str, Option<&'static str>) {
                match self { $($(Situation::$situation => ($advice, None$(.or(Some($command)))?),)+)* }
            }
        }
    };
}

causes! {
    EtcdSilent in "etcd", SILENT_ETCD => {
        /// etcd does not respond.
        EtcdDown: "Start the etcd members that are down, or restore the network to them, until a majority is up. \
            metasrv then recovers automatically.";
        /// etcd and the replica reject each other's certificates.
        EtcdCertificate: "Renew or correct the certificates of etcd, or the replicas' --etcd-tls- files. `metasrv config \
            check` tests them. metasrv then recovers automatically.";
        /// etcd does not finish a login.
        EtcdLogin: "etcd needs processor time and a majority of its members to check the password of --etcd-user. Check \
            both with `etcdctl endpoint health`. metasrv then recovers automatically.";
    }
    EtcdFull in "space", FULL_STORE.holds_regions() => {
        /// etcd is out of space.
        EtcdFull: "Compact and defragment etcd, and clear its alarm. This discards the old revisions of all keys in \
            etcd, including those of other applications.{credentials}",
            "metactl etcd reclaim-space --etcd-endpoints {endpoints}";
    }
    NoTarget in "waiting", NO_MOVE => {
        /// No other datanode can take the regions.
        NoDatanode: "{repair}, or start another datanode{where}.";
        /// No sidecar of the keyspace runs.
        StartSidecar: "Start a sidecar of keyspace {keyspace}{where}.";
        /// Only a cordoned datanode could take the regions.
        Cordoned: "If {nodes} is fit for service, uncordon it.", "metactl node uncordon {id}";
        /// Only a datanode outside the keyspace's zones could take the regions.
        OutsideZones: "If keyspace {keyspace} may run in any zone, lift its limit.",
            "metactl keyspace set {keyspace} --zones any";
        /// No running datanode has the regions' storage.
        StorageGone: "{repair}, or start another datanode{where}. If the storage is lost, restore it \
            (docs/operate/backup.md#restore-the-bucket), or give up its data (docs/runbook.md#give-up-data).";
        /// Another datanode may have the regions' storage, but one of the two has reported no storage id.
        NotShared: "{repair}. If the datanodes share their data, declare that with --unnamed-storage on the replicas, or name \
            the storage (docs/build/custom-datanode.md#name-the-storage). If the data is lost, give it up \
            (docs/runbook.md#give-up-data).";
        /// A datanode runs on a copy of a storage, and none on the original.
        OnlyCopy: "{repair}, or start another datanode{where}. If the copy replaces that storage, adopt the copy \
            without the writes that it lacks (docs/runbook.md#give-up-data). The command shows its plan, and asks first.",
            "metactl recover";
    }
    Maintenance in "failovers", HOLD => {
        /// Maintenance mode is on.
        Maintenance: "If the maintenance is over, switch the mode off.", "metactl maintenance off";
    }
    FailoverPaused in "failovers", HOLD => {
        /// An operator has paused failovers.
        Paused: "If the pause is no longer needed, resume failovers.", "metactl failover resume";
        /// A leader that has stalled holds failovers for 5 s.
        Stalled: Situation::CalmingDown.templates().0, OVERRIDE_COMMAND;
    }
    TooManySilent in "failovers", HOLD => {
        /// The brake holds failovers, because many datanodes went silent together.
        Braked: "Check the network to the silent datanodes. If they are really down, replace them, or override the \
            brake.", OVERRIDE_COMMAND;
        /// The brake is about to release.
        CalmingDown: "The hold ends by itself. If the silent datanodes are really down, you can end it now.",
            OVERRIDE_COMMAND;
    }
    StorageDown in "nodes", datanode_with(&["regions", "waiting", "room", "storage_down"]).holds_regions() => {
        /// At least half of a storage's datanodes fail their checks.
        StorageDown: "Repair the storage, or the network to it. Writes then resume automatically.";
        /// The same, but some datanodes still reach the storage.
        StoragePartlyDown: "Repair the storage if you can. If the working datanodes can carry the load, move the \
            regions to them.", OVERRIDE_COMMAND;
    }
    EvacuationHeld in "waiting", NO_MOVE => {
        /// A safeguard keeps regions on an impaired datanode.
        EvacuationHeld: Situation::ChecksFail.templates().0;
        /// The same, because a region that the datanode has received may be the cause.
        EvacuationSuspected: "Repair {nodes} if you can. If no region has caused the fault, move the regions with \
            `metactl node drain {id}`. If that does not finish, kill {its} {process}.";
        /// The same, but an override would move the regions.
        EvacuationNeedsMajority: "Repair {nodes} if you can. If the working datanodes can carry the load, move the \
            regions to them.", OVERRIDE_COMMAND;
    }
    NodeLost in "nodes", DATANODE.on_node(&["start_failed"]) => {
        /// A datanode is silent or has exited, and its regions cannot move.
        Silent: "Start {nodes} again, or restore the network to {it}.";
        /// A datanode exits before its first heartbeat.
        CannotStart: Kind::StartFailed.remedy();
        /// The regions of a failed datanode are about to move.
        FailingOver: "No action is needed: writes resume automatically. To restore capacity, start {nodes} again.";
        /// A datanode has restarted, or the regions of a failed sidecar are about to move.
        Resuming: NO_ACTION;
    }
    NodeStopped in "nodes", DATANODE => {
        /// A datanode has shut down, but still has regions.
        Stopped: "Start {nodes} again.";
    }
    RestartPlanned in "nodes", DATANODE.on_node(&["start_failed"]) => {
        /// Regions wait for an announced restart.
        Restarting: "Start {nodes} again. If it will not return soon, let its regions fail over.",
            "metactl node restarting {id} --cancel";
    }
    OpenFailed in "nodes", datanode_with(&["regions", "waiting", "room", "openings_fail", "storage_missing"]) => {
        /// A datanode cannot open a region.
        OpenFails: "Fix the error on {nodes}: check {its} log, free space and file permissions. The leader retries \
            automatically.";
        /// A datanode came back with another storage.
        LacksData: "Restart {nodes} with the former storage.";
        /// The storage lacks writes that a region has served.
        StorageBehind: "If the storage was replaced by mistake, put the newer one back. Otherwise adopt it without the \
            writes that it lacks (docs/runbook.md#give-up-data). The command shows its plan, and asks first.",
            "metactl recover";
    }
    Quarantined in "nodes", datanode_with(&["regions", "waiting", "room", "openings_fail", "region_quarantined"]) => {
        /// A region fails on several datanodes.
        FailsEverywhere: "Fix the quoted error. Then retry.", "metactl region retry {regions}";
        /// The datanodes refuse a region, because their storage has data that the metadata lacks.
        NeedsRecovery: "Rebuild the metadata from the storage. The command shows its plan, and asks first.",
            "metactl recover";
        /// Datanodes die while they open a region.
        KillsDatanodes: "Find out why the datanodes died: check their logs, and whether the region fits into their \
            memory. Then retry.", "metactl region retry {regions}";
    }
    WritesStuck in "nodes", DATANODE.on_node(&["writes_stuck", "requests_fail"]) => {
        /// No pending write has completed for 5 s.
        WritesStuck: "Check the storage and the log of {nodes}. If the writes stay stuck, kill {its} {process}, so \
            that the regions fail over.";
    }
    NodeImpaired in "nodes", DATANODE.on_node(&["node_impaired", "writes_stuck", "requests_fail"]) => {
        /// A datanode fails its storage checks.
        ChecksFail: "Restore the access of {nodes} to the storage. If that is not possible, kill {its} {process}, so \
            that the regions fail over.";
        /// The regions of an impaired datanode are moving.
        Evacuating: "The regions are moving to other datanodes. To restore capacity, repair {nodes}.";
    }
    PortUnreachable in "nodes", DATANODE.on_node(&["port_unreachable", "node_impaired"]) => {
        /// A datanode's port accepts no connections.
        PortUnreachable: "Make {nodes} reachable at {its} advertised address: check the listener, proxies and \
            firewalls. If that is not possible, kill {its} {process}, so that the regions fail over.";
        /// A datanode's port has an invalid certificate.
        CertificateRejected: "Replace the certificate of {nodes} with a current one for {its} advertised host \
            (docs/deploy/security.md#renew-a-certificate). No restart is needed.";
    }
    RequestsFail in "nodes", DATANODE.on_node(&["requests_fail", "node_impaired"]) => {
        /// Clients' requests to a region keep failing or timing out.
        RequestsFail: "Fix the quoted error. If only {nodes} {has} it, kill {its} {process}, so that the regions fail \
            over.";
    }
    RestorePending in "nodes", DATANODE => {
        /// Restored regions have not been compared with the storage.
        RestorePending: "Make sure that a datanode of each storage is running and can read that storage. The leader \
            retries automatically.";
    }
    RestoreHeld in "nodes", datanode_with(&["regions", "waiting", "room", "restore_held"]) => {
        /// After a restore, the storage does not show which region has the newest values of some keys.
        RestoreHeld: Kind::RestoreHeld.remedy();
    }
    NotRecovered in "regions", Effects::NONE => {
        /// Faults have followed each other beyond the time limit, and some writers are not confirmed yet.
        NotRecovered: "Run `metactl wait --for healthy`. If it times out, it names the remaining cause.";
    }
    LeaderOverloaded in "regions", Effects::root(u8::MAX, &["leader_overloaded"]) => {
        /// The leader is so far behind that leases may expire.
        LeaderOverloaded: Kind::LeaderOverloaded.remedy();
    }
    DropPending in "regions", Effects::NONE => {
        /// A new keyspace gets no lease until the holders of a dropped keyspace with its name have stopped, or their leases have expired.
        DropPending: "Run `metactl wait --for healthy --timeout 60s`. The keyspace opens without a command.";
    }
    UnrecordedLeases in "regions", Effects::NONE => {
        /// The metadata was restored, or all replicas have restarted and datanodes are missing. The leader waits for earlier leases.
        UnrecordedLeases: "Run `metactl wait --for healthy --timeout 60s`. Writes resume without a command.";
    }
}

impl Situation {
    /// Returns the advice. `words` has the value of each placeholder.
    pub fn advice(self, words: &[(&str, &str)]) -> String {
        fill(self.templates().0, words)
    }

    /// Returns the command that carries out the advice, if there is one.
    pub fn command(self, words: &[(&str, &str)]) -> Option<String> {
        self.templates().1.map(|command| fill(command, words))
    }

    /// Creates a cause with this description, and with the situation's remedy.
    pub fn cause(self, text: String, words: &[(&str, &str)]) -> Cause {
        Cause {
            code: self.code().name().to_owned(),
            text,
            advice: self.advice(words),
            command: self.command(words).unwrap_or_default(),
            ..Cause::default()
        }
    }
}

/// Replaces each placeholder with its value. One without a value is left out.
fn fill(template: &str, words: &[(&str, &str)]) -> String {
    let value = |name: &str| words.iter().find(|(known, _)| *known == name).map_or("", |(_, value)| *value);
    let part = |(index, part)| if index % 2 == 0 { part } else { value(part) };
    template.split(['{', '}']).enumerate().map(part).collect()
}
