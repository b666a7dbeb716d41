//! Builds the benchmark's lab. The lab has a client, a backend, Holdfast's director between them, a machine for the
//! other balancers, and a machine that only routes.

use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use holdfast_tests::prelude::*;

use crate::balancer::{self, PORTS};

/// The backend's port for the web page. `STREAM_PORT` is its port for the bulk stream.
const PAGE_PORT: u16 = 8081;
const STREAM_PORT: u16 = 5201;

/// The path that traffic takes from the client to the backend.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Setup {
    /// Without a balancer.
    Direct,
    /// Through a machine that only routes. This path has as many hops as a path through a balancer.
    Router,
    Holdfast,
    /// DNAT and masquerade by the kernel.
    Nat,
    Haproxy,
    /// Through nginx's `stream` module.
    Nginx,
}

impl Setup {
    pub const ALL: [Setup; 6] =
        [Setup::Direct, Setup::Router, Setup::Holdfast, Setup::Nat, Setup::Haproxy, Setup::Nginx];

    pub fn name(self) -> &'static str {
        match self {
            Setup::Direct => "no balancer",
            Setup::Router => "bare router",
            Setup::Holdfast => "Holdfast",
            Setup::Nat => "nat",
            Setup::Haproxy => "haproxy",
            Setup::Nginx => "nginx stream",
        }
    }

    /// Parses a name given to `--only`.
    pub fn parse(word: &str) -> Result<Setup> {
        let known = [
            ("direct", Setup::Direct),
            ("router", Setup::Router),
            ("holdfast", Setup::Holdfast),
            ("nat", Setup::Nat),
            ("haproxy", Setup::Haproxy),
            ("nginx", Setup::Nginx),
        ];
        match known.iter().find(|(name, _)| *name == word) {
            Some((_, setup)) => Ok(*setup),
            None => {
                bail!("--only: `{word}` is not one of {}", known.map(|(name, _)| name).join(", "))
            }
        }
    }
}

/// The lab and the programs that run in it.
pub struct Bench {
    client: String,
    router: String,
    /// The namespaces of four machines: the client, the machine for the other balancers, the backend and the bare
    /// router. Each namespace is paired with the name of the interface that leads to it on the lab's central router.
    links: Vec<(String, String)>,
    backend: (SocketAddr, SocketAddr),
    vip: (SocketAddr, SocketAddr),
    balancer: std::net::IpAddr,
    _programs: Vec<Background>,
    lab: Lab,
}

impl Bench {
    pub fn start() -> Result<Bench> {
        let lab = Lab::up(1, 1, 3)?;
        let router = lab.router().to_owned();
        let machine = |name: &str| (format!("hf-{}-{name}", lab.run), name.to_owned());
        let links = Vec::from(["c1", "c2", "b1", "c3"].map(machine));
        let (server, balancers) = (links[2].0.clone(), links[1].0.clone());
        let backend: std::net::IpAddr = lab.backends[0].addr;
        let balancer: std::net::IpAddr = address(&balancers)?;
        let vip: std::net::IpAddr = lab.spare_vips[0];

        let www = lab.dir().join("www");
        std::fs::create_dir(&www)?;
        std::fs::write(www.join("index.html"), "hello\n")?;
        let endless = "keepalive_requests 1000000000;";
        let mut programs =
            vec![web::nginx(&lab, &server, &www, &format!("{backend}:{PAGE_PORT}"), endless)?];
        let mut sysctl = command_in(&links[3].0, "sysctl");
        let settings = ["net.ipv4.ip_forward=1", "net.ipv4.conf.all.send_redirects=0"];
        stdout_of(sysctl.arg("-qw").args(settings))?;
        let mut iperf = command_in(&server, "iperf3");
        programs.push(Background::start(iperf.args(["-s", "-p", &STREAM_PORT.to_string()]))?);
        programs.extend(balancer::start(&lab, &balancers, backend, [PAGE_PORT, STREAM_PORT])?);
        for (name, port) in [("page", PAGE_PORT), ("stream", STREAM_PORT)] {
            lab.listen(name, lab.front(port), lab.server(0, port), "")?;
        }

        let bench = Bench {
            client: links[0].0.clone(),
            router,
            links,
            backend: ((backend, PAGE_PORT).into(), (backend, STREAM_PORT).into()),
            vip: ((vip, PAGE_PORT).into(), (vip, STREAM_PORT).into()),
            balancer,
            _programs: programs,
            lab,
        };
        for setup in Setup::ALL {
            let url = format!("http://{}/", bench.addresses(setup).0);
            let page = || {
                let mut curl = bench.client("curl");
                stdout_of(curl.args(["-sS", "--fail", "--max-time", "2", &url])).map(|_| ())
            };
            bench.with_setup(setup, || eventually(setup.name(), Duration::from_secs(30), page))?;
        }
        Ok(bench)
    }

    /// The addresses that a client connects to for the page and for the stream.
    pub fn addresses(&self, setup: Setup) -> (SocketAddr, SocketAddr) {
        let ports = match setup {
            Setup::Direct | Setup::Router => return self.backend,
            Setup::Holdfast => return self.vip,
            Setup::Nat => PORTS.nat,
            Setup::Haproxy => PORTS.haproxy,
            Setup::Nginx => PORTS.nginx,
        };
        ((self.balancer, ports[0]).into(), (self.balancer, ports[1]).into())
    }

    /// Builds a command that runs `program` on the client's machine.
    pub fn client(&self, program: &str) -> Command {
        command_in(&self.client, program)
    }

    /// Runs `work` with the routes that `setup` needs.
    pub fn with_setup<T>(&self, setup: Setup, work: impl FnOnce() -> Result<T>) -> Result<T> {
        match setup {
            Setup::Router => {
                self.route_via_router("add")?;
                let result = work();
                self.route_via_router("del")?;
                result
            }
            _ => work(),
        }
    }

    /// Adds or deletes the routes that send traffic between client and backend through the bare router.
    fn route_via_router(&self, change: &str) -> Result<()> {
        const TABLE: &str = "100";
        let [(client, from), _, (_, to), (hop, _)] = &self.links[..] else {
            bail!("expected four links")
        };
        let ip = |args: &[&str]| -> Result<()> {
            stdout_of(command_in(&self.router, "ip").args(args)).map(|_| ())
        };
        let (client, hop) = (address(client)?.to_string(), address(hop)?.to_string());
        let backend = self.backend.0.ip().to_string();
        ip(&["route", change, "default", "via", &hop, "table", TABLE])?;
        ip(&["rule", change, "iif", from, "to", &backend, "table", TABLE])?;
        ip(&["rule", change, "iif", to, "to", &client, "table", TABLE])
    }

    pub fn end(self) -> Result<()> {
        drop(self._programs);
        self.lab.down()
    }
}

/// The address of a machine.
fn address(netns: &str) -> Result<std::net::IpAddr> {
    let mut ip = Command::new("ip");
    let text = stdout_of(ip.args(["-n", netns, "-j", "-4", "address", "show", "data0"]))?;
    let links: serde_json::Value = serde_json::from_str(&text)?;
    let address = links[0]["addr_info"][0]["local"].as_str();
    Ok(address.with_context(|| format!("{netns} has no address"))?.parse()?)
}
