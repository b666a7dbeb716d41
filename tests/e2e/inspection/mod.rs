//! Tests `holdfast explain` and `holdfast capture`.

mod capture;
mod explain;

use std::fmt::Write;
use std::net::{IpAddr, SocketAddr, UdpSocket};

use holdfast_tests::numbered::{Clients, Server};
use holdfast_tests::prelude::*;

/// The ports of the listeners. The backends of the first four reply with their numbers.
const HASHED: u16 = 9001;
const ROTATING: u16 = 9002;
const STICKY: u16 = 9003;
const LIMITED: u16 = 9004;
const ECHO: u16 = 9005;
/// A port without a listener.
const UNSERVED: u16 = 9009;

/// The clients that the listener on `LIMITED` denies.
const DENIED: &str = "10.80.200.0/24";

struct Setup<'l> {
    lab: &'l Lab,
    cluster: Cluster<'l>,
    clients: Clients,
    vip: IpAddr,
    vip6: IpAddr,
    _servers: [Server; 2],
}

impl Setup<'_> {
    fn new(lab: &Lab) -> Result<Setup<'_>> {
        let servers = [Server::start(lab, 1, HASHED)?, Server::start(lab, 2, HASHED)?];
        let (first, second) = (servers[0].address, servers[1].address);
        let (echo, vip, vip6) = (lab.echo(0, ECHO)?, lab.spare_vips[0], lab.spare_vips6[0]);
        let mut text = proxies::https_listener("site", vip, &[first.ip()]);
        let backend = |name: &str, address: SocketAddr| {
            format!("[[group.backend]]\nname = \"{name}\"\naddress = \"{address}\"\n")
        };
        let spare = backend("spare", SocketAddr::new(first.ip(), ECHO));
        writeln!(
            text,
            "[[group]]\nname = \"pair\"\n{}{}{spare}backup = true",
            backend("b1", first),
            backend("b2", second)
        )?;
        writeln!(text, "[[group]]\nname = \"mirror\"\n{}", backend("b1", echo))?;
        let limited = format!("max-connections-per-client = 1\ndeny = [\"{DENIED}\"]");
        for (name, vip, port, group, keys) in [
            ("hashed", vip, HASHED, "pair", ""),
            ("rotating", vip, ROTATING, "pair", "scheduler = \"round-robin\""),
            ("sticky", vip, STICKY, "pair", "scheduler = \"round-robin\"\npersistence = \"5m\""),
            ("limited", vip, LIMITED, "pair", &limited),
            ("mirror", vip, ECHO, "mirror", ""),
            ("mirror6", vip6, ECHO, "mirror", "protocol = \"udp\""),
        ] {
            writeln!(
                text,
                "[[listener]]\nname = \"{name}\"\nvip = \"{vip}\"\nport = {port}\ngroup = \"{group}\"\n{keys}"
            )?;
        }
        let cluster = Cluster::of(lab);
        cluster.extend_configuration(&text)?;
        cluster.wait_until_served()?;
        Ok(Setup { lab, cluster, clients: Clients::new(lab)?, vip, vip6, _servers: servers })
    }

    fn service(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.vip, port)
    }

    fn holdfast(&self, words: &str) -> Result<CommandOutput> {
        run(&mut self.lab.directors[0].command(words), TIMEOUT)
    }

    /// Sends a datagram that no listener accepts.
    fn send_unserved(&self, from: IpAddr) -> Result<()> {
        let to = self.service(UNSERVED);
        in_netns(self.lab.client(), || {
            Ok(UdpSocket::bind((from, 0))?.send_to(b"lost", to).map(drop)?)
        })
    }

    fn exchange(&self) -> Result<Exchange> {
        Exchange::tcp(self.lab.client(), self.service(ECHO))
    }
}

#[test]
fn explain_and_capture_show_real_connections() -> Result<()> {
    let lab = Lab::serving(2, 2, 1, &["--families=both", "--proxies"])?;
    let mut setup = Setup::new(&lab)?;
    capture::both_sides_are_captured_from_fast_lane(&setup)?;
    capture::bounds_and_pipe_end_capture(&setup)?;
    capture::bad_input_changes_nothing(&setup)?;
    let abandoned = capture::abandon(&setup)?;
    explain::choices_match_backends(&setup)?;
    explain::refusals_have_reasons(&setup)?;
    explain::proxies_and_datagrams_are_shown(&setup)?;
    capture::abandoned_capture_ends(&setup, abandoned)?;
    capture::lost_director_is_reported(&mut setup)?;
    ensure_contains(
        setup.holdfast(&format!("explain 10.80.0.1 {}", setup.service(HASHED)))?.ok()?,
        &["note: d2 is missing"],
    )?;
    drop(setup);
    lab.down()
}
