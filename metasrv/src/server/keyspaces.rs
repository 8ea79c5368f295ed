//! The `Keyspaces` service: operators create and drop keyspaces, at the leader; whoever sends requests to datanodes asks any replica which region
//! has a key.

use std::sync::Arc;
use std::time::Duration;

use metasrv_core::id::ClusterId;
use metasrv_core::keyspace::{BOUND_BYTES, MOST_REGIONS, Unfit, check_bounds, check_name};
use metasrv_proto::admin::keyspaces_server::Keyspaces;
use metasrv_proto::admin::{
    AdviseRequest, AdviseResponse, AutoSharding, ConfigureKeyspaceRequest, ConfigureKeyspaceResponse,
    CreateKeyspaceRequest, CreateKeyspaceResponse, DropKeyspaceRequest, DropKeyspaceResponse,
    ListKeyspacesRequest, ListKeyspacesResponse, ListProceduresRequest, ListProceduresResponse,
    LocateRequest, LocateResponse, MergeRequest, MergeResponse, MigrateRegionRequest, SplitRequest,
    SplitResponse,
};
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::admin::not_created;
use super::{nodes, status};
use crate::actor;
use crate::authorization::peer;
use crate::heartbeat::service::Shared;
use crate::leader::{Command, KeyspaceError, Leader, NewKeyspace};
use crate::routes::{NotReady, RouteTable};

/// A region that is to be merged has so long to come to its neighbour's datanode.
const MOVES: Duration = Duration::from_secs(60);

/// Between two looks whether it has come.
const LOOK: Duration = Duration::from_millis(10);

/// What a unit of load may count; 100 is usual.
const MOST_WEIGHT: u32 = 10_000;

/// Zones of one keyspace, and bytes of the name of one.
const MOST_ZONES: usize = 16;
const ZONE_BYTES: usize = 256;

/// Keys of one question.
const KEYS: usize = 1_000;

/// The service.
pub struct KeyspacesService {
    shared: Arc<Shared>,
    routes: RouteTable,
}

impl KeyspacesService {
    /// Over what this replica knows of routes, and over what it has as leader.
    pub fn new(shared: Arc<Shared>, routes: RouteTable) -> KeyspacesService {
        KeyspacesService { shared, routes }
    }

    async fn create_new(&self, request: CreateKeyspaceRequest) -> Result<CreateKeyspaceResponse, Status> {
        let new = checked(request)?;
        let leader = status::leader(&self.shared)?;
        status::all_know(&self.shared, |member| member.knows_ranges, "cannot read keyspaces")?;
        // On a task of its own, as whoever creates regions: it ends with its last transaction, whoever still waits for it.
        let creating = create_and_announce(Arc::clone(&self.shared), leader, new);
        let created = tokio::spawn(actor::inherit(creating).in_current_span()).await;
        created.map_err(|error| Status::internal(format!("creating a keyspace ended badly: {error}")))?
    }

    async fn drop_whole(&self, request: DropKeyspaceRequest) -> Result<DropKeyspaceResponse, Status> {
        check_name(&request.name).map_err(|unfit| invalid(&unfit))?;
        status::reason(&request.reason)?;
        let leader = status::leader(&self.shared)?;
        let dropping = async move { leader.drop_keyspace(&request.name, &request.reason).await };
        let dropped = tokio::spawn(actor::inherit(dropping).in_current_span()).await;
        let dropped =
            dropped.map_err(|error| Status::internal(format!("dropping a keyspace ended badly: {error}")))?;
        Ok(DropKeyspaceResponse { regions: nodes::as_u64(dropped.map_err(not_done)?) })
    }

    async fn configure_one(
        &self,
        request: ConfigureKeyspaceRequest,
    ) -> Result<ConfigureKeyspaceResponse, Status> {
        check_name(&request.name).map_err(|unfit| invalid(&unfit))?;
        check_settings(request.auto.unwrap_or_default(), request.weight.unwrap_or_default())?;
        check_zones(request.zones.as_ref().map_or(&[], |zones| &zones.names))?;
        status::reason(&request.reason)?;
        let leader = status::leader(&self.shared)?;
        let changing = async move {
            let keyspace = leader.configure_keyspace(&request).await.map_err(not_done)?;
            let warnings =
                request.zones.map(|_| leader.keyspace_warnings(&keyspace.name)).unwrap_or_default();
            Ok(ConfigureKeyspaceResponse { keyspace: Some(keyspace), warnings })
        };
        let changed = tokio::spawn(actor::inherit(changing).in_current_span()).await;
        changed.map_err(|error| Status::internal(format!("changing a keyspace ended badly: {error}")))?
    }

