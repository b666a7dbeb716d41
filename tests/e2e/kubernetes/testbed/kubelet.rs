//! Does the work of the scheduler and the kubelets for the chart's pods. A pod without a node runs beside the control plane.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use base64::prelude::*;
use holdfast_tests::prelude::*;
use nix::sys::signal::Signal;

use super::container::{Container, items, text};
use super::control_plane::machine;
use super::{Client, Testbed};

pub const CHART_PODS: &str = "/api/v1/namespaces/holdfast/pods";
/// The time for which the chart's readiness probes must fail before a ready pod becomes unready.
const FAILURE_THRESHOLD: Duration = Duration::from_secs(6);
const INTERVAL: Duration = Duration::from_millis(300);

/// The state of all kubelets.
#[derive(Default)]
pub struct Kubelets {
    /// The pods, by name.
    pods: Mutex<BTreeMap<String, RunningPod>>,
    /// The nodes on which no container may run.
    halted: Mutex<BTreeSet<String>>,
}

struct RunningPod {
    /// The address at which the pod is probed.
    address: IpAddr,
    spec: Value,
    netns: String,
    folder: PathBuf,
    /// The containers by name, with the time of their start.
    containers: BTreeMap<String, (Instant, Container)>,
    status: Value,
    deleted_at: Option<Instant>,
    /// The time at which all probes last passed.
    ready_at: Option<Instant>,
}

impl Testbed {
    /// Runs the chart's pods while `test` runs.
    pub fn with_kubelets(&self, test: impl FnOnce() + Send) {
        std::thread::scope(|scope| {
            let test = scope.spawn(test);
            while !test.is_finished() {
                if let Err(error) = self.synchronise() {
                    println!("kubelet: {error:#}");
                }
                std::thread::sleep(INTERVAL);
            }
            self.kubelets.pods.lock().unwrap().clear();
        });
    }

    /// Kills a node's containers, and starts none until [`Testbed::resume`].
    pub fn halt(&self, node: u32) {
        self.kubelets.halted.lock().unwrap().insert(format!("n{node}"));
        let mut pods = self.kubelets.pods.lock().unwrap();
        pods.values_mut()
            .filter(|pod| pod.spec["nodeName"] == format!("n{node}"))
            .for_each(|pod| pod.containers.clear());
    }

    pub fn resume(&self, node: u32) {
        self.kubelets.halted.lock().unwrap().remove(&format!("n{node}"));
    }

    /// The folder that stands for a node's root.
    pub fn host_root(&self, node: &str) -> PathBuf {
        self.lab.dir().join(node)
    }

    /// The admin sockets of the directors in pods.
    pub(super) fn pod_sockets(&self) -> Vec<PathBuf> {
        Vec::from_iter(
            self.kubelets
                .pods
                .lock()
                .unwrap()
                .values()
                .map(|pod| pod.folder.join("run/holdfast/admin.sock")),
        )
    }

    fn synchronise(&self) -> Result<()> {
        // Like a kubelet, keep running the known pods while the API server is down.
        let listed = self.api().list(CHART_PODS).ok();
        let mut pods = self.kubelets.pods.lock().unwrap();
        for object in listed.iter().flatten() {
            let name = text(&object["metadata"]["name"]);
            match pods.get_mut(name) {
                None if object["metadata"]["deletionTimestamp"].is_null() => {
                    drop(pods.insert(name.to_owned(), self.admit(object)?))
                }
                Some(pod) if !object["metadata"]["deletionTimestamp"].is_null() => pod.terminate(),
                _ => {}
            }
        }
        let halted = self.kubelets.halted.lock().unwrap().clone();
        let mut finished = Vec::new();
        for (name, pod) in
            pods.iter_mut().filter(|(_, pod)| !halted.contains(text(&pod.spec["nodeName"])))
        {
            if listed
                .as_ref()
                .is_some_and(|all| all.iter().all(|object| object["metadata"]["name"] != **name))
            {
                pod.terminate();
            }
            if let Some(since) = pod.deleted_at {
                let grace = Duration::from_secs(
                    pod.spec["terminationGracePeriodSeconds"].as_u64().unwrap_or(30),
                );
                pod.containers.retain(|_, (_, container)| {
                    container.exit_status().is_none() && since.elapsed() < grace
                });
                finished.extend(pod.containers.is_empty().then(|| name.clone()));
                continue;
            }
            if listed.is_some() {
                self.write_secrets(pod)?;
            }
            let status = self.run_containers(pod)?;
            if status != pod.status
                && self
                    .api()
                    .patch(&format!("{CHART_PODS}/{name}/status"), json!({ "status": status }))
                    .is_ok()
            {
                pod.status = status;
            }
        }
        for name in finished {
            pods.remove(&name);
            self.api().delete(&format!("{CHART_PODS}/{name}?gracePeriodSeconds=0")).ok();
        }
        Ok(())
    }

