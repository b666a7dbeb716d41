//! Sends and receives HTTP/1.

use std::io::Write;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use httparse::{EMPTY_HEADER, Status};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Ending, Io, Part, Stream};
use crate::comparison::script::{Body, Fields, HOST, Side, Version};

const BUFFER: usize = 64 << 10;

/// The element that the parser expects next.
#[derive(Clone, Copy, PartialEq)]
enum Next {
    Header,
    Sized(usize),
    ChunkSize,
    Chunk(usize),
    ChunkEnd,
    Trailers,
    UntilClose,
}

pub struct Http1 {
    pub keeps_alive: bool,
    side: Side,
    version: Version,
    io: Io,
    input: BytesMut,
    space: Vec<u8>,
    next: Next,
    output: Vec<u8>,
    /// The framing of the message that is being sent.
    framing: Body,
    /// Whether to close the connection after `output` has been written.
    closes: bool,
    /// The exchanges whose method is HEAD.
    head_requests: Vec<usize>,
}

impl Http1 {
    pub fn new(side: Side, version: Version, io: Io) -> Http1 {
        Http1 {
            keeps_alive: version == Version::Http11,
            side,
            version,
            io,
            input: BytesMut::new(),
            space: vec![0; BUFFER],
            next: Next::Header,
            output: Vec::new(),
            framing: Body::Absent,
            closes: false,
            head_requests: Vec::new(),
        }
    }

