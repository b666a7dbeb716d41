//! Defines the listener options that format 3 added, and the binary encoding of [`ListenerSpec`]. A format is a version
//! of the data that directors store and exchange.

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

use super::spec::ListenerSpec;
use crate::format::Format;
use crate::layout;

/// Listener options that formats 1 and 2 cannot encode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(default, rename_all = "snake_case")]
pub struct ListenerOptions {
    /// Whether the XDP program may forward the listener's established sessions by itself.
    pub fast_lane: bool,
    /// The delay between marking a backend unhealthy and resetting its established TCP connections, in milliseconds.
    /// With `None`, the connections are never reset.
    pub reset_dead_after_ms: Option<u32>,
    /// The kind of tunnel to the backends. Only the forwarding mode `dsr-tunnel` uses a tunnel.
    pub tunnel: Tunnel,
    /// The method by which backends learn the client's address.
    pub client_address: ClientAddress,
    /// The largest MSS that the client or the backend may announce. `None` leaves the announced values unchanged.
    pub mss: Option<u16>,
}

impl Default for ListenerOptions {
    fn default() -> ListenerOptions {
        ListenerOptions {
            fast_lane: true,
            reset_dead_after_ms: None,
            tunnel: Tunnel::Ipip,
            client_address: ClientAddress::None,
            mss: None,
        }
    }
}

/// The encapsulation of packets sent to a backend.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Tunnel {
    /// IP in IP (RFC 2003, RFC 2473).
    Ipip,
    /// GRE without key and checksum (RFC 2784).
    Gre,
    /// Generic UDP Encapsulation, variant 1: the IP packet directly follows the UDP header.
    Gue,
}

/// The methods by which backends can learn the client's address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClientAddress {
    /// The address is not passed on. With full NAT, backends see only a local IP (LIP) of the directors.
    None,
    /// The address is passed in TCP option 254 on the first packets of a connection.
    Toa,
    /// The address is passed in a PROXY protocol header, version 2, in front of the client's data.
    ProxyV2,
}

impl ListenerSpec {
    /// The oldest format that can encode this listener.
    pub fn layout(&self) -> Format {
        match self.options == ListenerOptions::default() {
            true => Format::FIRST,
            false => Format::THIRD,
        }
    }
}

impl Encode for ListenerSpec {
    fn encode<E: Encoder>(&self, to: &mut E) -> Result<(), EncodeError> {
        let layout = self.layout();
        layout::write_marker(layout, to)?;
        self.name.encode(to)?;
        self.vip.encode(to)?;
        self.port.encode(to)?;
        self.protocol.encode(to)?;
        self.mode.encode(to)?;
        self.group.encode(to)?;
        self.replicate_after.encode(to)?;
        self.idle_timeout_ms.encode(to)?;
        self.unknown_session.encode(to)?;
        self.new_udp.encode(to)?;
        if layout > Format::FIRST {
            self.options.encode(to)?;
        }
        Ok(())
    }
}

bincode::impl_borrow_decode!(ListenerSpec);

impl<Context> Decode<Context> for ListenerSpec {
    fn decode<D: Decoder<Context = Context>>(from: &mut D) -> Result<Self, DecodeError> {
        let (layout, name) = layout::read_header(Format::THIRD, "a listener", from)?;
        let mut listener = ListenerSpec {
            name,
            vip: Decode::decode(from)?,
            port: Decode::decode(from)?,
            protocol: Decode::decode(from)?,
            mode: Decode::decode(from)?,
            group: Decode::decode(from)?,
            replicate_after: Decode::decode(from)?,
            idle_timeout_ms: Decode::decode(from)?,
            unknown_session: Decode::decode(from)?,
            new_udp: Decode::decode(from)?,
            options: ListenerOptions::default(),
        };
        if layout > Format::FIRST {
            listener.options = Decode::decode(from)?;
        }
        Ok(listener)
    }
}