    /// Binds a pod to its node, and creates its volumes.
    fn admit(&self, object: &Value) -> Result<RunningPod> {
        let (name, mut spec) = (text(&object["metadata"]["name"]), object["spec"].clone());
        let terms = &spec["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"]
            ["nodeSelectorTerms"];
        let node = terms[0]["matchFields"][0]["values"][0].as_str().unwrap_or("plane").to_owned();
        if spec["nodeName"].is_null() {
            let binding =
                json!({ "metadata": { "name": name }, "target": { "kind": "Node", "name": node } });
            self.api().create(&format!("{CHART_PODS}/{name}/binding"), binding)?;
        }
        let folder = self.lab.dir().join(format!("{:x}", rand::random::<u32>()));
        fs::create_dir(&folder)?;
        for volume in items(&spec["volumes"]) {
            let link = folder.join(text(&volume["name"]));
            match volume["hostPath"]["path"].as_str() {
                Some(device) if device.starts_with("/dev/") => {
                    std::os::unix::fs::symlink(device, &link)?
                }
                Some(path) => {
                    let path = self.host_root(&node).join(path.trim_start_matches('/'));
                    fs::create_dir_all(&path)
                        .and_then(|()| std::os::unix::fs::symlink(path, &link))?
                }
                None => fs::create_dir(&link)?,
            }
            if volume["projected"].is_object() {
                let account = format!(
                    "/api/v1/namespaces/holdfast/serviceaccounts/{}/token",
                    text(&spec["serviceAccountName"])
                );
                fs::write(
                    link.join("token"),
                    text(&self.api().create(&account, json!({ "spec": {} }))?["status"]["token"]),
                )?;
                fs::write(link.join("namespace"), "holdfast")?;
                fs::copy(self.lab.dir().join("server.pem"), link.join("ca.crt"))?;
            }
        }
        let netns = node[1..]
            .parse()
            .map_or(self.plane.netns.clone(), |number| machine(&self.lab, number)[0].clone());
        let address = if spec["hostNetwork"] == true {
            let object = self.api().get(&format!("/api/v1/nodes/{node}"))?;
            text(&object["status"]["addresses"][0]["address"]).parse()?
        } else {
            [127, 0, 0, 1].into()
        };
        spec["nodeName"] = node.into();
        Ok(RunningPod {
            address,
            spec,
            netns,
            folder,
            containers: BTreeMap::new(),
            status: Value::Null,
            deleted_at: None,
            ready_at: None,
        })
    }

    fn write_secrets(&self, pod: &RunningPod) -> Result<()> {
        for volume in items(&pod.spec["volumes"]).filter(|volume| volume["secret"].is_object()) {
            let Ok(secret) = self.api().get(&format!(
                "/api/v1/namespaces/holdfast/secrets/{}",
                text(&volume["secret"]["secretName"])
            )) else {
                continue;
            };
            let folder: &Path = &pod.folder.join(text(&volume["name"]));
            for (key, value) in secret["data"].as_object().into_iter().flatten() {
                fs::write(folder.join(".new"), BASE64_STANDARD.decode(text(value))?)?;
                fs::rename(folder.join(".new"), folder.join(key))?;
            }
        }
        Ok(())
    }

    /// Starts the containers that should run, and returns the pod's status.
    fn run_containers(&self, pod: &mut RunningPod) -> Result<Value> {
        let RunningPod { spec, netns, folder, containers, .. } = pod;
        let (mut is_ready, mut has_succeeded) = (true, false);
        let initial = items(&spec["initContainers"]).map(|container| (container, true));
        for (container, is_initial) in
            initial.chain(items(&spec["containers"]).map(|container| (container, false)))
        {
            let name = text(&container["name"]).to_owned();
            let state = containers
                .get_mut(&name)
                .map(|(started, running)| (started.elapsed(), running.exit_status()));
            match state {
                Some((_, Some(exit))) if exit.success() && is_initial => continue,
                Some((_, Some(exit))) if exit.success() && spec["restartPolicy"] != "Always" => {
                    has_succeeded = true
                }
                Some((age, exit)) if exit.is_none() || age < Duration::from_secs(2) => {}
                _ => {
                    let api = self.api().address;
                    let variables = vec![
                        "PATH=/usr/bin".to_owned(),
                        format!("KUBERNETES_SERVICE_HOST={}", api.ip()),
                        format!("KUBERNETES_SERVICE_PORT={}", api.port()),
                    ];
                    containers.remove(&name);
                    containers.insert(
                        name,
                        (
                            Instant::now(),
                            Container::start(
                                &self.lab,
                                netns,
                                folder,
                                (spec, container),
                                variables,
                            )?,
                        ),
                    );
                }
            }
            let probe = &container["readinessProbe"]["httpGet"];
            let port = items(&container["ports"]).find(|port| port["name"] == probe["port"]);
            let port = port.and_then(|port| port["containerPort"].as_u64()).map(|port| port as u16);
            let passes = |port| {
                Client::new(netns)
                    .get((pod.address, port).into(), text(&probe["path"]))
                    .is_ok_and(|body| body == "ok\n")
            };
            is_ready &= !is_initial && matches!(state, Some((_, None))) && port.is_none_or(passes);
            if is_initial {
                break;
            }
        }
        pod.ready_at = is_ready.then(Instant::now).or(pod.ready_at);
        let ready = if pod.ready_at.is_some_and(|at| at.elapsed() < FAILURE_THRESHOLD) {
            "True"
        } else {
            "False"
        };
        let before = &pod.status["conditions"][0];
        let since = if before["status"] == ready {
            before["lastTransitionTime"].clone()
        } else {
            stdout_of(std::process::Command::new("date").args(["-u", "+%FT%TZ"]))?.trim().into()
        };
        let phase = if has_succeeded { "Succeeded" } else { "Running" };
        Ok(
            json!({ "phase": phase, "conditions": [{ "type": "Ready", "status": ready, "lastTransitionTime": since }] }),
        )
    }
}

impl RunningPod {
    fn terminate(&mut self) {
        if self.deleted_at.is_none() {
            self.deleted_at = Some(Instant::now());
            self.containers.values().for_each(|(_, container)| container.signal(Signal::SIGTERM));
        }
    }
}
