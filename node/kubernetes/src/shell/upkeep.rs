//! Applies the member list to the cluster through the local director, while that director leads or there is no leader.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use holdfast_admin::{ClusterStatus, ConfigDocument, RecoveryPlan, Status};
use holdfast_client::Client;
use holdfast_client::failure::Failure;
use holdfast_schema::config::OwnerSpec;
use holdfast_schema::config::keys::KEY_LEVEL;
use http::Method;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::api_server::ApiServer;
use super::directors::describe;
use super::member_list::Stored;
use crate::core::members::ranges::Pools;
use crate::core::members::upkeep::{Member, Step};

/// How often the director's status is read. The admin API has no watch.
const INTERVAL: Duration = Duration::from_secs(2);

/// How long a listed node may be absent before it is invited. An invitation replaces the token of a join in progress, and only
/// a node that was removed before needs one.
const INVITATION_DELAY: Duration = Duration::from_secs(10);
const INVITATION_INTERVAL: Duration = Duration::from_secs(300);

const REASON: &str = "Kubernetes no longer selects its node";

pub struct Upkeep {
    api: ApiServer,
    client: Client,
    /// The name of the Secret.
    member_list: String,
    owner: String,
    /// The pending steps, each with the time of its next attempt and its last failure.
    pending: BTreeMap<Step, (Instant, String)>,
}

impl Upkeep {
    pub fn new(api: ApiServer, client: Client, member_list: String, owner: String) -> Upkeep {
        Upkeep { api, client, member_list, owner, pending: BTreeMap::new() }
    }

    pub async fn run(mut self) -> Infallible {
        let mut logged = None;
        loop {
            // The listing of the services already reports a director that does not respond.
            if let Ok(Status { director, cluster: Some(cluster), .. }) =
                self.client.get_parsed("/v1/status").await
                && cluster.leader.as_ref().is_none_or(|leader| *leader == director)
            {
                let error = self.follow(&director, &cluster).await.err().map(|error| error.message);
                if error.is_some() && error != logged {
                    tracing::warn!(error, "cannot use the member list");
                }
                logged = error;
            }
            sleep(INTERVAL).await;
        }
    }

    async fn follow(
        &mut self,
        me: &str,
        cluster: &ClusterStatus,
    ) -> Result<(), super::api_server::Error> {
        let member = |node: &holdfast_admin::NodeStatus| Member {
            name: node.name.clone(),
            state: node.state,
            is_up: node.up,
        };
        let members = Vec::from_iter(cluster.nodes.iter().map(member));
        let mut stored = Stored::read(&self.api, &self.member_list).await?;
        let list = &mut stored.list;
        if list.nodes.is_empty() {
            return Ok(());
        }
        if cluster.leader.is_none() {
            let down = Vec::from_iter(
                members.iter().filter(|member| !member.is_up).map(|member| &*member.name),
            )
            .join(", ");
            if let Some(lost) = list.deleted(&members) {
                let failure = self.recover(me, cluster, lost).await.err();
                failure.inspect(|failure| {
                    tracing::warn!(
                        error = describe(failure),
                        "cannot continue without the deleted nodes"
                    )
                });
            } else if !down.is_empty() {
                list.problem = Some(format!(
                    "the directors have no majority; bring back or delete the nodes {down}"
                ));
            }
            return stored.write(&self.api).await;
        }
        list.has_cluster = true;
        // A refusal repeats its reason for each prefix.
        let first_reason =
            |failure: Failure| failure.message().split("; ").next().unwrap_or_default().to_owned();
        let refusal = self.configure(&list.pools).await.err().map(first_reason);
        list.problem = refusal.map(|reason| {
            format!("the directors refuse directors.range or directors.count: {reason}")
        });
        let steps = list.steps(&members);
        self.pending.retain(|step, _| steps.contains(step));
        for step in steps {
            match step {
                Step::Forget(node) => drop(list.nodes.remove(&node)),
                step => self.attempt(step).await,
            }
        }
        stored.write(&self.api).await
    }

    async fn send(&self, method: Method, path: &str, body: Value) -> Result<(), Failure> {
        self.client.send::<Value>(method, path, &body).await.map(drop)
    }

    /// Sets the LIP pool and the owner's pool, and keeps the rest of the configuration.
    async fn configure(&self, pools: &Pools) -> Result<(), Failure> {
        let current: ConfigDocument = self.client.get_parsed("/v1/config").await?;
        let mut spec = current.spec.clone();
        (spec.lip_pool, spec.lips_per_director) = (pools.lips.clone(), 1);
        if spec.owner(&self.owner).is_none() {
            spec.owners.push(OwnerSpec { name: self.owner.clone(), ..OwnerSpec::default() });
        }
        for owner in spec.owners.iter_mut().filter(|owner| owner.name == self.owner) {
            owner.vip_pool = pools.vips.clone().into();
            // The directors run on the nodes, where kube-proxy already lets a Service reach any address.
            if owner.backend_subnets.is_empty() {
                let all = ["0.0.0.0/0", "::/0"].iter().filter_map(|prefix| prefix.parse().ok());
                owner.backend_subnets = Vec::from_iter(all).into();
            }
        }
        if spec == current.spec {
            return Ok(());
        }
        self.send(
            Method::PUT,
            "/v1/config",
            json!({ "expected_revision": current.revision, "spec": spec, "key_level": KEY_LEVEL }),
        )
        .await
    }

    async fn attempt(&mut self, step: Step) {
        let (method, path, body) = match &step {
            Step::Drain(name) => (Method::POST, format!("/{name}/drain"), json!({})),
            Step::Undrain(name) => (Method::POST, format!("/{name}/undrain"), json!({})),
            Step::Remove(name) => (Method::DELETE, format!("/{name}"), json!({})),
            Step::RemoveLost(name) => {
                (Method::DELETE, format!("/{name}"), json!({ "force": REASON }))
            }
            Step::Invite(name) => (
                Method::POST,
                String::new(),
                json!({ "name": name, "expires_in_s": 2 * INVITATION_INTERVAL.as_secs() }),
            ),
            Step::Forget(_) => return,
        };
        let (now, is_invitation) = (Instant::now(), matches!(step, Step::Invite(_)));
        let first = if is_invitation { now + INVITATION_DELAY } else { now };
        let (mut next, mut logged) = self.pending.remove(&step).unwrap_or((first, String::new()));
        if next <= now {
            match self.send(method, &format!("/v1/nodes{path}"), body).await {
                Ok(()) => {
                    tracing::info!(?step, "changed the directors");
                    next = if is_invitation { now + INVITATION_INTERVAL } else { now };
                }
                Err(failure) if failure.message() == logged => {}
                Err(failure) => {
                    logged = failure.message().to_owned();
                    tracing::warn!(?step, reason = logged, "a change of the directors must wait");
                }
            }
        }
        self.pending.insert(step, (next, logged));
    }

    /// Restores the majority that the `lost` directors have taken with them. The cluster refuses this if one of them responds.
    async fn recover(
        &self,
        me: &str,
        cluster: &ClusterStatus,
        lost: Vec<String>,
    ) -> Result<(), Failure> {
        if cluster.is_bare_pair() {
            return self.send(Method::POST, "/v1/cluster/take-over", json!({})).await;
        }
        let plan: RecoveryPlan = self.client.get_parsed("/v1/cluster/recover").await?;
        if plan.run_on.as_deref() != Some(me) || !plan.silent.iter().all(|name| lost.contains(name))
        {
            return Ok(());
        }
        self.send(
            Method::POST,
            "/v1/cluster/recover",
            json!({ "lost": plan.silent, "force": REASON }),
        )
        .await
    }
}
