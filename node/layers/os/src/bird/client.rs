//! Implements a client for BIRD's control socket, and a task that polls BIRD for the routes that it announces.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::UnixStream;
use tokio::sync::{Notify, watch};

use super::reply::{MAX_REPLY_BYTES, Malformed, Parser, Reply};
use super::view::{
    DownSession, Exported, bfd_protocols, bfd_sessions, bgp_sessions, hosts, is_range, neighbor,
};
use crate::clock::next_tick;
use crate::netlink::network::ResolutionRequests;

/// How long one poll of BIRD may take.
const DEADLINE: Duration = Duration::from_secs(2);

/// Polling interval while no change is expected.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Polling interval while a change is expected.
const FAST_INTERVAL: Duration = Duration::from_millis(20);

/// The interval of the quick poll that detects a lost BGP session. This poll runs only while at least two sessions are
/// established, so that another router could take over. Polling is necessary because BIRD sends no notifications.
const SESSION_INTERVAL: Duration = Duration::from_millis(100);

/// The reason why BIRD's state could not be read.
#[derive(Debug, Clone, thiserror::Error)]
#[allow(missing_docs, reason = "the messages describe the fields")]
pub enum BirdError {
    /// The socket is missing or the connection failed.
    #[error(
        "BIRD's control socket {path}: {cause} (is bird running, and may this user open the socket?)"
    )]
    Socket { path: PathBuf, cause: String },
    /// The reply does not follow BIRD's protocol.
    #[error("BIRD's control socket {path} does not speak BIRD's protocol: {cause}")]
    Malformed { path: PathBuf, cause: Malformed },
    /// BIRD refused the request.
    #[error("BIRD refused `{request}`: {answer}")]
    Refused {
        request: String,
        /// BIRD's reply.
        answer: String,
    },
}

/// A connection to BIRD.
pub struct Client {
    path: PathBuf,
    lines: tokio::io::Take<BufReader<UnixStream>>,
    parser: Parser,
}

impl Client {
    /// Connects and reads the greeting.
    pub async fn connect(path: &Path) -> Result<Client, BirdError> {
        let stream = UnixStream::connect(path).await.map_err(|e| socket_error(path, &e))?;
        let lines = BufReader::new(stream).take(MAX_REPLY_BYTES as u64);
        let mut client = Client { path: path.to_owned(), lines, parser: Parser::default() };
        client.reply().await?;
        Ok(client)
    }

    /// Sends one request and reads its reply.
    pub async fn request(&mut self, request: &str) -> Result<Reply, BirdError> {
        let stream = self.lines.get_mut().get_mut();
        let line = format!("{request}\n");
        stream.write_all(line.as_bytes()).await.map_err(|e| socket_error(&self.path, &e))?;
        let reply = self.reply().await?;
        if !reply.ok() {
            let answer = reply.last().to_owned();
            return Err(BirdError::Refused { request: request.to_owned(), answer });
        }
        Ok(reply)
    }

    /// Like [`Client::request`], but returns an empty reply if BIRD refuses the request, because the BIRD protocol
    /// named in the request may just have been removed.
    async fn request_optional(&mut self, request: &str) -> Result<Reply, BirdError> {
        match self.request(request).await {
            Err(BirdError::Refused { .. }) => Ok(Reply::default()),
            result => result,
        }
    }

    async fn reply(&mut self) -> Result<Reply, BirdError> {
        self.lines.set_limit(MAX_REPLY_BYTES as u64);
        let mut line = Vec::new();
        loop {
            line.clear();
            let n = self
                .lines
                .read_until(b'\n', &mut line)
                .await
                .map_err(|e| socket_error(&self.path, &e))?;
            if n == 0 {
                return Err(socket_error(
                    &self.path,
                    &"the connection was closed in the middle of a reply",
                ));
            }
            let text = String::from_utf8_lossy(&line);
            let parsed = self.parser.line(text.trim_end_matches(['\n', '\r']));
            let parsed =
                parsed.map_err(|cause| BirdError::Malformed { path: self.path.clone(), cause })?;
            if let Some(reply) = parsed {
                return Ok(reply);
            }
        }
    }
}

