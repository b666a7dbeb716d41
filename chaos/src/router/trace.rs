//! Detects connections that are routed to another director during a step, even briefly. The router's kernel is
//! queried for their paths again whenever the routes to their destinations change.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::rc::Rc;

use anyhow::{Result, bail};
use tokio::task::JoinSet;

use super::monitor::Watcher;
use super::paths::{self, Paths};
use crate::clock::now_ms;
use crate::workload::messages::Flow;

/// Connections, grouped by their ingress interface on the router.
pub type Incoming = BTreeMap<String, Vec<Flow>>;

/// Another director that a connection was sent to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Elsewhere {
    /// When it was seen first.
    pub at_ms: u64,
    /// The director.
    pub director: String,
}

/// The connections that were routed to a director other than their first, by record ID.
pub type Moves = BTreeMap<u64, Elsewhere>;

/// What was seen so far.
#[derive(Default)]
struct Seen {
    incoming: Incoming,
    first: Paths,
    moves: Moves,
    failed: Option<String>,
}

impl Seen {
    fn take(&mut self, paths: &Paths, at_ms: u64) {
        for (id, director) in paths {
            let first = self.first.entry(*id).or_insert_with(|| director.clone());
            if first != director {
                let other = || Elsewhere { at_ms, director: director.clone() };
                self.moves.entry(*id).or_insert_with(other);
            }
        }
    }

    /// The connections to these destinations.
    fn to(&self, destinations: impl Fn(IpAddr) -> bool) -> Incoming {
        let of = |flows: &Vec<Flow>| {
            flows.iter().filter(|f| destinations(f.remote.ip())).copied().collect()
        };
        self.incoming.iter().map(|(interface, flows)| (interface.clone(), of(flows))).collect()
    }
}

/// Tracks the paths of connections until it is dropped.
pub struct Trace {
    router: String,
    seen: Rc<RefCell<Seen>>,
    // The tasks are aborted when the trace is dropped.
    tasks: JoinSet<()>,
}

impl Trace {
    /// Creates a trace that has no connections and does not follow route changes yet.
    pub fn of(router: String) -> Trace {
        Trace { router, seen: Rc::default(), tasks: JoinSet::new() }
    }

    /// Sets the connections to track.
    pub fn about(&mut self, incoming: Incoming) {
        self.seen.borrow_mut().incoming = incoming;
    }

    /// Records paths that the caller queried at `at_ms`.
    pub fn take(&mut self, paths: &Paths, at_ms: u64) {
        self.seen.borrow_mut().take(paths, at_ms);
    }

    /// Queries the paths of connections that have none recorded yet, so that a later change can be detected.
    pub async fn ask_for_new(&mut self) -> Result<()> {
        let (at_ms, mut new) = (now_ms(), self.seen.borrow().incoming.clone());
        for flows in new.values_mut() {
            flows.retain(|f| !self.seen.borrow().first.contains_key(&f.id));
        }
        for (interface, flows) in new {
            let paths = paths::ask(&self.router, &interface, &flows).await?;
            self.take(&paths, at_ms);
        }
        Ok(())
    }

    /// Starts querying the paths again whenever routes to `destinations` change. Must run in a `LocalSet`.
    pub fn follow(&mut self, routes: Watcher, destinations: Vec<String>) {
        let (router, seen) = (self.router.clone(), self.seen.clone());
        self.tasks.spawn_local(follow(router, seen, routes, destinations));
    }

    /// The connections that have moved so far.
    pub fn moves(&self) -> Result<Moves> {
        let seen = self.seen.borrow();
        match &seen.failed {
            None => Ok(seen.moves.clone()),
            Some(why) => bail!("{why}"),
        }
    }
}

async fn follow(
    router: String,
    seen: Rc<RefCell<Seen>>,
    mut routes: Watcher,
    destinations: Vec<String>,
) {
    loop {
        let changed = routes.changed(&destinations).await;
        if changed.is_empty() {
            return;
        }
        let (at_ms, incoming) =
            (now_ms(), seen.borrow().to(|ip| changed.contains(&ip.to_string())));
        for (interface, flows) in incoming {
            match paths::ask(&router, &interface, &flows).await {
                Ok(paths) => seen.borrow_mut().take(&paths, at_ms),
                Err(error) => seen.borrow_mut().failed = Some(format!("{error:#}")),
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
        let mut trace = Trace::of("r1".into());
        trace.take(&paths(&[(1, "d1"), (2, "d1"), (3, "d2")]), 100);
        assert!(trace.moves().unwrap().is_empty());
        trace.take(&paths(&[(1, "d2"), (2, "d1"), (3, "d2"), (4, "d2")]), 200);
        trace.take(&paths(&[(1, "d1"), (2, "d3"), (4, "d1")]), 300);
        let at = |at_ms, director: &str| Elsewhere { at_ms, director: director.into() };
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
        let mut trace = Trace::of("r1".into());
        let flows = vec![flow(1, "203.0.113.10:80"), flow(2, "203.0.113.11:80")];
        trace.about([("c1".to_owned(), flows.clone())].into());
        let asked = trace.seen.borrow().to(|ip| ip == IpAddr::from([203, 0, 113, 11]));
        assert_eq!(asked, [("c1".to_owned(), vec![flows[1]])].into());
    }
}
