//! Limits the backend ports that the port ranges of `dnat` listeners use. A director recognizes a `dnat` reply by its
//! source, and needs an entry in a map of fixed size for each backend address and port.

use std::collections::HashMap;

use super::GroupSpec;
use super::validate::{Location, Validator};
use crate::session::ForwardingMode;

/// The maximum number of pairs of backend and port. It is half of the map, which leaves room for the other listeners.
const MAX_PAIRS: usize = 16_384;

impl Validator<'_> {
    pub(super) fn check_dnat_ports(&mut self) {
        let spec = self.spec;
        // A discovery source without a port counts as one backend, because the number of its backends is not known yet.
        let portless = |group: &GroupSpec| {
            let sources = group.discovery.iter().filter(|source| source.port.is_none());
            group.backends.iter().filter(|backend| backend.address.port() == 0).count()
                + sources.count()
        };
        let backends: HashMap<&str, usize> =
            spec.groups.iter().map(|group| (group.name.as_str(), portless(group))).collect();
        let mut pairs = 0;
        for (index, listener) in spec.listeners.iter().enumerate() {
            let keeps_port =
                listener.mode == ForwardingMode::Dnat && listener.options.backend_port.is_none();
            let Some(ports) = listener.options.ports.as_ref().filter(|_| keeps_port) else {
                continue;
            };
            let ports: usize = ports.ranges().iter().map(ExactSizeIterator::len).sum();
            pairs += ports * backends.get(listener.group.as_str()).copied().unwrap_or(0);
            if pairs > MAX_PAIRS {
                let message = format!(
                    "with listener \"{}\", the `ports` of dnat listeners need {pairs} pairs of backend and port, \
                     but at most {MAX_PAIRS} are supported",
                    listener.name
                );
                let hint = "use fewer ports, set `backend-port`, or use another mode";
                return self.add(Location::Listener(index, "ports"), message, hint);
            }
        }
    }
}
