//! The object `storage`: the storage's id, its installation, and the versions of its formats.
//!
//! That object is copied with the rest. `homes/ID` names the place in which the id was first used, so a copy in another place is
//! recognized, and gets an id of its own.

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use object_store::path::Path;
use object_store::{ObjectStore as _, ObjectStoreExt as _, PutMode, UpdateVersion};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::bucket::Bucket;
use crate::error::Error;
use crate::location::Location;
use crate::records;

/// The version of the bucket layout.
pub(crate) const LAYOUT: u32 = 1;

/// The oldest SlateDB release that may have written a database. Its datanodes demand this text, and can read what this one writes.
const ENGINE: &str = "slatedb 0.18";

pub(crate) const PATH: &str = "storage";

const DAMAGED: &str = "is damaged, or was not written by a datanode";

pub(crate) const HOMES: &str = "homes";

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Identity {
    layout: u32,
    engine: String,
    pub id: String,
    /// The installation of metasrv that owns the regions, in hexadecimal. Set by the first open.
    pub installation: Option<String>,
}

/// The content of the object `storage` in a prefix that no datanode may use. It has no `layout`, so all versions refuse it.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Marker {
    /// The prefix holds backups of the storage with this id.
    BackupsOf(String),
    /// The backup with this name is being restored here.
    Restoring(String),
}

#[derive(Serialize, Deserialize)]
struct Home {
    layout: u32,
    places: Vec<String>,
}

/// Returns the id of the storage at `location` if it is a copy. Otherwise, `may_create` records that place as the storage's home.
pub(crate) async fn id_of_copy(
    bucket: &Bucket,
    location: &Location,
    id: &str,
    may_create: bool,
) -> Result<Option<String>, Error> {
    let (places, path) = (location.places(), Path::from(format!("{HOMES}/{id}")));
    let Some(place) = places.last() else { return Ok(None) };
    let found = match bucket.get(&path).await {
        Err(object_store::Error::NotFound { .. }) if !may_create => return Ok(None),
        Err(object_store::Error::NotFound { .. }) => {
            let home = serialize(&Home { layout: LAYOUT, places: places.clone() })?;
            let Err(error) = bucket.put_unique(&path, home, PutMode::Create.into()).await else {
                return Ok(None);
            };
            bucket.get(&path).await.map_err(|_| error)?
        }
        found => found?,
    };
    let home: Home = parse(&path, &found.bytes().await?)?;
    let derived =
        || [0, 1].map(|half| format!("{:016x}", fingerprint(&format!("{half} {id} {place}")))).concat();
    Ok((!home.places.iter().any(|it| places.contains(it))).then(derived))
}

/// A hash that is the same in all versions of the program.
pub(crate) fn fingerprint(text: &str) -> u64 {
    metasrv_proto::key::place(text.as_bytes(), true).iter().fold(0, |sum, byte| (sum << 8) | u64::from(*byte))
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
            "the object {path} {DAMAGED} (line {line}, column {column}). Restore it from a backup, or \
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

/// Returns whether [`parse`] has failed because of damage, and not because of a newer layout.
pub(crate) fn is_damaged(message: &str) -> bool {
    message.contains(DAMAGED)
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
    let bytes = found.bytes().await?;
    if let Ok(marker) = serde_json::from_slice(&bytes) {
        return Err(Error::Invalid(match marker {
            Marker::BackupsOf(_) => {
                "this prefix holds backups. Copy one to another prefix with `datanode storage restore`"
                    .to_owned()
            }
            Marker::Restoring(name) => {
                format!(
                    "the restore of backup {name} to this prefix has not finished. Run `datanode storage restore` again"
                )
            }
        }));
    }
    let identity: Identity = parse(&PATH.into(), &bytes)?;
    if identity.engine != ENGINE {
        return Err(Error::Invalid(format!(
            "the databases in this bucket use the format of {}, but this datanode uses {ENGINE}. Run a \
             datanode version that matches the bucket",
            identity.engine
        )));
    }
    Ok(Some((identity, version)))
}

pub(crate) fn unused_prefix() -> Error {
    Error::Invalid("no datanode has used this prefix. Check its spelling".to_owned())
}

pub(crate) fn unbound_regions() -> Error {
    Error::Invalid(format!(
        "this prefix has regions, but its object `{PATH}` was lost, so they may belong to another installation. Run \
         `metactl recover` to adopt them, or use another prefix"
    ))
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
            "the bucket was storage {id} when this datanode started, and its object `{PATH}` has since been deleted or replaced. If \
             its data is lost, see docs/operate/backup.md#restore-the-bucket"
        ))
    })
}

/// Binds the storage to `installation`, unless it belongs to another one. Region ids repeat across installations.
///
/// The regions of an unbound storage may be those of any installation, so only a caller that `adopts` them can bind it.
pub(crate) async fn bind(bucket: &Bucket, id: &str, installation: u64, adopts: bool) -> Result<(), Error> {
    let wanted = format!("{installation:016x}");
    let (mut identity, version) = verify(bucket, id).await?;
    if identity.installation.is_none() {
        if !adopts && is_unbound(bucket, id).await? {
            return Err(unbound_regions());
        }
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

/// Returns whether the storage has regions, but no record of their installation.
pub(crate) async fn is_unbound(bucket: &Bucket, id: &str) -> Result<bool, Error> {
    let has_no_installation = async || Ok::<_, Error>(verify(bucket, id).await?.0.installation.is_none());
    if !has_no_installation().await? {
        return Ok(false);
    }
    let has_regions = bucket.list(Some(&records::FOLDER.into())).try_next().await?.is_some();
    // Another datanode may have bound the storage and opened a region meanwhile.
    Ok(has_regions && has_no_installation().await?)
}

impl Identity {
    /// Fails if the storage belongs to another installation.
    pub fn require_installation(&self, installation: u64) -> Result<(), Error> {
        match &self.installation {
            Some(found) if *found != format!("{installation:016x}") => Err(Error::Invalid(format!(
                "this bucket prefix holds the regions of installation {found}, but metasrv is installation \
                 {installation:016x}. Give each installation its own prefix. If metasrv has lost its \
                 store, run `metactl recover`, or restore a snapshot: metactl snapshot restore FILE"
            ))),
            Some(_) | None => Ok(()),
        }
    }
}
