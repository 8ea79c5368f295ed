//! The buttons. Each takes the fields of its gRPC request and is sent to the leader once. With `dry_run` it says what it would do instead.

use std::time::Duration;

use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AnnounceRestartRequest, CancelProcedureRequest, CordonNodeRequest, DrainNodeRequest,
    ListProceduresRequest, MigrateRegionRequest, RebalanceRequest, SetFailoverRequest, SetMaintenanceRequest,
    TransferLeadershipRequest,
};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tonic::Status;

use super::error::Error;
use super::link::Link;
use super::query::{is_id, number};
use super::view::View;
use super::{merged, nodes, regions};
use crate::clock::millis;
use crate::control::operator_settings::{LONGEST_PAUSE, LONGEST_RESTART};
use crate::limits::{REASON_BYTES, SHORTEST_MS};
use crate::report::dry_run;
use crate::report::procedure::{DrainPlan, moves};
use crate::report::text::{Moment, estimate};
use crate::words::counted;

/// Every action, with its fields beside `reason` and `dry_run`.
pub const ALL: [(&str, &str); 9] = [
    ("set_failover", "pause_ms resume_ms"),
    ("set_maintenance", "on"),
    ("cordon_node", "node_id cluster_id cordoned"),
    ("drain_node", "node_id cluster_id"),
    ("announce_restart", "node_id cluster_id for_ms"),
    ("migrate_region", "region_id to_node"),
    ("rebalance", "cluster_id"),
    ("cancel_procedure", "id"),
    ("transfer_leadership", "to"),
];

/// As long as `metactl` waits.
const PATIENCE: Duration = Duration::from_secs(15);

enum Action {
    Failover(SetFailoverRequest),
    Maintenance(SetMaintenanceRequest),
    Cordon(CordonNodeRequest),
    Drain(DrainNodeRequest),
    Restart(AnnounceRestartRequest),
    Migrate(MigrateRegionRequest),
    Rebalance(RebalanceRequest),
    Cancel(CancelProcedureRequest),
    Transfer(TransferLeadershipRequest),
}

/// `POST /actions/NAME`.
pub async fn run(view: &View, actor: &str, name: &str, fields: Map<String, Value>) -> Result<Value, Error> {
    let fields = Fields(fields);
    let (action, dry_run) = (Action::of(name, &fields)?, fields.optional("dry_run")?.unwrap_or(false));
    let (leader, command) = (view.leader()?.acting_for(actor), action.command());
    let late =
        |_| Status::deadline_exceeded(format!("the leader gave no answer within {} s", PATIENCE.as_secs()));
    let answer = match dry_run {
        true => timeout(PATIENCE, action.plan(view, &leader)).await.map_err(late)??,
        false => {
            timeout(PATIENCE, action.send(&leader)).await.map_err(late).flatten().map_err(Error::of_change)?
        }
    };
    Ok(merged(answer, json!({ "dry_run": dry_run, "command": command })))
}

struct Fields(Map<String, Value>);

impl Fields {
    fn optional<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let value = match self.0.get(name) {
            Some(Value::String(text)) if is_id(name) => number(name, text)?.into(),
            value => value.cloned().unwrap_or_default(),
        };
        serde_json::from_value(value).map_err(|error| Error::wrong(format!("{name}: {error}")))
    }

    fn required<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        self.optional(name)?.ok_or_else(|| Error::wrong(format!("{name}: must be given")))
    }

    /// A time that the leader accepts, or 0. Checked here so that a dry run refuses the same.
    fn millis(&self, name: &str, longest: Duration) -> Result<Option<u64>, Error> {
        let range = SHORTEST_MS..=millis(longest);
        match self.optional::<u64>(name)? {
            Some(ms @ 1..) if !range.contains(&ms) => Err(Error::wrong(format!(
                "{name}: must be from {} to {}",
                time(*range.start()),
                time(*range.end())
            ))),
            ms => Ok(ms),
        }
    }
}

