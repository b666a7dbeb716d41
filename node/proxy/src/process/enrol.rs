//! Registers a new key in the cluster with a one-time token. If that fails, an existing enrolment stays valid.

use std::collections::BTreeMap;
use std::fs::{DirBuilder, File};
use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use holdfast_schema::config::keys::KEY_LEVEL;
use holdfast_schema::proxy::{
    DirectorContact, DirectorMessage, Enrolment, Position, ProxyMessage, ProxyToken, Secret,
};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::arguments::EnrolOptions;
use super::feed::{Credentials, Messages, send};
use super::files;
use super::identity::{self, Identity};
use super::saved::StateFile;

/// The file that stores the key until the cluster has replied. After a lost reply, a retry must use the same key.
const PENDING_FILE: &str = "enrolling.json";

const MAX_TOKEN_FILE_BYTES: u64 = 16 << 10;
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;

#[derive(Serialize, Deserialize)]
struct PendingKey {
    token_hash: String,
    key: Secret,
}

/// The validated options of the command.
pub struct Request {
    token: ProxyToken,
    address: SocketAddr,
    status_port: u16,
    timeout: Duration,
}

impl Request {
    /// Validates the options first, so that a mistake does not consume the token.
    pub fn validate(options: EnrolOptions) -> Result<Request> {
        let EnrolOptions { token, token_file, address, status_port, timeout } = options;
        let token = match token_file {
            Some(path) => read_token(&path)?,
            None => token.unwrap_or_default(),
        };
        let token = token.parse()?;
        let ip = address.ip();
        ensure!(
            !ip.is_unspecified() && !ip.is_multicast(),
            "directors cannot send clients to {ip}; pass one address of this machine to --address"
        );
        TcpListener::bind((ip, 0)).with_context(|| {
            format!("--address must be an address of this machine, but {ip} cannot be used")
        })?;
        ensure!(
            address.port().min(status_port) >= FIRST_UNPRIVILEGED_PORT,
            "the proxy is unprivileged, so both of its ports must be {FIRST_UNPRIVILEGED_PORT} or higher; \
             they are independent of the listeners' ports"
        );
        ensure!(
            address.port() != status_port,
            "port {status_port} is the status port; choose another port, or change --status-port"
        );
        Ok(Request { token, address, status_port, timeout })
    }
}

fn read_token(path: &Path) -> Result<String> {
    let mut content = Vec::new();
    let mut read = |from: &mut dyn Read| from.take(MAX_TOKEN_FILE_BYTES).read_to_end(&mut content);
    if path == Path::new("-") {
        read(&mut std::io::stdin()).context("cannot read the token from standard input")?;
    } else {
        let result = File::open(path).and_then(|mut file| read(&mut file));
        result.with_context(|| format!("cannot read the token from {}", path.display()))?;
    }
    let text = String::from_utf8(content).ok();
    let text = text.context("the token's file is not UTF-8 text; save it as UTF-8")?;
    // The file may hold the whole output of `holdfast proxy add`.
    let word = text.split_whitespace().find(|word| word.parse::<ProxyToken>().is_ok());
    Ok(word.unwrap_or(&text).to_owned())
}

/// Returns the key of an earlier attempt with the same token, or else stores a new key.
fn key_for(token_hash: &str, state_dir: &Path) -> Result<Secret> {
    if let Ok(identity) = Identity::read(state_dir)
        && identity.token_hash == token_hash
    {
        return Ok(identity.key);
    }
    let path = state_dir.join(PENDING_FILE);
    if let Some(content) = files::read(&path)?
        && let Ok(pending) = serde_json::from_slice::<PendingKey>(&content)
        && pending.token_hash == token_hash
    {
        return Ok(pending.key);
    }
    let key = Secret(rcgen::KeyPair::generate().context("cannot generate a key")?.serialize_pem());
    let pending = PendingKey { token_hash: token_hash.to_owned(), key };
    files::replace(&path, &serde_json::to_vec(&pending)?)?;
    Ok(pending.key)
}

async fn ask(
    director: &DirectorContact,
    credentials: &Credentials,
    message: &ProxyMessage,
) -> Result<DirectorMessage> {
    let mut stream = credentials.connect(director).await?;
    send(&mut stream, message).await?;
    let reply = timeout(REPLY_TIMEOUT, Messages::new(stream).next(|| {})).await;
    reply.ok().context("it did not reply")?
}

/// Sends the enrolment request. Tries each director in the token at least once, even after the timeout.
async fn register(
    request: &Request,
    credentials: &Credentials,
) -> Result<(Vec<DirectorContact>, Position)> {
    let message = ProxyMessage::Enrol(Enrolment {
        name: request.token.name.clone(),
        secret: request.token.secret.clone(),
        address: request.address,
        status_port: request.status_port,
        key_level: KEY_LEVEL,
    });
    let deadline = Instant::now() + request.timeout;
    loop {
        let mut failures = BTreeMap::new();
        for director in &request.token.directors {
            let failure = match ask(director, credentials, &message).await {
                Ok(DirectorMessage::Enrolled { directors, position }) => {
                    return Ok((directors, position));
                }
                Ok(DirectorMessage::Refused { message, hint, retry }) => {
                    ensure!(retry, "the cluster refused the enrolment: {message}; {hint}");
                    format!("{message}; {hint}")
                }
                Ok(_) => "its reply is not understood; install the cluster's release".to_owned(),
                Err(error) => format!("{error:#}"),
            };
            failures.insert(director.address, failure);
        }
        if Instant::now() >= deadline {
            let lines: String =
                failures.iter().map(|(at, why)| format!("\n  {at}: {why}")).collect();
            bail!(
                "no director enrolled the proxy:{lines}\nCheck that these TCP ports are reachable and that \
                 the token has not expired, and repeat the command"
            );
        }
        sleep(RETRY_PAUSE).await;
    }
}

pub fn enrol(request: &Request, state_dir: &Path) -> Result<()> {
    let created = DirBuilder::new().recursive(true).mode(0o700).create(state_dir);
    created.map_err(|error| files::explain("create", state_dir, error))?;
    let _lock = identity::lock(state_dir);
    let secret = request.token.secret.0.as_bytes();
    let token_hash = STANDARD.encode(ring::digest::digest(&ring::digest::SHA256, secret));
    let key = key_for(&token_hash, state_dir)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let (directors, position) = runtime.block_on(register(request, &Credentials::new(&key)?))?;

    let replaced = Identity::read(state_dir).is_ok_and(|previous| previous.key != key);
    let Request { address, status_port, .. } = *request;
    let name = request.token.name.clone();
    let identity = Identity { name, address, status_port, key, token_hash, directors, position };
    identity.write(state_dir)?;
    files::remove(&state_dir.join(PENDING_FILE))?;
    if replaced {
        StateFile::remove(state_dir)?;
    }
    let next = if replaced { "restart" } else { "enable --now" };
    println!("enrolled as {} at {address}; next: systemctl {next} holdfast-proxy", identity.name);
    Ok(())
}
