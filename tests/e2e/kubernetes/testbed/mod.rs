//! A lab whose backends are the nodes of a Kubernetes cluster.
//!
//! The lab has three directors and both address families. The nodes share the directors' subnet. The first client also
//! runs the control plane and the controller.
//!
//! The chart's Deployment must satisfy the Pod Security level `restricted`. The controller runs with an owner's token
//! and the kubeconfig from the chart's `kubeconfig.sh`, so it has exactly the chart's permissions.
//!
//! Only `make test-kernels RUNS="kubelet nodes"` has kubelets. Here, a pod is a network namespace with an HTTP and UDP
//! server, which replies with the pod's name and the client's address. The test reports the pod's status in place of a
//! kubelet, and Kubernetes derives the `EndpointSlice` objects.

mod api;
mod client;
mod container;
mod control_plane;
mod controller;
mod kubelet;
mod overlay;
mod pod;
mod process;
mod service;

use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use holdfast_admin::OwnerDocument;
use holdfast_tests::prelude::*;

pub use client::{Client, Flow, Protocol, Reply};
pub use container::{items, text};
use control_plane::ControlPlane;
pub use kubelet::CHART_PODS;
pub use pod::Pod;
use process::Process;
pub use process::ip;
pub use service::{CLASS, Policy, SERVICES, Service, annotation, merged, ports};

pub const OWNER: &str = "k8s";

/// How the directors attract traffic. The nodes are in the directors' subnet in both cases.
#[derive(Clone, Copy, PartialEq)]
pub enum Network {
    Lan,
    Bgp,
}

impl Network {
    /// The addresses for Services.
    pub fn pool(self) -> &'static str {
        match self {
            Network::Lan => "10.75.4.0-10.75.7.255,fd00:4b:4::/118",
            Network::Bgp => "198.18.4.0/22,2001:db8:1::400/118",
        }
    }
}

