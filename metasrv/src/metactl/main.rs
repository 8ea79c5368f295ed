//! The binary `metactl`: what an operator asks of metasrv, and changes.
//!
//! A command is one straight line: the command line is parsed, a [`Session`] is made of its global flags, the command
//! asks the replicas through `metasrv_client`, its data goes to stdout, and everything else goes to stderr. The exit
//! code says how it went, so that a script need not read.
//!
//! | file | what |
//! | --- | --- |
//! | `cli/` | every command and flag |
//! | `confirm.rs` | the question before something is destroyed |
//! | `session.rs` | one run: the client, the deadlines, waiting, Ctrl-C |
//! | `watch.rs` | `--watch` |
//! | `survey.rs` | every replica asked at once: what `status`, `member list` and `leader show` are made of |
//! | `follower.rs` | lists, where no leader answers: what followers have seen |
//! | `diagnosis.rs` | the first cause of a command that failed |
//! | `dry_run.rs`, `logs.rs`, `completions.rs` | `--dry-run`; `logs`; `completions` |
//! | `console.rs` | `console` |
//! | `doctor/` | `doctor`: what is wrong, and what to do about it |
//! | `top/` | `top` |
//! | `bundle.rs`, `log_level.rs` | `debug bundle`, `log-level` |
//! | `status.rs`, `wait.rs` | `status`; `wait` until all is well |
//! | `member.rs`, `leader.rs` | `member list`; `leader show`, `leader transfer` |
//! | `node/` | `node …`, `plan drain` |
//! | `region/` | `region …` |
//! | `keyspace.rs` | `keyspace …` |
//! | `route.rs` | `route …` |
//! | `procedure.rs` | `procedure …`, and waiting for the end of one |
//! | `moves.rs` | `rebalance` |
//! | `failover.rs` | `failover …`, `maintenance` |
//! | `events.rs`, `history.rs` | `events`; `history region` |
//! | `why.rs` | `why region` |
//! | `cert.rs` | `cert dev` |
//! | `fsck.rs` | `fsck` |
//! | `snapshot/` | `snapshot …` |
//! | `store.rs` | the store itself, for what needs no replica |
//! | `output.rs` | rows as a table, as JSON, as JSON lines |
//! | `fencing.rs` | whether writes go on without metasrv |
//! | `exposition.rs` | single values of a page of metrics |
//! | `exit.rs` | exit codes, and which error has which |
//!
//! What the web console shows too is in [`metasrv::report`]. The names in its output are a contract; docs/metactl.md lists them.

mod bundle;
mod cert;
mod cli;
mod completions;
mod confirm;
mod console;
mod diagnosis;
mod doctor;
mod dry_run;
mod events;
mod exit;
mod exposition;
mod failover;
mod fencing;
mod follower;
mod fsck;
mod history;
mod keyspace;
mod leader;
mod log_level;
mod logs;
mod member;
mod moves;
mod node;
mod output;
mod procedure;
mod region;
mod route;
mod session;
mod snapshot;
mod status;
mod store;
mod survey;
mod top;
mod wait;
mod watch;
mod why;

use std::process::ExitCode;

use cli::{
    CertCommand, Command, DebugCommand, Global, HistoryCommand, LeaderCommand, MemberCommand, NodeCommand,
    Parsed, PlanCommand, ProcedureCommand, RegionCommand, RouteCommand, WhyCommand,
};
use exit::{Exit, Failure};
use metasrv::report::{terminal, text, verdict};
use session::Session;

fn main() -> ExitCode {
    terminal::detect();
    let cli = match cli::parse(std::env::args_os().collect()) {
        Ok(cli) => cli,
        Err(error) => {
            // There is nobody left to tell if the terminal is gone.
            let _ = error.print();
            return if error.use_stderr() { Exit::Usage.into() } else { ExitCode::SUCCESS };
        }
    };
    // One thread is enough to wait for a handful of answers.
    let result = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime.block_on(run(cli)),
        Err(error) => Err(Failure::new(Exit::Failed, format!("no runtime to run on: {error}"))),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            output::say(&failure.to_string());
            failure.exit.into()
        }
    }
}

async fn run(Parsed { mut cli, dry_run, looks_anywhere }: Parsed) -> Result<(), Failure> {
    if let Command::Completions { shell } = cli.command {
        return output::print(&completions::script(shell));
    }
    if let Command::Cert { command: CertCommand::Dev(dev) } = &cli.command {
        return cert::dev(dev);
    }
    cli::settle(&mut cli.global)?;
    if looks_anywhere && terminal::is_there() {
        use_playground(&mut cli.global).await;
    }
    if !dry_run {
        confirm::ask(&cli.command)?;
    }
    let names_causes = matches!(
        cli.command,
        Command::Status(_) | Command::Doctor | Command::Wait { condition: cli::Condition::Healthy }
    );
    let done = match cli.command {
        command if dry_run => dry_run::run(command, &cli.global).await,
        Command::Snapshot { command } => return snapshot::run(command, &cli.global).await,
        Command::Fsck(store) if store.are_given() => {
            return fsck::check_stored(&store, cli.global.output).await;
        }
        command => ask(command, &cli.global).await,
    };
    match done {
        Err(failure) if !names_causes || failure.exit == Exit::NobodyReachable => {
            Err(diagnosis::explained(failure, &Session::start(&cli.global)?, &cli.global.tls).await)
        }
        done => done,
    }
}

