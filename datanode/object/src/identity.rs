//! The object `storage`: the storage's id, its installation, and the versions of its formats.

use bytes::Bytes;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutMode, UpdateVersion};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::Error;

/// The version of the bucket layout.
pub(crate) const LAYOUT: u32 = 1;

/// The SlateDB release whose format the databases have.
const ENGINE: &str = "slatedb 0.18";

const PATH: &str = "storage";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    layout: u32,
    engine: String,
    pub id: String,
    /// The installation of metasrv that owns the regions, in hexadecimal. Set by the first open.
    pub installation: Option<String>,
}

/// Parses one of our JSON objects, and refuses other layouts.
pub(crate) fn parse<T: DeserializeOwned>(path: &Path, bytes: &[u8]) -> Result<T, Error> {
    #[derive(Deserialize)]
    struct Header {
        layout: u32,
    }
    let damaged = |error: serde_json::Error| {
        let (line, column) = (error.line(), error.column());
        Error::Invalid(format!(
            "the object {path} is damaged, or was not written by a datanode (line {line}, column {column}). Restore it from a backup, or \
             use another prefix"
        ))
    };
    let Header { layout } = serde_json::from_slice(bytes).map_err(damaged)?;
    if layout != LAYOUT {
        return Err(Error::Invalid(format!(
            "the object {path} has layout {layout}, and this datanode reads layout {LAYOUT}. Upgrade the datanode"
        )));
    }
    serde_json::from_slice(bytes).map_err(damaged)
}

pub(crate) fn serialize(value: &impl Serialize) -> Result<Bytes, Error> {
    serde_json::to_vec(value).map(Bytes::from).map_err(|error| Error::Invalid(error.to_string()))
}

pub(crate) async fn load(bucket: &Bucket) -> Result<Option<(Identity, UpdateVersion)>, Error> {
    let found = match bucket.get(&PATH.into()).await {
        Err(object_store::Error::NotFound { .. }) => return Ok(None),
        found => found?,
    };
    let version = UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
    let identity: Identity = parse(&PATH.into(), &found.bytes().await?)?;
    if identity.engine != ENGINE {
        return Err(Error::Invalid(format!(
            "the databases in this bucket use the format of {}, but this datanode uses {ENGINE}. Run a \
             datanode version that matches the bucket",
            identity.engine
        )));
    }
    Ok(Some((identity, version)))
}

/// Gives a new storage its id. If several datanodes race, all return the winner's.
pub(crate) async fn create(bucket: &Bucket) -> Result<Identity, Error> {
    let id = format!("{:032x}", rand::random::<u128>());
    let identity = Identity { layout: LAYOUT, engine: ENGINE.to_owned(), id, installation: None };
    let Err(error) = bucket.put_unique(&PATH.into(), serialize(&identity)?, PutMode::Create.into()).await
    else {
        return Ok(identity);
    };
    load(bucket).await?.map(|(identity, _)| identity).ok_or_else(|| error.into())
}

/// Reads the identity, and fails if it is no longer `id`. In an emptied bucket every region would look new.
pub(crate) async fn verify(bucket: &Bucket, id: &str) -> Result<(Identity, UpdateVersion), Error> {
    load(bucket).await?.filter(|(identity, _)| identity.id == id).ok_or_else(|| {
        Error::Invalid(format!(
            "the bucket was storage {id} when this datanode started, and its object `{PATH}` has since been deleted or replaced. Restore \
             the bucket, or restart the datanode"
        ))
    })
}

/// Binds the storage to `installation`, unless it belongs to another one. Region ids repeat across installations.
pub(crate) async fn bind(bucket: &Bucket, id: &str, installation: u64) -> Result<(), Error> {
    let wanted = format!("{installation:016x}");
    let (mut identity, version) = verify(bucket, id).await?;
    if identity.installation.is_none() {
        identity.installation = Some(wanted.clone());
        if let Err(error) =
            bucket.put_unique(&PATH.into(), serialize(&identity)?, PutMode::Update(version).into()).await
        {
            identity = verify(bucket, id).await?.0;
            if identity.installation.is_none() {
                return Err(error.into());
            }
        }
    }
    identity.require_installation(installation)
}

impl Identity {
    /// Fails if the storage belongs to another installation.
    pub fn require_installation(&self, installation: u64) -> Result<(), Error> {
        match &self.installation {
            Some(found) if *found != format!("{installation:016x}") => Err(Error::Invalid(format!(
                "this bucket prefix holds the regions of installation {found}, but metasrv is installation \
                 {installation:016x}. Give each installation its own prefix. If metasrv has lost its \
                 store, restore a snapshot: metactl snapshot restore FILE"
            ))),
            Some(_) | None => Ok(()),
        }
    }
}
