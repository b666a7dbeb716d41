//! Detects connections that are routed to another director during a step, even briefly. The paths are queried again
//! whenever the routes to the connections' destinations change.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use anyhow::{Result, bail};
use tokio::task::JoinSet;

use super::monitor::Watcher;
use super::paths::{self, Paths, Router};
use crate::clock::now_ms;
use crate::workload::messages::Flow;

/// Connections, grouped by their ingress interface on the router.
pub type FlowsByInterface = BTreeMap<String, Vec<Flow>>;

/// The first move of a connection to another director.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Reroute {
    /// The time at which the move was first observed, in milliseconds.
    pub at_ms: u64,
    /// The director to which the connection moved.
    pub director: String,
}

/// The connections that moved away from the director on which they were first observed, by connection ID.
pub type Moves = BTreeMap<u64, Reroute>;

/// The paths and moves observed so far.
#[derive(Default)]
struct TraceState {
    incoming: FlowsByInterface,
    first: Paths,
    moves: Moves,
    failed: Option<String>,
}

impl TraceState {
    fn record_paths(&mut self, paths: &Paths, at_ms: u64) {
        for (id, director) in paths {
            let first = self.first.entry(*id).or_insert_with(|| director.clone());
            if first != director {
                let other = || Reroute { at_ms, director: director.clone() };
                self.moves.entry(*id).or_insert_with(other);
            }
        }
    }

    /// The connections whose destination address satisfies `destinations`.
    fn flows_to(&self, destinations: impl Fn(IpAddr) -> bool) -> FlowsByInterface {
        let matching = |flows: &Vec<Flow>| {
            flows.iter().filter(|f| destinations(f.remote.ip())).copied().collect()
        };
        self.incoming
            .iter()
            .map(|(interface, flows)| (interface.clone(), matching(flows)))
            .collect()
    }
}

/// A tracker of the paths of connections. Dropping it stops the tracking.
pub struct Trace {
    router: Router,
    state: Rc<RefCell<TraceState>>,
    // The tasks are aborted when the trace is dropped.
    tasks: JoinSet<()>,
}

impl Trace {
    /// Creates a trace that has no connections and does not follow route changes yet.
    pub fn new(router: Router) -> Trace {
        Trace { router, state: Rc::default(), tasks: JoinSet::new() }
    }

    /// Sets the connections to track.
    pub fn set_flows(&mut self, incoming: FlowsByInterface) {
        self.state.borrow_mut().incoming = incoming;
    }

    /// Records paths that the caller queried at `at_ms`.
    pub fn record_paths(&mut self, paths: &Paths, at_ms: u64) {
        self.state.borrow_mut().record_paths(paths, at_ms);
    }

    /// Queries the path of each connection that has no recorded path yet, so that a later change can be detected.
    pub async fn query_new_flows(&mut self) -> Result<()> {
        let at_ms = now_ms();
        for (interface, flows) in self.new_flows() {
            let paths = paths::query(&self.router, &interface, &flows).await?;
            self.record_paths(&paths, at_ms);
        }
        Ok(())
    }

    fn new_flows(&self) -> FlowsByInterface {
        let state = self.state.borrow();
        let mut new = state.incoming.clone();
        for flows in new.values_mut() {
            flows.retain(|f| !state.first.contains_key(&f.id));
        }
        new
    }

    /// Starts querying the paths again whenever routes to `destinations` change. Must run in a `LocalSet`.
    pub fn follow(&mut self, routes: Watcher, destinations: Vec<String>) {
        let (router, state) = (self.router.clone(), self.state.clone());
        self.tasks.spawn_local(follow(router, state, routes, destinations));
    }

    /// The connections that have moved so far.
    pub fn moves(&self) -> Result<Moves> {
        let state = self.state.borrow();
        match &state.failed {
            None => Ok(state.moves.clone()),
            Some(reason) => bail!("{reason}"),
        }
    }
}

async fn follow(
    router: Router,
    state: Rc<RefCell<TraceState>>,
    mut routes: Watcher,
    destinations: Vec<String>,
) {
    loop {
        let changed = routes.changed(&destinations).await;
        if changed.is_empty() {
            return;
        }
        let (at_ms, incoming) =
            (now_ms(), state.borrow().flows_to(|ip| changed.contains(&ip.to_string())));
        for (interface, flows) in incoming {
            match paths::query(&router, &interface, &flows).await {
                Ok(paths) => state.borrow_mut().record_paths(&paths, at_ms),
                Err(error) => state.borrow_mut().failed = Some(format!("{error:#}")),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::record::Transport;

    fn paths(list: &[(u64, &str)]) -> Paths {
        list.iter().map(|(id, director)| (*id, (*director).to_owned())).collect()
    }

    #[test]
    fn connection_rerouted_and_back_counts_as_moved() {
        let mut trace = Trace::new(Router::default());
        trace.record_paths(&paths(&[(1, "d1"), (2, "d1"), (3, "d2")]), 100);
        assert!(trace.moves().unwrap().is_empty());
        trace.record_paths(&paths(&[(1, "d2"), (2, "d1"), (3, "d2"), (4, "d2")]), 200);
        trace.record_paths(&paths(&[(1, "d1"), (2, "d3"), (4, "d1")]), 300);
        let at = |at_ms, director: &str| Reroute { at_ms, director: director.into() };
        let moved = [(1, at(200, "d2")), (2, at(300, "d3")), (4, at(300, "d1"))];
        assert_eq!(trace.moves().unwrap(), Moves::from(moved));
    }

    #[test]
    fn only_flows_with_changed_routes_are_queried() {
        let flow = |id, remote: &str| Flow {
            id,
            transport: Transport::Tcp,
            local: "10.72.1.2:40000".parse().unwrap(),
            remote: remote.parse().unwrap(),
        };
        let mut trace = Trace::new(Router::default());
        let flows = vec![flow(1, "203.0.113.10:80"), flow(2, "203.0.113.11:80")];
        trace.set_flows([("c1".to_owned(), flows.clone())].into());
        let selected = trace.state.borrow().flows_to(|ip| ip == IpAddr::from([203, 0, 113, 11]));
        assert_eq!(selected, [("c1".to_owned(), vec![flows[1]])].into());
    }
}
