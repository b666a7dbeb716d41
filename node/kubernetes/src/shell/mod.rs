//! Connects the core to the API server and the directors, and alternates between standing by and leading.

mod api_server;
mod companion;
mod directors;
mod leader;
mod lease;
mod member_list;
mod release;
mod selector;
mod status;
mod watch;

use std::cell::Cell;
use std::time::Instant;

use anyhow::{Context, anyhow};
use futures_util::future::OptionFuture;
use http::Method;
use serde_json::json;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::api_server::{ApiServer, Error};
use self::companion::Companion;
use self::directors::{Directors, Listing};
use self::lease::Lease;
use self::selector::Selector;
use self::status::{Part, Role, Status};
use crate::args::Arguments;
use crate::core::reconcile::Reconciler;
use crate::core::scope::Scope;

/// The permissions that the leader needs to serve a Service, each as verb, API group, resource and subresource.
const PERMISSIONS: [(&str, &str, &str, &str); 8] = [
    ("list", "", "services", ""),
    ("list", "", "nodes", ""),
    ("list", "discovery.k8s.io", "endpointslices", ""),
    ("watch", "", "services", ""),
    ("watch", "", "nodes", ""),
    ("watch", "discovery.k8s.io", "endpointslices", ""),
    ("patch", "", "services", ""),
    ("patch", "", "services", "status"),
];

/// Runs the controller until it receives a signal. Only unusable local settings are fatal; requests are retried.
pub async fn run(arguments: Arguments) -> anyhow::Result<()> {
    let (mut terminate, mut interrupt) =
        (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    arguments.options.check().map_err(|error| anyhow!(error))?;
    let directors = Directors::new(&arguments).map_err(|error| anyhow!(error))?;
    let api = ApiServer::new(arguments.kubeconfig.as_deref()).await?;
    let listen = |address| {
        status::listen(address).context(format!("cannot listen on --status-address {address}"))
    };
    let listener = arguments.status_address.map(listen).transpose()?;
    let status = Status::default();
    let mut lease = Lease::new(api.clone(), status.clone(), &arguments);
    let companion = Companion::new(&api, &arguments)?;
    let work = async {
        if let Some(command) = &arguments.command {
            return Selector { api, status: status.clone(), arguments: &arguments }
                .run(command, &mut lease)
                .await;
        }
        let (publisher, listings) = tokio::sync::watch::channel(None);
        let (listing_requests, requests) = mpsc::channel(1);
        let mut tasks = JoinSet::new();
        tasks.spawn(directors.run(publisher, requests, status.clone()));
        let mut controller = Controller { api, status: status.clone(), listings, listing_requests };
        tokio::select! {
            result = controller.run(&arguments, &mut lease) => result,
            Some(never) = OptionFuture::from(companion.as_ref().map(Companion::run)) => match never {},
            Some(result) = tasks.join_next() => result.map(drop).context("a task that uses the directors failed"),
        }
    };
    let result = tokio::select! {
        result = work => result,
        // The server shares this task, so that /livez stops responding if the reconciler hangs.
        () = status.clone().serve(listener) => Ok(()),
        _ = terminate.recv() => Ok(()),
        _ = interrupt.recv() => Ok(()),
    };
    tokio::join!(lease.release(), OptionFuture::from(companion.map(Companion::finish)));
    result
}

struct Controller {
    api: ApiServer,
    status: Status,
    listings: tokio::sync::watch::Receiver<Option<Listing>>,
    listing_requests: mpsc::Sender<()>,
}

impl Controller {
    async fn run(&mut self, arguments: &Arguments, lease: &mut Lease) -> anyhow::Result<()> {
        let cluster = loop {
            match self.identify_cluster().await {
                Ok(cluster) => break cluster,
                Err(error) => self.status.report(
                    Part::ApiServer,
                    Some(format!("cannot use Kubernetes: {}", error.message)),
                ),
            }
            sleep(lease::INTERVAL).await;
        };
        self.status.report(Part::ApiServer, None);
        let mut scope = Scope::new(&cluster, &arguments.class, arguments.default_class);
        scope.uses_finalizer = arguments.member_list.is_none();
        let mut reconciler = Reconciler::new(scope, arguments.options.clone());
        loop {
            let authority = Cell::new(self.stand_by(lease).await?);
            tracing::info!(
                instance = self.api.instance,
                class = arguments.class,
                "this instance is the leader"
            );
            let reason = tokio::select! {
                reason = lease.keep(&authority) => reason,
                reason = self.lead(&mut reconciler, &authority) => reason?,
            };
            tracing::warn!(reason, "this instance is no longer the leader");
            reconciler.suspend();
            self.status.set_role(Role::Starting);
            lease.release().await;
            // Wait before standing by again, so that the other instances can try to acquire the Lease first.
            sleep(lease::INTERVAL * 3 / 2).await;
        }
    }

    /// Returns the UID of the namespace kube-system. Fails if the service account lacks any of `PERMISSIONS`, so an
    /// instance becomes ready only if it has the permissions that a leader needs.
    async fn identify_cluster(&self) -> Result<String, Error> {
        for (verb, group, resource, subresource) in PERMISSIONS {
            let attributes = json!({ "verb": verb, "group": group, "resource": resource, "subresource": subresource });
            let review = json!({ "spec": { "resourceAttributes": attributes } });
            let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
            if self.api.send(Method::POST, path, Some(&review)).await?.pointer("/status/allowed")
                != Some(&json!(true))
            {
                let resource = format!("{resource}/{subresource}");
                let resource = resource.trim_end_matches('/');
                return Err(Error::other(format!(
                    "the account may not {verb} {resource}; bind it to the chart's ClusterRole"
                )));
            }
        }
        let namespace = self.api.get("/api/v1/namespaces/kube-system").await?;
        let uid = namespace["metadata"]["uid"].as_str();
        uid.map(str::to_owned).ok_or_else(|| Error::other("the namespace kube-system has no UID"))
    }

    /// Waits until this instance holds the Lease, and returns the time until which it may lead. An instance that cannot
    /// reach the directors would be a poor leader. It therefore waits up to `MAX_IMPAIRMENT` before each attempt, so
    /// that other instances can acquire the Lease first.
    async fn stand_by(&mut self, lease: &mut Lease) -> anyhow::Result<Instant> {
        loop {
            tokio::time::timeout(leader::MAX_IMPAIRMENT, self.listings.wait_for(Option::is_some))
                .await
                .ok()
                .transpose()?;
            match lease.claim().await {
                Ok(Some(until)) => return Ok(until),
                Ok(None) => self.status.set_role(Role::Standby),
                Err(_) => {}
            }
            sleep(lease::INTERVAL).await;
        }
    }
}

/// Creates an unlinked file, and returns it with its path. This avoids the crate tempfile, which would change rustix's
/// features and so cause a second build of clap.
#[cfg(test)]
fn temporary_file() -> (std::fs::File, String) {
    let name = std::env::temp_dir().join(format!("holdfast-{:x}", api_server::random()));
    let file = std::fs::File::create_new(&name).unwrap();
    std::fs::remove_file(name).unwrap();
    let path = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&file));
    (file, path)
}
