//! Installs the chart, and runs the controller with the permissions of the chart's ServiceAccount.

use std::net::SocketAddr;
use std::path::PathBuf;

use holdfast_tests::manual::repository;
use holdfast_tests::prelude::*;

use super::Testbed;
use super::process::{Process, command};

const LEASE: &str = "/apis/coordination.k8s.io/v1/namespaces/holdfast/leases/holdfast-kubernetes";

impl Testbed {
    /// Makes the chart available as `./chart/`, and creates its namespace with these labels.
    pub(super) fn link_chart(&self, labels: Value) -> Result<()> {
        self.api().create(
            "/api/v1/namespaces",
            json!({"metadata": {"name": "holdfast", "labels": labels}}),
        )?;
        let chart = repository().join("deploy/helm/holdfast-kubernetes");
        Ok(std::os::unix::fs::symlink(chart, self.lab.dir().join("chart"))?)
    }

    /// Runs helm in the chart's namespace.
    pub fn helm(&self, arguments: &str) -> Result<()> {
        let mut helm = command(&self.lab, &self.plane.netns, "helm", arguments);
        run(helm.args(["-n", "holdfast"]).env("KUBECONFIG", "admin.conf"), 4 * TIMEOUT)?
            .ok()
            .map(drop)
    }

    /// Installs the chart with and without `external=true`, and writes a kubeconfig as the manual describes. No pods
    /// run for the chart's Deployment; the tests start the controller as a plain process instead.
    pub(super) fn install_chart(&self) -> Result<()> {
        let labels = json!({"pod-security.kubernetes.io/warn": "restricted"});
        self.link_chart(labels)?;
        let administer = |program, arguments: &str| {
            let mut command = command(&self.lab, &self.plane.netns, program, arguments);
            let output = run(command.env("KUBECONFIG", "admin.conf"), TIMEOUT)?;
            ensure!(!output.stderr.contains("PodSecurity"), "the pods are privileged: {output:?}");
            output.ok()
        };
        let values = "--set-file token=token --set image.repository=registry.test/holdfast";
        administer("helm", &format!("lint --strict ./chart/ {values}"))?;
        administer("helm", &format!("install pods ./chart/ -n holdfast {values}"))?;
        administer("helm", "install holdfast ./chart/ -n holdfast --set external=true")?;
        let kubeconfig = administer("chart/kubeconfig.sh", "holdfast holdfast")?;
        Ok(std::fs::write(self.lab.dir().join("controller.conf"), kubeconfig)?)
    }

    /// Starts a further controller, and waits until it is alive. All controllers write to one log.
    pub fn spawn_controller(&self, status_port: u16, options: &str) -> Result<Process> {
        let program = std::env::var_os("HOLDFAST_KUBERNETES_BIN")
            .map_or_else(|| binary("holdfast-kubernetes"), PathBuf::from);
        let status = SocketAddr::from(([127, 0, 0, 1], status_port));
        let arguments = format!(
            "--kubeconfig controller.conf --token-file token --status-address {status} {options}"
        );
        let command =
            command(&self.lab, &self.plane.netns, std::path::absolute(program)?, &arguments);
        let mut controller = Process::start(&self.lab, "controller", command)?;
        controller.wait_until(|| self.client.get(status, "/livez").map(drop))?;
        Ok(controller)
    }

    /// Starts the testbed's own controller.
    pub fn start_controller(&self, options: &str) -> Result<()> {
        *self.controller.lock().unwrap() = Some(self.spawn_controller(9610, options)?);
        Ok(())
    }

    /// Hands the testbed's own controller to the caller.
    pub fn take_controller(&self) -> Result<Process> {
        self.controller.lock().unwrap().take().context("no controller is running")
    }

    /// Waits until a controller other than `previous` holds the Lease, and returns its identity.
    pub fn wait_for_leader(&self, previous: Option<&str>) -> Result<String> {
        eventually("a controller acquires the Lease", TIMEOUT, || {
            let lease = self.api().get(LEASE)?;
            let holder = lease["spec"]["holderIdentity"].as_str().unwrap_or_default();
            ensure!(!holder.is_empty() && Some(holder) != previous, "{}", lease["spec"]);
            Ok(holder.to_owned())
        })
    }
}