    /// Sends and receives as much as possible. Returns `Ready` when the connection has ended.
    pub fn poll(&mut self, cx: &mut Context, streams: &mut Vec<Stream>) -> Poll<()> {
        // Keep reading after a failed write, because an early response may be waiting.
        let _ = self.write(cx, streams);
        while !streams.iter().any(|stream| stream.is_paused) {
            let mut buffer = ReadBuf::new(&mut self.space);
            let result = ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer));
            self.input.extend_from_slice(buffer.filled());
            let has_ended = buffer.filled().is_empty();
            let ending = loop {
                match self.parse(streams) {
                    Some(true) => {}
                    Some(false) if !has_ended => break None,
                    Some(false) if result.is_ok() && self.next == Next::UntilClose => {
                        break Some(Ending::Complete);
                    }
                    Some(false) => break Some(Ending::Cut),
                    None => break Some(Ending::Malformed),
                }
            };
            if let Some(ending) = ending {
                if let Some(stream) = streams.iter_mut().find(|stream| stream.ending.is_none()) {
                    stream.end(ending);
                }
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    fn write(&mut self, cx: &mut Context, streams: &mut [Stream]) -> Poll<std::io::Result<()>> {
        loop {
            for stream in streams.iter_mut() {
                while self.output.len() < BUFFER
                    && let Some(part) = stream.outbox.pop_front()
                {
                    self.encode(part, stream)?;
                }
                if !stream.has_sent_all {
                    break;
                }
            }
            if self.output.is_empty() {
                let io = Pin::new(&mut self.io);
                return if self.closes { io.poll_shutdown(cx) } else { io.poll_flush(cx) };
            }
            let written = ready!(Pin::new(&mut self.io).poll_write(cx, &self.output))?;
            self.output.drain(..written);
        }
    }

    fn encode(&mut self, part: Part, stream: &mut Stream) -> std::io::Result<()> {
        let (output, exchange) = (&mut self.output, stream.exchange);
        let minor = u8::from(self.version == Version::Http11);
        let is_chunked = self.framing == Body::Streamed;
        let answers_head = self.side == Side::Backend && self.head_requests.contains(&exchange);
        stream.has_sent_all |= matches!(part, Part::End | Part::Trailers);
        match part {
            Part::Request(method, body, fields) => {
                self.head_requests.extend((method == "HEAD").then_some(exchange));
                write!(output, "{method} /{exchange} HTTP/1.{minor}\r\nhost: {HOST}\r\n")?;
                self.encode_fields(body, fields)
            }
            Part::Response(status, body, fields) => {
                write!(output, "HTTP/1.1 {status} Status\r\n")?;
                self.encode_fields(body, fields)
            }
            Part::Data(data) if is_chunked => {
                write!(output, "{:x}\r\n", data.len())?;
                output.write_all(data)?;
                output.write_all(b"\r\n")
            }
            Part::Data(data) => output.write_all(data),
            Part::Trailers => output.write_all(b"0\r\nx-sum: 1\r\n\r\n"),
            Part::End if is_chunked && !answers_head => output.write_all(b"0\r\n\r\n"),
            Part::End => {
                self.closes = self.framing == Body::UntilClose;
                Ok(())
            }
            Part::Raw(text) => output.write_all(text.as_bytes()),
            Part::PartialHeader if self.side == Side::Client => {
                write!(output, "GET /{exchange} HTTP/1.{minor}\r\nhos")
            }
            Part::PartialHeader => output.write_all(b"HTTP/1.1 200 OK\r\ncontent-le"),
        }
    }

    fn encode_fields(&mut self, body: Body, fields: Fields) -> std::io::Result<()> {
        self.framing = body;
        for (name, value) in fields {
            write!(self.output, "{name}: {value}\r\n")?;
        }
        match body {
            Body::Sized(length) => write!(self.output, "content-length: {length}\r\n\r\n"),
            Body::Streamed => write!(self.output, "transfer-encoding: chunked\r\n\r\n"),
            Body::Absent | Body::UntilClose => write!(self.output, "\r\n"),
        }
    }

    /// Parses the next element of a message. Returns false if more input is needed, or `None` if the input is
    /// malformed.
    fn parse(&mut self, streams: &mut Vec<Stream>) -> Option<bool> {
        if self.input.is_empty() {
            return Some(false);
        }
        if self.next == Next::Header {
            return self.parse_header(streams);
        }
        let stream = streams.iter_mut().find(|stream| stream.ending.is_none())?;
        let (used, next) = match self.next {
            Next::Sized(left) | Next::Chunk(left) => {
                let used = left.min(self.input.len());
                stream.receive(&self.input[..used]);
                let next = match (self.next, left - used) {
                    (Next::Sized(_), 0) => Next::Header,
                    (Next::Sized(_), left) => Next::Sized(left),
                    (_, 0) => Next::ChunkEnd,
                    (_, left) => Next::Chunk(left),
                };
                (used, next)
            }
            Next::ChunkSize => match httparse::parse_chunk_size(&self.input).ok()? {
                Status::Complete((used, 0)) => (used, Next::Trailers),
                Status::Complete((used, size)) => (used, Next::Chunk(size as usize)),
                Status::Partial => return Some(false),
            },
            Next::ChunkEnd if self.input.len() < 2 => return Some(false),
            Next::ChunkEnd => self.input.starts_with(b"\r\n").then_some((2, Next::ChunkSize))?,
            Next::Trailers => {
                match httparse::parse_headers(&self.input, &mut [EMPTY_HEADER; 8]).ok()? {
                    Status::Complete((used, trailers)) => {
                        stream.has_trailers = !trailers.is_empty();
                        (used, Next::Header)
                    }
                    Status::Partial => return Some(false),
                }
            }
            Next::UntilClose | Next::Header => {
                stream.receive(&self.input);
                (self.input.len(), self.next)
            }
        };
        self.advance(used, next, stream)
    }

    fn parse_header(&mut self, streams: &mut Vec<Stream>) -> Option<bool> {
        let mut fields = [EMPTY_HEADER; 32];
        let (used, title, fields, stream) = if self.side == Side::Backend {
            let mut request = httparse::Request::new(&mut fields);
            let Status::Complete(used) = request.parse(&self.input).ok()? else {
                return Some(false);
            };
            streams.push(Stream::for_path(request.path?));
            let stream = streams.last_mut()?;
            self.head_requests.extend((request.method? == "HEAD").then_some(stream.exchange));
            (used, request.method?.to_owned(), request.headers, stream)
        } else {
            let Some(stream) = streams.iter_mut().find(|stream| stream.ending.is_none()) else {
                return Some(false);
            };
            let mut response = httparse::Response::new(&mut fields);
            let Status::Complete(used) = response.parse(&self.input).ok()? else {
                return Some(false);
            };
            let status = response.code?;
            if status < 200 {
                stream.interim.push(status);
                self.input.advance(used);
                return Some(true);
            }
            (used, status.to_string(), response.headers, stream)
        };
        stream.title = Some(title);
        stream.fields = (fields.iter())
            .map(|field| (field.name.to_lowercase(), String::from_utf8_lossy(field.value).into()))
            .collect();
        stream.is_streamed = stream.field("transfer-encoding").is_some();
        self.keeps_alive &= stream.field("connection") != Some("close");
        let is_response = self.side == Side::Client;
        let has_no_body = matches!(stream.status(), Some(204 | 304))
            || is_response && self.head_requests.contains(&stream.exchange);
        let next = match stream.field("content-length") {
            _ if has_no_body => Next::Header,
            Some(_) if stream.is_streamed => return None,
            Some("0") => Next::Header,
            Some(length) => Next::Sized(length.parse().ok()?),
            None if stream.is_streamed => {
                (self.version == Version::Http11).then_some(Next::ChunkSize)?
            }
            None if is_response => Next::UntilClose,
            None => Next::Header,
        };
        self.advance(used, next, stream)
    }

    fn advance(&mut self, used: usize, next: Next, stream: &mut Stream) -> Option<bool> {
        self.input.advance(used);
        self.next = next;
        if next == Next::Header {
            stream.end(Ending::Complete);
        }
        Some(true)
    }
}