impl Action {
    fn of(name: &str, fields: &Fields) -> Result<Action, Error> {
        let unknown = || Error::not_found(format!("there is no action {name}; GET /api/v1 lists them"));
        let (_, own) = ALL.into_iter().find(|(known, _)| *known == name).ok_or_else(unknown)?;
        let known: Vec<&str> = own.split(' ').chain(["reason", "dry_run"]).collect();
        // A mistyped dry_run must not make the change.
        if let Some(other) = fields.0.keys().find(|field| !known.contains(&field.as_str())) {
            return Err(Error::wrong(format!("{other}: no such field; there are {}", known.join(", "))));
        }
        let reason: String = fields.optional("reason")?.unwrap_or_default();
        if reason.len() > REASON_BYTES {
            return Err(Error::wrong(format!("reason: at most {REASON_BYTES} bytes are accepted")));
        }
        let (node, cluster_id) = (fields.required("node_id"), fields.optional("cluster_id")?.unwrap_or(0));
        Ok(match name {
            "set_failover" => {
                let order = match (
                    fields.millis("pause_ms", LONGEST_PAUSE)?,
                    fields.millis("resume_ms", LONGEST_PAUSE)?,
                ) {
                    (Some(ms @ 1..), None) => Order::PauseMs(ms),
                    (None, Some(ms)) => Order::ResumeMs(ms),
                    _ => return Err(Error::wrong("give either pause_ms, above 0, or resume_ms")),
                };
                Action::Failover(SetFailoverRequest { order: Some(order), reason })
            }
            "set_maintenance" => {
                Action::Maintenance(SetMaintenanceRequest { on: fields.required("on")?, reason })
            }
            "cordon_node" => Action::Cordon(CordonNodeRequest {
                node_id: node?,
                cluster_id,
                cordoned: fields.required("cordoned")?,
                reason,
            }),
            "drain_node" => {
                Action::Drain(DrainNodeRequest { node_id: node?, cluster_id, reason, dry_run: false })
            }
            "announce_restart" => {
                let for_ms = fields.millis("for_ms", LONGEST_RESTART).and(fields.required("for_ms"))?;
                Action::Restart(AnnounceRestartRequest { node_id: node?, cluster_id, for_ms, reason })
            }
            "migrate_region" => Action::Migrate(MigrateRegionRequest {
                region_id: fields.required("region_id")?,
                to_node: fields.optional("to_node")?,
                reason,
            }),
            "rebalance" => Action::Rebalance(RebalanceRequest { cluster_id, reason, dry_run: false }),
            "cancel_procedure" => {
                Action::Cancel(CancelProcedureRequest { id: fields.required("id")?, reason })
            }
            "transfer_leadership" => Action::Transfer(TransferLeadershipRequest {
                to: fields.optional("to")?.unwrap_or_default(),
                reason,
            }),
            _ => return Err(unknown()),
        })
    }

    /// The line that does the same.
    fn command(&self) -> String {
        let (words, cluster, reason) = match self {
            Action::Failover(it) => match it.order {
                Some(Order::PauseMs(ms)) => (format!("failover pause --for {}", time(ms)), 0, &it.reason),
                Some(Order::ResumeMs(ms @ 1..)) => {
                    (format!("failover resume --for {}", time(ms)), 0, &it.reason)
                }
                _ => ("failover resume".to_owned(), 0, &it.reason),
            },
            Action::Maintenance(it) => {
                (format!("maintenance {}", if it.on { "on" } else { "off" }), 0, &it.reason)
            }
            Action::Cordon(it) if it.cordoned => {
                (format!("node cordon {}", it.node_id), it.cluster_id, &it.reason)
            }
            Action::Cordon(it) => (format!("node uncordon {}", it.node_id), it.cluster_id, &it.reason),
            Action::Drain(it) => (format!("node drain {}", it.node_id), it.cluster_id, &it.reason),
            Action::Restart(it) => {
                let flag =
                    if it.for_ms == 0 { "--cancel".to_owned() } else { format!("--for {}", time(it.for_ms)) };
                (format!("node restarting {} {flag}", it.node_id), it.cluster_id, &it.reason)
            }
            Action::Migrate(it) => {
                let to = it.to_node.map_or_else(String::new, |to| format!(" --to {to}"));
                (format!("region migrate {}{to}", it.region_id), 0, &it.reason)
            }
            Action::Rebalance(it) => ("rebalance".to_owned(), it.cluster_id, &it.reason),
            Action::Cancel(it) => (format!("procedure cancel {}", it.id), 0, &it.reason),
            Action::Transfer(it) if it.to.is_empty() => ("leader transfer".to_owned(), 0, &it.reason),
            Action::Transfer(it) => (format!("leader transfer --to {}", quoted(&it.to)), 0, &it.reason),
        };
        let cluster = if cluster == 0 { String::new() } else { format!(" --cluster {cluster}") };
        format!(
            "metactl {words}{cluster} --reason {}",
            if reason.is_empty() { "TEXT".into() } else { quoted(reason) }
        )
    }

