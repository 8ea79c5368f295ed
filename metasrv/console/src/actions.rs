//! The changes that the console's buttons make. Each action takes the fields of its gRPC request and is sent
//! to the leader once, without retries. With `dry_run`, an action only describes what it would do.

use std::time::Duration;

use metasrv_base::clock::millis;
use metasrv_base::format::format_count;
use metasrv_base::limits::{MAX_FAILOVER_PAUSE, MAX_REASON_BYTES, MAX_RESTART_DURATION, MIN_DURATION_MS};
use metasrv_proto::admin::set_failover_request::Order;
use metasrv_proto::admin::{
    AnnounceRestartRequest, CancelProcedureRequest, CordonNodeRequest, DrainNodeRequest,
    ListProceduresRequest, MigrateRegionRequest, RebalanceRequest, SetFailoverRequest, SetMaintenanceRequest,
    TransferLeadershipRequest,
};
use metasrv_report::dry_run;
use metasrv_report::procedure::{DrainPlan, move_rows};
use metasrv_report::text::{Timestamp, format_estimate};
use metasrv_settings::shell;
use metasrv_settings::value;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use tokio::time::timeout;
use tonic::Status;

use super::catalog::ACTIONS;
use super::error::Error;
use super::json::merge_json;
use super::link::Link;
use super::query::{is_id, number, parse_node_id, parse_region_id};
use super::view::View;
use super::{nodes, regions};

/// Timeout of an action. Equal to the timeout of `metactl`.
const ACTION_TIMEOUT: Duration = Duration::from_secs(15);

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

/// Handles `POST /actions/NAME`.
pub async fn run(view: &View, actor: &str, name: &str, fields: Map<String, Value>) -> Result<Value, Error> {
    let fields = Fields(fields);
    let (action, dry_run) = (Action::parse(name, &fields)?, fields.optional("dry_run")?.unwrap_or(false));
    let (leader, command) = (view.leader()?.with_actor(actor), action.command());
    let late = |_| {
        Status::deadline_exceeded(format!("the leader did not respond within {} s", ACTION_TIMEOUT.as_secs()))
    };
    let answer = match dry_run {
        true => timeout(ACTION_TIMEOUT, action.plan(view, &leader)).await.map_err(late)??,
        false => timeout(ACTION_TIMEOUT, action.send(&leader))
            .await
            .map_err(late)
            .flatten()
            .map_err(Error::from_change_status)?,
    };
    Ok(merge_json(answer, json!({ "dry_run": dry_run, "command": command })))
}

struct Fields(Map<String, Value>);

impl Fields {
    fn optional<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, Error> {
        let value = match self.0.get(name) {
            Some(Value::String(text)) => match name {
                "node_id" | "to_node" => parse_node_id(name, text)?.into(),
                "region_id" => parse_region_id(name, text)?.into(),
                _ if is_id(name) => number(name, text)?.into(),
                _ if name.ends_with("_ms") => parse_duration(name, text)?.into(),
                _ => text.as_str().into(),
            },
            value => value.cloned().unwrap_or_default(),
        };
        serde_json::from_value(value).map_err(|error| Error::invalid_field(name, error.to_string()))
    }

    fn required<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        self.optional(name)?.ok_or_else(|| Error::invalid_field(name, "this field is required"))
    }

    /// Reads a duration in milliseconds, which must be within the range that the leader accepts. The range is
    /// checked here so that a dry run rejects the same values. The number 0 ends a pause or a wait, but the
    /// text `0s` is out of range, as in `metactl`.
    fn millis(&self, name: &str, longest: Duration) -> Result<Option<u64>, Error> {
        let (range, is_text) =
            (MIN_DURATION_MS..=millis(longest), self.0.get(name).is_some_and(Value::is_string));
        match self.optional::<u64>(name)? {
            Some(ms) if (ms > 0 || is_text) && !range.contains(&ms) => {
                let [shortest, longest] = [range.start(), range.end()].map(|ms| format_millis(*ms));
                Err(Error::invalid_field(name, format!("the duration must be from {shortest} to {longest}")))
            }
            ms => Ok(ms),
        }
    }
}

