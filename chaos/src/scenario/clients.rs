//! Controls the client processes that generate a run's traffic. Each client's network namespace has one process.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};

use crate::command::{command, in_netns};
use crate::lab::backends::{BULK_PORT, DRIP_PORT, ECHO_PORT, UDP_PORT};
use crate::lab::describe::MachineDescription;
use crate::lab::modes;
use crate::lab::spawn::LAUNCH_PREFIX;
use crate::lab::{Families, Plan, Topology};
use crate::router::paths::{self, Paths, Router};
use crate::router::trace::FlowsByInterface;
use crate::workload::messages::{Command, ConnectionCounts, Flow, Reply, Request, Response};
use crate::workload::queries::QueryLog;
use crate::workload::record::{Cohort, Record, Transport};
use crate::workload::web::log::{ClientState, WebLog};

/// The size of each client's range of connection record IDs.
const RECORD_IDS_PER_CLIENT: u64 = 10_000_000;
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// The settings that determine which VIPs the clients connect to.
#[derive(Clone, Copy, Debug)]
struct VipSelection {
    topology: Topology,
    families: Families,
    /// Whether the lab has VIPs for every forwarding mode.
    modes: bool,
}

/// The destinations of a cohort's connections, used round-robin.
fn targets(selection: VipSelection, cohort: Cohort) -> Vec<SocketAddr> {
    let (vip_index, port) = match cohort {
        Cohort::Drip => (0, DRIP_PORT),
        Cohort::Bulk => (0, BULK_PORT),
        Cohort::Udp => (1, UDP_PORT),
        Cohort::Echo | Cohort::Idle | Cohort::Young => (0, ECHO_PORT),
    };
    let rotation = selection.families.vip_rotation(vip_index);
    let rotation = match cohort {
        // Every second connection uses a mode other than full NAT.
        Cohort::Echo | Cohort::Udp if selection.modes => {
            let others = modes::variants(selection.topology)
                .filter(|variant| cohort == Cohort::Echo || !variant.passes_client_address);
            let others: Vec<IpAddr> = others.map(|variant| variant.vip.into()).collect();
            let full_nat = rotation.iter().copied().cycle().take(rotation.len() * others.len());
            full_nat.zip(others.into_iter().cycle()).flat_map(<[IpAddr; 2]>::from).collect()
        }
        _ => rotation,
    };
    rotation.into_iter().map(|vip| SocketAddr::new(selection.topology.vip(vip), port)).collect()
}

/// A port that is reserved for a burst.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReservedPort {
    /// The index of the client process that holds the port.
    pub client: usize,
    /// The local address that the reserved socket is bound to.
    pub local: SocketAddr,
    /// The director to which the router would send a connection from this port.
    pub director: String,
}

/// Connections, each with the index of its client process.
pub type Flows = Vec<(usize, Flow)>;

/// All client processes.
pub struct Clients {
    all: Vec<ClientProcess>,
    selection: VipSelection,
}

struct ClientProcess {
    /// The client's name, which is also the name of the router's interface towards it.
    name: String,
    stdin: ChildStdin,
    lines: Lines<BufReader<ChildStdout>>,
    last_request_number: u64,
    // Dropping this handle kills the client process.
    _child: Child,
}

impl ClientProcess {
    fn start(machine: &MachineDescription, index: u64, log: &Path) -> Result<ClientProcess> {
        let exe = std::env::current_exe()
            .context("cannot determine the path of this program")?
            .display()
            .to_string();
        let base = (index * RECORD_IDS_PER_CLIENT).to_string();
        let stderr_log =
            std::fs::File::create(log).with_context(|| format!("creating {}", log.display()))?;
        // Like every lab process, the client runs in its own session, outside our process group.
        let mut argv = LAUNCH_PREFIX.map(str::to_owned).to_vec();
        argv.extend(in_netns(&machine.netns, &[&exe, "client", "--base", &base]));
        let mut child = command(&argv)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(stderr_log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot start the client {}", machine.name))?;
        Ok(ClientProcess {
            name: machine.name.clone(),
            stdin: child.stdin.take().context("the client process has no pipe")?,
            lines: BufReader::new(child.stdout.take().context("the client process has no pipe")?)
                .lines(),
            last_request_number: 0,
            _child: child,
        })
    }

    async fn request(&mut self, command: Command) -> Result<Reply> {
        self.last_request_number += 1;
        let mut line = serde_json::to_vec(&Request { number: self.last_request_number, command })?;
        line.push(b'\n');
        let exchange = async {
            self.stdin.write_all(&line).await?;
            loop {
                let answer = self.lines.next_line().await?;
                let answer =
                    answer.with_context(|| format!("the client {} has exited", self.name))?;
                let answer = Response::parse(&answer).context("parsing the client's reply")?;
                // Skip replies to earlier commands that arrived after their deadline.
                if answer.number >= self.last_request_number {
                    return Ok(answer.reply);
                }
            }
        };
        match tokio::time::timeout(REPLY_TIMEOUT, exchange).await {
            Ok(reply) => reply,
            Err(_) => bail!("the client {} did not reply within {REPLY_TIMEOUT:?}", self.name),
        }
    }
}

impl Clients {
    /// Starts a process in each client namespace. Error output is logged in the lab's directory.
    pub fn start(machines: &[MachineDescription], plan: &Plan) -> Result<Clients> {
        let start = |(index, machine): (usize, &MachineDescription)| {
            let dir = plan.dir().join(&machine.name);
            std::fs::create_dir_all(&dir)?;
            ClientProcess::start(machine, index as u64, &dir.join("client.log"))
        };
        let all = machines.iter().enumerate().map(start).collect::<Result<_>>()?;
        let selection =
            VipSelection { topology: plan.topology, families: plan.families, modes: plan.modes };
        Ok(Clients { all, selection })
    }