    /// What it would do. This only reads; the leader checks again when the change is sent.
    async fn plan(self, view: &View, leader: &Link) -> Result<Value, Error> {
        let node = |cluster, id| nodes::find(view, cluster, id).map(|_| format!("datanode {id}"));
        let mut details = json!({});
        let would = match self {
            Action::Failover(it) => match it.order {
                Some(Order::PauseMs(ms)) => {
                    format!("pause failovers for {}: regions of lost datanodes would wait", time(ms))
                }
                Some(Order::ResumeMs(ms @ 1..)) => {
                    format!("let failovers go on for {}, however many datanodes are silent", time(ms))
                }
                _ => "end the pause of failovers: regions of lost datanodes would move".to_owned(),
            },
            Action::Maintenance(it) if it.on => {
                "switch maintenance on: nothing would move by itself".to_owned()
            }
            Action::Maintenance(_) => "switch maintenance off: regions would move by themselves".to_owned(),
            Action::Cordon(it) if it.cordoned => {
                format!("give {} no more regions; it keeps its own", node(it.cluster_id, it.node_id)?)
            }
            Action::Cordon(it) => format!("let {} take regions again", node(it.cluster_id, it.node_id)?),
            Action::Restart(it) if it.for_ms == 0 => {
                format!("stop waiting for the restart of {}", node(it.cluster_id, it.node_id)?)
            }
            Action::Restart(it) => format!(
                "let the regions of {} wait {} for its restart",
                node(it.cluster_id, it.node_id)?,
                time(it.for_ms)
            ),
            Action::Drain(it) => {
                let (cluster, id) = (it.cluster_id, it.node_id);
                let plan = leader
                    .operations()
                    .drain_node(DrainNodeRequest { dry_run: true, ..it })
                    .await?
                    .into_inner();
                let mut would =
                    format!("cordon datanode {id} and move {} away", counted(plan.moves.len(), "region"));
                would.extend(plan.eta_ms.map(|ms| format!(", in {}", estimate(ms))));
                would.extend(
                    plan.stuck.first().map(|it| format!("; {} would stay: {}", plan.stuck.len(), it.why)),
                );
                details = json!(DrainPlan::of(cluster, id, plan));
                would
            }
            Action::Migrate(it) => {
                dry_run::migrate(&regions::explain(view, it.region_id).await?, it.to_node)?
            }
            Action::Rebalance(it) => {
                let plan = leader.operations().rebalance(RebalanceRequest { dry_run: true, ..it }).await?;
                let plan = plan.into_inner();
                let moves = moves(plan.moves);
                details = json!({ "moves": moves });
                let left_out: String = plan.left_out.iter().map(|why| format!(". Left out: {why}")).collect();
                format!("move {} towards an even load{left_out}", counted(moves.len(), "region"))
            }
            Action::Cancel(it) => {
                let at_work = leader.operations().list_procedures(ListProceduresRequest {}).await?;
                dry_run::cancel(&at_work.get_ref().procedures, it.id)?
            }
            Action::Transfer(it) => dry_run::transfer(view.survey.members(), &it.to)?,
        };
        Ok(merged(details, json!({ "would": would })))
    }

    async fn send(self, leader: &Link) -> Result<Value, Status> {
        let mut operations = leader.operations();
        Ok(match self {
            Action::Failover(it) => {
                json!({ "failovers": operations.set_failover(it).await?.get_ref().verdict })
            }
            Action::Maintenance(it) => {
                json!({ "maintenance": operations.set_maintenance(it).await?.get_ref().maintenance })
            }
            Action::Cordon(it) => {
                operations.cordon_node(it.clone()).await.map(|_| json!({ "cordoned": it.cordoned }))?
            }
            Action::Drain(it) => {
                json!(DrainPlan::of(it.cluster_id, it.node_id, operations.drain_node(it).await?.into_inner()))
            }
            Action::Restart(it) => {
                json!({ "restarting_until": Moment(operations.announce_restart(it).await?.get_ref().until_ms) })
            }
            Action::Migrate(it) => {
                json!({ "procedure_id": operations.migrate_region(it).await?.get_ref().procedure_id })
            }
            Action::Rebalance(it) => {
                json!({ "moves": moves(operations.rebalance(it).await?.into_inner().moves) })
            }
            Action::Cancel(it) => {
                operations.cancel_procedure(it).await.map(|_| json!({ "cancelling": true }))?
            }
            Action::Transfer(it) => {
                json!({ "ended_term": leader.admin().transfer_leadership(it).await?.get_ref().term })
            }
        })
    }
}

/// As `--for` takes it.
fn time(ms: u64) -> String {
    humantime::format_duration(Duration::from_millis(ms)).to_string().replace(' ', "")
}

/// One word for a shell, whatever the text has in it.
fn quoted(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}
