//! What is asked before anything is judged, all at once: each replica of itself, the leader of the fleet, the store by whichever
//! replica reads it.

use futures_util::future::{join, join_all};
use metasrv_client::{ClientError, NodeList};
use metasrv_proto::admin::{
    CheckStoreResponse, GetFailoverResponse, InspectReplicaResponse, ListProceduresResponse,
};

use crate::session::Session;
use crate::survey::{self, Survey};

/// Answers, each with the reason where there is none.
pub struct Evidence {
    /// What every replica says of itself and of the others.
    pub survey: Survey,
    /// What each knows of itself, in the order of the survey.
    pub inspected: Vec<Result<InspectReplicaResponse, String>>,
    /// The nodes, as the leader knows them.
    pub nodes: Result<NodeList, String>,
    /// Whether failovers proceed.
    pub failover: Result<GetFailoverResponse, String>,
    /// What is at work.
    pub procedures: Result<ListProceduresResponse, String>,
    /// Whether what is stored fits together.
    pub store: Result<CheckStoreResponse, String>,
}

impl Evidence {
    /// Asks them all.
    ///
    /// # Errors
    /// [`ClientError::NobodyReachable`] if no replica answers.
    pub async fn take(session: &Session) -> Result<Evidence, ClientError> {
        let survey = survey::take_settled(session).await?;
        let inspection = session.client.inspection();
        let asked = survey.replicas.iter().map(async |replica| match &replica.status {
            Ok(_) => inspection.inspect(&replica.addr).await.map_err(words),
            // It was asked already.
            Err(error) => Err(error.to_string()),
        });
        let inspected = join_all(asked);
        // What only a leader knows is not waited for where there is none.
        let has_leader = survey.leader().is_some();
        let (nodes, failover, procedures) = match has_leader {
            true => {
                let (admin, operations) = (session.hopeful_admin(), session.hopeful_operations());
                let (nodes, (failover, procedures)) =
                    join(admin.list_live_nodes(), join(operations.failover(0), operations.procedures()))
                        .await;
                (nodes.map_err(words), failover.map_err(words), procedures.map_err(words))
            }
            false => {
                let nobody = || "no leader answers".to_owned();
                (Err(nobody()), Err(nobody()), Err(nobody()))
            }
        };
        let store = async {
            match crate::verdict::etcd(&survey).filter(|cause| cause.code == "etcd_silent") {
                Some(cause) => Err(cause.text),
                None => session.hopeful_operations().check_store().await.map_err(words),
            }
        };
        let (inspected, store) = join(inspected, store).await;
        Ok(Evidence { inspected, nodes, failover, procedures, store, survey })
    }

    /// The replicas that answer, with what they know of themselves.
    pub fn inspected(&self) -> impl Iterator<Item = (&str, &InspectReplicaResponse)> {
        self.inspected.iter().flatten().map(|replica| (replica.name.as_str(), replica))
    }
}

fn words(error: ClientError) -> String {
    error.to_string()
}
