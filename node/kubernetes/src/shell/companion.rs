//! Copies the member list to the local director, reports on that director, and configures the pools while it leads.
//!
//! When the pod stops, its director waits for a last copy of the list, and cleans its node if that copy omits it.

use std::convert::Infallible;
use std::fs::File;
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use holdfast_admin::{ConfigDocument, Status};
use holdfast_client::Client;
use holdfast_client::failure::Failure;
use holdfast_config::LIST_WRITER_LOCK;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::config::{OwnerSpec, limits};
use http::Method;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::api_server::{ApiServer, Error, random};
use super::member_list::Stored;
use super::release::Release;
use crate::args::Arguments;
use crate::core::members::presence::Report;
use crate::core::members::ranges::Pools;

/// How often the list and the director's status are read. The admin API has no watch.
const INTERVAL: Duration = Duration::from_secs(2);

/// The director's `HOLDFAST_PEERS_FILE`. A mounted Secret would follow the list only after a minute or more.
const PEERS_FILE: &str = "/run/holdfast-peers";

/// The time for the last copy of the list. The director waits a little longer.
const FINISH_TIME: Duration = Duration::from_secs(3);

pub struct Companion {
    api: ApiServer,
    client: Client,
    /// The name of the Secret.
    member_list: String,
    owner: String,
    release: Release,
    _lock: File,
}

fn write_peers(peers: &str) -> Result<(), Error> {
    if std::fs::read_to_string(PEERS_FILE).is_ok_and(|old| old == peers) {
        return Ok(());
    }
    holdfast_common::file::replace(Path::new(PEERS_FILE), 0o600, peers.as_bytes())
        .map_err(|error| Error::other(format!("cannot write {PEERS_FILE}: {error}")))
}

impl Companion {
    /// Returns `None` unless this controller runs beside a director of a member list.
    pub fn new(api: &ApiServer, arguments: &Arguments) -> anyhow::Result<Option<Companion>> {
        let Arguments { member_list: Some(member_list), owner: Some(owner), .. } = arguments else {
            return Ok(None);
        };
        let lock = File::create(LIST_WRITER_LOCK).and_then(|file| file.lock().map(|()| file));
        Ok(Some(Companion {
            api: api.clone(),
            client: Client::new(arguments.socket.clone()),
            member_list: member_list.clone(),
            owner: owner.clone(),
            release: Release::new(api, &arguments.release),
            _lock: lock.with_context(|| format!("cannot lock {LIST_WRITER_LOCK}"))?,
        }))
    }

    /// Writes the last copy of the list, which is empty after an uninstall. If in doubt, keeps the previous copy.
    pub async fn finish(self) {
        if let Ok(Some(peers)) = timeout(FINISH_TIME, self.last_peers()).await
            && let Err(Error { message, .. }) = write_peers(&peers)
        {
            tracing::warn!(error = message, "the director cannot know whether to clean its node");
        }
    }

    async fn last_peers(&self) -> Option<String> {
        if self.release.is_uninstalled().await {
            return Some(String::new());
        }
        let list = Stored::read(&self.api, &self.member_list).await.ok()?.list;
        (!list.nodes.is_empty()).then(|| list.peers())
    }

    pub async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.follow_list() => never,
            never = self.release.watch() => never,
        }
    }

    async fn follow_list(&self) -> Infallible {
        let mut logged = None;
        loop {
            let failure = self.turn().await.err().filter(|error| error.status != Some(409));
            let error = failure.map(|error| error.message);
            if error.is_some() && error != logged {
                tracing::warn!(error, "cannot use the member list");
            }
            logged = error;
            // Companions that write in step would keep losing to the same one.
            sleep(INTERVAL - Duration::from_millis(random() % 500)).await;
        }
    }

    async fn turn(&self) -> Result<(), Error> {
        let mut stored = Stored::read(&self.api, &self.member_list).await?;
        let list = &mut stored.list;
        if list.nodes.is_empty() {
            return Ok(());
        }
        write_peers(&list.peers())?;
        // The listing of the services already reports a director that does not respond.
        let Ok(Status { director, cluster, .. }) = self.client.get_parsed("/v1/status").await
        else {
            return Ok(());
        };
        let nodes = cluster.iter().flat_map(|cluster| &cluster.nodes);
        let members = nodes.map(|node| (node.name.clone(), node.up)).collect();
        let leader = cluster.and_then(|cluster| cluster.leader);
        let report = Report { name: director, leader, members };
        list.record(&report, random());
        let down = report.members.iter().filter(|(_, is_up)| !**is_up);
        let down = Vec::from_iter(down.map(|(name, _)| name.as_str())).join(", ");
        if report.leader.as_ref() == Some(&report.name) {
            // A refusal repeats its reason for each prefix.
            list.problem = self.configure(&list.pools).await.err().map(|failure| {
                let reason = failure.message().split("; ").next().unwrap_or_default();
                format!("the directors refuse directors.range or directors.count: {reason}")
            });
        } else if report.leader.is_none() && !down.is_empty() {
            list.problem = Some(format!("the directors have no majority, and miss {down}"));
        }
        stored.write(&self.api).await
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
            // No other owner needs a share of the listeners.
            if owner.max_listeners == OwnerSpec::default().max_listeners {
                owner.max_listeners = *limits::OWNER_LISTENERS.end();
            }
            // The directors run on the nodes, where kube-proxy already lets a Service reach any address.
            if owner.backend_subnets.is_empty() {
                let all = ["0.0.0.0/0", "::/0"].iter().filter_map(|prefix| prefix.parse().ok());
                owner.backend_subnets = Vec::from_iter(all).into();
            }
        }
        if spec == current.spec {
            return Ok(());
        }
        let body =
            json!({ "expected_revision": current.revision, "spec": spec, "key_level": KEY_LEVEL });
        self.client.send::<Value>(Method::PUT, "/v1/config", &body).await.map(drop)
    }
}