    async fn advise_on(&self, request: AdviseRequest) -> Result<AdviseResponse, Status> {
        if !request.keyspace.is_empty() {
            check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        }
        let leader = status::leader(&self.shared)?;
        leader.control().ask(|reply| Command::Advise(request, reply)).await.map_err(status::of_control)
    }

    async fn split_one(&self, request: SplitRequest) -> Result<SplitResponse, Status> {
        check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        status::reason(&request.reason)?;
        if request.at.is_empty() == (request.region_id == 0) {
            return Err(Status::invalid_argument("at, region_id: say either the key or the region"));
        }
        if request.at.len() > BOUND_BYTES {
            return Err(invalid(&Unfit::Length { place: 1, bytes: request.at.len() }));
        }
        let leader = status::leader(&self.shared)?;
        leader.control().ask(|reply| Command::Split(request, reply)).await.map_err(status::of_control)
    }

    async fn merge_two(&self, request: MergeRequest) -> Result<MergeResponse, Status> {
        check_name(&request.keyspace).map_err(|unfit| invalid(&unfit))?;
        status::reason(&request.reason)?;
        if request.at.is_empty() || request.at.len() > BOUND_BYTES {
            return Err(invalid(&Unfit::Length { place: 1, bytes: request.at.len() }));
        }
        let leader = status::leader(&self.shared)?;
        bring_together(&leader, &request).await?;
        leader.control().ask(|reply| Command::Merge(request, reply)).await.map_err(status::of_control)
    }
}

/// Where two neighbours are on two datanodes, the right one goes to the left one's, while both are written to.
async fn bring_together(leader: &Leader, wanted: &MergeRequest) -> Result<(), Status> {
    let MergeRequest { keyspace, at, reason } = wanted;
    let neighbours = || {
        let left = leader.find_piece(keyspace, |_, range| range.end() == at).ok()??;
        let right = leader.find_piece(keyspace, |_, range| range.start() == at).ok()??;
        Some((left, right))
    };
    // Whatever is wrong with them, the merge says so.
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
    leader.control().ask(|reply| Command::MigrateRegion(request, reply)).await.map_err(status::of_control)?;
    let is_there = || {
        let now = leader.clock().now();
        let entry = leader.nodes().get(&left.node)?;
        Some(leader.is_writable(&entry, right.region, now))
    };
    let moved = tokio::time::timeout(MOVES, async {
        while leader.leads(leader.clock().now()) && is_there() != Some(true) {
            tokio::time::sleep(LOOK).await;
        }
        // Its last step goes on for a moment, and holds the region.
        loop {
            let asked =
                leader.control().ask(|reply| Command::ListProcedures(ListProceduresRequest {}, reply)).await;
            let is_busy =
                |all: &ListProceduresResponse| all.procedures.iter().any(|it| it.region_id == right.region.0);
            if !asked.as_ref().is_ok_and(is_busy) {
                return;
            }
            tokio::time::sleep(LOOK).await;
        }
    });
    moved.await.map_err(|_| {
        let why = format!(
            "region {} has not come to {} within {MOVES:?}: `metactl procedure list` shows how it moves; then merge again",
            right.region, left.node
        );
        Status::unavailable(why)
    })
}

fn checked(request: CreateKeyspaceRequest) -> Result<NewKeyspace, Status> {
    let CreateKeyspaceRequest { name, hashed, regions, bounds, cluster_id, reason, settings } = request;
    check_name(&name).map_err(|unfit| invalid(&unfit))?;
    check_bounds(&bounds).map_err(|unfit| invalid(&unfit))?;
    status::reason(&reason)?;
    let regions = usize::try_from(regions).unwrap_or(usize::MAX);
    if hashed && !bounds.is_empty() {
        return Err(Status::invalid_argument(
            "bounds: hashes are divided evenly; say how many regions instead",
        ));
    }
    if !hashed && regions != 0 && regions != bounds.len().saturating_add(1) {
        let why = "regions: a keyspace of ranges has one region more than bounds; say where each one begins";
        return Err(Status::invalid_argument(why));
    }
    if regions > MOST_REGIONS {
        return Err(invalid(&Unfit::Regions(regions)));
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
        return Err(Status::invalid_argument(format!("auto: {auto} is not known to this version")));
    }
    if weight > MOST_WEIGHT {
        return Err(Status::invalid_argument(format!("weight: at most {MOST_WEIGHT} is accepted")));
    }
    Ok(())
}

fn check_zones(zones: &[String]) -> Result<(), Status> {
    let is_name = |zone: &String| (1..=ZONE_BYTES).contains(&zone.len()) && !zone.contains(char::is_control);
    if zones.len() > MOST_ZONES || !zones.iter().all(is_name) {
        let why =
            format!("zones: at most {MOST_ZONES} are accepted, each of 1 to {ZONE_BYTES} printable bytes");
        return Err(Status::invalid_argument(why));
    }
    Ok(())
}

