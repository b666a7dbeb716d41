//! Runs one test case (a row) with one pair of client and backend protocols (a route). Reports what each side received.

use std::future::poll_fn;
use std::net::SocketAddr;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use socket2::SockRef;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use super::certificates::Certificates;
use super::endpoint::{self, Connection, Ending, Part, Stream, Transport, payload};
use super::proxies::Addresses;
use super::record::Outcome;
use super::script::{Body, Fault, Route, Row, Side, Stage, Step};
use crate::support::proxy_header;

/// The time without progress after which an exchange counts as hanging.
pub const PATIENCE: Duration = Duration::from_secs(15);

/// The largest fragment of a body.
const FRAGMENT: usize = 16 << 10;

pub struct Cell<'a> {
    pub route: Route,
    row: &'a Row,
    certificates: &'a Certificates,
    front: SocketAddr,
    listener: Option<TcpListener>,
    /// The fault that the backend injects into every new connection.
    unavailable: Option<Fault>,
    handshakes: Vec<LocalBoxFuture<'a, Option<Connection>>>,
    /// The connections of the client and of the backend.
    connections: [Vec<Connection>; 2],
    needs_connection: bool,
    /// The position of the certificate that the client accepted, or the reason why the client accepted no certificate.
    certificate: Option<Result<usize, &'static str>>,
    pub exchanges: usize,
    selected: usize,
}