impl Action {
    fn parse(name: &str, fields: &Fields) -> Result<Action, Error> {
        let unknown =
            || Error::not_found(format!("there is no action {name}. GET /api/v1 lists the actions"));
        let action = ACTIONS.into_iter().find(|action| action.name == name).ok_or_else(unknown)?;
        let known: Vec<&str> = action.field_names().collect();
        // Reject unknown fields, so that a misspelled `dry_run` does not apply the change.
        if let Some(other) = fields.0.keys().find(|field| !known.contains(&field.as_str())) {
            let message = format!("no such field. This action accepts {}", known.join(", "));
            return Err(Error::invalid_field(other, message));
        }
        let reason: String = fields.optional("reason")?.unwrap_or_default();
        if reason.len() > MAX_REASON_BYTES {
            return Err(Error::invalid_field(
                "reason",
                format!("the reason must not exceed {MAX_REASON_BYTES} bytes"),
            ));
        }
        let (node, cluster_id) = (fields.required("node_id"), fields.optional("cluster_id")?.unwrap_or(0));
        Ok(match name {
            "set_failover" => {
                let order = match (
                    fields.millis("pause_ms", MAX_FAILOVER_PAUSE)?,
                    fields.millis("resume_ms", MAX_FAILOVER_PAUSE)?,
                ) {
                    (Some(ms @ 1..), None) => Order::PauseMs(ms),
                    (None, Some(ms)) => Order::ResumeMs(ms),
                    _ => return Err(Error::bad_request("specify either pause_ms (above 0) or resume_ms")),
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
                let for_ms = fields.millis("for_ms", MAX_RESTART_DURATION).and(fields.required("for_ms"))?;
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

    /// Returns the equivalent `metactl` command line.
    fn command(&self) -> String {
        let (words, cluster, reason) = match self {
            Action::Failover(it) => match it.order {
                Some(Order::PauseMs(ms)) => {
                    (format!("failover pause --for {}", format_millis(ms)), 0, &it.reason)
                }
                Some(Order::ResumeMs(ms @ 1..)) => {
                    (format!("failover resume --for {}", format_millis(ms)), 0, &it.reason)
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
                let flag = if it.for_ms == 0 {
                    "--cancel".to_owned()
                } else {
                    format!("--for {}", format_millis(it.for_ms))
                };
                (format!("node restarting {} {flag}", it.node_id), it.cluster_id, &it.reason)
            }
            Action::Migrate(it) => {
                let to = it.to_node.map_or_else(String::new, |to| format!(" --to {to}"));
                (format!("region migrate {}{to}", it.region_id), 0, &it.reason)
            }
            Action::Rebalance(it) => ("rebalance".to_owned(), it.cluster_id, &it.reason),
            Action::Cancel(it) => (format!("procedure cancel {}", it.id), 0, &it.reason),
            Action::Transfer(it) if it.to.is_empty() => ("leader transfer".to_owned(), 0, &it.reason),
            Action::Transfer(it) => (format!("leader transfer {}", shell::flag("to", &it.to)), 0, &it.reason),
        };
        let cluster = if cluster == 0 { String::new() } else { format!(" --cluster {cluster}") };
        let reason =
            if reason.is_empty() { String::new() } else { format!(" {}", shell::flag("reason", reason)) };
        format!("metactl {words}{cluster}{reason}")
    }

    /// Describes what the action would do, without changing anything. The leader validates the action again
    /// when it is sent.
    async fn plan(self, view: &View, leader: &Link) -> Result<Value, Error> {
        let node = |cluster, id| nodes::find(view, cluster, id).map(|_| format!("datanode {id}"));
        let mut details = json!({});
        let would = match self {
            Action::Failover(it) => match it.order {
                Some(Order::PauseMs(ms)) => {
                    format!("pause failovers for {}. Regions of lost datanodes would have no writer until then", format_millis(ms))
                }
                Some(Order::ResumeMs(ms @ 1..)) => {
                    format!(
                        "override the brake for {}, and fail over the regions of all silent datanodes. Do this only if they are really down",
                        format_millis(ms)
                    )
                }
                _ => "lift the failover pause. Regions of lost datanodes would fail over, unless the brake holds them".to_owned(),
            },
            Action::Maintenance(it) if it.on => {
                "switch maintenance mode on. No region would move automatically, even if its datanode is lost".to_owned()
            }
            Action::Maintenance(_) => "switch maintenance mode off. Failovers and balancing would resume".to_owned(),
            Action::Cordon(it) if it.cordoned => {
                format!("stop placing new regions on {}. Its current regions would stay", node(it.cluster_id, it.node_id)?)
            }
            Action::Cordon(it) => format!("allow new regions on {} again", node(it.cluster_id, it.node_id)?),
            Action::Restart(it) if it.for_ms == 0 => {
                format!("stop waiting for the restart of {}", node(it.cluster_id, it.node_id)?)
            }
            Action::Restart(it) => format!(
                "delay the failover of {} by up to {} while it restarts",
                node(it.cluster_id, it.node_id)?,
                format_millis(it.for_ms)
            ),
            Action::Drain(it) => {
                let (cluster, id) = (it.cluster_id, it.node_id);
                let plan = leader
                    .operations()
                    .drain_node(DrainNodeRequest { dry_run: true, ..it })
                    .await?
                    .into_inner();
                let mut would = format!(
                    "cordon datanode {id} and move {} away",
                    format_count(plan.moves.len(), "region")
                );
                would.extend(plan.eta_ms.map(|ms| format!(", in {}", format_estimate(ms))));
                would.extend(
                    plan.stuck.first().map(|it| format!(". {} would stay: {}", format_count(plan.stuck.len(), "region"), it.why)),
                );
                details = json!(DrainPlan::from_response(cluster, id, plan));
                would
            }
            Action::Migrate(it) => {
                dry_run::describe_migration(&regions::explain(view, it.region_id).await?, it.to_node)?
            }
            Action::Rebalance(it) => {
                let plan = leader.operations().rebalance(RebalanceRequest { dry_run: true, ..it }).await?;
                let plan = plan.into_inner();
                let moves = move_rows(plan.moves);
                details = json!({ "moves": moves });
                let left_out: String = plan.left_out.iter().map(|why| format!(". Skipped: {why}")).collect();
                format!("move {} to even out the datanodes{left_out}", format_count(moves.len(), "region"))
            }
            Action::Cancel(it) => {
                let at_work = leader.operations().list_procedures(ListProceduresRequest {}).await?;
                dry_run::describe_cancellation(&at_work.get_ref().procedures, it.id)?
            }
            Action::Transfer(it) => dry_run::describe_transfer(view.survey.members(), &it.to)?,
        };
        Ok(merge_json(details, json!({ "would": would })))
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
                json!(DrainPlan::from_response(
                    it.cluster_id,
                    it.node_id,
                    operations.drain_node(it).await?.into_inner()
                ))
            }
            Action::Restart(it) => {
                json!({ "restarting_until": Timestamp(operations.announce_restart(it).await?.get_ref().until_ms) })
            }
            Action::Migrate(it) => {
                json!({ "procedure_id": operations.migrate_region(it).await?.get_ref().procedure_id })
            }
            Action::Rebalance(it) => {
                json!({ "moves": move_rows(operations.rebalance(it).await?.into_inner().moves) })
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

/// Formats milliseconds as a duration that `metactl` accepts for `--for`.
fn format_millis(ms: u64) -> String {
    value::format_duration(Duration::from_millis(ms)).replace(' ', "")
}

/// Parses a duration as `metactl` does, such as `10m`, into milliseconds.
fn parse_duration(name: &str, text: &str) -> Result<u64, Error> {
    value::duration(text).map(millis).map_err(|why| Error::invalid_value(name, text, "duration", &why))
}
