//! `metactl recover`: shows a plan that makes the metadata match the storage, and has the leader carry it out.

use std::collections::BTreeMap;

use metasrv_base::clock::millis;
use metasrv_base::format::format_count;
use metasrv_proto::admin::{RecoverRequest, RecoverResponse, RecoveredKeyspace};
use metasrv_report::text::cell;
use serde::Serialize;

use crate::cli::{Format, GlobalArgs, RecoverArgs};
use crate::confirm::{can_prompt, needs_yes_flag, prompt};
use crate::exit::{Exit, Failure};
use crate::output::{Column, Row, Visibility, print, print_stderr, print_warnings, render_json, render_list};
use crate::session::{PollResult, Session, WaitOutcome};

const REPEAT_ADVICE: &str = "Run `metactl recover` again. It continues where it stopped.";

/// The output of `metactl recover`. The JSON field names are stable.
#[derive(Serialize)]
struct RecoveryPlan {
    /// Whether the plan was only shown, so that nothing was changed.
    dry_run: bool,
    /// Id of the installation that the empty store returns to. Null if the store keeps its installation.
    installation: Option<String>,
    /// The storages that were listed.
    storages: Vec<PlannedStorage>,
    /// The keyspaces of the metadata and of the storages.
    keyspaces: Vec<PlannedKeyspace>,
    /// Number of regions outside any keyspace that are brought back.
    other_regions: u64,
    /// Problems that do not prevent the recovery.
    warnings: Vec<String>,
}

#[derive(Serialize)]
struct PlannedStorage {
    /// Id of the storage.
    id: String,
    /// The storage's URL or path. Empty if its datanodes do not report one.
    location: String,
    /// Ids of the storages whose routes are changed to match this storage. Writes that it lacks are given up.
    replaces: Vec<String>,
}

#[derive(Serialize)]
struct PlannedKeyspace {
    /// Id of the keyspace, for `--name`.
    id: u64,
    /// Name of the keyspace. Empty if the storage does not know it.
    name: String,
    /// `hash` or `range`.
    kind: &'static str,
    /// Number of regions that the storages have.
    regions: u64,
    /// `recover` (brought back), `adopt` (its routes are changed to match the storage), `keep` (unchanged), `dropped`
    /// (stays dropped) or `blocked` (needs your decision).
    action: String,
    /// Details of the action. For `blocked`, includes the cure.
    note: String,
}

impl Row for PlannedKeyspace {
    const COLUMNS: &'static [Column<PlannedKeyspace>] = &[
        Column { title: "KEYSPACE", visibility: Visibility::Always, cell: |row, _| cell(&row.name) },
        Column { title: "ID", visibility: Visibility::Always, cell: |row, _| row.id.to_string() },
        Column { title: "KIND", visibility: Visibility::Always, cell: |row, _| row.kind.to_owned() },
        Column { title: "REGIONS", visibility: Visibility::Always, cell: |row, _| row.regions.to_string() },
        Column { title: "ACTION", visibility: Visibility::Always, cell: |row, _| cell(&row.action) },
        Column { title: "NOTE", visibility: Visibility::Always, cell: |row, _| cell(&row.note) },
    ];
}

impl RecoveryPlan {
    fn new(response: RecoverResponse, dry_run: bool) -> RecoveryPlan {
        let keyspace = |RecoveredKeyspace { id, name, hashed, regions, action, note }| PlannedKeyspace {
            id,
            name,
            kind: if hashed { "hash" } else { "range" },
            regions,
            action,
            note,
        };
        let storages = response.storages.into_iter();
        RecoveryPlan {
            dry_run,
            installation: (response.installation != 0).then(|| format!("{:016x}", response.installation)),
            storages: storages
                .map(|it| PlannedStorage { id: it.id, location: it.location, replaces: it.replaces })
                .collect(),
            keyspaces: response.keyspaces.into_iter().map(keyspace).collect(),
            other_regions: response.other_regions,
            warnings: response.warnings,
        }
    }

    fn with_action(&self, action: &str) -> impl Iterator<Item = &PlannedKeyspace> {
        self.keyspaces.iter().filter(move |keyspace| keyspace.action == action)
    }

    fn adopts(&self) -> bool {
        self.storages.iter().any(|storage| !storage.replaces.is_empty())
    }

    fn has_work(&self) -> bool {
        let rejoins = self.installation.is_some() && self.with_action("blocked").next().is_none();
        rejoins || self.adopts() || self.other_regions > 0 || self.with_action("recover").next().is_some()
    }

    fn render(&self) -> Result<String, Failure> {
        let mut lines = Vec::new();
        lines.extend(
            self.installation.iter().map(|id| format!("The empty store returns to installation {id}.")),
        );
        for storage in &self.storages {
            let name = format!("Storage {} {}", storage.id, storage.location);
            lines.push(cell(name.trim_end()));
            lines.extend(storage.replaces.iter().map(|other| {
                match *other == storage.id {
                    true => {
                        "  is older than the metadata, and is adopted as it is. Newer writes are given up."
                            .to_owned()
                    }
                    false => {
                        format!("  replaces storage {}. Writes that it lacks are given up.", cell(other))
                    }
                }
            }));
        }
        if self.other_regions > 0 {
            lines.push(format!(
                "Brought back outside keyspaces: {}",
                format_count(self.other_regions, "region")
            ));
        }
        let table = if self.keyspaces.is_empty() {
            String::new()
        } else {
            render_list(&self.keyspaces, Format::Table)?
        };
        Ok(format!("{}\n{table}", lines.join("\n")))
    }

