//! The reference datanode on a bucket of MinIO.

use std::path::{Path, PathBuf};

use metasrv_tests::object::s3::{self, S3Server};
use metasrv_tests::process::Process;

use super::{Launch, Storage};

pub(super) struct Bucket {
    server: S3Server,
    logs: PathBuf,
}

impl Bucket {
    pub async fn start(directory: &Path) -> Bucket {
        Bucket { server: S3Server::start(directory).await, logs: directory.to_owned() }
    }
}

#[async_trait::async_trait(?Send)]
impl Storage for Bucket {
    fn start_datanode(&self, launch: &Launch<'_>) -> Process {
        let pace = ["--commit-interval=10ms", "--gc-delay=3s"].map(str::to_owned);
        let arguments = if launch.setup.compacts_often { pace.into() } else { Vec::new() };
        launch.start_reference(
            arguments,
            &s3::datanode_environment(&format!("http://{}", launch.server), launch.storage_place),
        )
    }

    fn server(&self) -> Option<String> {
        Some(self.server.addr())
    }

    async fn replace(&self, from: &str, to: &str) -> Result<(), String> {
        s3::replace_prefix(&self.server.endpoint(), from, to).await;
        Ok(())
    }

    fn kill(&mut self) {
        self.server.kill();
    }

    async fn restart(&mut self) -> Result<(), String> {
        self.server.restart().await;
        Ok(())
    }

    fn compactions(&self) -> Option<usize> {
        let files = std::fs::read_dir(&self.logs).into_iter().flatten().flatten().map(|entry| entry.path());
        let logs = files.filter(|path| path.extension().is_some_and(|it| it == "log"));
        Some(
            logs.flat_map(std::fs::read_to_string)
                .map(|log| log.matches("compaction finished").count())
                .sum(),
        )
    }
}
