//! One project of docker-compose: a copy of deploy/compose, so that its configuration can be changed, on ports that are
//! free, under a name of its own.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{FlockOperation, flock};
use tempfile::TempDir;
use tokio::process::Command;

use super::engine::{docker, labelled, output};
use super::manual::{self, CONTAINERS, KEY_VALUE_STORE};
use metasrv_tests::ports::free_port;
use metasrv_tests::wait::reach;

/// The files of deploy/ that Compose reads.
const FILES: [&str; 5] = [
    "compose/compose.yaml",
    "compose/compose.tls.yaml",
    "compose/compose.s3.yaml",
    "compose/.env",
    "metasrv.toml",
];

/// What is made bears this name. One run at a time: see [`lock`].
const NAME: &str = "metasrv-compose-test";

/// The slowest command starts nine containers, in three waves that wait for one another's health.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);

/// How many there are of each: etcd, metasrv, datanode.
pub const MEMBERS: u16 = 3;

/// The id of the first datanode that starts only when it is named.
pub const ADDED_DATANODE: u16 = MEMBERS + 1;

/// The replicas' command in compose.yaml.
const SERVE: &str = r#"["serve"]"#;

/// The same with a short round of the planner. The balance delay follows it, at two rounds.
const SERVE_WITH_SHORT_ROUNDS: &str = r#"["serve", "--sharding-round", "1s"]"#;

/// See the module.
pub struct Project {
    tool: Vec<String>,
    directory: TempDir,
    working_directory: PathBuf,
    /// Options that precede each command.
    options: String,
    environment: Vec<(String, String)>,
    /// gRPC ports of the replicas on 127.0.0.1, in their order.
    pub replica_ports: Vec<u16>,
    /// The same of the datanodes, including [`ADDED_DATANODE`].
    pub datanode_ports: Vec<u16>,
}

impl Project {
    /// Prepares it; nothing runs yet. What an earlier run left under the same name is removed, so the lock has to be held.
    ///
    /// # Errors
    /// There is no tool, or no engine.
    pub async fn prepare(tool: Option<&str>) -> Result<Project, String> {
        let tool = match tool {
            Some(tool) => tool,
            None => a_tool().await?,
        };
        let directory = copy_of_deploy().map_err(|error| format!("deploy/ cannot be copied: {error}"))?;
        let mut environment = vec![
            ("METASRV_IMAGE".to_owned(), "metasrv:offline".to_owned()),
            ("ETCD_IMAGE".to_owned(), "metasrv-etcd:offline".to_owned()),
            ("S3_IMAGE".to_owned(), "metasrv-s3:offline".to_owned()),
        ];
        let mut ports = |variable: &str, count: u16| -> Vec<u16> {
            let named = (1..=count).map(|number| (format!("{variable}_{number}"), free_port()));
            let named: Vec<_> = named.collect();
            environment.extend(named.iter().map(|(name, port)| (name.clone(), port.to_string())));
            named.into_iter().map(|(_, port)| port).collect()
        };
        let replica_ports = ports("METASRV_PORT", MEMBERS);
        ports("METASRV_HTTP_PORT", MEMBERS);
        let datanode_ports = ports("DATANODE_PORT", ADDED_DATANODE);
        let tool = tool.split_whitespace().map(str::to_owned).collect();
        let (working_directory, options) = (directory.path().to_owned(), String::new());
        let project = Project {
            tool,
            directory,
            working_directory,
            options,
            environment,
            replica_ports,
            datanode_ports,
        };
        println!("{} {}", project.tool.join(" "), project.compose("version").await?);
        remove_everything().await?;
        Ok(project)
    }

    /// Adds the manual's options for TLS to each command.
    ///
    /// # Errors
    /// The manual does not have them.
    pub fn with_certificates(self) -> Result<Project, String> {
        let words = manual::words(CONTAINERS, "| Use TLS")?;
        let options = words.strip_suffix(" up -d").ok_or(format!("{words:?} does not end with `up -d`"))?;
        Ok(Project { options: options.to_owned(), ..self })
    }