fn socket_error(path: &Path, cause: &dyn std::fmt::Display) -> BirdError {
    BirdError::Socket { path: path.to_owned(), cause: cause.to_string() }
}

/// Asks BIRD which routes it currently announces.
pub async fn exported(path: &Path) -> Result<Exported, BirdError> {
    let poll = async {
        let mut client = Client::connect(path).await?;
        let protocols = client.request("show protocols").await?;
        let sessions = bgp_sessions(&protocols);
        let mut exported = Exported { sessions: sessions.len(), ..Exported::default() };
        for (name, established) in sessions.clone() {
            let details = client.request_optional(&format!("show protocols all {name}")).await?;
            if let Some(router) = neighbor(&details) {
                *exported.routers.entry(router).or_default() |= established;
            }
            if established {
                // `show route export` lists the metrics that the current filters assign, and `show route exported`
                // lists the routes that were actually sent. A BGP session that disappears between these requests is
                // treated as exporting no routes.
                let announced = client.request(&format!("show route export {name} all")).await;
                let sent = client.request(&format!("show route exported {name}")).await;
                let (announced, sent) = match (announced, sent) {
                    (Ok(announced), Ok(sent)) => (announced, hosts(&sent)),
                    // BIRD before 2.0.8 does not support `show route exported`.
                    (Ok(announced), Err(BirdError::Refused { .. })) => {
                        let sent = hosts(&announced);
                        (announced, sent)
                    }
                    (Err(BirdError::Refused { .. }), _) => continue,
                    (Err(error), _) | (_, Err(error)) => return Err(error),
                };
                exported.add(&announced, &sent);
                exported.established.push(name);
            } else if is_range(&details)
                && sessions.iter().any(|(other, _)| other.starts_with(&format!("{name}_")))
            {
                // Do not count this BIRD protocol as a BGP session. It only spawns sessions for a range of routers, and
                // those sessions are counted separately.
                exported.sessions -= 1;
            } else {
                exported.down.push(DownSession::from_reply(name, &details));
            }
        }
        for name in bfd_protocols(&protocols) {
            let sessions = client.request_optional(&format!("show bfd sessions {name}")).await?;
            exported.bfd.extend(bfd_sessions(&sessions));
        }
        Ok(exported)
    };
    match tokio::time::timeout(DEADLINE, poll).await {
        Ok(result) => result,
        Err(_) => Err(socket_error(path, &format!("no answer within {} s", DEADLINE.as_secs()))),
    }
}

/// Waits until one of the `established` sessions has gone down. Returns `None` if a request to BIRD fails, or if fewer
/// than two sessions are given.
async fn session_lost(path: &Path, established: &[String]) -> Option<()> {
    established.get(1)?;
    let mut client = Client::connect(path).await.ok()?;
    loop {
        next_tick(SESSION_INTERVAL).await;
        let sessions = bgp_sessions(&client.request("show protocols").await.ok()?);
        if sessions.iter().filter(|(name, up)| *up && established.contains(name)).count()
            < established.len()
        {
            return Some(());
        }
    }
}

/// Provides BIRD's latest state, which a background task polls.
#[derive(Clone)]
pub struct BirdWatch {
    view: watch::Receiver<Arc<Result<Exported, BirdError>>>,
    fast_polling: Arc<AtomicBool>,
    wake: Arc<Notify>,
}

