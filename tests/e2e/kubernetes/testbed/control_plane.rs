//! Runs etcd, the API server and the controller manager. Also runs kube-proxy on each node.

use std::fs::write;
use std::sync::Mutex;

use holdfast_test_support::certificates::Certified;
use holdfast_tests::prelude::*;

use super::api::Api;
use super::client::Client;
use super::overlay;
use super::process::{Process, command, ip};

/// The address of the lab's first client, which runs the control plane.
const ADDRESS: &str = "10.72.1.2";

pub struct ControlPlane {
    pub api: Api,
    pub netns: String,
    /// Whether the pods are in an [`overlay`] network. Otherwise they are routed.
    pub has_overlay: bool,
    api_server: Mutex<Option<Process>>,
    processes: Vec<Process>,
}

impl ControlPlane {
    /// Starts a cluster whose nodes `n1`, `n2`, ... are the lab's backends.
    pub fn start(
        lab: &Lab,
        nodes: u32,
        proxy_mode: &str,
        has_overlay: bool,
    ) -> Result<ControlPlane> {
        let netns = lab.client().to_owned();
        let server = Certified::self_signed(ADDRESS);
        let api = Api::new(&netns, format!("{ADDRESS}:6443").parse()?, server.der.clone())?;
        write(lab.dir().join("server.pem"), server.pem)?;
        write(lab.dir().join("server.key"), server.key)?;
        write(lab.dir().join("tokens.csv"), format!("{},admin,admin,system:masters\n", api.token))?;

        let arguments = "--data-dir etcd --unsafe-no-fsync --listen-peer-urls http://127.0.0.1:2380
            --listen-client-urls http://127.0.0.1:2379 --advertise-client-urls http://127.0.0.1:2379";
        let mut etcd = Process::start(lab, "etcd", command(lab, &netns, "etcd", arguments))?;
        etcd.wait_until(|| {
            Client::new(&netns).get("127.0.0.1:2379".parse()?, "/health").map(drop)
        })?;
        let mut plane = ControlPlane {
            api,
            netns,
            has_overlay,
            api_server: Mutex::default(),
            processes: vec![etcd],
        };
        plane.write_kubeconfig(lab)?;
        plane.start_api_server(lab)?;

        // The node lifecycle controller is omitted, because it would declare nodes without a kubelet dead.
        let arguments = "--kubeconfig admin.conf --leader-elect=false --secure-port 0 --flex-volume-plugin-dir plugins
            --controllers endpointslice,serviceaccount,serviceaccount-token,garbagecollector
            --controllers daemonset,deployment,replicaset,job --root-ca-file server.pem
            --service-account-private-key-file server.key --kube-api-qps 500 --kube-api-burst 500";
        let program = "kube-controller-manager";
        let mut manager =
            Process::start(lab, program, command(lab, &plane.netns, program, arguments))?;
        for number in 1..=nodes {
            let connect = if has_overlay { overlay::connect_node } else { route_pods };
            connect(lab, number, nodes)?;
            plane.add_node(lab, number, proxy_mode)?;
        }
        manager.wait_until(|| {
            plane.api.expect_status("/api/v1/namespaces/default/serviceaccounts/default", 200)
        })?;
        plane.processes.push(manager);
        Ok(plane)
    }

    pub fn start_api_server(&self, lab: &Lab) -> Result<()> {
        let arguments = format!(
            "--etcd-servers http://127.0.0.1:2379 --bind-address {ADDRESS} --advertise-address {ADDRESS}
            --service-cluster-ip-range 10.96.0.0/16,fd00:96::/112 --token-auth-file tokens.csv
            --tls-cert-file server.pem --tls-private-key-file server.key --authorization-mode RBAC
            --service-account-issuer https://kubernetes.default.svc
            --service-account-key-file server.pem --service-account-signing-key-file server.key"
        );
        let program = "kube-apiserver";
        let mut server =
            Process::start(lab, program, command(lab, &self.netns, program, &arguments))?;
        server.wait_until(|| self.api.expect_status("/readyz", 200))?;
        *self.api_server.lock().unwrap() = Some(server);
        Ok(())
    }

    pub fn kill_api_server(&self) {
        self.api_server.lock().unwrap().take();
    }

    fn write_kubeconfig(&self, lab: &Lab) -> Result<()> {
        let cluster = json!({
            "server": format!("https://{}", self.api.address),
            "certificate-authority": lab.dir().join("server.pem"),
        });
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "lab", "cluster": cluster}],
            "users": [{"name": "lab", "user": {"token": self.api.token}}],
            "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "lab"}}],
            "current-context": "lab",
        });
        Ok(write(lab.dir().join("admin.conf"), config.to_string())?)
    }

    fn add_node(&mut self, lab: &Lab, number: u32, proxy_mode: &str) -> Result<()> {
        let [netns, four, six] = machine(lab, number);
        let node = json!({
            "metadata": {"name": format!("n{number}")},
            "status": {
                "addresses": [{"type": "InternalIP", "address": four}, {"type": "InternalIP", "address": six}],
                "conditions": [{"type": "Ready", "status": "True"}],
            },
        });
        self.api.create("/api/v1/nodes", node)?;
        let forward = "-qw net.ipv4.ip_forward=1 net.ipv6.conf.all.forwarding=1";
        stdout_of(&mut command(lab, &netns, "sysctl", forward))?;

        // Set the `--conntrack-*` options to 0, so that kube-proxy does not change the connection tracking table, which
        // all namespaces share.
        let arguments = format!(
            "--kubeconfig admin.conf --hostname-override n{number} --proxy-mode {proxy_mode} --oom-score-adj 0
            --cluster-cidr 10.244.0.0/16,fd00:244::/32 --conntrack-max-per-core 0
            --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0"
        );
        let proxy = command(lab, &netns, "kube-proxy", &arguments);
        let mut proxy = Process::start(lab, &format!("kube-proxy-{number}"), proxy)?;
        proxy.wait_until(|| {
            Client::new(&netns).get("127.0.0.1:10256".parse()?, "/healthz").map(drop)
        })?;
        self.processes.push(proxy);
        Ok(())
    }
}

/// A node's namespace, IPv4 address and IPv6 address.
pub fn machine(lab: &Lab, node: u32) -> [String; 3] {
    let machine = &lab.backends[node as usize - 1];
    [machine.netns.clone(), machine.addr.to_string(), machine.addr6.to_string()]
}

/// Adds routes for a node's pod subnets on the other nodes and on the router. The directors reach the pods through the
/// router.
fn route_pods(lab: &Lab, node: u32, nodes: u32) -> Result<()> {
    let [netns, four, six] = machine(lab, node);
    let (pods, pods6) = (format!("10.244.{node}.0/24"), format!("fd00:244:{node}::/64"));
    ip(lab, &netns, &format!("route add blackhole {pods}\nroute add blackhole {pods6}"))?;
    let routes = format!("route add {pods} via {four}\nroute add {pods6} via {six}");
    for other in (1..=nodes).filter(|other| *other != node) {
        ip(lab, &machine(lab, other)[0], &routes)?;
    }
    ip(lab, lab.router(), &routes)
}