/// A named part of a test. Cases share a testbed, because it is expensive to start.
pub type Case = (&'static str, fn(&Testbed) -> Result<()>);

pub struct Testbed {
    pub client: Client,
    /// On a LAN, this client is behind the gateway.
    pub second_client: Client,
    controller: Mutex<Option<Process>>,
    kubelets: kubelet::Kubelets,
    next_pod: AtomicU32,
    failed: Mutex<Vec<&'static str>>,
    pub plane: ControlPlane,
    pub lab: Lab,
}

impl Testbed {
    /// Starts Kubernetes in a lab with `directors` further machines.
    fn with_lab(
        network: Network,
        nodes: u32,
        proxy_mode: &str,
        (directors, option): (u32, &str),
    ) -> Result<Testbed> {
        let (topology, clients) =
            if network == Network::Lan { ("--lan", 1) } else { ("--bridge", 2) };
        let lab = Lab::up_with(directors, nodes, clients, &[topology, "--families=both", option])?;
        if network == Network::Bgp && option == "--no-cluster" {
            // The router has a port for each node, but the nodes must share their BGP peer.
            let join = |n| {
                format!(
                    "link delete b{n}\naddress add 10.73.{n}.1/24 dev b1\naddress add fd00:49:{n}::1/64 dev b1 nodad\n"
                )
            };
            ip(&lab, lab.router(), &String::from_iter((2..=nodes).map(join)))?;
            lab.backends
                .iter()
                .try_for_each(|node| ip(&lab, &node.netns, "neighbour flush all"))?;
        }
        Ok(Testbed {
            client: Client::new(lab.client()),
            second_client: Client::new(&lab.clients[1].netns),
            controller: Mutex::default(),
            kubelets: Default::default(),
            next_pod: AtomicU32::new(2),
            failed: Mutex::default(),
            plane: ControlPlane::start(&lab, nodes, proxy_mode, option == "--no-cluster")?,
            lab,
        })
    }

    /// Starts Kubernetes without directors, and unpacks the image for its nodes.
    pub fn without_directors(network: Network, nodes: u32, proxy_mode: &str) -> Result<Testbed> {
        let bed = Testbed::with_lab(network, nodes, proxy_mode, (1, "--no-cluster"))?;
        crate::setup::containers::unpack_image(bed.lab.dir())?;
        bed.link_chart(json!({})).map(|()| bed)
    }

    /// Starts three directors, Kubernetes and the controller.
    pub fn start(network: Network, nodes: u32, proxy_mode: &str) -> Result<Testbed> {
        let (bed, pool) =
            (Testbed::with_lab(network, nodes, proxy_mode, (3, "--no-settle"))?, network.pool());
        bed.lab.holdfast(&format!("owner add {OWNER} --vip-pool {pool} --backend-subnets 0.0.0.0/0,::/0 --max-listeners 900"))?;
        let add = format!("token add controller --role owner --owner {OWNER}");
        let token = bed.lab.directors[0].token(&add)?;
        std::fs::write(bed.lab.dir().join("token"), format!("{token}\n"))?;
        bed.install_chart()?;
        bed.start_controller("")?;
        bed.lab.settle().map(|()| bed)
    }

    pub fn api(&self) -> &api::Api {
        &self.plane.api
    }

    /// Sends a `GET` request to the first director that answers it.
    pub fn ask(&self, path: &str) -> Result<Value> {
        let get = |socket: PathBuf| {
            let stream = UnixStream::connect(socket).ok()?;
            stream.set_read_timeout(Some(TIMEOUT)).ok()?;
            let reply =
                http::json(stream, &format!("GET {path}"), None, "json", Value::Null).ok()?;
            serde_json::from_str(&reply.body).ok().filter(|_| reply.status == 200)
        };
        let own_machines =
            self.lab.directors.iter().map(|director| director.admin_socket.clone().into());
        own_machines
            .chain(self.pod_sockets())
            .find_map(get)
            .with_context(|| format!("no director answers {path}"))
    }

    /// Reads the owner's services.
    pub fn owner(&self) -> Result<OwnerDocument> {
        let mut owner: OwnerDocument =
            serde_json::from_value(self.ask(&format!("/v1/owners/{OWNER}"))?)?;
        // Clear the problems that the directors report, because the cases compare only what the controller has sent.
        for service in &mut owner.services {
            (service.problem, service.fallback) = (None, None);
        }
        Ok(owner)
    }

    /// Runs the cases in order, `threads` at a time. [`Testbed::finish`] reports their failures.
    pub fn run(&self, threads: usize, cases: &[Case]) {
        let filter = std::env::var("HOLDFAST_CASES").unwrap_or_default();
        let selected =
            cases.iter().filter(|(name, _)| filter.split(',').any(|part| name.contains(part)));
        let queue = Mutex::new(selected);
        let next = || queue.lock().unwrap().next();
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| std::iter::from_fn(next).for_each(|case| self.run_case(case)));
            }
        });
    }

    fn run_case(&self, (name, case): &Case) {
        let started = Instant::now();
        match case(self) {
            Ok(()) => println!("{name}: ok, {:.1?}", started.elapsed()),
            Err(error) => {
                println!("{name}: FAILED: {error:#}");
                self.failed.lock().unwrap().push(name);
            }
        }
    }

    /// Removes a testbed without directors of its own. Fails if a case has failed.
    pub fn finish_on_nodes(self) -> Result<()> {
        let failed = self.failed.into_inner()?;
        let script = "tail -n 25 plane-*.log n?-*.log; ! grep panicked plane-*.log n?-*.log";
        let logs = run(
            std::process::Command::new("sh").args(["-c", script]).current_dir(self.lab.dir()),
            TIMEOUT,
        )?;
        ensure!(
            failed.is_empty() && logs.code == 0,
            "these cases failed: {failed:?}\n{}",
            logs.stdout
        );
        drop(self.plane);
        self.lab.down()
    }

    /// Removes the testbed. Fails if a case has failed, or if a controller has panicked.
    pub fn finish(self) -> Result<()> {
        let (controller, failed) = (self.take_controller(), self.failed.into_inner()?);
        let tail = controller.as_ref().map(Process::log_tail).unwrap_or_default();
        ensure!(failed.is_empty(), "these cases failed: {failed:?}\n{tail}");
        let controller = controller?;
        let log = controller.log();
        let fault = log.lines().find(|line| line.contains("panicked"));
        ensure!(fault.is_none(), "{fault:?}");
        controller.stop()?;
        drop(self.plane);
        self.lab.down()
    }
}

/// Fails if `condition` fails at any time within `duration`.
pub fn throughout(duration: Duration, mut condition: impl FnMut() -> Result<()>) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < duration {
        condition()?;
        std::thread::sleep(Duration::from_millis(200));
    }
    condition()
}
