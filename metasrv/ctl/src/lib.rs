//! The commands of `metactl`, the operator's tool for inspecting and changing a metasrv cluster.
//!
//! Each run parses the command line, builds a [`Session`] from the global flags, and calls the replicas
//! through `metasrv_client`. Data goes to stdout, and everything else to stderr. The exit code reports the
//! outcome, so scripts need not parse messages.
//!
//! Output that the web console also shows is built in [`metasrv_report`]. JSON field names are a stable
//! interface, documented in docs/reference/metactl-json.md.
//!
//! This crate is internal to metasrv. To manage a cluster from Rust, use `metasrv-client`.

mod balance;
mod bundle;
mod cert;
mod cli;
mod completions;
mod confirm;
mod console;
mod diagnosis;
mod doctor;
mod dry_run;
mod etcd;
mod events;
mod exit;
mod exposition;
mod failover;
mod fencing;
mod followers;
mod fsck;
mod history;
mod keyspace;
mod leader;
mod log_level;
mod logs;
mod member;
mod moves;
mod names;
mod node;
mod output;
mod procedure;
mod recover;
mod region;
mod route;
mod session;
mod setup;
mod snapshot;
mod standby_fallback;
mod status;
mod store;
mod survey;
mod top;
mod wait;
mod watch;
mod why;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use metasrv_report::terminal;

use cli::{
    Command, DebugCommand, GlobalArgs, HistoryCommand, LeaderCommand, MemberCommand, NodeCommand, ParsedCli,
    PlanCommand, ProcedureCommand, RegionCommand, RouteCommand, WhyCommand,
};
use exit::{Exit, Failure};
use session::Session;

/// Runs `metactl` with the arguments of this process, and returns its exit code.
pub fn main() -> ExitCode {
    terminal::detect();
    let cli = match cli::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // A failure to print cannot be reported anywhere.
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage.into() } else { ExitCode::SUCCESS };
        }
    };
    match block_on(run(cli)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            failure.exit.into()
        }
    }
}

/// Runs a command on a single-threaded runtime, which is enough for a few concurrent calls.
fn block_on(command: impl Future<Output = Result<(), Failure>>) -> Result<(), Failure> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| Failure::new(Exit::Failed, format!("cannot start the async runtime: {error}")))?;
    let result = runtime.block_on(command);
    // Dropping the runtime would wait for name lookups, and that of a dead machine can hang.
    runtime.shutdown_background();
    result
}

async fn run(ParsedCli { mut cli, dry_run, may_use_playground, sidecar }: ParsedCli) -> Result<(), Failure> {
    if let Command::Completions { shell } = cli.command {
        return output::print(&completions::script(shell));
    }
    if let Command::Cert { command } = &cli.command {
        return cert::run(command);
    }
    cli::normalize_globals(&mut cli.global)?;
    if may_use_playground {
        use_playground(&mut cli.global).await;
    }
    if let Some(sidecar) = sidecar {
        let has_history = matches!(cli.command, Command::Events(_));
        let id = names::find_sidecar(&Session::start(&cli.global)?, &sidecar.name, has_history).await?;
        let parsed = cli::parse(sidecar.with_id(id));
        cli.command = parsed.map_err(|error| Failure::new(Exit::Usage, error.to_string()))?.cli.command;
    }
    if !dry_run {
        confirm::confirm_command(&cli.command)?;
    }
    let names_causes = matches!(
        cli.command,
        Command::Status { .. }
            | Command::Doctor
            | Command::Wait { condition: cli::WaitCondition::Healthy, .. }
    );
    let done = match cli.command {
        command if dry_run => dry_run::run(command, &cli.global).await,
        Command::Snapshot { command } => return snapshot::run(command, &cli.global).await,
        Command::Etcd { command } => return etcd::run(command, cli.global.output).await,
        Command::Init(args) => return setup::init(&args, cli.global.pin()?),
        Command::Host { command } => return setup::change_hosts(&command),
        Command::Install(args) => return setup::install(&args, cli.global.timeout).await,
        Command::Fsck(store) if store.are_given() => {
            return fsck::check_stored(&store, cli.global.output).await;
        }
        command => run_with_session(command, &cli.global).await,
    };
    match done {
        Err(failure) if !names_causes || failure.exit == Exit::Unreachable => {
            Err(diagnosis::add_root_cause(failure, &Session::start(&cli.global)?, &cli.global.tls).await)
        }
        done => done,
    }
}

/// Switches to a running playground if nothing listens at the default address, and reports that on stderr.
/// Switches only if stderr is a terminal: a script must never mistake the playground for production.
async fn use_playground(global: &mut GlobalArgs) {
    let default = global.metasrv.join(",");
    if global.tls.tls_ca.is_some() || tokio::net::TcpStream::connect(&default).await.is_ok() {
        return;
    }
    let Some((replicas, certificates)) = metasrv_playground::find_newest().await else { return };
    if !std::io::stderr().is_terminal() {
        output::print_stderr(
            "note: a playground is running. To use it, run: eval \"$(metasrv playground env)\"",
        );
        return;
    }
    output::print_stderr(&format!(
        "note: no replica listens at {default}; using the playground at {}",
        replicas.join(",")
    ));
    let file = |name| certificates.as_ref().map(|directory| directory.join(name));
    global.tls = cli::TlsFlags {
        tls_ca: file("ca.pem"),
        tls_certificate: file("admin.pem"),
        tls_key: file("admin.key"),
    };
    global.metasrv = replicas;
}

