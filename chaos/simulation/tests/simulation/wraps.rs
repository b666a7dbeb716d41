//! Tests connections whose sequence numbers start just below 2^32 and advance by more than 4 GiB. The tests cover every
//! forwarding mode.
//!
//! Each run has an upload, a download and a transfer in both directions. The transfers skip most of their bytes (see
//! `endpoint::dialogue::STRIDE`). The router redistributes the flows every second, and one director dies. Directors
//! therefore take over sessions whose recorded sequence numbers are gigabytes out of date.

use holdfast_schema::config::{ClientAddress, Tunnel};
use holdfast_schema::session::ForwardingMode;
use holdfast_simulation::plan::forwarding::Family::{self, V4, V6};
use holdfast_simulation::plan::{Fault, Forwarding, Plan};
use holdfast_simulation::run;
use holdfast_simulation::world::coverage::CoveragePoint;

const SAME: [(Family, Family); 2] = [(V4, V4), (V6, V6)];
const ALL: [(Family, Family); 4] = [(V4, V4), (V6, V6), (V4, V6), (V6, V4)];

#[track_caller]
fn transfers_complete(
    mode: ForwardingMode,
    client_address: ClientAddress,
    families: &[(Family, Family)],
) {
    transfers_complete_with(mode, client_address, families, |plan| plan);
}

#[track_caller]
fn transfers_complete_with(
    mode: ForwardingMode,
    client_address: ClientAddress,
    families: &[(Family, Family)],
    adjust: fn(Plan) -> Plan,
) {
    let tunnels = [Tunnel::Ipip, Tunnel::Gre, Tunnel::Gue];
    for &(clients, backends) in families {
        for (seed, tunnel) in (1..).zip(tunnels) {
            for fast_lane in [false, true] {
                let forwarding = Forwarding { mode, tunnel, clients, backends };
                let plan = Plan::scheduled(seed, 3, 6, 2_000..12_000)
                    .rehashing(4_000..12_000, 1_000)
                    .during(6_500..8_000, Fault::Kill(1));
                let plan =
                    Plan { huge_transfers: true, fast_lane, client_address, forwarding, ..plan };
                let outcome = run::until_clients_leave(adjust(plan));
                let case = format!("{forwarding:?}, fast lane {fast_lane}");
                assert!(outcome.violation.is_none(), "{case}: {}", outcome.report());
                assert_eq!(
                    outcome.coverage.count(CoveragePoint::Past4Gib),
                    4,
                    "{case}, seed {seed}"
                );
            }
        }
    }
}

#[test]
fn full_nat_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::FullNat, ClientAddress::None, &ALL);
}

#[test]
fn proxy_v2_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::FullNat, ClientAddress::ProxyV2, &ALL);
}

#[test]
fn toa_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::FullNat, ClientAddress::Toa, &SAME);
}

#[test]
fn cookie_sessions_carry_more_than_4_gib() {
    for (client_address, families) in
        [(ClientAddress::None, (V4, V4)), (ClientAddress::ProxyV2, (V6, V4))]
    {
        // Disable replays, because the sequence numbers wrap within seconds, and the endpoints would then accept a
        // replayed segment as new data.
        let adjust = |plan: Plan| Plan { replays: false, ..plan.with_cookies() };
        transfers_complete_with(ForwardingMode::FullNat, client_address, &[families], adjust);
    }
}

#[test]
fn dnat_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::Dnat, ClientAddress::None, &SAME);
}

#[test]
fn dsr_l2_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::DsrL2, ClientAddress::None, &SAME);
}

#[test]
fn dsr_tunnel_carries_more_than_4_gib() {
    transfers_complete(ForwardingMode::DsrTunnel, ClientAddress::None, &SAME);
}
