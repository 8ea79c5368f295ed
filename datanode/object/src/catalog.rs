//! The storage's [catalog](datanode::Catalog): one empty object below `catalog/` for each entry.

use std::sync::Arc;

use async_trait::async_trait;
use datanode::{Catalog, RegionError};
use futures_util::TryStreamExt as _;
use metasrv_core::catalog::UNBOUND;
use object_store::{ObjectMeta, ObjectStore as _, ObjectStoreExt as _, PutMode};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::node::Node;
use crate::server::{OPEN_TIMEOUT, ObjectRegions};
use crate::{identity, presence};

pub(crate) const FOLDER: &str = "catalog";

/// Returns all entries.
pub(crate) async fn entries(bucket: &Bucket) -> Result<Vec<String>, Error> {
    let objects: Vec<ObjectMeta> = bucket.list(Some(&FOLDER.into())).try_collect().await?;
    Ok(objects.iter().filter_map(|object| object.location.filename().map(str::to_owned)).collect())
}

#[async_trait]
impl Catalog for ObjectRegions {
    async fn installation(&self) -> Result<u64, RegionError> {
        let load = |node: Arc<Node>| async move {
            let installation = identity::verify(node.bucket(), &node.stored_id).await?.0.installation;
            Ok(installation.and_then(|hex| u64::from_str_radix(&hex, 16).ok()).unwrap_or(0))
        };
        Ok(self.run(OPEN_TIMEOUT, "reading the storage's identity", load).await?)
    }

    async fn entries(&self) -> Result<Vec<String>, RegionError> {
        let list = |node: Arc<Node>| async move {
            let mut entries = entries(node.bucket()).await?;
            if node.installation.lock().await.is_none()
                && identity::is_unbound(node.bucket(), &node.stored_id).await?
            {
                entries.push(UNBOUND.to_owned());
            }
            Ok(entries)
        };
        Ok(self.run(OPEN_TIMEOUT, "listing the catalog", list).await?)
    }

    async fn add_entry(&self, installation: u64, entry: &str) -> Result<(), RegionError> {
        let path = format!("{FOLDER}/{entry}").into();
        let add = move |node: Arc<Node>| async move {
            node.bind_installation(installation, false).await?;
            presence::admit(&node).await?;
            // All datanodes add the same name at once, and some servers limit the writes to one object.
            if node.bucket().head(&path).await.is_ok() {
                return Ok(());
            }
            match node.bucket().put_unique(&path, "".into(), PutMode::Create.into()).await {
                Ok(_) | Err(object_store::Error::AlreadyExists { .. }) => Ok(()),
                Err(error) => Err(error.into()),
            }
        };
        Ok(self.run(OPEN_TIMEOUT, "writing to the catalog", add).await?)
    }
}
