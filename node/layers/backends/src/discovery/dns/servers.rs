//! Sends a DNS lookup to a list of name servers.
//!
//! Each server is queried over TCP before UDP, because Consul shortens a UDP answer without setting the truncation
//! flag. Hickory's own server pool is not used, because it prefers UDP and gives up when one server refuses the query.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{NameServerConfig, ResolveHosts, ResolverConfig, ResolverOpts};
use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::{Name, Record, RecordType};

/// After this long without an answer, a lookup also tries the next server or transport protocol.
pub(super) const HEAD_START: Duration = Duration::from_millis(250);

/// The records of one name and type, or the reason why the lookup failed. A name that does not exist has no records.
pub(super) type Lookup = Result<Vec<Record>, String>;

/// The name servers of one query. A *route* is a server together with a transport protocol.
pub(super) struct Servers {
    routes: Vec<TokioResolver>,
    /// The index of the route that answered most recently. Later lookups begin with it, so that a silent route delays a
    /// query only once.
    preferred: AtomicUsize,
    head_start: Duration,
}

impl Servers {
    pub(super) fn new(
        addresses: &[SocketAddr],
        mut options: ResolverOpts,
        head_start: Duration,
    ) -> Result<Servers, String> {
        (options.use_hosts_file, options.cache_size) = (ResolveHosts::Never, 0);
        // Enable EDNS, because Consul otherwise returns only three records over UDP.
        options.edns0 = true;
        let mut routes = Vec::new();
        for address in addresses {
            for mut server in
                [NameServerConfig::tcp(address.ip()), NameServerConfig::udp(address.ip())]
            {
                server
                    .connections
                    .iter_mut()
                    .for_each(|connection| connection.port = address.port());
                let config = ResolverConfig::from_name_servers(vec![server]);
                let builder =
                    TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
                routes.push(
                    builder.with_options(options.clone()).build().map_err(|e| e.to_string())?,
                );
            }
        }
        Ok(Servers { routes, preferred: AtomicUsize::new(0), head_start })
    }

    /// Returns the first answer from any route. The next route is tried when the current route fails or has not
    /// answered within `head_start`.
    pub(super) async fn lookup(&self, name: &Name, kind: RecordType) -> Lookup {
        let first = self.preferred.load(Ordering::Relaxed);
        let mut untried = (first..self.routes.len()).chain(0..first);
        let (mut pending, mut errors) = (FuturesUnordered::new(), Vec::new());
        loop {
            let next = untried.next();
            if let Some(route) = next {
                pending.push(async move {
                    (route, self.routes[route].lookup(name.clone(), kind).await)
                });
            }
            let finished = tokio::select! {
                biased;
                finished = pending.next() => finished,
                () = tokio::time::sleep(self.head_start), if next.is_some() => continue,
            };
            let Some((route, result)) = finished else { break };
            let records = match result {
                Ok(lookup) => lookup.answers().to_vec(),
                Err(error) if error.is_no_records_found() => Vec::new(),
                Err(error) => {
                    errors.push((route, error));
                    continue;
                }
            };
            self.preferred.store(route, Ordering::Relaxed);
            let has_kind = records.iter().any(|record| record.record_type() == kind);
            return Ok(if has_kind { records } else { Vec::new() });
        }
        // Prefer a server's error response, which explains more than a transport error. Break ties by route index,
        // which keeps the error text stable. Every change of that text has to be replicated.
        let cause = errors.iter().max_by_key(|(route, e)| (matches!(e, NetError::Dns(_)), *route));
        let cause = cause.map(|(_, error)| error.to_string()).unwrap_or_default();
        Err(format!("the {kind} lookup of {} failed: {cause}", name.to_ascii()))
    }
}
