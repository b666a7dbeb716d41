//! Runs the selector, which maintains the member list and the nodes' labels, and the command that removes those labels.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use http::Method;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::api_server::{ApiServer, Error, random, timestamp};
use super::lease::{INTERVAL, Lease};
use super::member_list::Stored;
use super::status::{Part, Role, Status};
use super::watch::Watch;
use crate::args::{Arguments, Command};
use crate::core::members::presence::Absences;
use crate::core::members::ranges::Pools;
use crate::core::members::selection::{Candidate, Candidates, DIRECTOR, Label};
use crate::core::objects::{Kind, Node, Object};
use crate::core::reconcile::action::{Outcome, Update};
use crate::core::reconcile::condition;
use crate::core::scope::condition_type;

const QUEUED_UPDATES: usize = 256;

pub struct Selector<'a> {
    pub api: ApiServer,
    pub status: Status,
    pub arguments: &'a Arguments,
}

/// The installation that the chart's values describe.
struct Wanted<'a> {
    installation: &'a str,
    pools: &'a Pools,
    count: usize,
}

impl Selector<'_> {
    pub async fn run(&self, command: &Command, lease: &mut Lease) -> anyhow::Result<()> {
        match command {
            Command::Select { ranges, directors, installation } => {
                let count = usize::from(*directors);
                let pools =
                    Pools::divide(&ranges.concat(), count).map_err(|error| anyhow!(error))?;
                loop {
                    match lease.claim().await {
                        Ok(Some(until)) => {
                            let authority = Cell::new(until);
                            tokio::select! {
                                reason = lease.keep(&authority) => tracing::warn!(reason, "this instance is no longer the leader"),
                                never = self.select(installation, &pools, count) => match never {},
                            }
                        }
                        // A standby reports the same problems, so that `helm --wait` can rely on any instance.
                        Ok(None) => {
                            let problem = self.read().await.map_or_else(
                                |error| Some(error.message),
                                |stored| stored.list.obstacle(&pools),
                            );
                            self.status.report(Part::Members, problem);
                            self.status.set_role(Role::Standby);
                        }
                        Err(_) => {}
                    }
                    sleep(INTERVAL).await;
                }
            }
            Command::Uninstall { installation } => {
                while let Err(error) = self.uninstall(installation).await {
                    self.status.report(Part::Members, Some(error.message));
                    sleep(INTERVAL).await;
                }
                Ok(())
            }
        }
    }

    async fn select(&self, installation: &str, pools: &Pools, count: usize) -> Infallible {
        let (sender, mut updates) = mpsc::channel(QUEUED_UPDATES);
        let mut watch = JoinSet::new();
        watch.spawn(
            Watch {
                api: self.api.clone(),
                kind: Kind::Node,
                updates: sender,
                status: self.status.clone(),
            }
            .run(),
        );
        self.status.set_role(Role::Leader(None));
        let parse = |object| self.candidate(object, installation);
        let (mut nodes, mut next) = (None::<Candidates>, Instant::now());
        let (mut absences, started) = (Absences::default(), Instant::now());
        loop {
            tokio::select! {
                Some(update) = updates.recv() => match (update, &mut nodes) {
                    (Update::Listed(_, all), _) => nodes = Some(all.into_iter().filter_map(parse).collect()),
                    (Update::Changed(node), Some(nodes)) => nodes.extend(parse(node)),
                    (Update::Deleted(Object::Node(node)), Some(nodes)) => drop(nodes.remove(&node.name)),
                    _ => nodes = None,
                },
                // The directors' controller changes the list too, so it is read at intervals.
                () = sleep_until(next.into()), if nodes.is_some() => {
                    let Some(nodes) = &nodes else { continue };
                    let wanted = Wanted { installation, pools, count };
                    let problem = match self.apply(nodes, wanted, &mut absences, started.elapsed()).await {
                        Ok(obstacle) => obstacle,
                        Err(Error { status: Some(409), .. }) => self.status.problem(Part::Members),
                        Err(error) => Some(error.message),
                    };
                    self.status.report(Part::Members, problem);
                    self.status.set_role(Role::Selector);
                    next = Instant::now() + INTERVAL;
                }
            }
        }
    }

    fn candidate(&self, object: Object, installation: &str) -> Option<(String, Candidate)> {
        let Object::Node(node) = object else { return None };
        Some(Candidate::new(node, &self.arguments.options, installation))
    }

    async fn read(&self) -> Result<Stored, Error> {
        let name = self.arguments.member_list.as_deref();
        Stored::read(&self.api, name.ok_or(Error::other("--member-list is missing"))?).await
    }

    /// Updates the list, and then the labels, because a director's pod needs its entry. Returns the reason why the
    /// installation does not serve yet.
    async fn apply(
        &self,
        nodes: &Candidates,
        Wanted { installation, pools, count }: Wanted<'_>,
        absences: &mut Absences,
        now: Duration,
    ) -> Result<Option<String>, Error> {
        let mut stored = self.read().await?;
        stored.list.set_pools(pools);
        let overdue = absences.overdue(&stored.list, nodes, now);
        stored.list.select(nodes, &overdue, count, || format!("{:016x}", random()));
        stored.write(&self.api).await?;
        for (node, label) in stored.list.label_changes(nodes) {
            tracing::info!(node, ?label, "labelling a node");
            let folder = stored.list.nodes.get(node).map(|entry| &*entry.folder);
            self.label(node, folder.map(|_| installation), folder).await?;
        }
        Ok(stored.list.obstacle(pools))
    }

    async fn label(
        &self,
        node: &str,
        installation: Option<&str>,
        folder: Option<&str>,
    ) -> Result<(), Error> {
        let metadata = json!({ "labels": { DIRECTOR: installation }, "annotations": { Node::FOLDER: folder } });
        let path = format!("/api/v1/nodes/{node}");
        self.api.send(Method::PATCH, &path, Some(&json!({ "metadata": metadata }))).await.map(drop)
    }

    /// Deletes the selectors and the directors, and fails until their pods have ended. Then removes the nodes' labels, and
    /// reports the Services as not served. Installing the chart again undoes all of this.
    async fn uninstall(&self, installation: &str) -> Result<(), Error> {
        let release = &self.arguments.release;
        let namespace = self.api.default_namespace();
        for object in
            [format!("deployments/{release}-kubernetes"), format!("daemonsets/{release}-director")]
        {
            let path = format!("/apis/apps/v1/namespaces/{namespace}/{object}");
            match self.api.send(Method::DELETE, &path, None).await {
                Ok(_) | Err(Error { status: Some(404), .. }) => {}
                Err(error) => return Err(error),
            }
        }
        let selector = format!(
            "app.kubernetes.io/instance={release},app.kubernetes.io/name!=holdfast-uninstall"
        );
        let path = format!("/api/v1/namespaces/{namespace}/pods?labelSelector={selector}");
        let pods = self.api.get(&path).await?;
        let nodes = Watch::list_all(&self.api, Kind::Node).await?.0.into_iter();
        let nodes: Candidates = nodes.filter_map(|n| self.candidate(n, installation)).collect();
        // The pod of a node that is down never ends. Times in this format sort like text.
        let is_running = |pod: &&Value| {
            let node = pod["spec"]["nodeName"].as_str().and_then(|name| nodes.get(name));
            let is_director = pod["spec"]["hostNetwork"] == true;
            let deadline = pod["metadata"]["deletionTimestamp"].as_str();
            (!is_director || node.is_some_and(|node| node.is_ready))
                && (deadline.is_none() || deadline > timestamp().as_str())
        };
        if let Some(pod) = pods["items"].as_array().into_iter().flatten().find(is_running) {
            return Err(Error::other(format!("pod {} is stopping", pod["metadata"]["name"])));
        }
        for (name, _) in nodes.iter().filter(|(_, node)| node.label == Label::Director) {
            self.label(name, None, None).await?;
        }
        self.report_unserved().await
    }

    async fn report_unserved(&self) -> Result<(), Error> {
        let kind = condition_type(&self.arguments.class);
        for object in Watch::list_all(&self.api, Kind::Service).await?.0 {
            let Object::Service(service) = object else { continue };
            let Some(write) = condition::uninstalled(&service, &kind) else { continue };
            match self.api.write(&service.metadata, &write).await {
                Outcome::Done(_) => {}
                Outcome::Refused(message) => tracing::warn!(message, "a condition is out of date"),
                Outcome::Conflict => return Err(Error::other("a Service has changed meanwhile")),
                Outcome::Failed(message) => return Err(Error::other(message)),
            }
        }
        Ok(())
    }
}
