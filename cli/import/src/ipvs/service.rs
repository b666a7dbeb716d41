//! Translates the scheduler and the forwarding methods of a virtual service.

use std::cmp::Reverse;
use std::collections::HashSet;

use holdfast_schema::config::{Scheduler, Tunnel};
use holdfast_schema::session::ForwardingMode;

use crate::Class;
use crate::context::Context;
use crate::model::{Model, Pool, Service};
use crate::statement::Origin;

/// The kernel's idle timeout for UDP. Its timeout for TCP equals Holdfast's default.
const UDP_TIMEOUT_MS: u32 = 300_000;

/// A forwarding method.
pub type Method = (ForwardingMode, Tunnel);

/// A virtual service, as ipvsadm and keepalived describe it.
pub struct VirtualService {
    pub service: Service,
    pub pool: Pool,
    /// The method of each server of the pool.
    pub methods: Vec<Method>,
    /// The scheduler's name, and the statement that sets it.
    pub scheduler: (String, Origin),
    /// Whether `sh` or `mh` also hashes the client's port.
    pub hashes_port: bool,
}

impl VirtualService {
    pub fn new(origin: Origin, name: &str) -> VirtualService {
        VirtualService {
            service: Service::new(origin.clone(), name, 0),
            pool: Pool { origin: origin.clone(), ..Default::default() },
            methods: Vec::new(),
            scheduler: ("wlc".to_owned(), origin),
            hashes_port: false,
        }
    }

    /// Adds the service to the model. `timeouts` are the idle timeouts for TCP and UDP, if the file sets them.
    pub fn finish(self, context: &mut Context<'_>, model: &mut Model, timeouts: [Option<u32>; 2]) {
        let VirtualService {
            mut service,
            mut pool,
            methods,
            scheduler: (name, origin),
            hashes_port,
        } = self;
        let (scheduler, difference) = match name.as_str() {
            "rr" | "wrr" => (Scheduler::RoundRobin, None),
            "lc" | "wlc" => (Scheduler::LeastConnections, None),
            "sh" | "mh" if hashes_port => (Scheduler::Maglev, None),
            "sh" | "mh" => (Scheduler::SourceHash, None),
            "sed" | "nq" | "twos" | "ovf" => (
                Scheduler::LeastConnections,
                Some((Class::Approximated, "became `least-connections`")),
            ),
            "conhash" => {
                (Scheduler::SourceHash, Some((Class::Approximated, "became `source-hash`")))
            }
            "fo" => {
                fail_over(context, &origin, &mut pool);
                (Scheduler::RoundRobin, None)
            }
            "dh" | "lblc" | "lblcr" => {
                pool.close(
                    context,
                    &origin,
                    "keeps all clients of a VIP on one server, which no scheduler does",
                );
                (Scheduler::LeastConnections, None)
            }
            _ => {
                pool.close(context, &origin, "the scheduler is unknown");
                (Scheduler::LeastConnections, None)
            }
        };
        if let Some((class, reason)) = difference {
            context.note(&origin, class, reason);
        }
        if matches!(name.as_str(), "rr" | "lc") {
            let weights: HashSet<u32> =
                pool.servers.iter().filter(|s| !s.backup).map(|s| s.weight).collect();
            if weights.iter().filter(|weight| **weight > 0).count() > 1 {
                context.note(
                    &origin,
                    Class::NotNeeded,
                    "this scheduler ignores weights, so they were made equal",
                );
            }
            pool.servers.iter_mut().for_each(|server| server.weight = server.weight.min(1));
        }
        let method = methods.first().copied().unwrap_or((ForwardingMode::DsrL2, Tunnel::Ipip));
        for (server, _) in pool.servers.iter().zip(&methods).filter(|(_, own)| **own != method) {
            let reason = "its forwarding method differs; a listener has one mode, which is that of the first server";
            context.note(&server.origin, Class::LeftOut, reason);
        }
        (service.mode, service.options.tunnel) = method;
        service.options.scheduler = scheduler;
        service.tcp_idle_ms = timeouts[0];
        service.udp_idle_ms = timeouts[1].or(Some(UDP_TIMEOUT_MS));
        service.pool = Some(model.pools.len());
        model.services.push(service);
        model.pools.push(pool);
    }
}

/// Translates the scheduler `fo`, which sends all clients to the available server with the highest weight.
fn fail_over(context: &mut Context<'_>, origin: &Origin, pool: &mut Pool) {
    let servers = &pool.servers;
    let mut order: Vec<usize> = (0..servers.len()).filter(|at| servers[*at].is_usable()).collect();
    order.sort_by_key(|at| (servers[*at].backup, Reverse(servers[*at].weight)));
    let ranks: Vec<_> = order.iter().map(|at| (servers[*at].backup, servers[*at].weight)).collect();
    if ranks.windows(2).any(|pair| pair[0] == pair[1]) {
        let cause = "the choice between servers of equal weight depends on the order in which they were added";
        pool.close(context, origin, cause);
    }
    context.note(
        origin,
        Class::Approximated,
        "the heaviest server is the primary, and the others are its backups, in the order of their weights",
    );
    pool.stand_by(order.into_iter().skip(1));
}
