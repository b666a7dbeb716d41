//! Sends and receives HTTP/2.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream, client, server};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response};
use tokio::io::AsyncWrite;

use super::{Ending, Io, Part, Stream};
use crate::comparison::script::{Body, Fields, HOST, Protocol, Side};

/// The connection's flow-control window, which is large enough that paused streams cannot block the others.
const CONNECTION_WINDOW: u32 = 64 << 20;

/// The beginning of a HEADERS frame of 1,000 bytes for stream 1.
const PARTIAL_FRAME: &[u8] = &[0, 3, 232, 1, 4, 0, 0, 0, 1];

enum Role {
    Client(client::SendRequest<Bytes>, client::Connection<Io>),
    Backend(server::Connection<Io, Bytes>),
}

/// The h2 handles of one stream. They are stored at the same index as their `Stream`.
#[derive(Default)]
struct Handles {
    response: Option<client::ResponseFuture>,
    respond: Option<server::SendResponse<Bytes>>,
    sender: Option<SendStream<Bytes>>,
    receiver: Option<RecvStream>,
}

pub struct Http2 {
    role: Role,
    scheme: &'static str,
    io: Io,
    handles: Vec<Handles>,
}

impl Http2 {
    pub async fn open(side: Side, protocol: Protocol, io: Io) -> Option<Http2> {
        let role = if side == Side::Client {
            let mut builder = client::Builder::new();
            builder.initial_connection_window_size(CONNECTION_WINDOW).enable_push(false);
            let (sender, connection) = builder.handshake(io.clone()).await.ok()?;
            Role::Client(sender, connection)
        } else {
            let mut builder = server::Builder::new();
            builder.initial_connection_window_size(CONNECTION_WINDOW).max_concurrent_streams(100);
            Role::Backend(builder.handshake(io.clone()).await.ok()?)
        };
        Some(Http2 {
            role,
            scheme: if protocol.tls { "https" } else { "http" },
            io,
            handles: Vec::new(),
        })
    }

    pub fn reset(&mut self, index: usize, reason: Reason) {
        match &mut self.handles[index] {
            Handles { sender: Some(sender), .. } => sender.send_reset(reason),
            Handles { respond: Some(respond), .. } => respond.send_reset(reason),
            _ => {}
        }
    }

    pub fn go_away(&mut self, error: Option<Reason>) {
        match (&mut self.role, error) {
            (Role::Backend(connection), Some(reason)) => connection.abrupt_shutdown(reason),
            (Role::Backend(connection), None) => connection.graceful_shutdown(),
            (Role::Client(..), _) => unreachable!("only backends send GOAWAY"),
        }
    }

    /// Sends and receives as much as possible. Returns `Ready` when the connection has ended.
    pub fn poll(&mut self, cx: &mut Context, streams: &mut Vec<Stream>) -> Poll<()> {
        self.handles.resize_with(streams.len(), Handles::default);
        for (index, stream) in streams.iter_mut().enumerate() {
            if stream.aborted.is_none() && self.send(cx, index, stream).is_ready() {
                stream.aborted = Some(Ending::Cut);
            }
        }
        let progress = self.drive(cx, streams);
        for (handles, stream) in self.handles.iter_mut().zip(streams) {
            if stream.ending.is_none()
                && (!stream.is_paused || progress.is_ready())
                && let Poll::Ready(result) = handles.receive(cx, stream)
            {
                stream.end(result.map_or_else(|error| ending(&error), |()| Ending::Complete));
            }
            if !stream.has_sent_all && handles.is_reset(cx) {
                stream.aborted.get_or_insert(Ending::Cut);
            }
        }
        progress
    }

    fn drive(&mut self, cx: &mut Context, streams: &mut Vec<Stream>) -> Poll<()> {
        let connection = match &mut self.role {
            Role::Client(_, connection) => return Pin::new(connection).poll(cx).map(drop),
            Role::Backend(connection) => connection,
        };
        while let Some(Ok((request, respond))) = ready!(connection.poll_accept(cx)) {
            let (head, body) = request.into_parts();
            let mut stream = Stream::for_path(head.uri.path());
            (stream.title, stream.fields) = (Some(head.method.to_string()), pairs(&head.headers));
            streams.push(stream);
            self.handles.push(Handles {
                respond: Some(respond),
                receiver: Some(body),
                ..Handles::default()
            });
        }
        Poll::Ready(())
    }

    /// Sends as much as the flow-control windows permit. Returns `Ready` only if the stream has failed.
    fn send(&mut self, cx: &mut Context, index: usize, stream: &mut Stream) -> Poll<()> {
        while let Some(&part) = stream.outbox.front() {
            let ends = matches!(stream.outbox.get(1), Some(Part::End));
            let Some(unsent) = ready!(self.send_part(cx, index, stream.exchange, part, ends))
            else {
                return Poll::Ready(());
            };
            if !unsent.is_empty() {
                stream.outbox[0] = Part::Data(unsent);
                continue;
            }
            stream.outbox.drain(..=usize::from(ends));
            stream.has_sent_all |= ends || matches!(part, Part::End | Part::Trailers);
        }
        Poll::Pending
    }

