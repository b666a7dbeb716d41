//! Tests SYN cookies with a complete director and the kernel's TCP.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use holdfast_director::core::{ClaimResult, Count, Resolution};
use holdfast_director::director::{Director, DirectorConfig};
use holdfast_director::syn_cookie::CookieKeys;
use holdfast_director::xdp::monotonic_ns;
use holdfast_schema::config::{SynCookies, XdpMode};
use holdfast_test_support::link::{PEER_MAC, wait_for};
use holdfast_test_support::privileged;

use crate::cluster::{ME, cluster, tables};
use crate::director::{PEER, VIP, link, lips};

#[test]
fn program_issues_cookies_unless_the_fast_lane_is_disabled() {
    if !privileged() {
        return;
    }
    for (mode, fast_lane) in [(XdpMode::Native, true), (XdpMode::Tc, true), (XdpMode::Tc, false)] {
        let link = link(1);
        let server = link.peer.run(|| TcpListener::bind((PEER, 0)).unwrap());
        let mut state = cluster(VIP.parse().unwrap(), &lips(), &[server.local_addr().unwrap()]);
        let config = DirectorConfig {
            mode,
            fast_lane,
            ..DirectorConfig::new("d0", ME, 1).with_max_sessions(1_000)
        };
        let first = tables(&state, PEER_MAC);
        let director = link.director.run(|| Director::start(config, first)).unwrap();
        director.set_fast_lane_lease(Some(Duration::from_secs(600)));
        director.supervise(monotonic_ns());
        director
            .sessions()
            .cookie_keys
            .set(&CookieKeys { keys: [[1, 2], [3, 4]], issues_second: true });
        state.listeners.values_mut().for_each(|l| l.spec.options.syn_cookies = SynCookies::Always);
        let flooded = tables(&state, PEER_MAC);
        flooded.listeners().iter().for_each(|listener| _ = listener.flood.count_begun(10_000));
        director.install(flooded).unwrap();

        let mut client = link.peer.run(|| TcpStream::connect(VIP).unwrap());
        client.write_all(b"hello").unwrap();
        wait_for("the session to open", || {
            director.take_queries(8, |worker, query| {
                let granted =
                    query.kind.cookie().map(|_| Resolution::Claim(query.id, ClaimResult::Granted));
                _ = director.answer(worker, granted.unwrap_or(Resolution::unanswered(&query)))
            });
            director.count(Count::ToBackendPackets) >= 3
        });
        let mut received = [0; 5];
        server.accept().unwrap().0.read_exact(&mut received).unwrap();
        assert_eq!(&received, b"hello");

        assert_eq!(director.count(Count::AnsweredCookie) == 0, fast_lane, "the workers' count");
        director.review_floods(monotonic_ns() / 1_000_000);
        let sent: u64 =
            director.tables().listeners().iter().map(|l| l.flood.counts().stateless).sum();
        assert!(sent > 0 && sent == director.packets().count(Count::AnsweredCookie));
        wait_for("every packet to be accounted for", || director.packets().unaccounted() == 0);
    }
}