    /// Shortens the planner's round and the balance delay. Call it before [`Project::up`].
    ///
    /// # Errors
    /// The copy of compose.yaml cannot be changed.
    pub fn with_fast_balancing(self) -> Result<Project, String> {
        let path = self.directory.path().join("deploy/compose/compose.yaml");
        let text = std::fs::read_to_string(&path).map(|text| text.replace(SERVE, SERVE_WITH_SHORT_ROUNDS));
        let changed = text.and_then(|text| std::fs::write(&path, text));
        changed.map(|()| self).map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Runs the page's block of commands up to its `up`, and waits until every container is healthy. Returns the remaining commands.
    ///
    /// # Errors
    /// A command fails or is unknown to this test, or a container does not get healthy.
    pub async fn up(&mut self, page: &str) -> Result<Vec<String>, String> {
        let block = manual::block(page)?;
        let mut commands = Vec::new();
        for line in block.lines() {
            match line.split_once(' ') {
                Some(("cd", path)) if commands.is_empty() => self.working_directory.push(path),
                Some(("export", variables)) if commands.is_empty() => {
                    let variables = variables.split(' ').filter_map(|it| it.split_once('='));
                    self.environment
                        .extend(variables.map(|(name, value)| (name.to_owned(), value.to_owned())));
                }
                _ => match line.strip_prefix("docker compose ") {
                    Some(words) => commands.push(words.to_owned()),
                    None => return Err(format!("{page}: the test cannot run {line:?}")),
                },
            }
        }
        self.compose(&commands.remove(0)).await?;
        // On a bucket, the replicas' own checks cover the single etcd.
        for kind in ["etcd", "metasrv", "datanode"].into_iter().skip(usize::from(page == KEY_VALUE_STORE)) {
            for number in 1..=MEMBERS {
                self.healthy(&format!("{kind}-{number}")).await?;
            }
        }
        Ok(commands)
    }

    /// Runs the tool with these words, in the directory and with the variables of the page. The project's name is always the test's.
    ///
    /// # Errors
    /// The Compose command fails, or exceeds its time limit.
    pub async fn compose(&self, words: &str) -> Result<String, String> {
        let [program, first @ ..] = self.tool.as_slice() else { return Err("no tool is named".to_owned()) };
        if words.split(' ').any(|word| word == "-p" || word.starts_with("--project-name")) {
            return Err(format!("{words:?} would change a project that the test does not own"));
        }
        // There is no terminal.
        let words = words.strip_prefix("exec ").map_or(words.to_owned(), |rest| format!("exec -T {rest}"));
        let mut command = Command::new(program);
        command.args(first).args(self.options.split_whitespace()).args(words.split_whitespace());
        command.current_dir(&self.working_directory).env_remove("COMPOSE_FILE");
        command.envs(self.environment.iter().cloned()).env("COMPOSE_PROJECT_NAME", NAME);
        output(command, COMMAND_TIMEOUT).await
    }

    /// The id of a service's container.
    ///
    /// # Errors
    /// There is none, or several.
    pub async fn container(&self, service: &str) -> Result<String, String> {
        let filter = format!("label=com.docker.compose.service={service}");
        let found = labelled(&["container", "ls", "--all", "--filter", &filter], NAME).await?;
        match found.as_slice() {
            [id] => Ok(id.clone()),
            _ => Err(format!("{service} has {} containers", found.len())),
        }
    }

    /// Waits until a service's container is healthy.
    ///
    /// # Errors
    /// It is not in time; with the end of its log.
    pub async fn healthy(&self, service: &str) -> Result<(), String> {
        let what = format!("{service} is healthy");
        let waited = reach(&what, async || {
            let id = self.container(service).await?;
            let format = "{{.State.Status}} {{.State.Health.Status}}";
            match docker(["container", "inspect", "--format", format, &id]).await?.as_str() {
                "running healthy" => Ok(()),
                other => Err(other.to_owned()),
            }
        });
        match waited.await {
            Ok(()) => Ok(()),
            Err(why) => {
                let id = self.container(service).await?;
                let log = docker(["container", "logs", "--tail", "20", &id]).await.unwrap_or_else(|why| why);
                Err(format!("{why}\n{log}"))
            }
        }
    }

    /// Replaces a service's container, as an operator does who changed its configuration.
    ///
    /// # Errors
    /// The tool fails, or the new container does not get healthy.
    pub async fn recreate(&self, service: &str) -> Result<(), String> {
        self.compose(&manual::words(CONTAINERS, "| Apply a change")?.replace("metasrv-1", service)).await?;
        self.healthy(service).await
    }

    /// The network of all its containers.
    pub fn network(&self) -> String {
        format!("{NAME}_metasrv")
    }

    /// The configuration file of the replicas, which belongs to this project alone.
    pub fn configuration(&self) -> PathBuf {
        self.directory.path().join("deploy/metasrv.toml")
    }

    /// Runs the page's command that removes the cluster and its data, and checks that nothing is left.
    ///
    /// # Errors
    /// Something is.
    pub async fn down(self, page: &str) -> Result<(), String> {
        self.compose(&manual::words(page, "down --volumes")?).await?;
        for kind in KINDS {
            let left = labelled(&[kind, "ls"], NAME).await?;
            if !left.is_empty() {
                return Err(format!("{kind}s are left: {}", left.join(", ")));
            }
        }
        Ok(())
    }
}

/// What a project makes.
const KINDS: [&str; 3] = ["container", "network", "volume"];

/// Removes whatever bears the project's label, and nothing else: for the end of a run that did not come to its end.
///
/// # Errors
/// The engine refuses.
pub async fn remove_everything() -> Result<(), String> {
    for kind in KINDS {
        let all: &[&str] = if kind == "container" { &["--all"] } else { &[] };
        for id in labelled(&[&[kind, "ls"], all].concat(), NAME).await? {
            let words: &[&str] = if kind == "network" { &[kind, "rm"] } else { &[kind, "rm", "--force"] };
            docker(words.iter().copied().chain([id.as_str()])).await?;
        }
    }
    Ok(())
}

/// What reads compose.yaml on this machine.
async fn a_tool() -> Result<&'static str, String> {
    let mut said = Vec::new();
    for tool in ["docker compose", "docker-compose"] {
        let mut words = tool.split(' ');
        let mut command = Command::new(words.next().unwrap_or_default());
        command.args(words).arg("version");
        match output(command, COMMAND_TIMEOUT).await {
            Ok(_) => return Ok(tool),
            Err(why) => said.push(why),
        }
    }
    Err(said.join("; "))
}

/// The right to make, and to remove, what bears the name; until this is dropped.
///
/// # Errors
/// Another run has it: whoever is second does not wait.
pub fn lock() -> Result<File, String> {
    let path = std::env::temp_dir().join(format!("{NAME}.lock"));
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|error| format!("{}: {error}", path.display()))?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| format!("another run is at work: {} is locked", path.display()))?;
    Ok(file)
}

/// The top of the repository.
pub fn top() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(2).unwrap_or(Path::new("."))
}

/// What compose.yaml refers to, in the same places relative to it.
fn copy_of_deploy() -> std::io::Result<TempDir> {
    let deploy = top().join("deploy");
    let copy = tempfile::Builder::new().prefix(&format!("{NAME}-")).tempdir()?;
    std::fs::create_dir_all(copy.path().join("deploy/compose"))?;
    for file in FILES {
        std::fs::write(copy.path().join("deploy").join(file), std::fs::read(deploy.join(file))?)?;
    }
    // The containers' users are not ours.
    let everybody = std::os::unix::fs::PermissionsExt::from_mode(0o755);
    std::fs::set_permissions(copy.path(), everybody)?;
    Ok(copy)
}