fn invalid(unfit: &Unfit) -> Status {
    Status::invalid_argument(unfit.to_string())
}

async fn create_and_announce(
    shared: Arc<Shared>,
    leader: Arc<Leader>,
    new: NewKeyspace,
) -> Result<CreateKeyspaceResponse, Status> {
    let created = leader.create_keyspace(shared.group.pushers(), new).await;
    let (keyspace, created) = created.map_err(not_done)?;
    shared.installations.settle();
    for (node, created) in created {
        for chunk in created.chunks(nodes::CHUNK) {
            leader.tell_to_open(shared.group.mailbox(), &node, chunk);
        }
    }
    Ok(CreateKeyspaceResponse {
        warnings: leader.keyspace_warnings(&keyspace.name),
        keyspace: Some(keyspace),
    })
}

fn not_done(error: KeyspaceError) -> Status {
    let words = error.to_string();
    match error {
        KeyspaceError::Taken(_) => Status::already_exists(words),
        KeyspaceError::Missing(_) => Status::not_found(words),
        KeyspaceError::TooMany | KeyspaceError::TooManyRegions(_) => Status::resource_exhausted(words),
        KeyspaceError::Busy => Status::unavailable(words),
        KeyspaceError::Regions(error) => not_created(error),
        KeyspaceError::Store(error) => status::of_control(error.into()),
    }
}

fn not_ready(unready: NotReady) -> Status {
    Status::unavailable(unready.to_string())
}

#[tonic::async_trait]
impl Keyspaces for KeyspacesService {
    async fn create(
        &self,
        request: Request<CreateKeyspaceRequest>,
    ) -> Result<Response<CreateKeyspaceResponse>, Status> {
        self.shared.admission.admin(&peer(&request))?;
        let result = self.create_new(request.into_inner()).await;
        status::counted(&self.shared, "create_keyspace", result)
    }

    async fn drop(
        &self,
        request: Request<DropKeyspaceRequest>,
    ) -> Result<Response<DropKeyspaceResponse>, Status> {
        self.shared.admission.admin(&peer(&request))?;
        let result = self.drop_whole(request.into_inner()).await;
        status::counted(&self.shared, "drop_keyspace", result)
    }

    async fn split(&self, request: Request<SplitRequest>) -> Result<Response<SplitResponse>, Status> {
        self.shared.admission.admin(&peer(&request))?;
        let result = self.split_one(request.into_inner()).await;
        status::counted(&self.shared, "split_region", result)
    }

    async fn merge(&self, request: Request<MergeRequest>) -> Result<Response<MergeResponse>, Status> {
        self.shared.admission.admin(&peer(&request))?;
        let result = self.merge_two(request.into_inner()).await;
        status::counted(&self.shared, "merge_regions", result)
    }

    async fn configure(
        &self,
        request: Request<ConfigureKeyspaceRequest>,
    ) -> Result<Response<ConfigureKeyspaceResponse>, Status> {
        self.shared.admission.admin(&peer(&request))?;
        let result = self.configure_one(request.into_inner()).await;
        status::counted(&self.shared, "configure_keyspace", result)
    }

    async fn advise(&self, request: Request<AdviseRequest>) -> Result<Response<AdviseResponse>, Status> {
        self.shared.admission.admin_or_console(&request)?;
        let result = self.advise_on(request.into_inner()).await;
        status::counted(&self.shared, "advise", result)
    }

    async fn list(
        &self,
        request: Request<ListKeyspacesRequest>,
    ) -> Result<Response<ListKeyspacesResponse>, Status> {
        let ListKeyspacesRequest { name } = request.into_inner();
        let wanted = Some(name.as_str()).filter(|name| !name.is_empty());
        self.routes.first_read().await;
        let found = self.routes.keyspaces(wanted).map_err(not_ready).and_then(|found| match wanted {
            Some(name) if found.keyspaces.is_empty() => Err(missing(name)),
            _ => Ok(found),
        });
        status::counted(&self.shared, "list_keyspaces", found)
    }

    async fn locate(&self, request: Request<LocateRequest>) -> Result<Response<LocateResponse>, Status> {
        let LocateRequest { keyspace, keys } = request.into_inner();
        if keys.len() > KEYS {
            return Err(Status::resource_exhausted(format!("keys: at most {KEYS} are accepted")));
        }
        self.routes.first_read().await;
        let found = self.routes.locate(&keyspace, &keys).map_err(not_ready);
        let found = found.and_then(|found| found.ok_or_else(|| missing(&keyspace)));
        status::counted(&self.shared, "locate", found)
    }
}

fn missing(name: &str) -> Status {
    Status::not_found(KeyspaceError::Missing(name.chars().take(64).collect()).to_string())
}
