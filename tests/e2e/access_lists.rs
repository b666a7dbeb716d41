//! Tests the listeners' `allow` and `deny` lists with two clients, of which the first is denied.

use std::fmt::Write;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use holdfast_tests::prelude::*;

const PORT: u16 = 9000;
const LIST_PREFIXES: u32 = 100_000;
const XDP_DROPS: &str = "xdp_client_denied";

struct Setup<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    /// The lab's own configuration.
    base: String,
    vips: [SocketAddr; 2],
}

impl Setup<'_> {
    /// Applies a TCP and a UDP listener for each VIP. `lists` returns the keys with a listener's lists.
    fn apply(&self, lists: impl Fn(&str) -> String) -> Result<()> {
        let backend = self.lab.backends[0].addr;
        let mut text = format!(
            "{}\n[[group]]\nname = \"listed\"\n[[group.backend]]\nname = \"b1\"\naddress = \"{backend}:{PORT}\"\n",
            self.base
        );
        for (family, vip) in ["four", "six"].into_iter().zip(self.vips) {
            for protocol in ["tcp", "udp"] {
                let (name, vip) = (format!("{family}-{protocol}"), vip.ip());
                writeln!(text, "[[listener]]\nname = \"{name}\"\nvip = \"{vip}\"\nport = {PORT}")?;
                writeln!(text, "protocol = \"{protocol}\"\ngroup = \"listed\"\n{}", lists(&name))?;
            }
        }
        let file = self.lab.write("lists.toml", text)?;
        self.lab.holdfast(&format!("apply --yes --overwrite {file}")).map(drop)
    }

    /// Sends datagrams from 16 new ports to each VIP, so that every director receives some. Returns their number.
    fn send_datagrams(&self, netns: &str) -> Result<f64> {
        for vip in self.vips.repeat(16) {
            net::udp(netns, vip, TIMEOUT)?.send(b"denied")?;
        }
        Ok(32.0)
    }

    /// Waits until the XDP programs drop all of a client's datagrams, and the workers none.
    fn wait_for_xdp_drops(&self, netns: &str) -> Result<()> {
        let drops =
            || anyhow::Ok((self.cluster.drops(XDP_DROPS)?, self.cluster.drops("client_denied")?));
        eventually("only the XDP programs drop denied packets", TIMEOUT, || {
            let (before, sent, after) = (drops()?, self.send_datagrams(netns)?, drops()?);
            ensure!(after.0 >= before.0 + sent && after.1 == before.1, "{before:?}, {after:?}");
            Ok(())
        })
    }
}

#[test]
fn denied_client_is_dropped_in_xdp_and_after_restart() -> Result<()> {
    let lab = Lab::serving(3, 1, 2, &["--families=both"])?;
    let vips = [lab.front(PORT), (lab.spare_vips6[0], PORT).into()];
    lab.echo(0, PORT)?;
    let (denied, admitted) = (lab.client(), &lab.clients[1].netns);
    let base = lab.directors[0].text("config show")?;
    let setup = Setup { lab: &lab, cluster: Cluster::of(&lab), base, vips };
    setup.apply(|_| String::new())?;
    let exchanges = |netns: &str| -> Result<Vec<Exchange>> {
        vips.iter()
            .flat_map(|vip| [Exchange::tcp(netns, *vip), Exchange::udp(netns, *vip)])
            .collect()
    };
    let cut = eventually("the VIPs are announced", TIMEOUT, || exchanges(denied))?;
    let kept = exchanges(admitted)?;
    wait_for_rounds(&cut, 20)?;

    let (denied4, admitted6) = (cut[0].client.ip(), kept[2].client.ip());
    setup.apply(|name| match name {
        "four-tcp" => {
            let others = (1..LIST_PREFIXES).map(|n| Ipv4Addr::from((100 << 24) + (n << 8)));
            let others: String = others.map(|network| format!("\"{network}/24\",\n")).collect();
            format!("deny = [{others}\"{denied4}\"]")
        }
        "four-udp" => format!("allow = [\"10.0.0.0/8\"]\ndeny = [\"{denied4}\"]"),
        "six-tcp" => format!("allow = [\"{admitted6}\"]"),
        _ => format!("allow = [\"{admitted6}\"]\ndeny = [\"::/0\"]"),
    })?;
    setup.wait_for_xdp_drops(denied)?;
    // Replies that were already on their way have arrived once the other client has completed more rounds.
    wait_for_rounds(&kept, 20)?;
    let rounds = || cut.iter().map(Exchange::rounds).collect::<Vec<_>>();
    let rounds_when_cut = rounds();
    for vip in vips {
        let attempt = net::connect(denied, vip, Duration::from_millis(500));
        ensure!(attempt.is_err(), "the denied client connected to {vip}");
    }
    for name in ["four-tcp", "four-udp", "six-tcp", "six-udp"] {
        let packets = setup.cluster.total("holdfast_listener_denied_packets_total", &[name])?;
        ensure!(packets > 0.0, "{name} has counted no denied packet");
    }

    ensure!(rounds() == rounds_when_cut, "a denied connection continued");
    // End the admitted client's exchanges, so that only the denied client could open a session from now on.
    kept.into_iter().try_for_each(Exchange::finish)?;

    let victim = Cluster::of(&lab).kill("d2")?;
    let _daemon = victim.start(None)?;
    until("the restarted director drops denied packets", TIMEOUT, || {
        setup.send_datagrams(denied)?;
        Ok(victim.metric("holdfast_dropped_packets_total", &[XDP_DROPS])? > 0.0)
    })?;
    for name in ["four-udp", "six-udp"] {
        let opened = victim.metric("holdfast_listener_sessions_opened_total", &[name])?;
        ensure!(opened == 0.0, "the restarted director admitted a denied client");
    }
    ensure!(rounds() == rounds_when_cut, "a denied connection continued after the restart");

    setup.apply(|_| String::new())?;
    exchanges(denied)?.into_iter().try_for_each(Exchange::finish)?;
    lab.down()
}