/// Starts a session and runs a command against the replicas.
async fn run_with_session(command: Command, global: &GlobalArgs) -> Result<(), Failure> {
    let session = Session::start(global)?;
    session.resolve_replicas().await;
    if !matches!(command, Command::Wait { .. }) {
        session.wait_for_replica().await;
    }
    match command {
        Command::Status { keyspace, watch } => {
            watch::show(&session, watch, async |it| status::render_status(it, keyspace.as_deref()).await)
                .await
        }
        Command::Top(top) => top::top(&session, top).await,
        Command::Console => console::serve(&session).await,
        Command::Doctor => doctor::run(&session).await,
        Command::Debug { command: DebugCommand::Bundle { directory, period } } => {
            bundle::collect(&session, directory, period).await
        }
        Command::Logs(args) => logs::run(&session, args).await,
        Command::LogLevel(args) => log_level::run(&session, args).await,
        Command::Member { command: MemberCommand::List(watch) } => {
            watch::show(&session, watch, member::list).await
        }
        Command::Leader { command: LeaderCommand::Show } => leader::show(&session).await,
        Command::Leader { command: LeaderCommand::Transfer { to, why } } => {
            leader::transfer(&session, &to, &why.reason).await
        }
        Command::Node { command } => run_node_command(session, command).await,
        Command::Region { command } => run_region_command(&session, command).await,
        Command::Route { command: RouteCommand::List { region } } => route::list(&session, region).await,
        Command::Route { command: RouteCommand::Watch { region } } => route::watch(&session, region).await,
        Command::Keyspace { command } => keyspace::run(&session, command).await,
        Command::Fencing { command } => fencing::run(&session, command).await,
        Command::Failover { command } => failover::run(&session, command).await,
        Command::Maintenance { switch, why } => failover::maintenance(&session, switch, why).await,
        Command::Balance { command } => balance::run(&session, command).await,
        Command::Rebalance(rebalance) => moves::rebalance(session, rebalance).await,
        Command::Procedure { command } => run_procedure_command(&session, command).await,
        Command::Events(args) => events::events(&session, args).await,
        Command::History { command: HistoryCommand::Region { region, at } } => {
            history::region(&session, region, at).await
        }
        Command::Why { command: WhyCommand::Region { region } } => why::region(&session, region).await,
        Command::Plan { command: PlanCommand::Drain { which } } => node::drain::plan(&session, which).await,
        Command::Recover(args) => recover::run(&session, args, global).await,
        Command::Fsck(_) => fsck::check(&session).await,
        Command::Wait { condition, keyspace } => {
            wait::wait_for_condition(&session, condition, keyspace.as_deref()).await
        }
        // These commands do not use the session.
        Command::Completions { shell } => output::print(&completions::script(shell)),
        Command::Cert { command } => cert::run(&command),
        Command::Init(args) => setup::init(&args, global.pin()?),
        Command::Host { command } => setup::change_hosts(&command),
        Command::Install(args) => setup::install(&args, global.timeout).await,
        Command::Snapshot { command } => snapshot::run(command, global).await,
        Command::Etcd { command } => etcd::run(command, global.output).await,
    }
}

async fn run_node_command(session: Session, command: NodeCommand) -> Result<(), Failure> {
    match command {
        NodeCommand::List(watch) => watch::show(&session, watch, node::list).await,
        NodeCommand::Show { which, watch } => {
            watch::show(&session, watch, async |session| node::show(session, which).await).await
        }
        NodeCommand::Cordon { which, why } => node::lifecycle::cordon(&session, which, true, why).await,
        NodeCommand::Uncordon { which, why } => node::lifecycle::cordon(&session, which, false, why).await,
        NodeCommand::Drain(drain) => node::drain::drain(session, drain).await,
        NodeCommand::Decommission(decommission) => {
            node::lifecycle::decommission(&session, decommission).await
        }
        NodeCommand::Restarting(restarting) => node::lifecycle::announce_restart(&session, restarting).await,
    }
}

async fn run_region_command(session: &Session, command: RegionCommand) -> Result<(), Failure> {
    match command {
        RegionCommand::Create(create) => region::create(session, create).await,
        RegionCommand::List { filter, watch } => {
            watch::show(session, watch, async |session| region::list(session, &filter).await).await
        }
        RegionCommand::Show { region, watch } => {
            watch::show(session, watch, async |session| region::show::show(session, region).await).await
        }
        RegionCommand::Migrate(migrate) => region::change::migrate(session, migrate).await,
        RegionCommand::Set(set) => followers::set(session, set).await,
        RegionCommand::Unpin(unpin) => region::pin::unpin(session, unpin).await,
        RegionCommand::Retry(retry) => region::retry::run(session, retry).await,
        RegionCommand::Drop(drop) => region::change::drop(session, drop).await,
        RegionCommand::AcceptLoss(accept) => region::loss::accept(session, accept).await,
    }
}

async fn run_procedure_command(session: &Session, command: ProcedureCommand) -> Result<(), Failure> {
    match command {
        ProcedureCommand::List(watch) => watch::show(session, watch, procedure::list).await,
        ProcedureCommand::Show { id, watch } => {
            watch::show(session, watch, async |session| procedure::show(session, id).await).await
        }
        ProcedureCommand::Cancel { id, why } => procedure::cancel(session, id, why).await,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    /// A name lookup runs as a blocking task. The command must return while such a task still runs.
    #[test]
    fn a_command_returns_without_waiting_for_a_name_lookup() {
        let (started, has_started) = mpsc::sync_channel(1);
        let (release, released) = mpsc::sync_channel(1);
        let result = super::block_on(async {
            tokio::task::spawn_blocking(move || {
                started.send(()).unwrap();
                released.recv_timeout(Duration::from_secs(20))
            });
            has_started.recv().unwrap();
            Ok(())
        });
        assert!(result.is_ok());
        assert!(release.send(()).is_ok(), "the command waited until the lookup had ended");
    }
}