    /// Sends one part of a message. Returns the data that did not fit into the flow-control window, or `None` if the
    /// stream has failed.
    fn send_part(
        &mut self,
        cx: &mut Context,
        index: usize,
        exchange: usize,
        part: Part,
        ends: bool,
    ) -> Poll<Option<&'static [u8]>> {
        let handles = &mut self.handles[index];
        let result = match (part, &mut self.role, &mut handles.sender, &mut handles.respond) {
            (Part::Request(method, body, fields), Role::Client(client, _), ..) => {
                let uri = format!("{}://{HOST}/{exchange}", self.scheme);
                let mut request = Request::builder().method(method).uri(uri).body(()).unwrap();
                *request.headers_mut() = header_map(body, fields);
                let opened =
                    ready!(client.poll_ready(cx)).and_then(|()| client.send_request(request, ends));
                opened.map(|(response, sender)| {
                    (handles.response, handles.sender) = (Some(response), Some(sender))
                })
            }
            (Part::Response(status, body, fields), _, _, Some(respond)) => {
                let mut response = Response::builder().status(status).body(()).unwrap();
                *response.headers_mut() = header_map(body, fields);
                match status {
                    ..200 => respond.send_informational(response),
                    _ => respond
                        .send_response(response, ends)
                        .map(|sender| handles.sender = Some(sender)),
                }
            }
            (Part::Data(data), _, Some(sender), _) => {
                sender.reserve_capacity(data.len());
                while sender.capacity() == 0 {
                    if !matches!(ready!(sender.poll_capacity(cx)), Some(Ok(_))) {
                        return Poll::Ready(None);
                    }
                }
                let (sent, unsent) = data.split_at(sender.capacity().min(data.len()));
                let result = sender.send_data(Bytes::from_static(sent), ends && unsent.is_empty());
                return Poll::Ready(result.ok().map(|()| unsent));
            }
            (Part::Trailers, _, Some(sender), _) => {
                sender.send_trailers(header_map(Body::Absent, &[("x-sum", "1")]))
            }
            (Part::End, _, Some(sender), _) => sender.send_data(Bytes::new(), true),
            (Part::PartialHeader, role, ..) => {
                // Poll the connection first, so that h2 writes its SETTINGS frame before the partial frame.
                if let Role::Client(_, connection) = role {
                    let _ = Pin::new(connection).poll(cx);
                }
                let written = ready!(Pin::new(&mut self.io).poll_write(cx, PARTIAL_FRAME));
                return Poll::Ready(written.ok().map(|_| &[][..]));
            }
            _ => unreachable!("the script sends a part out of order"),
        };
        Poll::Ready(result.ok().map(|()| &[][..]))
    }
}

impl Handles {
    fn receive(&mut self, cx: &mut Context, stream: &mut Stream) -> Poll<Result<(), h2::Error>> {
        if let Some(response) = &mut self.response {
            while let Some(interim) = ready!(response.poll_informational(cx)) {
                stream.interim.push(interim?.status().as_u16());
            }
            let (head, body) = ready!(Pin::new(response).poll(cx))?.into_parts();
            (stream.title, stream.fields) =
                (Some(head.status.as_str().into()), pairs(&head.headers));
            (self.response, self.receiver) = (None, Some(body));
        }
        let Some(receiver) = &mut self.receiver else { return Poll::Pending };
        while let Some(data) = ready!(receiver.poll_data(cx)).transpose()? {
            stream.receive(&data);
            receiver.flow_control().release_capacity(data.len())?;
        }
        stream.has_trailers = ready!(receiver.poll_trailers(cx))?.is_some();
        Poll::Ready(Ok(()))
    }

    fn is_reset(&mut self, cx: &mut Context) -> bool {
        match (&mut self.sender, &mut self.respond) {
            (Some(sender), _) => sender.poll_reset(cx).is_ready(),
            (None, Some(respond)) => respond.poll_reset(cx).is_ready(),
            (None, None) => false,
        }
    }
}

fn ending(error: &h2::Error) -> Ending {
    match error.reason() {
        Some(Reason::REFUSED_STREAM) => Ending::Refused,
        Some(Reason::PROTOCOL_ERROR) if error.is_library() => Ending::Malformed,
        _ => Ending::Cut,
    }
}

fn header_map(body: Body, fields: Fields) -> HeaderMap {
    let mut map: HeaderMap = fields
        .iter()
        .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
        .collect();
    if let Body::Sized(length) = body {
        map.insert("content-length", length.into());
    }
    map
}

fn pairs(fields: &HeaderMap) -> Vec<(String, String)> {
    fields
        .iter()
        .map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into()))
        .collect()
}
