//! The `Keyspaces` gRPC service. The leader creates, changes and drops keyspaces, and any replica maps keys
//! to regions for clients.

use std::sync::Arc;
use std::time::Duration;

use metasrv_base::actor;
use metasrv_base::authorization::peer;
use metasrv_base::conditions::Kind;
use metasrv_base::format::unknown_name;
use metasrv_control::ActiveLeader;
use metasrv_core::id::ClusterId;
use metasrv_core::keyspace::{
    BOUND_BYTES, InvalidKeyspace, MAX_INITIAL_REGIONS, MAX_SIDECAR_REGIONS, check_bounds, check_name,
};
use metasrv_leader::{KeyspaceError, NewKeyspace};
use metasrv_proto::admin::keyspaces_server::Keyspaces;
use metasrv_proto::admin::{
    AdviseRequest, AdviseResponse, AutoSharding, ConfigureKeyspaceRequest, ConfigureKeyspaceResponse,
    CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest, DropKeyspaceResponse,
    ListKeyspacesRequest, ListKeyspacesResponse, ListProceduresRequest, ListProceduresResponse,
    LocateRequest, LocateResponse, MergeRequest, MergeResponse, MigrateRegionRequest, SplitRequest,
    SplitResponse,
};
use metasrv_store::routes::{NotReady, RouteTable};
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::admin::create_error_status;
use super::{grpc_status, nodes};
use crate::heartbeat::service::ReplicaState;

/// Timeout for migrating a region to its neighbour's datanode before a merge.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval between checks of the migration that precedes a merge.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Maximum weight of a keyspace's load. The default weight is 100.
const MAX_WEIGHT: u32 = 10_000;

/// Maximum number of zones per keyspace.
const MAX_ZONES: usize = 16;
/// Maximum length of a zone name, in bytes.
const MAX_ZONE_BYTES: usize = 256;

/// Maximum number of keys in one `Locate` request.
const MAX_LOCATE_KEYS: usize = 1_000;

/// Implements the `Keyspaces` gRPC service.
pub struct KeyspacesService {
    shared: Arc<ReplicaState>,
    routes: RouteTable,
}

impl KeyspacesService {
    /// Creates the service from the replica's shared state and its route table.
    pub fn new(shared: Arc<ReplicaState>, routes: RouteTable) -> KeyspacesService {
        KeyspacesService { shared, routes }
    }

    async fn handle_create(&self, request: CreateKeyspaceRequest) -> Result<CreateKeyspaceResponse, Status> {
        let (by_sidecar, new) = (request.by_sidecar, validate_create(request)?);
        grpc_status::check_followers(new.settings.as_ref().map_or(0, |it| it.followers))?;
        let leader = grpc_status::require_leader(&self.shared)?;
        if let Some(dispute) = self.shared.installations.dispute() {
            return Err(Status::failed_precondition(format!(
                "{dispute}. {}",
                Kind::InstallationMissing.remedy()
            )));
        }
        if by_sidecar {
            self.check_creation_by_sidecar(&leader, &new)?;
        }
        // Spawn a task, so that the creation runs to its last transaction even if the caller disconnects.
        let creating = create_and_announce(Arc::clone(&self.shared), leader, new);
        let created = tokio::spawn(actor::inherit(creating).in_current_span()).await;
        created.map_err(|error| {
            Status::internal(format!("internal error while creating the keyspace: {error}"))
        })?
    }

    /// Refuses a sidecar's keyspace if it would go to other datanodes, or get in the way of a recovery.
    fn check_creation_by_sidecar(&self, leader: &ActiveLeader, new: &NewKeyspace) -> Result<(), Status> {
        let now = leader.clock().now();
        let is_connected = leader.nodes().iter().any(|node| {
            node.key().cluster == new.cluster
                && node.is_sidecar(node.key())
                && **node.storage.id() == *new.name
                && leader.nodes().is_alive(&node, now)
        });
        let recovery =
            leader.recovery().status().pending.as_ref().map(|_| "a recovery is running".to_owned());
        let absence = (!is_connected).then(|| format!("no sidecar of keyspace {} is connected", new.name));
        recovery.or(absence).map_or(Ok(()), |why| Err(Status::failed_precondition(why)))
    }

