//! Defines detours: alternatives to the default way of reaching and checking a Service's pods. They are stored in the
//! service's `origin` field, so they survive a restart.
//!
//! If all backends fail their checks although pods are ready, the controller tests these alternatives:
//!
//! - The directors cannot reach the pods of a Service without node ports: `dsr-l2` to the nodes. If the owner can have
//!   no next hops, a Service with only UDP ports uses `dsr-l2` from the start, because UDP checks cannot detect
//!   unroutable pods.
//! - The nodes' `InternalIP` is in a private network: each node's address in the directors' subnets.
//!   `--node-address-type` overrides this choice.
//! - kube-proxy's health port is closed, as with k3s, RKE2 and Cilium: the check connects to a TCP node port, or else
//!   pings the node. It returns to the health port within five minutes after that port works again.

use std::fmt;

use holdfast_admin::ServiceSpec;

/// For each alternative, the word that represents it in `origin`, and its description. An alternative's index in this
/// array is its bit position in `Detour`.
const ALTERNATIVES: [(&str, &str); 3] = [
    (
        " via=nodes",
        "packets go to the nodes with dsr-l2, because the directors do not reach the pods",
    ),
    (
        " via=adjacent",
        "the nodes' addresses in the directors' subnets are used, because their first addresses fail",
    ),
    (
        " via=plain-check",
        "node ports or pings replace the check of kube-proxy's health port, which fails on all nodes",
    ),
];

/// A bit set of departures from the default way of reaching and checking a Service's pods. Sets with a lower numeric
/// value are preferred.
#[derive(Clone, Copy, PartialEq, Default)]
pub struct Detour(u8);

impl Detour {
    pub const NODES: Detour = Detour(1);
    pub const ADJACENT: Detour = Detour(2);
    pub const PLAIN_CHECK: Detour = Detour(4);

    pub fn all() -> impl Iterator<Item = Detour> {
        (0..1 << ALTERNATIVES.len()).map(Detour)
    }

    pub fn of(spec: &ServiceSpec) -> Detour {
        Detour(
            ALTERNATIVES
                .iter()
                .zip(0..)
                .map(|((word, _), bit)| u8::from(spec.origin.contains(word)) << bit)
                .sum(),
        )
    }

    pub fn has(self, part: Detour) -> bool {
        self.0 & part.0 != 0
    }

    pub fn with(self, part: Detour) -> Detour {
        Detour(self.0 | part.0)
    }

    pub fn without(self, part: Detour) -> Detour {
        Detour(self.0 & !part.0)
    }

    fn parts(self) -> impl Iterator<Item = (&'static str, &'static str)> {
        ALTERNATIVES
            .into_iter()
            .zip(0..)
            .filter(move |(_, bit)| self.has(Detour(1 << bit)))
            .map(|(part, _)| part)
    }

    pub fn describe(self) -> String {
        let default = (self.0 == 0).then_some("the default path and check work again");
        Vec::from_iter(self.parts().map(|(_, text)| text).chain(default)).join("; ")
    }
}

impl fmt::Display for Detour {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.parts().try_for_each(|(word, _)| f.write_str(word))
    }
}
