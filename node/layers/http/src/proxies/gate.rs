//! Limits the connections whose client is not yet known to be a proxy. This module does no I/O.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use parking_lot::Mutex;

/// The maximum number of such connections from one address.
const MAX_PER_SOURCE: usize = 8;
/// The number of such connections at which only the addresses of enrolled proxies may open more.
const MAX_TOTAL: usize = 64;

/// The number of unidentified connections from each address.
#[derive(Clone, Default)]
pub struct Gate(Arc<Mutex<HashMap<IpAddr, usize>>>);

/// Counts one connection until it is dropped.
pub struct Permit {
    gate: Gate,
    source: IpAddr,
}

impl Gate {
    /// Admits a connection unless a limit is reached. `is_enrolled` is whether a proxy has the address `source`.
    pub fn admit(&self, source: IpAddr, is_enrolled: bool) -> Option<Permit> {
        let mut open = self.0.lock();
        let is_full = !is_enrolled && open.values().sum::<usize>() >= MAX_TOTAL;
        if is_full || open.get(&source).is_some_and(|count| *count >= MAX_PER_SOURCE) {
            return None;
        }
        *open.entry(source).or_default() += 1;
        Some(Permit { gate: self.clone(), source })
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut open = self.gate.0.lock();
        if let Some(count) = open.remove(&self.source).filter(|count| *count > 1) {
            open.insert(self.source, count - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silent_clients_do_not_lock_out_proxies() {
        let gate = Gate::default();
        let host = |n: u8| IpAddr::from([192, 0, 2, n]);
        let mut held: Vec<Permit> = (0..100).filter_map(|_| gate.admit(host(0), false)).collect();
        assert_eq!(held.len(), MAX_PER_SOURCE);
        held.extend((1..100).filter_map(|n| gate.admit(host(n), false)));
        assert_eq!(held.len(), MAX_TOTAL);
        assert!(gate.admit(host(200), true).is_some());
        drop(held);
        assert!(gate.0.lock().is_empty());
    }
}
