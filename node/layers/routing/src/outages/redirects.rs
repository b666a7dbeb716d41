//! Records ICMP redirects for VIPs and LIPs, and warns about the redirects. A round is one run of the outage checks,
//! which happens once a second. This module does no I/O.
//!
//! Directors send ICMP probes to these addresses through the routers. A router that redirects the probes also redirects
//! the clients and backends in the director's subnet. Those hosts then send to one director for minutes, regardless of
//! the routes.

use std::collections::BTreeMap;

use holdfast_admin::FindingKind;

use super::delivery::Targets;
use super::packet::Redirect;
use super::report::Fault;

/// The number of rounds for which a redirect is reported. A Linux router stops sending redirects to a host that has
/// ignored nine of them, and the director ignores them when it sends probes. The absence of further redirects therefore
/// does not prove that the router has been fixed.
const REPORT_ROUNDS: u32 = 3_600;

/// For each data interface, the number of rounds since the last redirect arrived on it.
#[derive(Debug, Default)]
pub struct Redirects(BTreeMap<String, u32>);

impl Redirects {
    /// Records the redirects that were received in one round.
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

    /// Returns one warning for each interface that has recently received a redirect.
    pub fn warnings(&self) -> impl Iterator<Item = Fault> {
        self.0.keys().map(|interface| {
            Fault::new(
                FindingKind::Routes,
                format!(
                    "the router on {interface} has sent ICMP redirects for VIPs or LIPs in the last hour: clients and \
                     backends in its subnet stay with one director through a failover or drain"
                ),
                "turn redirects off on the router, as `holdfast router-config linux` does (Linux: `send_redirects=0` for \
                 `all` and the interface, and drop outgoing `nd-redirect`; others: `no ip redirects`, `no ipv6 redirects`)",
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