    async fn handle_drop(&self, request: DropKeyspaceRequest) -> Result<DropKeyspaceResponse, Status> {
        check_name(&request.name).map_err(|unfit| invalid(&unfit))?;
        grpc_status::check_reason(&request.reason)?;
        let leader = grpc_status::require_leader(&self.shared)?;
        let dropping = async move { leader.keyspaces().drop_keyspace(&request.name, &request.reason).await };
        let dropped = tokio::spawn(actor::inherit(dropping).in_current_span()).await;
        let dropped = dropped.map_err(|error| {
            Status::internal(format!("internal error while dropping the keyspace: {error}"))
        })?;
        Ok(DropKeyspaceResponse { regions: nodes::as_u64(dropped.map_err(keyspace_error_status)?) })
    }

    async fn handle_configure(
        &self,
        request: ConfigureKeyspaceRequest,
    ) -> Result<ConfigureKeyspaceResponse, Status> {
        check_name(&request.name).map_err(|unfit| invalid(&unfit))?;
        check_settings(request.auto.unwrap_or_default(), request.weight.unwrap_or_default())?;
        check_zones(request.zones.as_ref().map_or(&[], |zones| &zones.names))?;
        grpc_status::check_followers(request.followers.unwrap_or_default())?;
        grpc_status::check_reason(&request.reason)?;
        let leader = grpc_status::require_leader(&self.shared)?;
        let changing = async move {
            let keyspace =
                leader.keyspaces().configure_keyspace(&request).await.map_err(keyspace_error_status)?;
            let affects_placement = request.zones.is_some() || request.followers.is_some();
            let warnings = if affects_placement {
                leader.keyspaces().keyspace_warnings(&keyspace.name)
            } else {
                Vec::new()
            };
            Ok(ConfigureKeyspaceResponse { keyspace: Some(keyspace), warnings })
        };
        let changed = tokio::spawn(actor::inherit(changing).in_current_span()).await;
        changed.map_err(|error| {
            Status::internal(format!("internal error while changing the keyspace: {error}"))
        })?
    }

    async fn handle_advise(&self, request: AdviseRequest) -> Result<AdviseResponse, Status> {
        if !request.keyspace.is_empty() {
            check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        }
        let leader = grpc_status::require_leader(&self.shared)?;
        leader.control().send(request).await.map_err(grpc_status::from_control_error)
    }

    async fn handle_split(&self, request: SplitRequest) -> Result<SplitResponse, Status> {
        check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        grpc_status::check_reason(&request.reason)?;
        if request.at.is_empty() == (request.region_id == 0) {
            return Err(Status::invalid_argument("at, region_id: give either a key or a region id"));
        }
        if request.at.len() > BOUND_BYTES {
            return Err(invalid(&InvalidKeyspace::Length { place: 1, bytes: request.at.len() }));
        }
        let leader = grpc_status::require_leader(&self.shared)?;
        leader.control().send(request).await.map_err(grpc_status::from_control_error)
    }

    async fn handle_merge(&self, request: MergeRequest) -> Result<MergeResponse, Status> {
        check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        grpc_status::check_reason(&request.reason)?;
        if request.at.is_empty() || request.at.len() > BOUND_BYTES {
            return Err(invalid(&InvalidKeyspace::Length { place: 1, bytes: request.at.len() }));
        }
        let leader = grpc_status::require_leader(&self.shared)?;
        colocate_regions(&leader, &request).await?;
        leader.control().send(request).await.map_err(grpc_status::from_control_error)
    }
}

