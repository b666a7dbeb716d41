//! Remembers ICMP redirects for VIPs and LIPs. Pure.
//!
//! A router that redirects a director's probes also redirects clients and backends in that subnet. They then send to one
//! director for minutes, whatever the routes are.

use std::collections::BTreeMap;

use super::delivery::Targets;
use super::packet::Redirect;

/// The rounds for which a redirect is reported. Linux sends a host nine redirects and no more while that host ignores
/// them, as probes do. So their absence does not prove a repair.
const REPORT_ROUNDS: u32 = 3_600;

/// For each data interface, the rounds since its last redirect.
#[derive(Debug, Default)]
pub struct Redirects(BTreeMap<String, u32>);

impl Redirects {
    /// Takes the redirects that were received in a round.
    pub fn record(&mut self, targets: &Targets, received: &[Redirect]) {
        self.0.retain(|_, rounds| {
            *rounds += 1;
            *rounds < REPORT_ROUNDS
        });
        let served = [&targets.vips, &targets.lips, &targets.other_lips];
        for redirect in received {
            let router = targets.routers.iter().find(|router| router.own_mac == redirect.to_mac);
            if let Some(router) = router
                && served.iter().any(|addresses| addresses.contains(&redirect.destination))
            {
                self.0.insert(router.interface.clone(), 0);
            }
        }
    }

    /// One warning for each interface.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        self.0.keys().map(|interface| {
            format!(
                "the router on {interface} has sent ICMP redirects for VIPs or LIPs in the last hour: clients and \
                 backends in its subnet stay with one director through a takeover or drain; remedy: turn redirects \
                 off on the router (Linux: `send_redirects=0` for `all` and the interface, and drop outgoing \
                 `nd-redirect`; others: `no ip redirects`, `no ipv6 redirects`)"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::delivery::tests::targets;
    use super::*;

    #[test]
    fn redirect_for_a_vip_or_lip_warns_for_an_hour() {
        let (mut redirects, targets) = (Redirects::default(), targets());
        let to_mac = targets.routers[0].own_mac;
        let unrelated = [
            Redirect { to_mac, destination: targets.backends[0] },
            Redirect { to_mac: [8; 6], destination: targets.vips[0] },
        ];
        redirects.record(&targets, &unrelated);
        assert_eq!(redirects.warnings().count(), 0);
        for destination in [targets.vips[1], targets.lips[0]] {
            redirects.record(&targets, &[Redirect { to_mac, destination }]);
            for _ in 0..REPORT_ROUNDS {
                assert_eq!(redirects.warnings().count(), 1);
                redirects.record(&targets, &[]);
            }
            assert_eq!(redirects.warnings().count(), 0);
        }
    }
}
