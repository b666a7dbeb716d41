//! Tests the listeners' `allow` and `deny` lists with two clients, of which the first is denied.

use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::exchange::{Echo, Exchange};
use holdfast_tests::lab::Director;
use holdfast_tests::service::counter_value;
use holdfast_tests::{Background, Lab, binary, eventually, in_netns, run};

const TIMEOUT: Duration = Duration::from_secs(60);
const PORT: u16 = 9000;
const LIST_PREFIXES: u32 = 100_000;
const XDP_DROPS: &str = "holdfast_dropped_packets_total{reason=\"xdp_client_denied\"}";
const WORKER_DROPS: &str = "holdfast_dropped_packets_total{reason=\"client_denied\"}";

struct Setup {
    lab: Lab,
    directors: Vec<Director>,
    /// The lab's own configuration.
    base: String,
    vips: [SocketAddr; 2],
}

impl Setup {
    /// Applies a TCP and a UDP listener for each VIP. `lists` returns the keys with a listener's lists.
    fn apply(&self, lists: impl Fn(&str) -> String) -> Result<()> {
        let backend = self.lab.text("/backends/0/addr")?;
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
        let file = self.lab.dir().join("lists.toml");
        std::fs::write(&file, &text)?;
        let started = Instant::now();
        let apply = ["apply", "--yes", "--overwrite", file.to_str().context("invalid path")?];
        self.lab.holdfast(&self.directors[0], &apply)?.ok()?;
        println!("applying {} bytes took {:?}", text.len(), started.elapsed());
        Ok(())
    }

    fn metric(&self, director: &Director, series: &str) -> Result<u64> {
        counter_value(&self.lab, &self.lab.text("/routers/0/netns")?, &director.metrics, series)
    }

    fn total(&self, series: &str) -> Result<u64> {
        self.directors.iter().map(|director| self.metric(director, series)).sum()
    }

    /// Sends datagrams from 16 new ports to each VIP, so that every director receives some. Returns their number.
    fn send_datagrams(&self, netns: &str) -> Result<u64> {
        in_netns(netns, || {
            for vip in self.vips.repeat(16) {
                let any: IpAddr = if vip.is_ipv4() { [0; 4].into() } else { [0; 16].into() };
                UdpSocket::bind((any, 0))?.send_to(b"denied", vip)?;
            }
            Ok(32)
        })
    }

    /// Waits until the XDP programs drop all of a client's datagrams, and the workers none.
    fn wait_for_xdp_drops(&self, netns: &str) -> Result<()> {
        eventually("only the XDP programs drop denied packets", TIMEOUT, || {
            let before = (self.total(XDP_DROPS)?, self.total(WORKER_DROPS)?);
            let sent = self.send_datagrams(netns)?;
            let after = (self.total(XDP_DROPS)?, self.total(WORKER_DROPS)?);
            ensure!(
                after.0 >= before.0 + sent && after.1 == before.1,
                "{before:?}, then {after:?}"
            );
            Ok(())
        })
    }
}

fn wait_for_rounds(exchanges: &[Exchange]) -> Result<()> {
    let before: Vec<u64> = exchanges.iter().map(Exchange::rounds).collect();
    eventually("the admitted client's exchanges continue", TIMEOUT, || {
        ensure!(exchanges.iter().zip(&before).all(|(e, before)| e.rounds() >= before + 20));
        Ok(())
    })
}

#[test]
fn denied_client_is_dropped_in_xdp_and_after_restart() -> Result<()> {
    let lab = Lab::up_with(3, 1, 2, &["--families", "both"])?;
    let directors = lab.directors()?;
    let shown = run(
        Command::new(binary("holdfast"))
            .env("HOLDFAST_SOCKET", &directors[0].admin_socket)
            .args(["config", "show"]),
        TIMEOUT,
    );
    let service =
        |pointer| Ok::<_, anyhow::Error>(SocketAddr::new(lab.text(pointer)?.parse()?, PORT));
    let vips = [service("/spare_vips/0")?, service("/spare_vips6/0")?];
    Echo::start(&lab.text("/backends/0/netns")?, service("/backends/0/addr")?)?;
    let (denied, admitted) = (lab.text("/clients/0/netns")?, lab.text("/clients/1/netns")?);
    let setup = Setup { lab, directors, base: shown?.ok()?, vips };
    setup.apply(|_| String::new())?;
    let exchanges = |netns: &str| -> Result<Vec<Exchange>> {
        vips.iter()
            .flat_map(|vip| [Exchange::tcp(netns, *vip), Exchange::udp(netns, *vip)])
            .collect()
    };
    let cut = eventually("the VIPs are announced", TIMEOUT, || exchanges(&denied))?;
    let kept = exchanges(&admitted)?;
    wait_for_rounds(&cut)?;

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
    setup.wait_for_xdp_drops(&denied)?;
    // Replies that were already on their way have arrived once the other client has completed more rounds.
    wait_for_rounds(&kept)?;
    let rounds = || cut.iter().map(Exchange::rounds).collect::<Vec<_>>();
    let rounds_when_cut = rounds();
    for vip in vips {
        let connect = || Ok(TcpStream::connect_timeout(&vip, Duration::from_millis(500)).is_ok());
        ensure!(!in_netns(&denied, connect)?, "the denied client connected to {vip}");
    }
    for name in ["four-tcp", "four-udp", "six-tcp", "six-udp"] {
        let series = format!("holdfast_listener_denied_packets_total{{listener=\"{name}\"}}");
        ensure!(setup.total(&series)? > 0, "{series} is 0");
    }

    ensure!(rounds() == rounds_when_cut, "a denied connection continued");
    // End the admitted client's exchanges, so that only the denied client could open a session from now on.
    kept.into_iter().try_for_each(Exchange::finish)?;

    let victim = &setup.directors[1];
    run(Command::new("kill").args(["-KILL", &victim.daemon.to_string()]), TIMEOUT)?.ok()?;
    // This only waits for the daemon's exit. It fails if the process is already gone.
    victim.stop_daemon(TIMEOUT).ok();
    let mut daemon = setup.lab.command_in(&victim.netns, binary("holdfastd"));
    daemon.arg("--config").arg(Path::new(&victim.admin_socket).with_file_name("node.toml"));
    let _daemon = Background::start(&mut daemon)?;
    eventually("the restarted director drops denied packets", TIMEOUT, || {
        setup.send_datagrams(&denied)?;
        ensure!(setup.metric(victim, XDP_DROPS)? > 0);
        Ok(())
    })?;
    for name in ["four-udp", "six-udp"] {
        let series = format!("holdfast_listener_sessions_opened_total{{listener=\"{name}\"}}");
        ensure!(
            setup.metric(victim, &series)? == 0,
            "the restarted director admitted a denied client"
        );
    }
    ensure!(rounds() == rounds_when_cut, "a denied connection continued after the restart");

    setup.apply(|_| String::new())?;
    exchanges(&denied)?.into_iter().try_for_each(Exchange::finish)?;
    setup.lab.down()
}