    /// Prints the plan as the command's data.
    fn print(&self, format: Format) -> Result<(), Failure> {
        print_warnings(&self.warnings);
        match format {
            Format::Json | Format::Jsonl => print(&render_json(self, format)?),
            _ => print(&self.render()?),
        }
    }

    /// Fails if a keyspace needs the operator's decision.
    fn check_blocked(&self) -> Result<(), Failure> {
        let Some(first) = self.with_action("blocked").next() else { return Ok(()) };
        let what = format!(
            "{} cannot be brought back yet",
            format_count(self.with_action("blocked").count(), "keyspace")
        );
        Err(Failure::new(Exit::Refused, what).with_advice(format!(
            "Keyspace {}: {}.",
            first.id,
            cell(&first.note)
        )))
    }
}

/// Shows the plan, and carries it out once it is confirmed.
pub async fn run(session: &Session, args: RecoverArgs, global: &GlobalArgs) -> Result<(), Failure> {
    let names: BTreeMap<u64, String> = args.names.iter().cloned().collect();
    if let Some((id, _)) = args.names.iter().find(|(id, name)| names.get(id) != Some(name)) {
        return Err(Failure::new(Exit::Usage, format!("--name gives keyspace {id} two names")));
    }
    let request = RecoverRequest {
        reason: args.why.reason,
        dry_run: args.plan_only || !args.yes,
        names: names.into_iter().collect(),
        allow_gaps: args.allow_gaps,
        progress_only: false,
        least_wait_ms: millis(args.wait),
    };
    let call = async |request: RecoverRequest| {
        let (dry_run, operations) = (request.dry_run, session.operations_for_listing());
        let response = session.run_change(operations.recover(request), REPEAT_ADVICE).await?;
        Ok::<_, Failure>(RecoveryPlan::new(response, dry_run))
    };
    print_stderr("listing the storage");
    let mut plan = call(request.clone()).await?;
    if plan.dry_run && !args.plan_only && plan.has_work() {
        let question = match plan.adopts() {
            true => "Carry out this plan? Writes that the storage lacks are given up.",
            false => "Carry out this plan?",
        };
        if !can_prompt() {
            plan.print(session.format)?;
            return Err(needs_yes_flag(question));
        }
        plan.render()?.lines().for_each(print_stderr);
        print_warnings(&plan.warnings);
        prompt(question)?;
        plan = call(RecoverRequest { dry_run: false, ..request }).await?;
    }
    plan.print(session.format)?;
    if args.plan_only {
        print_stderr("nothing was changed");
        return plan.check_blocked();
    }
    if plan.has_work() || plan.installation.is_none() {
        // The first client stays with the installation that the plan has replaced.
        wait_for_leader(Session::start(global)?.with_long_timeout()).await?;
    }
    match (plan.has_work(), &plan.installation) {
        (false, _) if plan.check_blocked().is_err() => {}
        (false, _) if !plan.warnings.is_empty() => {
            print_stderr("there is nothing to recover from these storages")
        }
        (false, _) => print_stderr("the metadata matches the storage; there is nothing to recover"),
        (true, None) => print_stderr("recovered: the metadata matches the storage"),
        (true, Some(_)) => print_stderr(
            "recovered: the metadata matches the storage. The storage has no settings, so set cordons and \
             the settings of keyspaces again",
        ),
    }
    plan.check_blocked()
}

/// Waits until the leader has carried out the stored plan. Fails if regions that it has adopted stay closed.
async fn wait_for_leader(session: Session) -> Result<(), Failure> {
    let poll = async || {
        let request = RecoverRequest { progress_only: true, ..RecoverRequest::default() };
        let RecoverResponse { pending, warnings, .. } =
            session.operations_for_poll().recover(request).await?;
        Ok(if pending.is_empty() { PollResult::Ready(warnings) } else { PollResult::Pending(pending) })
    };
    let advice = "The leader continues with the plan. `metactl status` shows what it waits for.";
    match session.wait(poll).await? {
        WaitOutcome::Done(warnings) => match warnings.first() {
            None => Ok(()),
            Some(closed) => {
                Err(Failure::new(Exit::Unhealthy, format!("the recovery is incomplete: {}", cell(closed)))
                    .with_advice("`metactl status` shows what to do."))
            }
        },
        WaitOutcome::TimedOut(so_far) => {
            let what = format!("the recovery has not finished after {}: {so_far}", session.limit());
            Err(Failure::new(Exit::TimedOut, what).with_advice(advice))
        }
        WaitOutcome::Interrupted(so_far) => {
            Err(Failure::new(Exit::Failed, format!("interrupted: {so_far}")).with_advice(advice))
        }
    }
}
