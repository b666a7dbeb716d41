//! Implements the client process, which generates the test traffic. The process reads commands from standard input, one
//! JSON object per line, and replies to each command on standard output. It exits when standard input is closed.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::RngExt;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::task::{JoinHandle, spawn_local};

use super::burst::Reserved;
use super::messages::{Command, Reply, Request, Response};
use super::queries::{self, QueryLog};
use super::record::Cohort;
use super::recorder::Recorder;
use super::web::WebClients;
use super::{bulk, drip, echo, udp};
use crate::clock::now_ms;

/// A client and its connections.
pub struct Client {
    recorder: Recorder,
    young: Option<JoinHandle<()>>,
    queries: Option<JoinHandle<()>>,
    query_log: Rc<RefCell<QueryLog>>,
    web: Rc<WebClients>,
    reserved: Reserved,
    /// The expected content of downloads. It is read from disk on first use.
    file: RefCell<Option<Rc<Vec<u8>>>>,
}

impl Client {
    /// Creates a client without connections. The IDs of its connection records start at `base`.
    pub fn new(base: u64) -> Client {
        Client {
            recorder: Recorder::new(base),
            young: None,
            queries: None,
            query_log: Rc::default(),
            web: Rc::default(),
            reserved: Reserved::default(),
            file: RefCell::new(None),
        }
    }

    /// Executes a command. Must run in a `LocalSet`.
    pub fn execute(&mut self, command: Command) -> Result<Reply> {
        match command {
            Command::Open { cohort, count, targets, spread_ms, file } => {
                self.open(cohort, count, &targets, spread_ms, file)?;
            }
            Command::Young { per_second, targets } => self.young(per_second, targets),
            Command::Queries { per_second, targets } => self.queries(per_second, targets),
            Command::QueryLog => return Ok(Reply::QueryLog(self.query_log.borrow().clone())),
            Command::Web { targets, ca } => self.web.start(&targets, &ca)?,
            Command::WebTimeout { ms } => self.web.set_timeout(ms),
            Command::WebStates => return Ok(Reply::WebStates { states: self.web.states() }),
            Command::WebLog => return Ok(Reply::WebLog(self.web.log())),
            Command::WakeIdle { since_ms, spread_ms } => {
                for wake in self.recorder.idle_since(since_ms) {
                    spawn_local(async move {
                        tokio::time::sleep(random_delay(spread_ms)).await;
                        wake.notify_one();
                    });
                }
            }
            Command::Counts { since_ms, connected_before_ms, silence_limit_ms } => {
                let counts = self.recorder.counts(since_ms, connected_before_ms, silence_limit_ms);
                return Ok(Reply::Counts(counts));
            }
            Command::Reserve { count, targets } => {
                // Close the previously reserved sockets first, to free their ports.
                self.reserved = Reserved::default();
                self.reserved = Reserved::bind(count, &targets)?;
                return Ok(Reply::Reserved { address_pairs: self.reserved.address_pairs() });
            }
            Command::Burst { locals, spread_ms } => {
                std::mem::take(&mut self.reserved).open(&self.recorder, &locals, spread_ms)?;
            }
            Command::Flows { since_ms } => {
                return Ok(Reply::Flows { flows: self.recorder.flows(since_ms) });
            }
            Command::Records => {
                return Ok(Reply::Records { now_ms: now_ms(), records: self.recorder.records() });
            }
        }
        Ok(Reply::Done)
    }

    fn open(
        &self,
        cohort: Cohort,
        count: u32,
        targets: &[SocketAddr],
        spread_ms: u64,
        file: Option<String>,
    ) -> Result<()> {
        let file = match (cohort, file) {
            (Cohort::Bulk, Some(path)) => Some(self.file(&path)?),
            (Cohort::Bulk, None) => {
                anyhow::bail!("downloads need a file with the expected content")
            }
            _ => None,
        };
        // Use each target twice in a row. UDP flows alternate between client-driven and backend-driven, so every target
        // then gets both kinds.
        let targets = targets.iter().flat_map(|target| [*target, *target]).cycle();
        for (number, target) in (0..count).zip(targets) {
            let (recorder, file) = (self.recorder.clone(), file.clone());
            spawn_local(async move {
                tokio::time::sleep(random_delay(spread_ms)).await;
                match (cohort, file) {
                    (Cohort::Bulk, Some(file)) => bulk::run(recorder, target, file).await,
                    (Cohort::Drip, _) => drip::run(recorder, target).await,
                    (Cohort::Udp, _) => {
                        let initiator = if number % 2 == 0 {
                            udp::Initiator::Client
                        } else {
                            udp::Initiator::Backend
                        };
                        udp::run(recorder, target, initiator).await;
                    }
                    _ => echo::run(recorder, cohort, target).await,
                }
            });
        }
        Ok(())
    }

    fn young(&mut self, per_second: u32, targets: Vec<SocketAddr>) {
        if let Some(before) = self.young.take() {
            before.abort();
        }
        let Some(every_us) = 1_000_000_u64.checked_div(u64::from(per_second)) else { return };
        let recorder = self.recorder.clone();
        self.young = Some(spawn_local(async move {
            let mut ticks = tokio::time::interval(Duration::from_micros(every_us));
            ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
            for target in targets.into_iter().cycle() {
                ticks.tick().await;
                spawn_local(echo::run(recorder.clone(), Cohort::Young, target));
            }
        }));
    }

    fn queries(&mut self, per_second: u32, targets: Vec<SocketAddr>) {
        if let Some(before) = self.queries.take() {
            before.abort();
        }
        let Some(interval) = Duration::from_secs(1).checked_div(per_second) else { return };
        self.queries = Some(spawn_local(queries::run(self.query_log.clone(), interval, targets)));
    }

    fn file(&self, path: &str) -> Result<Rc<Vec<u8>>> {
        if let Some(file) = self.file.borrow().as_ref() {
            return Ok(file.clone());
        }
        let bytes = std::fs::read(path).with_context(|| format!("reading {path}"))?;
        let bytes = Rc::new(bytes);
        *self.file.borrow_mut() = Some(bytes.clone());
        Ok(bytes)
    }
}

fn random_delay(spread_ms: u64) -> Duration {
    Duration::from_millis(rand::rng().random_range(0..=spread_ms))
}

/// Reads commands until standard input ends. Runs in a `LocalSet`.
pub async fn main(base: u64) -> Result<()> {
    let mut client = Client::new(base);
    let mut lines = BufReader::new(tokio::io::stdin()).lines();
    let mut out = tokio::io::stdout();
    while let Some(line) = lines.next_line().await? {
        let request: Request =
            serde_json::from_str(&line).with_context(|| format!("invalid command: {line}"))?;
        let reply = client.execute(request.command)?;
        let mut answer = serde_json::to_vec(&Response { number: request.number, reply })?;
        answer.push(b'\n');
        out.write_all(&answer).await?;
        out.flush().await?;
    }
    Ok(())
}
