//! Polls the cluster while browsers are requesting pages. All logins with the same role share one monitor.
//!
//! A request for the traffic counters waits for every director, so it is slow when a director has died. The status is
//! polled separately, so that it can report the dead director without that delay.
//!
//! Most pages refresh about twice a second, and those of sites every three seconds. If the console uses the socket of a
//! director that fails, it reports the failure and shows the last known state until that director returns.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::{Duration, Instant};

use holdfast_admin::{ConfigDocument, DirectorReports, OwnerList, Role, Status, Traffic};
use holdfast_schema::cluster::MemberState;
use holdfast_schema::config::REDACTED;
use serde::de::DeserializeOwned;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::problem::Problem;
use super::view::{View, WINDOW};
use super::visit::child;
use crate::client::Client;

const STATUS_INTERVAL: Duration = Duration::from_millis(400);
const TRAFFIC_INTERVAL: Duration = Duration::from_millis(800);
const EVENTS_INTERVAL: Duration = Duration::from_secs(2);

/// How much longer than usual a request may take before it counts as late.
const PATIENCE: Duration = Duration::from_millis(800);

/// The time after which a request is abandoned.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub async fn get_within<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    limit: Duration,
) -> Result<T, Problem> {
    Ok(timeout(limit, client.get_parsed(path)).await.map_err(|_| no_response())??)
}

fn no_response() -> Problem {
    Problem::new("unreachable", "the director does not respond", "")
}

pub struct Monitor {
    client: RefCell<Client>,
    view: watch::Sender<Rc<View>>,
    /// The time until which polling continues. It is `None` while no task polls.
    wanted_until: Cell<Option<Instant>>,
    /// Ends the pause before the next status request.
    hurry: Notify,
    /// The cached configuration, keyed by the configuration revision and the services' version at the time of the
    /// fetch.
    config: RefCell<Option<([u64; 2], Rc<ConfigDocument>)>>,
}

impl Monitor {
    pub fn new(client: Client) -> Rc<Monitor> {
        let view = watch::Sender::new(Rc::default());
        Rc::new(Monitor {
            client: client.into(),
            view,
            wanted_until: Cell::new(None),
            hurry: Notify::new(),
            config: RefCell::default(),
        })
    }

    /// Returns the latest view, and keeps the polling going.
    pub async fn view(self: &Rc<Self>) -> Rc<View> {
        if self.wanted_until.replace(Some(Instant::now() + WINDOW)).is_none() {
            tokio::task::spawn_local(self.clone().run());
        }
        self.wait_for(REQUEST_TIMEOUT, |view| view.status.is_some() || view.failure.is_some())
            .await;
        self.view.borrow().clone()
    }

    /// Waits briefly for the next status, so that a page is refreshed as soon as that status arrives.
    pub async fn next_status(&self) {
        let state = |view: &View| (view.updated, view.failure.is_some());
        let before = state(&self.view.borrow());
        self.wait_for(STATUS_INTERVAL, |view| state(view) != before).await;
    }

    /// Waits briefly until the view shows a change that was just made.
    pub async fn catch_up(&self, revision: u64) {
        let now = Instant::now();
        self.hurry.notify_one();
        let is_current = |view: &View| {
            view.updated > Some(now)
                && view.cluster().is_some_and(|cluster| cluster.revision >= revision)
        };
        self.wait_for(2 * PATIENCE, is_current).await;
    }

    fn client(&self) -> Client {
        self.client.borrow().clone()
    }

    /// Whether the token with which the monitor polls was refused.
    pub fn lacks_token(&self) -> bool {
        self.view.borrow().failure.as_ref().is_some_and(Problem::ends_login)
    }

    pub fn poll_with(&self, client: Client) {
        self.client.replace(client);
        if self.lacks_token() {
            self.update(|view| view.failure = None);
            self.hurry.notify_one();
        }
    }

    /// Returns the configuration, including the listeners and groups of the owners' services. The result is cached
    /// until the configuration or a service changes.
    pub async fn config(
        &self,
        (client, role): (&Client, Role),
        [revision, services]: [u64; 2],
        limit: Duration,
    ) -> Result<Rc<ConfigDocument>, Problem> {
        let is_stale = self.view.borrow().failure.is_some();
        if let Some((fetched_at, config)) = self.config.borrow().as_ref()
            && (is_stale
                || fetched_at[1] == services
                    && [fetched_at[0], config.revision].contains(&revision))
        {
            return Ok(config.clone());
        }
        let mut config: ConfigDocument = get_within(client, "/v1/config", limit).await?;
        if services > 0 {
            get_within::<OwnerList>(client, "/v1/owners", limit).await?.add_to(&mut config.spec);
        }
        let config = Rc::new(config);
        // A director without a leader redacts the configuration for every role.
        if !role.reads_secrets() || !config.spec.to_toml().contains(REDACTED) {
            self.config.replace(Some(([revision, services], config.clone())));
        }
        Ok(config)
    }