/// Where nobody listens at the usual address, a person is shown the playground. A script never is: no monitor may take it for production.
async fn use_playground(global: &mut Global) {
    let usual = global.metasrv.join(",");
    if global.tls.tls_ca.is_some() || tokio::net::TcpStream::connect(&usual).await.is_ok() {
        return;
    }
    let Some((replicas, certificates)) = metasrv::playground::newest().await else { return };
    output::say(&format!(
        "note: nobody listens at {usual}; this is the playground, --metasrv {}",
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

/// What replicas answer.
async fn ask(command: Command, global: &Global) -> Result<(), Failure> {
    let session = Session::start(global)?;
    if !matches!(command, Command::Wait { .. }) {
        session.await_a_replica().await;
    }
    match command {
        Command::Status(watch) => watch::show(&session, watch, status::look).await,
        Command::Top(top) => top::top(&session, top).await,
        Command::Console => console::serve(&session).await,
        Command::Doctor => doctor::look(&session).await,
        Command::Debug { command: DebugCommand::Bundle { directory, period } } => {
            bundle::collect(&session, directory, period).await
        }
        Command::Logs(wanted) => logs::run(&session, wanted).await,
        Command::LogLevel(wanted) => log_level::run(&session, wanted).await,
        Command::Member { command: MemberCommand::List(watch) } => {
            watch::show(&session, watch, member::list).await
        }
        Command::Leader { command: LeaderCommand::Show } => leader::show(&session).await,
        Command::Leader { command: LeaderCommand::Transfer { to, why } } => {
            leader::transfer(&session, &to, &why.reason).await
        }
        Command::Node { command } => on_node(session, command).await,
        Command::Region { command } => on_region(&session, command).await,
        Command::Route { command: RouteCommand::List { region } } => route::list(&session, region).await,
        Command::Route { command: RouteCommand::Watch { region } } => route::watch(&session, region).await,
        Command::Keyspace { command } => keyspace::run(&session, command).await,
        Command::Fencing { command } => fencing::run(&session, command).await,
        Command::Failover { command } => failover::run(&session, command).await,
        Command::Maintenance { switch, why } => failover::maintenance(&session, switch, why).await,
        Command::Rebalance(rebalance) => moves::rebalance(&session, rebalance).await,
        Command::Procedure { command } => on_procedure(&session, command).await,
        Command::Events(wanted) => events::events(&session, wanted).await,
        Command::History { command: HistoryCommand::Region { region, at } } => {
            history::region(&session, region, at).await
        }
        Command::Why { command: WhyCommand::Region { region } } => why::region(&session, region).await,
        Command::Plan { command: PlanCommand::Drain { which } } => node::drain::plan(&session, which).await,
        Command::Fsck(_) => fsck::check(&session).await,
        Command::Wait { condition } => wait::until(&session, condition).await,
        // These ask nobody.
        Command::Completions { shell } => output::print(&completions::script(shell)),
        Command::Cert { command: CertCommand::Dev(dev) } => cert::dev(&dev),
        Command::Snapshot { command } => snapshot::run(command, global).await,
    }
}

async fn on_node(session: Session, command: NodeCommand) -> Result<(), Failure> {
    match command {
        NodeCommand::List(watch) => watch::show(&session, watch, node::list).await,
        NodeCommand::Show { which, watch } => {
            watch::show(&session, watch, async |session| node::show(session, which).await).await
        }
        NodeCommand::Cordon { which, why } => node::order::cordon(&session, which, true, why).await,
        NodeCommand::Uncordon { which, why } => node::order::cordon(&session, which, false, why).await,
        NodeCommand::Drain(drain) => node::drain::drain(session, drain).await,
        NodeCommand::Decommission(decommission) => node::order::decommission(&session, decommission).await,
        NodeCommand::Restarting(restarting) => node::order::restarting(&session, restarting).await,
    }
}

async fn on_region(session: &Session, command: RegionCommand) -> Result<(), Failure> {
    match command {
        RegionCommand::Create(create) => region::create(session, create).await,
        RegionCommand::List { filter, watch } => {
            watch::show(session, watch, async |session| region::list(session, &filter).await).await
        }
        RegionCommand::Show { region, watch } => {
            watch::show(session, watch, async |session| region::show::show(session, region).await).await
        }
        RegionCommand::Migrate(migrate) => region::change::migrate(session, migrate).await,
        RegionCommand::Drop(drop) => region::change::drop(session, drop).await,
        RegionCommand::AcceptLoss(accept) => region::loss::accept(session, accept).await,
    }
}

async fn on_procedure(session: &Session, command: ProcedureCommand) -> Result<(), Failure> {
    match command {
        ProcedureCommand::List(watch) => watch::show(session, watch, procedure::list).await,
        ProcedureCommand::Show { id, watch } => {
            watch::show(session, watch, async |session| procedure::show(session, id).await).await
        }
        ProcedureCommand::Cancel { id, why } => procedure::cancel(session, id, why).await,
    }
}
