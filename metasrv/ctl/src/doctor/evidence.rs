//! Collects the input of the `doctor` checks: each replica's own state, the leader's view of the datanodes,
//! and a consistency check of the store.

use std::time::SystemTime;

use futures_util::future::{join, join_all, join3};
use metasrv_client::{ClientError, NodeList};
use metasrv_proto::admin::{
    CheckStoreResponse, GetFailoverResponse, InspectReplicaResponse, InspectStoreResponse,
    ListProceduresResponse,
};
use metasrv_settings::shell;

use crate::session::Session;
use crate::survey::{self, Survey};

/// The responses that the `doctor` checks evaluate. A failed query is kept as its error message.
pub struct Evidence {
    /// The status and member list of every replica.
    pub survey: Survey,
    /// Each replica's readiness checks, settings and metrics, in the order of `survey`.
    pub inspected: Vec<Result<InspectReplicaResponse, String>>,
    /// The nodes known to the leader.
    pub nodes: Result<NodeList, String>,
    /// The leader's report on whether failovers proceed.
    pub failover: Result<GetFailoverResponse, String>,
    /// The running migrations and drains.
    pub procedures: Result<ListProceduresResponse, String>,
    /// The result of the store's consistency check.
    pub store: Result<CheckStoreResponse, String>,
    /// The members of etcd, and the latest snapshot and backups.
    pub store_report: Result<InspectStoreResponse, String>,
    /// The expiry times of this command's own certificate and of its CA, each after its description.
    pub own_certificates: Vec<(&'static str, SystemTime)>,
}

impl Evidence {
    /// Queries the replicas and the leader for everything that the checks need.
    ///
    /// # Errors
    /// [`ClientError::NobodyReachable`] if no replica responds.
    pub async fn collect(session: &Session) -> Result<Evidence, ClientError> {
        let mut survey = survey::query_after_election(session).await?;
        survey::query_missing(session, &mut survey).await;
        let inspection = session.client.inspection();
        let asked = survey.replicas.iter().map(async |replica| match &replica.status {
            Ok(_) => inspection.inspect(&replica.addr).await.map_err(error_text),
            // Do not query a replica again that just failed to respond.
            Err(error) => Err(error.to_string()),
        });
        let inspected = join_all(asked);
        // Without a leader, skip the queries that only a leader can serve.
        let has_leader = survey.leader().is_some();
        let (nodes, failover, procedures) = match has_leader {
            true => {
                let (admin, operations) =
                    (session.admin_with_half_time(), session.operations_with_half_time());
                let (nodes, (failover, procedures)) =
                    join(admin.list_nodes_briefly(), join(operations.failover(0), operations.procedures()))
                        .await;
                (nodes.map_err(error_text), failover.map_err(error_text), procedures.map_err(error_text))
            }
            false => {
                let nobody = || "no replica leads".to_owned();
                (Err(nobody()), Err(nobody()), Err(nobody()))
            }
        };
        let outage = metasrv_report::verdict::etcd_cause(&survey).filter(|cause| cause.code == "etcd_silent");
        let has_store = outage.map_or(Ok(()), |cause| Err(cause.text));
        let store = async {
            has_store.clone()?;
            session.operations_with_half_time().check_store().await.map_err(error_text)
        };
        let store_report = async {
            has_store.clone()?;
            session.operations_with_half_time().inspect_store().await.map_err(error_text)
        };
        let (inspected, store, store_report) = join3(inspected, store, store_report).await;
        let own_certificates = session.client.config().tls.iter().flat_map(|tls| {
            [("your own certificate", tls.expires_at()), ("the CA's certificate", tls.authority_expires_at())]
        });
        let own_certificates = own_certificates.filter_map(|(name, end)| Some((name, end?))).collect();
        Ok(Evidence { inspected, nodes, failover, procedures, store, store_report, own_certificates, survey })
    }

    /// Returns the value of a setting on the first replica that responded, unless it is empty.
    pub fn setting(&self, name: &str) -> Option<&str> {
        let (_, replica) = self.inspected().next()?;
        let setting = replica.settings.iter().find(|setting| setting.name == name)?;
        Some(setting.value.as_str()).filter(|value| !value.is_empty())
    }

    /// Returns the flags with which `metactl` reaches the replicas' store directly, each with a leading space.
    pub fn store_flags(&self) -> String {
        let flag = |name| Some(format!(" {}", shell::flag(name, self.setting(name)?)));
        ["embedded", "etcd-endpoints", "prefix"].into_iter().filter_map(flag).collect()
    }

    /// Returns the name and inspection result of each replica that responded.
    pub fn inspected(&self) -> impl Iterator<Item = (&str, &InspectReplicaResponse)> {
        self.inspected.iter().flatten().map(|replica| (replica.name.as_str(), replica))
    }
}

fn error_text(error: ClientError) -> String {
    error.to_string()
}
