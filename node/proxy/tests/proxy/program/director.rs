//! Imitates a cluster's side of the enrolment and of the feed, on the loopback interface.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_schema::proxy::{
    DirectorContact, DirectorMessage, DrainOrder, Enrolment, HEARTBEAT_INTERVAL, Heartbeat,
    Position, ProxyConfig, ProxyMessage, ProxyReport, ProxyToken, Secret,
};
use holdfast_test_support::certificates::Certified;
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use rustls::ServerConfig;
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use tokio::io::{AsyncBufReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio_rustls::TlsAcceptor;

/// What one director knows and does.
#[derive(Default)]
pub struct Director {
    pub changes: u64,
    pub config: Option<ProxyConfig>,
    pub drain: Option<DrainOrder>,
    /// The directors in its heartbeats.
    pub members: Vec<DirectorContact>,
    /// The fingerprint of the enrolled key.
    pub proxy_key: Option<[u8; 32]>,
    /// It keeps its connections open, but neither reads nor sends.
    pub hangs: bool,
    /// It closes all connections.
    pub dead: bool,
    /// It records an enrolment, but closes the connection without a reply.
    pub loses_reply: bool,
    /// The last report of each process.
    pub reports: BTreeMap<u64, ProxyReport>,
    /// The number of `NotEnrolled` messages that it has sent.
    pub refusals: usize,
}

#[derive(Default)]
struct State {
    directors: Vec<Director>,
    secret: Secret,
    /// The key that has used the token.
    used_by: Option<[u8; 32]>,
}

/// Some directors. Dropping the value closes their ports.
pub struct Cluster {
    pub contacts: Vec<DirectorContact>,
    state: Arc<Mutex<State>>,
    runtime: Runtime,
}

fn fingerprint(certificate: &CertificateDer) -> Result<[u8; 32]> {
    let key = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
    Ok(ring::digest::digest(&ring::digest::SHA256, &key).as_ref().try_into()?)
}

impl Cluster {
    pub fn start(directors: usize) -> Result<Cluster> {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let mut cluster = Cluster { contacts: Vec::new(), state: Arc::default(), runtime };
        for index in 0..directors {
            cluster.listen(index)?;
        }
        cluster.change(|director| director.members.clone_from(&cluster.contacts));
        Ok(cluster)
    }

    fn listen(&mut self, index: usize) -> Result<()> {
        let own = Certified::self_signed("director");
        let provider = Arc::new(holdfast_common::tls::provider());
        let key = own.key_der();
        let config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .with_client_cert_verifier(holdfast_common::tls::any_client())
            .with_single_cert(vec![own.der.clone()], key)?;
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0"))?;
        let key_fingerprint = fingerprint(&own.der)?;
        self.contacts.push(DirectorContact { address: listener.local_addr()?, key_fingerprint });
        self.state.lock().directors.push(Director::default());
        let (tls, state) = (TlsAcceptor::from(Arc::new(config)), self.state.clone());
        self.runtime.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, tls.clone(), state.clone(), index));
            }
        });
        Ok(())
    }

    /// Issues a token, which replaces the previous one.
    pub fn token(&self) -> ProxyToken {
        let secret = Secret(rand::random::<u128>().to_string());
        let mut state = self.state.lock();
        (state.secret, state.used_by) = (secret.clone(), None);
        ProxyToken { name: "p1".to_owned(), secret, directors: state.directors[0].members.clone() }
    }

    pub fn director(&self, index: usize) -> MappedMutexGuard<'_, Director> {
        MutexGuard::map(self.state.lock(), |state| &mut state.directors[index])
    }

    /// Applies a change to all directors, and advances their positions.
    pub fn change(&self, change: impl Fn(&mut Director)) {
        for director in &mut self.state.lock().directors {
            director.changes += 1;
            change(director);
        }
    }

    pub fn configure(&self, config: &ProxyConfig) {
        self.change(|director| director.config = Some(config.clone()));
    }
}

impl Director {
    fn position(&self) -> Position {
        Position { generation: 1, changes: self.changes }
    }

    fn heartbeat(&self) -> DirectorMessage {
        DirectorMessage::Heartbeat(Heartbeat {
            siblings: Default::default(),
            position: self.position(),
            has_leader: true,
            has_config: self.config.is_some(),
            directors: self.members.clone(),
            drain: self.drain,
        })
    }
}

impl State {
    fn enrol(
        &mut self,
        index: usize,
        request: &Enrolment,
        key: [u8; 32],
    ) -> Option<DirectorMessage> {
        if request.secret != self.secret || *self.used_by.get_or_insert(key) != key {
            let (message, hint) = ("the token is not valid".to_owned(), "get another".to_owned());
            return Some(DirectorMessage::Refused { message, hint, retry: false });
        }
        for director in &mut self.directors {
            (director.changes, director.proxy_key) = (director.changes + 1, Some(key));
        }
        let director = &self.directors[index];
        let (directors, position) = (director.members.clone(), director.position());
        (!director.loses_reply).then_some(DirectorMessage::Enrolled { directors, position })
    }
}

async fn send(to: &mut (impl AsyncWrite + Unpin), message: &DirectorMessage) -> Result<()> {
    to.write_all((serde_json::to_string(message)? + "\n").as_bytes()).await?;
    Ok(to.flush().await?)
}

async fn serve(
    stream: TcpStream,
    tls: TlsAcceptor,
    state: Arc<Mutex<State>>,
    index: usize,
) -> Result<()> {
    let own = || MutexGuard::map(state.lock(), |state| &mut state.directors[index]);
    stream.set_nodelay(true)?;
    let stream = tls.accept(stream).await?;
    let key = fingerprint(&stream.get_ref().1.peer_certificates().context("no certificate")?[0])?;
    let (reader, mut writer) = tokio::io::split(stream);
    let mut lines = BufReader::new(reader).lines();
    let (mut report, mut sent, mut next_heartbeat) = (None, None, Instant::now());
    loop {
        let line = tokio::time::timeout(Duration::from_millis(50), lines.next_line()).await;
        while own().hangs {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        anyhow::ensure!(!own().dead);
        if let Ok(line) = line {
            match serde_json::from_str(&line?.context("closed")?)? {
                ProxyMessage::Enrol(request) => {
                    let reply = state.lock().enrol(index, &request, key).context("lost")?;
                    return send(&mut writer, &reply).await;
                }
                ProxyMessage::Report(received) => {
                    own().reports.insert(received.instance, received.clone());
                    report = Some(received);
                }
                ProxyMessage::Traffic(_) => {}
                _ => anyhow::bail!("unknown message"),
            }
        }
        let Some(report) = &report else { continue };
        let (position, heartbeat, config, known) = {
            let director = own();
            let config = director.config.clone().filter(|_| report.wants_config);
            (director.position(), director.heartbeat(), config, director.proxy_key == Some(key))
        };
        if !known {
            send(&mut writer, &DirectorMessage::NotEnrolled { position }).await?;
            own().refusals += 1;
            return Ok(());
        }
        if Instant::now() >= next_heartbeat {
            next_heartbeat = Instant::now() + HEARTBEAT_INTERVAL / 2;
            send(&mut writer, &heartbeat).await?;
        }
        if config != sent {
            sent.clone_from(&config);
            if let Some(config) = config.map(Box::new) {
                send(&mut writer, &DirectorMessage::Config { position, config }).await?;
            }
        }
    }
}