    async fn wait_for(&self, limit: Duration, condition: impl Fn(&View) -> bool) {
        let mut views = self.view.subscribe();
        let _ = timeout(limit, views.wait_for(|view| condition(view))).await;
    }

    fn update(&self, change: impl FnOnce(&mut View)) {
        self.view.send_modify(|view| change(Rc::make_mut(view)));
    }

    async fn run(self: Rc<Self>) {
        tokio::select! {
            () = self.poll_status() => {}
            () = self.poll_traffic() => {}
            () = self.poll_events() => {}
        }
        // Discard the cached data when polling stops. The next request must not receive it, because that request's
        // token may have been removed in the meantime.
        self.update(|view| *view = View::default());
        self.config.take();
        self.wanted_until.set(None);
    }

    async fn poll_status(self: &Rc<Self>) {
        // A response counts as late after `PATIENCE + usual`. `usual` is the shorter of the last two response times, so
        // that a single slow response does not raise this threshold.
        let (mut usual, mut previous) = (PATIENCE / 2, PATIENCE / 2);
        // Also stop when all logins have ended, which leaves this task with the only reference to the monitor.
        while self.wanted_until.get() > Some(Instant::now()) && Rc::strong_count(self) > 1 {
            let (started, client) = (Instant::now(), self.client());
            let mut request =
                std::pin::pin!(get_within::<Status>(&client, "/v1/status", REQUEST_TIMEOUT));
            let response = match timeout(PATIENCE + usual, request.as_mut()).await {
                Ok(response) => response,
                Err(_) => {
                    self.update(|view| view.failure = view.failure.take().or(Some(no_response())));
                    request.await
                }
            };
            match response {
                Ok(status) => {
                    (usual, previous) = (started.elapsed().min(previous), started.elapsed());
                    self.update(|view| view.record_status(status, Instant::now()));
                    self.poll_drains().await;
                }
                Err(problem) => self.update(|view| view.failure = Some(problem)),
            }
            // A large cluster's status is slow to build. Pause for at least the usual response time, so that the
            // director has time for other work.
            let _ = timeout(STATUS_INTERVAL.max(usual), self.hurry.notified()).await;
        }
    }

    async fn poll_drains(&self) {
        let view = self.view.borrow().clone();
        let nodes = view.cluster().into_iter().flat_map(|cluster| &cluster.nodes);
        let mut drains = BTreeMap::new();
        for node in nodes.filter(|node| node.up && node.state == MemberState::Draining) {
            let path = child("/v1/nodes", &node.name) + "/drain";
            let drain = get_within(&self.client(), &path, STATUS_INTERVAL).await.ok();
            let drain = drain.or_else(|| view.drains.get(&node.name).cloned());
            drains.extend(drain.map(|drain| (node.name.clone(), drain)));
        }
        drop(view);
        self.update(|view| view.drains = drains);
    }

    async fn poll_events(&self) {
        loop {
            let events = get_within(&self.client(), "/v1/events?limit=8", REQUEST_TIMEOUT).await;
            self.update(|view| view.events = events.ok().map(Rc::new));
            sleep(EVENTS_INTERVAL).await;
        }
    }

    async fn poll_traffic(&self) {
        let mut limit = PATIENCE;
        loop {
            let (started, client) = (Instant::now(), self.client());
            let request = client.get_parsed::<DirectorReports<Traffic>>("/v1/traffic");
            let Ok(response) = timeout(limit, request).await else {
                // Retry instead of waiting longer, because the request may be waiting for a dead director. A new
                // request skips any director that has since been marked as down.
                if limit > 2 * PATIENCE {
                    self.update(|view| {
                        view.record_traffic(Err(no_response().message), Instant::now())
                    });
                }
                limit = (2 * limit).min(REQUEST_TIMEOUT);
                continue;
            };
            let took = started.elapsed();
            limit = PATIENCE + took;
            let response = response.map_err(|failure| failure.message().to_owned());
            self.update(|view| view.record_traffic(response, Instant::now()));
            sleep(TRAFFIC_INTERVAL.max(took.min(2 * PATIENCE))).await;
        }
    }
}
