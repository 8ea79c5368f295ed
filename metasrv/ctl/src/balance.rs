//! `metactl balance`: shows or sets the mode of automatic balancing.

use metasrv_proto::admin::SetBalanceRequest;
use metasrv_report::balance::{BalancePlan, BalanceSetting};

use crate::cli::{BalanceCommand, Format};
use crate::exit::Failure;
use crate::names;
use crate::output::{print, print_stderr, print_warnings, render_value};
use crate::session::Session;

/// Runs a `balance` subcommand. Without one, shows the plan for cluster 0.
pub async fn run(session: &Session, command: Option<BalanceCommand>) -> Result<(), Failure> {
    let (mode, why) = match command.unwrap_or(BalanceCommand::Show { cluster: 0 }) {
        BalanceCommand::Show { cluster } => return show(session, cluster).await,
        BalanceCommand::On(why) => ("on", why),
        BalanceCommand::Advise(why) => ("advise", why),
        BalanceCommand::Off(why) => ("off", why),
        BalanceCommand::Reset(why) => ("reset", why),
    };
    let request = SetBalanceRequest { mode: mode.to_owned(), reason: why.reason };
    let operations = session.operations();
    let change = operations.set_balance(request);
    let response =
        session.run_change(change, "`metactl balance show` shows whether the mode was set.").await?;
    print(&render_value(&BalanceSetting::from(&response), |setting, _| setting.render(), session.format)?)?;
    if matches!(session.format, Format::Table | Format::Wide) {
        print_stderr("`metactl balance show` lists the next moves");
    }
    Ok(())
}

async fn show(session: &Session, cluster: u64) -> Result<(), Failure> {
    let plan = BalancePlan::from(session.operations().balance(cluster).await?);
    print_warnings(names::unknown_cluster(session, cluster).await.as_slice());
    print(&render_value(&plan, |plan, now| plan.render(session.format, now), session.format)?)
}
