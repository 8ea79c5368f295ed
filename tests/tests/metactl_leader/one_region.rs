//! An `Admin` service that lists one writable region, and supports no other call.

use metasrv_proto::admin::admin_server::Admin;
use metasrv_proto::admin::*;
use tokio_stream::Once;
use tonic::{Request, Response, Status};

/// Holds the id of the region.
pub struct OneRegion(pub u64);

#[tonic::async_trait]
impl Admin for OneRegion {
    type ListRegionsStream = Once<Result<ListRegionsResponse, Status>>;
    type ListNodesStream = Once<Result<ListNodesResponse, Status>>;

    async fn list_regions(
        &self,
        _: Request<ListRegionsRequest>,
    ) -> Result<Response<Self::ListRegionsStream>, Status> {
        let regions = vec![Region { region_id: self.0, node_id: 1, writable: true, ..Default::default() }];
        Ok(Response::new(tokio_stream::once(Ok(ListRegionsResponse { regions, term: 1, follower: None }))))
    }

    async fn create_regions(
        &self,
        _: Request<CreateRegionsRequest>,
    ) -> Result<Response<CreateRegionsResponse>, Status> {
        Err(Status::unimplemented("create_regions"))
    }

    async fn list_nodes(
        &self,
        _: Request<ListNodesRequest>,
    ) -> Result<Response<Self::ListNodesStream>, Status> {
        Err(Status::unimplemented("list_nodes"))
    }

    async fn list_members(
        &self,
        _: Request<ListMembersRequest>,
    ) -> Result<Response<ListMembersResponse>, Status> {
        Err(Status::unimplemented("list_members"))
    }

    async fn transfer_leadership(
        &self,
        _: Request<TransferLeadershipRequest>,
    ) -> Result<Response<TransferLeadershipResponse>, Status> {
        Err(Status::unimplemented("transfer_leadership"))
    }

    async fn get_status(&self, _: Request<GetStatusRequest>) -> Result<Response<GetStatusResponse>, Status> {
        Err(Status::unimplemented("get_status"))
    }
}