impl<'a> Cell<'a> {
    pub async fn new(
        row: &'a Row,
        route: Route,
        addresses: Addresses,
        certificates: &'a Certificates,
    ) -> Cell<'a> {
        Cell {
            route,
            row,
            certificates,
            front: addresses.front,
            listener: Some(TcpListener::bind(addresses.backend).await.unwrap()),
            unavailable: None,
            handshakes: Vec::new(),
            connections: Default::default(),
            needs_connection: false,
            certificate: None,
            exchanges: 0,
            selected: 0,
        }
    }

    /// Runs the script, and waits for the end of its exchanges. Returns early if one hangs.
    pub async fn run(&mut self, proxy: SocketAddr) -> Option<()> {
        for &step in &self.row.steps {
            self.step(step, proxy).await?;
        }
        // First wait until each side that is still reading has seen its exchanges end. Then resume the paused sides, so
        // that they see their outcomes too.
        self.wait(Cell::is_settled).await?;
        for connection in self.connections.iter_mut().flatten() {
            connection.is_stalled = false;
            connection.streams.iter_mut().for_each(|stream| stream.is_paused = false);
        }
        self.wait(Cell::is_settled).await
    }

    async fn step(&mut self, step: Step, proxy: SocketAddr) -> Option<()> {
        match step {
            Step::Request(method, body, fields) => {
                self.begin_exchange(proxy).await?;
                self.send(Side::Client, Part::Request(method, body, fields));
                if body == Body::Absent {
                    self.send(Side::Client, Part::End);
                }
            }
            Step::Respond(status, body, fields) => {
                self.send(Side::Backend, Part::Response(status, body, fields));
                if body == Body::Absent && status >= 200 {
                    self.send(Side::Backend, Part::End);
                }
            }
            Step::Data(side, length) => {
                if let Some(stream) = self.selected(side) {
                    for start in (0..length).step_by(FRAGMENT) {
                        let data = payload(stream.queued + start, FRAGMENT.min(length - start));
                        stream.outbox.push_back(Part::Data(data));
                    }
                    stream.queued += length;
                }
            }
            Step::Trailers(side) => self.send(side, Part::Trailers),
            Step::End(side) => self.send(side, Part::End),
            Step::Raw(side, text) => self.send(side, Part::Raw(text)),
            Step::PartialHeader(side) => {
                if side == Side::Client {
                    self.begin_exchange(proxy).await?;
                }
                self.send(side, Part::PartialHeader);
            }
            Step::Await(side, stage) => self.wait(|cell| cell.has_reached(side, stage)).await?,
            Step::Delay(millis) => {
                drop(timeout(Duration::from_millis(millis), self.drive(|_| false)).await)
            }
            Step::Settle => drop(timeout(PATIENCE / 4, self.drive(Cell::is_settled)).await),
            Step::Fail(side, fault) => self.fail(side, fault).await,
            Step::Pause(side) | Step::Resume(side) => {
                if let Some(stream) = self.selected(side) {
                    stream.is_paused = matches!(step, Step::Pause(_));
                }
            }
            Step::Shutdown => self.connections[Side::Backend as usize]
                .iter_mut()
                .for_each(Connection::shut_down_gracefully),
            Step::Unavailable(Fault::Reset) => self.listener = None,
            Step::Unavailable(Fault::Vanish) => self.vanish_listener(),
            Step::Unavailable(fault) => self.unavailable = Some(fault),
            Step::Connect => self.needs_connection = true,
            Step::Select(exchange) => self.selected = exchange,
        }
        Some(())
    }

    async fn begin_exchange(&mut self, proxy: SocketAddr) -> Option<()> {
        let is_reusable = self.connections[0].last().is_some_and(Connection::is_reusable);
        if std::mem::take(&mut self.needs_connection) || !is_reusable {
            let connection = timeout(PATIENCE, self.connect(proxy)).await.ok()??;
            self.connections[0].push(connection);
        }
        self.selected = self.exchanges;
        self.exchanges += 1;
        self.connections[0].last_mut()?.streams.push(Stream::new(self.selected));
        Some(())
    }

    /// Connects to the proxy as a director does.
    async fn connect(&mut self, proxy: SocketAddr) -> Option<Connection> {
        let mut stream = TcpStream::connect(proxy).await.unwrap();
        let socket = endpoint::duplicate(&stream);
        stream.write_all(&proxy_header(stream.local_addr().unwrap(), self.front)).await.unwrap();
        let transport: Box<dyn Transport> = if self.route.client.tls {
            let result = self.certificates.connect(stream, self.route.client).await;
            self.certificate =
                Some(result.as_ref().map(|(_, position)| *position).map_err(|error| *error));
            result.ok()?.0
        } else {
            Box::new(stream)
        };
        Connection::open(Side::Client, self.route.client, transport, socket).await
    }

    /// Finds an exchange's latest stream, and returns its connection index and stream index.
    fn locate(&self, side: Side, exchange: usize) -> Option<(usize, usize)> {
        self.connections[side as usize].iter().enumerate().rev().find_map(|(number, connection)| {
            Some((
                number,
                connection.streams.iter().rposition(|stream| stream.exchange == exchange)?,
            ))
        })
    }

    pub fn stream(&self, side: Side, exchange: usize) -> Option<&Stream> {
        let (connection, index) = self.locate(side, exchange)?;
        Some(&self.connections[side as usize][connection].streams[index])
    }

    fn selected(&mut self, side: Side) -> Option<&mut Stream> {
        let (connection, index) = self.locate(side, self.selected)?;
        Some(&mut self.connections[side as usize][connection].streams[index])
    }

    fn send(&mut self, side: Side, part: Part) {
        if let Some(stream) = self.selected(side) {
            stream.outbox.push_back(part);
        }
    }

    async fn fail(&mut self, side: Side, fault: Fault) {
        let Some((connection, index)) = self.locate(side, self.selected) else { return };
        if (side, fault) == (Side::Backend, Fault::Vanish) {
            self.vanish_listener();
        }
        let connection = &mut self.connections[side as usize][connection];
        poll_fn(|cx| {
            connection.poll(cx);
            connection.fail(cx, fault, index);
            Poll::Ready(())
        })
        .await;
    }

    fn vanish_listener(&self) {
        endpoint::drop_packets(&SockRef::from(self.listener.as_ref().unwrap()));
    }

    /// Whether a side has received the message up to `stage`. On the backend side, aborted attempts are ignored. The
    /// result then stays false until a retry reaches `stage` or the client's exchange ends.
    fn has_reached(&self, side: Side, stage: Stage) -> bool {
        let has_ended =
            |side| self.stream(side, self.selected).is_some_and(|stream| stream.ending.is_some());
        let Some(stream) = self
            .stream(side, self.selected)
            .filter(|stream| side == Side::Client || stream.aborted.is_none())
        else {
            return has_ended(Side::Client);
        };
        has_ended(side)
            || match stage {
                Stage::Interim => stream.title.is_some() || !stream.interim.is_empty(),
                Stage::Header => stream.title.is_some(),
                Stage::Bytes(count) => stream.bytes >= count,
                Stage::Whole => false,
            }
    }

    /// Whether each side has seen all its exchanges end. Stalled connections and paused streams are ignored.
    fn is_settled(&self) -> bool {
        let all = |side: Side, has_ended: fn(&Stream) -> bool| {
            let reading =
                self.connections[side as usize].iter().filter(|connection| !connection.is_stalled);
            reading
                .flat_map(|connection| &connection.streams)
                .all(|stream| stream.is_paused || has_ended(stream))
        };
        all(Side::Client, |stream| stream.ending.is_some()) && all(Side::Backend, Stream::is_over)
    }

    /// Returns `None` if the exchanges stop advancing before the condition holds.
    async fn wait(&mut self, condition: impl Fn(&Self) -> bool) -> Option<()> {
        loop {
            let before = self.bytes();
            if timeout(PATIENCE, self.drive(&condition)).await.is_ok() {
                return Some(());
            }
            (self.bytes() > before + FRAGMENT * 64).then_some(())?;
        }
    }

    fn bytes(&self) -> usize {
        self.connections
            .iter()
            .flatten()
            .flat_map(|connection| &connection.streams)
            .map(|stream| stream.bytes)
            .sum()
    }

    async fn drive(&mut self, condition: impl Fn(&Self) -> bool) {
        poll_fn(|cx| {
            self.accept(cx);
            self.connections.iter_mut().flatten().for_each(|connection| connection.poll(cx));
            if condition(self) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
    }

    fn accept(&mut self, cx: &mut Context) {
        while let Some(Poll::Ready(accepted)) =
            self.listener.as_ref().map(|listener| listener.poll_accept(cx))
        {
            let (stream, _) = accepted.unwrap();
            let (protocol, certificates, unavailable) =
                (self.route.backend, self.certificates, self.unavailable);
            let handshake = async move {
                match unavailable {
                    Some(Fault::Stall) => std::future::pending().await,
                    Some(_) => return None,
                    None => {}
                }
                let socket = endpoint::duplicate(&stream);
                let transport = if protocol.tls {
                    certificates.accept(stream, protocol).await?
                } else {
                    Box::new(stream)
                };
                Connection::open(Side::Backend, protocol, transport, socket).await
            };
            self.handshakes.push(handshake.boxed_local());
        }
        self.handshakes.retain_mut(|handshake| {
            let progress = handshake.poll_unpin(cx);
            progress
                .map(|connection| self.connections[Side::Backend as usize].extend(connection))
                .is_pending()
        });
    }

    pub fn outcome(&self) -> Outcome {
        let [mut client, backend] = [Side::Client, Side::Backend].map(|side| {
            let texts: Vec<String> =
                (0..self.exchanges).map(|exchange| self.describe(side, exchange)).collect();
            let runs = texts.chunk_by(|a, b| a == b).map(|run| match run.len() {
                1 => run[0].clone(),
                count => format!("{count} x {}", run[0]),
            });
            Some(runs.collect::<Vec<_>>().join("; "))
                .filter(|text| !text.is_empty())
                .unwrap_or("nothing".into())
        });
        match self.certificate {
            Some(Ok(position)) if self.row.certificates.len() > 1 => {
                client = format!("certificate {position}: {client}")
            }
            Some(Err(error)) => client = error.into(),
            _ => {}
        }
        Outcome([client, backend])
    }

    fn describe(&self, side: Side, exchange: usize) -> String {
        let streams =
            self.connections[side as usize].iter().flat_map(|connection| &connection.streams);
        let attempts = streams.filter(|stream| stream.exchange == exchange).map(|stream| {
            let is_unanswered = side == Side::Backend
                && stream.ending == Some(Ending::Complete)
                && !stream.has_sent_all;
            let response = match stream.aborted {
                Some(Ending::Cut) if is_unanswered => " aborted",
                None if is_unanswered => " hangs",
                _ => "",
            };
            stream.describe(self.stream(side.other(), exchange), self.row.shown) + response
        });
        Some(attempts.collect::<Vec<_>>().join(" + "))
            .filter(|text| !text.is_empty())
            .unwrap_or("nothing".into())
    }
}
