//! A replica for `make bench` which is shown more routes than its etcd has: `metasrv serve` in everything else.

use std::process::ExitCode;
use std::sync::Arc;

use clap::Parser;
use metasrv_base::config::setting::Flags;
use metasrv_bench::in_memory::InMemory;
use metasrv_server::server::ProcessContext;
use metasrv_store::schema::keys::Keys;
use tokio::sync::watch;

// As metasrv has it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
struct Options {
    #[command(flatten)]
    settings: Flags,
    /// So many nodes have routes.
    #[arg(long)]
    nodes: u64,
    /// So many each.
    #[arg(long)]
    regions_per_node: u64,
}

fn main() -> ExitCode {
    let options = Options::parse();
    let config = match metasrv_base::config::load(&options.settings, []).config {
        Ok(config) => config,
        Err(problems) => {
            eprintln!("error: {problems}");
            return ExitCode::FAILURE;
        }
    };
    let lens = Arc::new(InMemory {
        keys: Keys::new(&config.prefix),
        nodes: options.nodes,
        regions: options.regions_per_node,
    });
    // It ends by a signal, as it has nothing to hand over.
    let (_running, shutdown) = watch::channel(false);
    let result = metasrv::command::run_on_threads(async {
        let _logging = metasrv_base::logging::start(&config)?;
        let served = metasrv_server::server::serve_with_wrapper(
            lens,
            config,
            None,
            ProcessContext::default(),
            shutdown,
        );
        served.await.map_err(|error| error.to_string())
    });
    match result.and_then(|served| served) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
