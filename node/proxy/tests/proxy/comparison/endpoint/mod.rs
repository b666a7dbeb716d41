//! Implements the connections of the client and the backend. They advance only while they are polled, so a script
//! determines the order of their actions.

mod http1;
mod http2;
mod message;

use std::cell::RefCell;
use std::io;
use std::net::Shutdown;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Duration;

use socket2::{SockFilter, SockRef, Socket};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;

pub use self::message::{Ending, Part, Stream, payload};
use super::script::{Fault, Protocol, Side};

pub trait Transport: AsyncRead + AsyncWrite + Unpin {}

impl<T: AsyncRead + AsyncWrite + Unpin> Transport for T {}

/// A transport that a connection shares with its codec.
#[derive(Clone)]
struct Io(Rc<RefCell<Box<dyn Transport>>>);

impl AsyncRead for Io {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context,
        buffer: &mut ReadBuf,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Io {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context, data: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_write(cx, data)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut *self.0.borrow_mut()).poll_shutdown(cx)
    }
}

enum Codec {
    Http1(http1::Http1),
    Http2(Box<http2::Http2>),
}

pub struct Connection {
    pub streams: Vec<Stream>,
    pub is_stalled: bool,
    /// `None` after the connection has ended.
    open: Option<Open>,
    /// Keeps the socket open while this endpoint simulates a vanished machine, because closing it would send a packet.
    vanished: Option<Open>,
}

struct Open {
    io: Io,
    codec: Codec,
    /// A duplicate descriptor for setting socket options, because the TLS stream owns the original.
    socket: Socket,
}

/// Makes the kernel drop every packet for a socket before TCP sees it.
pub fn drop_packets(socket: &Socket) {
    const BPF_RET: u16 = 6;
    socket.attach_filter(&[SockFilter::new(BPF_RET, 0, 0, 0)]).unwrap();
}

/// Sets `TCP_NODELAY` on `stream`, and returns a duplicate of its descriptor.
pub fn duplicate(stream: &TcpStream) -> Socket {
    stream.set_nodelay(true).unwrap();
    SockRef::from(stream).try_clone().unwrap()
}

impl Connection {
    pub async fn open(
        side: Side,
        protocol: Protocol,
        transport: Box<dyn Transport>,
        socket: Socket,
    ) -> Option<Connection> {
        let io = Io(Rc::new(RefCell::new(transport)));
        let codec = if protocol.is_http2() {
            Codec::Http2(Box::new(http2::Http2::open(side, protocol, io.clone()).await?))
        } else {
            Codec::Http1(http1::Http1::new(side, protocol.version, io.clone()))
        };
        let open = Some(Open { io, codec, socket });
        Some(Connection { streams: Vec::new(), is_stalled: false, open, vanished: None })
    }

    /// Whether the client may send another request.
    pub fn is_reusable(&self) -> bool {
        self.open.as_ref().is_some_and(|open| match &open.codec {
            Codec::Http1(codec) => codec.keeps_alive,
            Codec::Http2(_) => true,
        })
    }

    /// Sends and receives as much as possible.
    pub fn poll(&mut self, cx: &mut Context) {
        let Some(open) = self.open.as_mut().filter(|_| !self.is_stalled) else { return };
        let progress = match &mut open.codec {
            Codec::Http1(codec) => codec.poll(cx, &mut self.streams),
            Codec::Http2(codec) => codec.poll(cx, &mut self.streams),
        };
        if progress.is_ready() {
            self.open = None;
            self.streams.iter_mut().for_each(|stream| stream.abort(Ending::Cut));
        }
    }

    pub fn shut_down_gracefully(&mut self) {
        if let Some(Open { codec: Codec::Http2(codec), .. }) = &mut self.open {
            codec.go_away(None);
        }
    }

    /// Injects a fault. Only `Cancel` is limited to the stream with the given index.
    pub fn fail(&mut self, cx: &mut Context, fault: Fault, index: usize) {
        let Some(open) = &mut self.open else { return };
        match (fault, &mut open.codec) {
            (Fault::Stall, _) => {
                self.is_stalled = true;
                return;
            }
            (Fault::Cancel(reason), Codec::Http2(codec)) => {
                codec.reset(index, reason);
                return self.streams[index].abort(Ending::Left);
            }
            (Fault::GoAway, Codec::Http2(codec)) => {
                codec.go_away(Some(h2::Reason::INTERNAL_ERROR));
                self.streams.iter_mut().for_each(|stream| stream.abort(Ending::Left));
                let _ = codec.poll(cx, &mut self.streams);
            }
            (Fault::HalfClose, _) => {
                let _ = Pin::new(&mut open.io).poll_shutdown(cx);
                return;
            }
            (Fault::Close, _) => drop(Pin::new(&mut open.io).poll_shutdown(cx)),
            (Fault::Exit, _) => drop(open.socket.shutdown(Shutdown::Write)),
            (Fault::Reset, _) => open.socket.set_linger(Some(Duration::ZERO)).unwrap(),
            (Fault::Vanish, _) => {
                drop_packets(&open.socket);
                open.socket.set_linger(Some(Duration::ZERO)).unwrap();
                self.vanished = self.open.take();
            }
            (Fault::Cancel(_) | Fault::GoAway, Codec::Http1(_)) => unreachable!("needs HTTP/2"),
        }
        self.open = None;
        self.streams.iter_mut().for_each(|stream| stream.abort(Ending::Left));
    }
}