    /// Opens `count` connections of a cohort, divided among the clients.
    pub async fn open(
        &mut self,
        cohort: Cohort,
        count: u32,
        spread_ms: u64,
        file: Option<&Path>,
    ) -> Result<()> {
        let clients = self.all.len() as u32;
        for (index, client) in (0..).zip(&mut self.all) {
            let count = count / clients + u32::from(index < count % clients);
            let file = file.map(|f| f.display().to_string());
            let targets = targets(self.selection, cohort);
            client.request(Command::Open { cohort, count, targets, spread_ms, file }).await?;
        }
        Ok(())
    }

    /// Sets how many young connections all clients together open per second.
    pub async fn set_young_rate(&mut self, per_second: u32) -> Result<()> {
        let each = per_second.div_ceil(self.all.len() as u32);
        for client in &mut self.all {
            let targets = targets(self.selection, Cohort::Young);
            client.request(Command::Young { per_second: each, targets }).await?;
        }
        Ok(())
    }

    /// Sets the number of DNS-like UDP queries that all clients together send per second.
    pub async fn set_query_rate(&mut self, per_second: u32, targets: &[SocketAddr]) -> Result<()> {
        let per_second = per_second.div_ceil(self.all.len() as u32);
        for client in &mut self.all {
            client.request(Command::Queries { per_second, targets: targets.to_vec() }).await?;
        }
        Ok(())
    }

    /// Returns the combined log of the answered and unanswered DNS-like queries of all clients.
    pub async fn query_log(&mut self) -> Result<QueryLog> {
        let mut all = QueryLog::default();
        for client in &mut self.all {
            match client.request(Command::QueryLog).await? {
                Reply::QueryLog(log) => {
                    all.answered_ms.extend(log.answered_ms);
                    all.unanswered_ms.extend(log.unanswered_ms);
                }
                other => bail!("unexpected reply: {other:?}"),
            }
        }
        Ok(all)
    }

    /// Starts the traffic through proxies. It runs on the first client only.
    pub async fn start_web(&mut self, targets: &[SocketAddr], ca: &Path) -> Result<()> {
        let command = Command::Web { targets: targets.to_vec(), ca: ca.to_owned() };
        self.all[0].request(command).await.map(drop)
    }

    /// Sets the time after which an exchange through a proxy fails.
    pub async fn set_web_timeout(&mut self, ms: u64) -> Result<()> {
        self.all[0].request(Command::WebTimeout { ms }).await.map(drop)
    }

    /// Returns the state of each web client.
    pub async fn web_states(&mut self) -> Result<Vec<ClientState>> {
        match self.all[0].request(Command::WebStates).await? {
            Reply::WebStates { states } => Ok(states),
            other => bail!("unexpected reply: {other:?}"),
        }
    }

    /// Returns the log of the web clients.
    pub async fn web_log(&mut self) -> Result<WebLog> {
        match self.all[0].request(Command::WebLog).await? {
            Reply::WebLog(log) => Ok(log),
            other => bail!("unexpected reply: {other:?}"),
        }
    }

    /// Binds sockets for a burst, and asks the router which director each socket's connection would be sent to.
    pub async fn reserve(&mut self, router: &Router, count: u32) -> Result<Vec<ReservedPort>> {
        let clients = self.all.len() as u32;
        let mut all = Vec::new();
        for (client, process) in self.all.iter_mut().enumerate() {
            let count = count.div_ceil(clients);
            let targets = targets(self.selection, Cohort::Young);
            let address_pairs = match process.request(Command::Reserve { count, targets }).await? {
                Reply::Reserved { address_pairs } => address_pairs,
                other => bail!("unexpected reply: {other:?}"),
            };
            let flow =
                |(id, (local, remote))| Flow { id, transport: Transport::Tcp, local, remote };
            let flows: Vec<Flow> = (0..).zip(address_pairs).map(flow).collect();
            let mut paths = paths::query(router, &process.name, &flows).await?;
            all.extend(flows.iter().filter_map(|f| {
                Some(ReservedPort { client, local: f.local, director: paths.remove(&f.id)? })
            }));
        }
        Ok(all)
    }

