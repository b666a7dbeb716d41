//! A lab whose backends are the nodes of a Kubernetes cluster.

mod api;
mod client;
mod control_plane;
mod controller;
mod pod;
mod process;
mod service;

use std::sync::Mutex;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use holdfast_admin::OwnerDocument;
use holdfast_tests::prelude::*;

pub use client::{Client, Flow, Protocol, Reply};
use control_plane::ControlPlane;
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

/// A named part of a test. Cases share a testbed, because it is expensive to start.
pub type Case = (&'static str, fn(&Testbed) -> Result<()>);

pub struct Testbed {
    pub client: Client,
    /// On a LAN, this client is behind the gateway.
    pub second_client: Client,
    controller: Mutex<Option<Process>>,
    next_pod: AtomicU32,
    failed: Mutex<Vec<&'static str>>,
    pub plane: ControlPlane,
    pub lab: Lab,
}

impl Testbed {
    /// Starts three directors, Kubernetes and the controller.
    pub fn start(network: Network, nodes: u32, proxy_mode: &str) -> Result<Testbed> {
        let (topology, clients, pool) = match network {
            Network::Lan => ("--lan", 1, "10.75.4.0-10.75.7.255,fd00:4b:4::/118"),
            Network::Bgp => ("--bridge", 2, "198.18.4.0/22,2001:db8:1::400/118"),
        };
        let lab = Lab::serving(3, nodes, clients, &[topology, "--families=both"])?;
        let bed = Testbed {
            client: Client::new(lab.client()),
            second_client: Client::new(&lab.clients[1].netns),
            controller: Mutex::default(),
            next_pod: AtomicU32::new(2),
            failed: Mutex::default(),
            plane: ControlPlane::start(&lab, nodes, proxy_mode)?,
            lab,
        };
        bed.lab.holdfast(&format!("owner add {OWNER} --vip-pool {pool} --max-listeners 900"))?;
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

    /// Reads the owner's services from the first director that is running.
    pub fn owner(&self) -> Result<OwnerDocument> {
        let get =
            |d: &Director| d.request(&format!("GET /v1/owners/{OWNER}"), None, Value::Null).ok();
        let document = self.lab.directors.iter().find_map(get).context("no director is running")?;
        let mut owner: OwnerDocument = serde_json::from_value(document)?;
        // Clear the problems that the directors report, because the cases compare only what the controller has sent.
        owner.services.iter_mut().for_each(|service| service.problem = None);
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
