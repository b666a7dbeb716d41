//! Prepares the traffic for a scenario step. Opens a burst of young connections, and asks the router which director
//! receives each connection, including those opened later.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Result;

use super::Run;
use crate::clock::now_ms;
use crate::lab::backends::ECHO_PORT;
use crate::lab::plan::Machine;
use crate::router::paths::Paths;
use crate::router::trace::Trace;
use crate::scenario::burst::{self, BEFORE_MS, BurstSize, DURATION_MS};
use crate::scenario::clients::{Flows, ReservedPort};
use crate::workload::record::Transport;

/// The last query for paths starts this many milliseconds before the fault.
const FINAL_QUERY_MS: u64 = 150;

/// The paths that the router chose for the connections before a step.
pub struct PathsBefore {
    /// The time at which the path queries started, in milliseconds.
    pub queried_ms: u64,
    /// The connections known to exist.
    pub flows: Flows,
    /// The paths of these connections.
    pub paths: Paths,
    /// The director for each port from which a connection will be opened.
    ports: BTreeMap<SocketAddr, String>,
}

/// A burst of young connections that has yet to begin.
pub struct Burst {
    chosen: Vec<ReservedPort>,
    before: PathsBefore,
}

impl PathsBefore {
    /// Records the path of each flow that comes from one of `ports`. Returns the flows whose path is still unknown.
    pub fn add(&mut self, flows: Flows) -> Flows {
        let mut rest = Flows::new();
        for (client, flow) in flows {
            // Check the protocol, because `ports` holds TCP ports and a UDP flow may use the same port number.
            let young = flow.transport == Transport::Tcp && flow.remote.port() == ECHO_PORT;
            match self.ports.get(&flow.local).filter(|_| young) {
                Some(director) => {
                    self.paths.insert(flow.id, director.clone());
                }
                None if self.paths.contains_key(&flow.id) => {}
                None => rest.push((client, flow)),
            }
        }
        rest
    }
}

impl Run {
    /// Reserves the ports for a burst of young connections, and queries their paths.
    pub async fn prepare_burst(&mut self, size: BurstSize, targets: &[Machine]) -> Result<Burst> {
        let router = self.plan.observed_router();
        let serving: BTreeSet<String> = self.serving().map(|d| d.name()).collect();
        let hit: BTreeSet<String> =
            targets.iter().map(|t| t.name()).filter(|name| serving.contains(name)).collect();
        let count = size.candidates(hit.len(), serving.len());
        let queried_ms = now_ms();
        let mut ports = self.clients.reserve(&router, count).await?;
        if let Some(count) = burst::retry_count(&ports, &hit, size) {
            ports = self.clients.reserve(&router, count).await?;
        }
        let chosen = burst::pick(ports, &hit, size);
        let flows = self.clients.flows(now_ms()).await?;
        let before = PathsBefore {
            queried_ms,
            flows: Flows::new(),
            paths: self.clients.paths(&router, &flows).await?,
            ports: chosen.iter().map(|p| (p.local, p.director.clone())).collect(),
        };
        Ok(Burst { chosen, before })
    }

    /// Opens a burst of young connections and returns when it is time for the fault.
    pub async fn burst(&mut self, Burst { chosen, mut before }: Burst) -> Result<PathsBefore> {
        let (router, begin_ms) = (self.plan.observed_router(), now_ms());
        self.clients.burst(&chosen, DURATION_MS).await?;
        let until_ms = begin_ms + BEFORE_MS;
        self.watch_for(until_ms.saturating_sub(now_ms() + FINAL_QUERY_MS)).await?;
        // Query the paths of the few connections that were opened meanwhile from ports outside the burst.
        before.flows = self.clients.flows(begin_ms).await?;
        let unknown = before.add(before.flows.clone());
        before.paths.extend(self.clients.paths(&router, &unknown).await?);
        let rest = until_ms.saturating_sub(now_ms());
        tokio::time::sleep(Duration::from_millis(rest)).await;
        Ok(before)
    }

    /// Queries the paths of newly opened connections, so that a later move can be detected.
    pub(super) async fn trace_new_flows(&mut self, trace: &mut Trace) -> Result<()> {
        let flows = self.clients.flows(now_ms()).await?;
        trace.set_flows(self.clients.flows_by_interface(&flows));
        trace.query_new_flows().await
    }
}