    /// Opens short connections from the reserved ports in `chosen`, spread evenly over `spread_ms`.
    pub async fn burst(&mut self, chosen: &[ReservedPort], spread_ms: u64) -> Result<()> {
        for (index, process) in self.all.iter_mut().enumerate() {
            let own_ports = chosen.iter().filter(|p| p.client == index);
            let locals = own_ports.map(|p| p.local).collect();
            process.request(Command::Burst { locals, spread_ms }).await?;
        }
        Ok(())
    }

    /// Makes each idle connection exchange data, unless it has already done so since `since_ms`.
    pub async fn wake_idle(&mut self, since_ms: u64, spread_ms: u64) -> Result<()> {
        for client in &mut self.all {
            client.request(Command::WakeIdle { since_ms, spread_ms }).await?;
        }
        Ok(())
    }

    /// Returns the current connection counts, summed over all clients.
    pub async fn counts(
        &mut self,
        since_ms: u64,
        connected_before_ms: u64,
        silence_limit_ms: u64,
    ) -> Result<ConnectionCounts> {
        let mut all = ConnectionCounts::default();
        for client in &mut self.all {
            let counts = Command::Counts { since_ms, connected_before_ms, silence_limit_ms };
            match client.request(counts).await? {
                Reply::Counts(counts) => {
                    all.open += counts.open;
                    all.lost += counts.lost;
                    all.short_lived += counts.short_lived;
                    all.young_lost += counts.young_lost;
                    all.overdue_ms = all.overdue_ms.max(counts.overdue_ms);
                    all.pending.extend(counts.pending);
                }
                other => bail!("unexpected reply: {other:?}"),
            }
        }
        Ok(all)
    }

    /// The connections that are open or have ended since `since_ms`.
    pub async fn flows(&mut self, since_ms: u64) -> Result<Flows> {
        let mut all = Flows::new();
        for (client, process) in self.all.iter_mut().enumerate() {
            match process.request(Command::Flows { since_ms }).await? {
                Reply::Flows { flows } => all.extend(flows.into_iter().map(|f| (client, f))),
                other => bail!("unexpected reply: {other:?}"),
            }
        }
        Ok(all)
    }

    /// Groups `flows` by their ingress interface on the router.
    pub fn flows_by_interface(&self, flows: &Flows) -> FlowsByInterface {
        let of_client = |client| {
            flows.iter().filter(move |(of_client, _)| *of_client == client).map(|(_, flow)| *flow)
        };
        let each = self.all.iter().enumerate();
        each.map(|(client, process)| (process.name.clone(), of_client(client).collect())).collect()
    }

    /// Asks the router which director each flow is sent to.
    pub async fn paths(&self, router: &Router, flows: &Flows) -> Result<Paths> {
        let mut all = Paths::new();
        for (interface, flows) in self.flows_by_interface(flows) {
            all.extend(paths::query(router, &interface, &flows).await?);
        }
        Ok(all)
    }

    /// Takes a snapshot of all connection records, and returns the snapshot's time and the records.
    pub async fn records(&mut self) -> Result<(u64, Vec<Record>)> {
        let (mut at, mut all) = (0, Vec::new());
        // The snapshots must be simultaneous. In an earlier one, every connection would seem to have stalled since.
        let requests = self.all.iter_mut().map(|client| client.request(Command::Records));
        for reply in futures_util::future::join_all(requests).await {
            match reply? {
                Reply::Records { now_ms, records } => {
                    at = at.max(now_ms);
                    all.extend(records);
                }
                other => bail!("unexpected reply: {other:?}"),
            }
        }
        Ok((at, all))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_mode_and_family_gets_connections() {
        for families in [Families::Ipv4, Families::Both, Families::Ipv6] {
            let targets = |modes, cohort| {
                targets(VipSelection { topology: Topology::Routed, families, modes }, cohort)
            };
            for cohort in [Cohort::Echo, Cohort::Udp] {
                let all = targets(true, cohort);
                let to = |vip: IpAddr| all.iter().filter(|target| target.ip() == vip).count();
                let served = modes::MODE_VARIANTS
                    .iter()
                    .filter(|variant| cohort == Cohort::Echo || !variant.passes_client_address);
                for variant in served.clone() {
                    let share = to(variant.vip.into()) * served.clone().count() * 2;
                    assert_eq!(share, all.len(), "{}", variant.name);
                }
                for target in targets(false, cohort) {
                    assert!(to(target.ip()) * 8 >= all.len(), "{target}");
                }
            }
            // Young connections use only full NAT, because measuring their loss rate needs a thousand connections in
            // the same mode.
            assert_eq!(targets(true, Cohort::Young), targets(false, Cohort::Young));
        }
    }
}
