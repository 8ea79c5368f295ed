//! A datanode without data, which puts a queue depth into its heartbeats.

use datanode::prelude::*;

struct NoData;

#[async_trait]
impl RegionServer for NoData {
    async fn open_for_writing(&self, _: &OpenRequest) -> Result<(), RegionError> {
        Ok(())
    }
    async fn open(&self, _: RegionId, _: OpenOptions) -> Result<(), RegionError> {
        Ok(())
    }
    async fn close(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    async fn set_role(&self, _: RegionId, _: Epoch, _: RegionRole) {}
    async fn flush(&self, _: RegionId) -> Result<(), RegionError> {
        Ok(())
    }
    fn stats(&self) -> Vec<RegionStat> {
        Vec::new()
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [_, id, addr, metasrv, depth] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: depth-datanode ID ADDR METASRV DEPTH".into());
    };
    let client = MetaClient::datanode(metasrv.split(','), id.parse()?)?;
    let options = HeartbeatTaskOptions::new(client, addr, std::sync::Arc::new(NoData));
    let task = HeartbeatTask::try_new(options.with_keyspaces(["queues"]))?;
    task.set_extensions([("queue-depth", depth.as_str())])?;
    task.start();
    Err(format!("{:?}", task.ended().await).into())
}