/// Migrates the right region of a merge to the left region's datanode, if they differ. Both regions keep
/// serving writes.
async fn colocate_regions(leader: &ActiveLeader, wanted: &MergeRequest) -> Result<(), Status> {
    let MergeRequest { keyspace, at, reason } = wanted;
    let neighbours = || {
        let left = leader.keyspaces().find_range_region(keyspace, |_, range| range.end() == at).ok()??;
        let right = leader.keyspaces().find_range_region(keyspace, |_, range| range.start() == at).ok()??;
        Some((left, right))
    };
    // If the two regions are not found, the merge command reports the error.
    let Some((left, right)) = neighbours().filter(|(left, right)| left.node != right.node) else {
        return Ok(());
    };
    let request = MigrateRegionRequest {
        region_id: right.region.0,
        to_node: Some(left.node.id.0),
        reason: if reason.is_empty() {
            format!("to be merged with region {}", left.region)
        } else {
            reason.clone()
        },
    };
    leader.control().send(request).await.map_err(grpc_status::from_control_error)?;
    let is_there = || {
        let now = leader.clock().now();
        let entry = leader.nodes().get(&left.node)?;
        Some(leader.nodes().is_writable(&entry, right.region, now))
    };
    let moved = tokio::time::timeout(MIGRATION_TIMEOUT, async {
        while leader.leadership().leads(leader.clock().now()) && is_there() != Some(true) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        // Wait for the migration procedure to finish. Its last step still holds the region briefly.
        loop {
            let asked = leader.control().send(ListProceduresRequest {}).await;
            let is_busy =
                |all: &ListProceduresResponse| all.procedures.iter().any(|it| it.region_id == right.region.0);
            if !asked.as_ref().is_ok_and(is_busy) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    moved.await.map_err(|_| {
        let why = format!(
            "region {} has not reached {:#} within {MIGRATION_TIMEOUT:?}, so the regions were not merged. Run \
             `metactl wait --for idle`, then repeat the merge",
            right.region, left.node
        );
        Status::unavailable(why)
    })
}

fn validate_create(request: CreateKeyspaceRequest) -> Result<NewKeyspace, Status> {
    let CreateKeyspaceRequest { name, hashed, regions, bounds, cluster_id, reason, settings, by_sidecar: _ } =
        request;
    check_name(&name).map_err(|unfit| invalid(&unfit))?;
    check_bounds(&bounds).map_err(|unfit| invalid(&unfit))?;
    grpc_status::check_reason(&reason)?;
    let regions = usize::try_from(regions).unwrap_or(usize::MAX);
    if hashed && !bounds.is_empty() {
        return Err(Status::invalid_argument(
            "bounds: a hash keyspace is divided evenly, so give a number of regions instead",
        ));
    }
    if !hashed && regions != 0 && regions != bounds.len().saturating_add(1) {
        let why = "regions: a range keyspace has one more region than bounds, so give the bounds instead";
        return Err(Status::invalid_argument(why));
    }
    if regions > MAX_INITIAL_REGIONS {
        return Err(invalid(&InvalidKeyspace::Regions(regions)));
    }
    if let Some(settings) = &settings {
        check_settings(settings.auto, settings.weight)?;
        check_zones(&settings.zones)?;
    }
    let hashed = hashed.then_some(regions);
    Ok(NewKeyspace { name, hashed, bounds, cluster: ClusterId(cluster_id), settings, reason })
}

fn check_settings(auto: i32, weight: u32) -> Result<(), Status> {
    if AutoSharding::try_from(auto).is_err() {
        return Err(Status::invalid_argument(format!("auto: this version does not know the value {auto}")));
    }
    if weight > MAX_WEIGHT {
        return Err(Status::invalid_argument(format!("weight: must be at most {MAX_WEIGHT}")));
    }
    Ok(())
}

fn check_zones(zones: &[String]) -> Result<(), Status> {
    let is_name =
        |zone: &String| (1..=MAX_ZONE_BYTES).contains(&zone.len()) && !zone.contains(char::is_control);
    if zones.len() > MAX_ZONES || !zones.iter().all(is_name) {
        let why =
            format!("zones: at most {MAX_ZONES} are accepted, each of 1 to {MAX_ZONE_BYTES} printable bytes");
        return Err(Status::invalid_argument(why));
    }
    Ok(())
}

fn invalid(unfit: &InvalidKeyspace) -> Status {
    Status::invalid_argument(unfit.to_string())
}

async fn create_and_announce(
    shared: Arc<ReplicaState>,
    leader: Arc<ActiveLeader>,
    new: NewKeyspace,
) -> Result<CreateKeyspaceResponse, Status> {
    let created = leader.keyspaces().create_keyspace(shared.group.pushers(), new).await;
    let (keyspace, created) = created.map_err(keyspace_error_status)?;
    shared.installations.mark_settled();
    for (node, created) in created {
        for chunk in created.chunks(nodes::CHUNK_SIZE) {
            leader.opener().send_open_instruction(shared.group.mailbox(), &node, chunk);
        }
    }
    Ok(CreateKeyspaceResponse {
        warnings: leader.keyspaces().keyspace_warnings(&keyspace.name),
        keyspace: Some(keyspace),
    })
}

fn keyspace_error_status(error: KeyspaceError) -> Status {
    let words = error.to_string();
    match error {
        KeyspaceError::Taken(_) => Status::already_exists(words),
        KeyspaceError::Missing(_) => Status::not_found(words),
        KeyspaceError::TooMany | KeyspaceError::TooManyRegions(_) => Status::resource_exhausted(words),
        KeyspaceError::Busy => Status::unavailable(words),
        KeyspaceError::Regions(error) => create_error_status(error),
        KeyspaceError::Store(error) => grpc_status::from_control_error(error.into()),
    }
}

fn not_ready_status(unready: NotReady) -> Status {
    Status::unavailable(unready.to_string())
}

#[tonic::async_trait]
impl Keyspaces for KeyspacesService {
    async fn create(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        let (caller, mut request) = (peer(&request), request.into_inner());
        if self.shared.admission.require_admin_or_sidecar(&caller, request.cluster_id, &request.name)? {
            let regions = if request.hashed { request.regions as usize } else { request.bounds.len() + 1 };
            if !(1..=MAX_SIDECAR_REGIONS).contains(&regions) {
                return Err(Status::invalid_argument(format!(
                    "regions: a sidecar's certificate permits 1 to {MAX_SIDECAR_REGIONS}"
                )));
            }
            request.by_sidecar = true;
        }
        let result = self.handle_create(request).await;
        grpc_status::count_and_respond(&self.shared, "create_keyspace", result)
    }

    async fn drop(
        &self,
        request: Request<DropKeyspaceRequest>,
    ) -> Result<Response<DropKeyspaceResponse>, Status> {
        self.shared.admission.require_admin(&peer(&request))?;
        let result = self.handle_drop(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "drop_keyspace", result)
    }

    async fn split(&self, request: Request<SplitRequest>) -> Result<Response<SplitResponse>, Status> {
        self.shared.admission.require_admin(&peer(&request))?;
        let result = self.handle_split(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "split_region", result)
    }

    async fn merge(&self, request: Request<MergeRequest>) -> Result<Response<MergeResponse>, Status> {
        self.shared.admission.require_admin(&peer(&request))?;
        let result = self.handle_merge(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "merge_regions", result)
    }

    async fn configure(
        &self,
        request: Request<ConfigureKeyspaceRequest>,
    ) -> Result<Response<ConfigureKeyspaceResponse>, Status> {
        self.shared.admission.require_admin(&peer(&request))?;
        let result = self.handle_configure(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "configure_keyspace", result)
    }

    async fn advise(&self, request: Request<AdviseRequest>) -> Result<Response<AdviseResponse>, Status> {
        self.shared.admission.require_operator_or_audience(&request)?;
        let result = self.handle_advise(request.into_inner()).await;
        grpc_status::count_and_respond(&self.shared, "advise", result)
    }

    async fn list(
        &self,
        request: Request<ListKeyspacesRequest>,
    ) -> Result<Response<ListKeyspacesResponse>, Status> {
        let ListKeyspacesRequest { name } = request.into_inner();
        let wanted = Some(name.as_str()).filter(|name| !name.is_empty());
        self.routes.wait_until_loaded().await;
        let found = self.routes.keyspaces(wanted).map_err(not_ready_status).and_then(|found| match wanted {
            Some(name) if found.keyspaces.is_empty() => Err(not_found_status(&self.routes, name)),
            _ => Ok(found),
        });
        grpc_status::count_and_respond(&self.shared, "list_keyspaces", found)
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let LocateRequest { keyspace, keys } = request.into_inner();
        if keys.len() > MAX_LOCATE_KEYS {
            return Err(Status::resource_exhausted(format!("keys: at most {MAX_LOCATE_KEYS} are accepted")));
        }
        self.routes.wait_until_loaded().await;
        let found = self.routes.locate(&keyspace, &keys).map_err(not_ready_status);
        let found = found.and_then(|found| found.ok_or_else(|| not_found_status(&self.routes, &keyspace)));
        grpc_status::count_and_respond(&self.shared, "locate", found)
    }
}

fn not_found_status(routes: &RouteTable, name: &str) -> Status {
    let name: String = name.chars().take(64).collect();
    Status::not_found(unknown_name("keyspace", &name, routes.keyspace_names()))
}
