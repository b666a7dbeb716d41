//! Runs the selector, which maintains the member list and the nodes' labels, and the commands that end an installation.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Instant;

use anyhow::anyhow;
use http::Method;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until};

use super::api_server::{ApiServer, Error, random};
use super::lease::{INTERVAL, Lease};
use super::member_list::Stored;
use super::status::{Part, Role, Status};
use super::watch::Watch;
use crate::args::{Arguments, Command};
use crate::core::members::MemberList;
use crate::core::members::presence::Absences;
use crate::core::members::ranges::Pools;
use crate::core::members::selection::{Candidate, Candidates, DIRECTOR, FORMER_DIRECTOR, Label};
use crate::core::objects::{Kind, Node, Object};
use crate::core::reconcile::action::{Outcome, Update, Write};
use crate::core::scope::Scope;

const QUEUED_UPDATES: usize = 256;

pub struct Selector<'a> {
    pub api: ApiServer,
    pub status: Status,
    pub arguments: &'a Arguments,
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
            Command::Release { node } => {
                self.retry(async || self.label(node, [None, None], None).await).await;
                // The DaemonSet now deletes this pod.
                std::future::pending().await
            }
            Command::Uninstall { installation } => {
                self.retry(async || self.remove_directors(installation).await).await;
                self.retry(async || self.remove_finalizers().await).await;
                Ok(())
            }
        }
    }

    async fn retry(&self, attempt: impl AsyncFn() -> Result<(), Error>) {
        while let Err(error) = attempt().await {
            self.status.report(Part::Members, Some(error.message));
            sleep(INTERVAL).await;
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
                    let change = |list: &mut MemberList| {
                        list.set_pools(pools);
                        absences.overdue(list, nodes, started.elapsed())
                    };
                    let problem = match self.apply(nodes, (installation, count), change).await {
                        Ok((list, _)) => list.obstacle(pools),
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

    /// Updates the list, and then the labels, because a director's pod needs its entry. `change` returns the nodes
    /// that lack their director. Also returns whether a label has changed.
    async fn apply(
        &self,
        nodes: &Candidates,
        (installation, count): (&str, usize),
        change: impl FnOnce(&mut MemberList) -> BTreeSet<String>,
    ) -> Result<(MemberList, bool), Error> {
        let mut stored = self.read().await?;
        let overdue = change(&mut stored.list);
        stored.list.select(nodes, &overdue, count, || format!("{:016x}", random()));
        stored.write(&self.api).await?;
        let has_changed = self.relabel(&stored.list, nodes, installation).await?;
        stored.list.deleted_nodes.retain(|node| !nodes.contains_key(node));
        stored.write(&self.api).await?;
        Ok((stored.list, has_changed))
    }

    async fn relabel(
        &self,
        list: &MemberList,
        nodes: &Candidates,
        installation: &str,
    ) -> Result<bool, Error> {
        for (node, label) in list.label_changes(nodes) {
            tracing::info!(node, ?label, "labelling a node");
            let values = [Label::Director, Label::FormerDirector]
                .map(|which| (which == label).then_some(installation));
            self.label(node, values, list.nodes.get(node).map(|entry| &*entry.folder)).await?;
        }
        Ok(list.label_changes(nodes).next().is_some())
    }

    async fn label(
        &self,
        node: &str,
        [director, former]: [Option<&str>; 2],
        folder: Option<&str>,
    ) -> Result<(), Error> {
        let labels = json!({ DIRECTOR: director, FORMER_DIRECTOR: former });
        let patch =
            json!({ "metadata": { "labels": labels, "annotations": { Node::FOLDER: folder } } });
        self.api.send(Method::PATCH, &format!("/api/v1/nodes/{node}"), Some(&patch)).await.map(drop)
    }

    /// Closes the list. Fails until each ready node has been cleaned.
    async fn remove_directors(&self, installation: &str) -> Result<(), Error> {
        let all = Watch::list_all(&self.api, Kind::Node).await?.0;
        let mut nodes: Candidates =
            all.into_iter().filter_map(|node| self.candidate(node, installation)).collect();
        let close = |list: &mut MemberList| {
            list.is_closed = true;
            BTreeSet::new()
        };
        let has_changed = match self.apply(&nodes, (installation, 0), close).await {
            // Without the Secret, no selector labels the nodes again.
            Err(Error { status: Some(404), .. }) => {
                self.relabel(&MemberList::default(), &nodes, installation).await?
            }
            result => result?.1,
        };
        if has_changed {
            return Err(Error::other("the directors are stopping"));
        }
        nodes.retain(|_, node| matches!(node.label, Label::Director | Label::FormerDirector));
        if let Some((name, _)) = nodes.iter().find(|(_, node)| node.is_ready) {
            return Err(Error::other(format!("node {name} has not been cleaned yet")));
        }
        for node in nodes.keys() {
            tracing::warn!(
                node,
                "this node is not ready, and keeps its label and its director's data"
            );
        }
        Ok(())
    }

    /// Lets the remaining Services be deleted without a controller. They keep their addresses for a later installation.
    async fn remove_finalizers(&self) -> Result<(), Error> {
        let scope = Scope::new("", &self.arguments.class, false);
        for object in Watch::list_all(&self.api, Kind::Service).await?.0 {
            if let Object::Service(service) = object
                && scope.has_finalizer(&service)
            {
                let mut others = service.metadata.finalizers.clone();
                others.retain(|finalizer| *finalizer != scope.finalizer);
                if !matches!(
                    self.api.write(&service.metadata, &Write::Finalizers(others)).await,
                    Outcome::Done(_)
                ) {
                    return Err(Error::other(format!(
                        "cannot remove the finalizer of Service {}",
                        service.metadata.name
                    )));
                }
            }
        }
        Ok(())
    }
}
