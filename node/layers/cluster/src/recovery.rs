//! Recovers the control group after it has lost its majority, based on the state that each member reports.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_admin::RecoveryPlan;
use holdfast_schema::cluster::{ClusterState, DirectorId, Refusal, RefusalCode};
use holdfast_state_store::StoreError;
use holdfast_state_store::control::recovery::{RecoveryReport, Survey};
use serde::{Deserialize, Serialize};

use super::node::{Call, Node, parse_response};

/// The maximum time to wait for another director's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

/// A request to one director.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Request {
    /// Queries the director's state in the control group, which may have lost its majority.
    Standing {
        /// The sender's ID, if the sender intends to re-create the control group. No other director may then re-create
        /// the group for a while.
        recovers: Option<DirectorId>,
    },
}

/// The response to a [`Request`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Response {
    /// The director's state in the control group.
    Standing(RecoveryReport),
}

impl Call for Request {
    type Response = Response;
}

/// Answers another director's request.
pub async fn respond(
    store: &holdfast_state_store::Store,
    Request::Standing { recovers }: Request,
) -> Result<Response, String> {
    store.recovery_report(recovers).await.map(Response::Standing).map_err(|e| e.to_string())
}

/// The responses of the members to a request for their state. Members that are declared down are asked too.
#[derive(Default)]
struct Responses {
    standings: BTreeMap<DirectorId, RecoveryReport>,
    /// The members that responded but could not report their state, each with the cause.
    failed: Vec<(DirectorId, String)>,
}

async fn query_all(node: &Node, recovers: Option<DirectorId>) -> Responses {
    let (cluster, me) = (node.cluster(), node.me());
    let request = serde_json::to_vec(&Request::Standing { recovers }).unwrap_or_default();
    let members = cluster.iter().flat_map(|c| c.control_members().map(|m| m.id));
    let calls = members.filter(|id| Some(*id) != me).map(async |id| {
        let answer = node.store.call(id, request.clone(), RESPONSE_TIMEOUT).await.ok()?;
        Some((id, parse_response(&answer)))
    });
    let mut responses = Responses::default();
    for (id, answer) in futures_util::future::join_all(calls).await.into_iter().flatten() {
        match answer {
            Ok(Response::Standing(standing)) => {
                responses.standings.insert(id, standing);
            }
            Err(cause) => responses.failed.push((id, cause)),
        }
    }
    responses
}

impl Responses {
    /// Returns the reported states. Fails if a member responded without reporting its state, because a recovery must
    /// take the state of every running member into account.
    fn complete(
        self,
        cluster: &ClusterState,
    ) -> Result<BTreeMap<DirectorId, RecoveryReport>, StoreError> {
        let Some((id, cause)) = self.failed.first() else { return Ok(self.standings) };
        let name = cluster.members.get(id).map_or_else(|| id.to_string(), |m| m.name.clone());
        Err(StoreError::Refused(Refusal {
            code: RefusalCode::Precondition,
            message: format!(
                "director {name} responds but cannot report its control group state: {cause}"
            ),
            hint: "install this release on that director, or check `holdfast status` there"
                .to_owned(),
        }))
    }
}

/// Reports which members respond, and which command to run if the control group has lost its majority.
pub async fn plan(node: &Arc<Node>) -> Result<RecoveryPlan, StoreError> {
    let own_report = node.store.recovery_report(None).await?;
    let (cluster, me) = node.cluster().zip(node.me()).ok_or(StoreError::NotMember)?;
    let Responses { standings: others, failed } = query_all(node, None).await;
    let survey = Survey { cluster: &cluster, me, local_report: &own_report, others: &others };
    let (mut answering, mut silent) = (Vec::new(), Vec::new());
    for member in cluster.control_members() {
        let answers = failed.iter().any(|(id, _)| *id == member.id);
        if answers || survey.seen_alive_by(member.id).is_some() {
            answering.push(member.name.clone())
        } else {
            silent.push(member.name.clone())
        }
    }
    if let Some(refusal) = survey.reason_not_to_recover() {
        let message = format!("{}; {}", refusal.message, refusal.hint);
        return Ok(RecoveryPlan { answering, silent, run_on: None, command: None, message });
    }
    let empty = survey.directors_without_log();
    if silent.is_empty() && !empty.is_empty() {
        let message = format!(
            "the control group has lost its majority, because {} lost the control log; stop the daemon there, and run \
             this again on another director",
            empty.join(", ")
        );
        return Ok(RecoveryPlan { answering, silent, run_on: None, command: None, message });
    }
    let newest = others
        .iter()
        .filter(|(id, s)| s.log > own_report.log && cluster.members.contains_key(id))
        .max_by_key(|(_, s)| s.log);
    let run_on = newest.map_or(me, |(id, _)| *id);
    let run_on = cluster.members.get(&run_on).map(|m| m.name.clone());
    let lost: String = silent.iter().map(|name| format!(" --lost {name}")).collect();
    Ok(RecoveryPlan {
        answering,
        silent,
        run_on,
        command: Some(format!("holdfast cluster recover{lost}")),
        message: "the control group has lost its majority".to_owned(),
    })
}

/// Re-creates the control group from this director's state, without the lost members.
pub async fn recover(node: &Arc<Node>, lost: &[String], reason: &str) -> Result<(), StoreError> {
    let cluster = node.cluster().ok_or(StoreError::NotMember)?;
    let others = query_all(node, None).await.complete(&cluster)?;
    node.store.check_recovery(lost, &others, None).await?;
    // A claim records that this director intends to re-create the group. Record the claim locally before sending it to
    // the other directors. If two directors start a recovery at the same time, at least one of them then sees the
    // other's claim.
    node.store.recovery_report(node.me()).await?;
    let others = query_all(node, node.me()).await.complete(&cluster)?;
    node.store.recover(lost, reason, &others).await
}