impl BirdWatch {
    /// Starts the task that polls BIRD. The task also passes the states of the BGP sessions to `network`.
    pub fn start(path: PathBuf, network: ResolutionRequests) -> BirdWatch {
        let unknown = socket_error(&path, &"not polled yet");
        let (sender, view) = watch::channel(Arc::new(Err(unknown)));
        let (fast_polling, wake) = (Arc::new(AtomicBool::new(false)), Arc::new(Notify::new()));
        let bird = BirdWatch { view, fast_polling: fast_polling.clone(), wake: wake.clone() };
        tokio::spawn(async move {
            let mut had_failed = false;
            while !sender.is_closed() {
                let result = exported(&path).await;
                match &result {
                    Err(error) if !had_failed => tracing::warn!(%error, "BIRD's state is unknown"),
                    Ok(_) if had_failed => tracing::info!("BIRD is responding again"),
                    _ => {}
                }
                had_failed = result.is_err();
                let (routers, established) = result
                    .as_ref()
                    .map(|e| (e.routers.clone(), e.established.clone()))
                    .unwrap_or_default();
                network.set_sessions(routers);
                sender.send_replace(Arc::new(result));
                let pause = if fast_polling.load(Ordering::Relaxed) {
                    FAST_INTERVAL
                } else {
                    IDLE_INTERVAL
                };
                tokio::select! {
                    () = next_tick(pause) => {}
                    Some(()) = session_lost(&path, &established) => {}
                    () = wake.notified() => {}
                }
            }
        });
        bird
    }

    /// Waits until a poll has completed since the previous call.
    pub async fn polled(&mut self) {
        if self.view.changed().await.is_err() {
            std::future::pending().await
        }
    }

    /// The result of the latest poll.
    pub fn latest(&self) -> Arc<Result<Exported, BirdError>> {
        self.view.borrow().clone()
    }

    /// Sets whether BIRD's routes are expected to change. While a change is expected, BIRD is polled more often.
    pub fn expect_change(&self, expected: bool) {
        if self.fast_polling.swap(expected, Ordering::Relaxed) != expected && expected {
            self.wake.notify_one();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::UnixListener;

    /// Starts a fake BIRD that supports three requests.
    fn fake_bird(listener: UnixListener, routes: &'static str) {
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let (read, mut write) = stream.into_split();
                let mut lines = BufReader::new(read).lines();
                write.write_all(b"0001 BIRD 2.0.12 ready.\n").await.unwrap();
                while let Ok(Some(line)) = lines.next_line().await {
                    let answer = match line.as_str() {
                        "show protocols" => {
                            "2002-Name Proto Table State Since Info\n\
                             1002-r1 BGP --- up 10:00:00 Established\n r2 BGP --- start 10:00:00 Active\n0000 \n"
                        }
                        "show route export r1 all" => routes,
                        "show route exported r1" => {
                            "1007-203.0.113.10/32 unicast [served4 10:00:00] * (10)\n0000 \n"
                        }
                        _ => "9001 syntax error, unexpected CF_SYM_UNDEFINED\n",
                    };
                    if write.write_all(answer.as_bytes()).await.is_err() {
                        break;
                    }
                }
            }
        });
    }

    #[tokio::test]
    async fn only_routes_sent_over_established_sessions_count_as_exported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bird.ctl");
        fake_bird(
            UnixListener::bind(&path).unwrap(),
            "1007-203.0.113.10/32 unicast [served4 10:00:00] * (10)\n1012-\tBGP.med: 100\n\
             1007-203.0.113.11/32 unicast [served4 10:00:00] * (10)\n1012-\tBGP.med: 100\n0000 \n",
        );
        let exported = exported(&path).await.unwrap();
        assert_eq!((exported.sessions, exported.established), (2, vec!["r1".to_owned()]));
        let only = [("203.0.113.10".parse().unwrap(), 100)].into();
        assert_eq!(
            exported.routes, only,
            "the second route passes the filters but has not been sent yet"
        );
        let mut client = Client::connect(&path).await.unwrap();
        assert!(matches!(client.request("nonsense").await, Err(BirdError::Refused { .. })));
    }

    #[tokio::test]
    async fn missing_or_closed_socket_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("bird.ctl");
        let error = exported(&path).await.unwrap_err();
        assert!(error.to_string().contains("bird.ctl"), "{error}");
        let listener = UnixListener::bind(&path).unwrap();
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.write_all(b"0001-BIRD 2.0.12").await;
            }
        });
        let error = exported(&path).await.unwrap_err();
        assert!(error.to_string().contains("closed in the middle"), "{error}");
    }
}
