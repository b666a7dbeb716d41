//! Builds the TLS and QUIC settings for connections between directors.

use std::sync::Arc;
use std::time::Duration;

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{
    ClientConfig, Connection, ConnectionId, ConnectionIdGenerator, EndpointConfig, ServerConfig,
    TransportConfig, VarInt,
};
use rustls::Error as TlsError;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::crypto::tls13::OkmBlock;
use rustls_pki_types::CertificateDer;

use super::error::NetError;
use super::verify;
use super::wire::{ALPN_JOIN, ALPN_PEER, Purpose};
use crate::pki::Identity;

/// The keep-alive interval of an idle connection. Keep-alives detect dead connections, independently of heartbeats. The
/// control connection needs none while it carries heartbeats.
const KEEP_ALIVE_CONTROL: Duration = Duration::from_millis(150);
const KEEP_ALIVE_OTHER: Duration = Duration::from_millis(1_500);
/// A connection that receives nothing for this long is closed. This does not imply that the peer is down.
const IDLE_CONTROL: Duration = Duration::from_millis(1_500);
const IDLE_OTHER: Duration = Duration::from_millis(3_000);
/// The initial estimate of the round-trip time. It can be low because directors are near each other. With the default
/// of 333 ms, one lost packet would delay a connection by a second.
const INITIAL_RTT: Duration = Duration::from_millis(30);

pub(crate) fn provider() -> Arc<CryptoProvider> {
    Arc::new(holdfast_common::tls::provider())
}

/// The TLS and QUIC settings derived from a director's key and certificate.
pub(super) struct Tls {
    pub(super) server: ServerConfig,
    client: rustls::ClientConfig,
    dialers: [Arc<TransportConfig>; 3],
    /// Client settings that accept any director of the cluster ([`super::successor`]).
    pub(super) any_director: ClientConfig,
}

impl Tls {
    /// Returns the client settings for a connection to one member. `pinned` accepts only that member's public key.
    pub(super) fn client(
        &self,
        purpose: Purpose,
        pinned: Arc<dyn ServerCertVerifier>,
    ) -> Result<ClientConfig, NetError> {
        let mut client = self.client.clone();
        client.dangerous().set_certificate_verifier(pinned);
        let client = QuicClientConfig::try_from(client).map_err(|e| identity_error(&e))?;
        let mut config = ClientConfig::new(Arc::new(client));
        config.transport_config(self.dialers[purpose as usize].clone());
        Ok(config)
    }

    pub(super) fn new(identity: &Identity) -> Result<Tls, NetError> {
        let mut server = rustls::ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| identity_error(&e))?
            .with_client_cert_verifier(holdfast_common::tls::any_client())
            .with_single_cert(identity.chain(), identity.key())
            .map_err(|e| identity_error(&e))?;
        server.alpn_protocols = vec![ALPN_PEER.to_vec(), ALPN_JOIN.to_vec()];
        // Disable resumption, so that every connection authenticates with its certificate.
        server.send_tls13_tickets = 0;

        // This verifier is a placeholder that accepts only our own key. `Tls::client` replaces it for each peer.
        let placeholder = verify::pinned_key(identity.fingerprint(), Arc::default());
        let mut client = rustls::ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(|e| identity_error(&e))?
            .dangerous()
            .with_custom_certificate_verifier(placeholder)
            .with_client_auth_cert(identity.chain(), identity.key())
            .map_err(|e| identity_error(&e))?;
        client.alpn_protocols = vec![ALPN_PEER.to_vec()];
        client.resumption = rustls::client::Resumption::disabled();

        let mut any_director = client.clone();
        let verifier = verify::any_director(identity.cluster(), identity.authority_fingerprint());
        any_director.dangerous().set_certificate_verifier(verifier);
        let any_director =
            QuicClientConfig::try_from(any_director).map_err(|e| identity_error(&e))?;
        let mut any_director = ClientConfig::new(Arc::new(any_director));
        any_director.transport_config(Arc::new(dialer(Purpose::Control)));

        let server = QuicServerConfig::try_from(server).map_err(|e| identity_error(&e))?;
        let mut server = ServerConfig::with_crypto(Arc::new(server));
        server.transport_config(Arc::new(acceptor())).migration(false).max_incoming(256);
        let dialers = [Purpose::Control, Purpose::Log, Purpose::Snapshot];
        let dialers = dialers.map(|purpose| Arc::new(dialer(purpose)));
        Ok(Tls { server, client, dialers, any_director })
    }
}

fn identity_error(cause: &dyn std::fmt::Display) -> NetError {
    NetError::Identity(cause.to_string())
}

fn idle(after: Duration) -> Option<quinn::IdleTimeout> {
    // The conversion fails only for more than 2^62 ms.
    after.try_into().ok()
}

/// Caps MTU discovery, so that a datagram plus a relay's header fits in a 1,500-byte IPv6 packet.
fn mtu_discovery() -> quinn::MtuDiscoveryConfig {
    let mut config = quinn::MtuDiscoveryConfig::default();
    config.upper_bound(1_452 - super::relay::OVERHEAD);
    config
}

fn dialer(purpose: Purpose) -> TransportConfig {
    let mut config = TransportConfig::default();
    let (keep_alive, idle_after, window) = match purpose {
        // The connection's send window is larger than the receiver's window for one stream. Otherwise, messages to a
        // peer that is not reading could fill the send window and block heartbeats, and a live director would be
        // declared down.
        Purpose::Control => (KEEP_ALIVE_CONTROL, IDLE_CONTROL, 16 << 20),
        Purpose::Log => (KEEP_ALIVE_OTHER, IDLE_OTHER, 16 << 20),
        Purpose::Snapshot => (KEEP_ALIVE_OTHER, IDLE_OTHER, 8 << 20),
    };
    config
        .keep_alive_interval(Some(keep_alive))
        .max_idle_timeout(idle(idle_after))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu_discovery()))
        .send_window(window)
        // The side that accepts the connection opens no streams.
        .max_concurrent_bidi_streams(VarInt::from_u32(0))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .stream_receive_window(VarInt::from_u32(4 << 20))
        .receive_window(VarInt::from_u32(32 << 20))
        .datagram_receive_buffer_size(None);
    if purpose != Purpose::Snapshot {
        super::acks::reduce(&mut config);
    }
    config
}

fn acceptor() -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_idle_timeout(idle(IDLE_OTHER))
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(mtu_discovery()))
        .max_concurrent_bidi_streams(VarInt::from_u32(1_024))
        .max_concurrent_uni_streams(VarInt::from_u32(64))
        .stream_receive_window(VarInt::from_u32(4 << 20))
        .receive_window(VarInt::from_u32(16 << 20))
        .send_window(16 << 20)
        .datagram_receive_buffer_size(None);
    config
}

/// Endpoint settings. The stateless reset key is derived from the director's own key. After a restart, the director can
/// therefore still reset its old connections (RFC 9000 section 10.3), and peers need not wait for the idle timeout.
pub(super) fn endpoint(identity: &Identity) -> EndpointConfig {
    let mut config =
        EndpointConfig::new(Arc::new(ResetKey(identity.derived_secret("stateless reset"))));
    config.cid_generator(|| Box::new(RandomIds));
    config
}

/// Generates connection IDs of eight random bytes. Quinn's default generator signs IDs with a key that changes at every
/// start. With that generator, a restarted director would ignore packets of its old connections instead of sending
/// stateless resets.
struct RandomIds;

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&rand::random::<[u8; 8]>())
    }

    fn cid_len(&self) -> usize {
        8
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// The key for stateless resets. It signs with the TLS provider's HMAC-SHA256.
struct ResetKey([u8; 32]);

impl ResetKey {
    fn tag(&self, data: &[u8]) -> rustls::crypto::hmac::Tag {
        let suite = rustls::crypto::ring::cipher_suite::TLS13_AES_128_GCM_SHA256;
        let hkdf = suite.tls13().map(|suite| suite.hkdf_provider);
        // This is a TLS 1.3 suite, so it always has an HKDF provider.
        let Some(hkdf) = hkdf else { return rustls::crypto::hmac::Tag::new(&self.0) };
        hkdf.hmac_sign(&OkmBlock::new(&self.0), data)
    }
}

impl quinn::crypto::HmacKey for ResetKey {
    fn sign(&self, data: &[u8], out: &mut [u8]) {
        out.copy_from_slice(self.tag(data).as_ref());
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), quinn::crypto::CryptoError> {
        let tag = self.tag(data);
        // Compare in constant time, by visiting every byte.
        let differ = tag.as_ref().iter().zip(signature).fold(0, |sum, (a, b)| sum | (a ^ b));
        let same = signature.len() == tag.as_ref().len() && differ == 0;
        if same { Ok(()) } else { Err(quinn::crypto::CryptoError) }
    }
}

/// The application protocol that was negotiated with ALPN.
pub(super) fn alpn(connection: &Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<HandshakeData>().ok()?.protocol
}

pub(super) fn certificate(connection: &Connection) -> Option<CertificateDer<'static>> {
    let chain = connection.peer_identity()?.downcast::<Vec<CertificateDer<'static>>>().ok()?;
    chain.into_iter().next()
}

/// Returns the client settings for connecting without a certificate. `verifier` decides which servers are accepted.
pub(super) fn anonymous_client(
    verifier: Arc<dyn ServerCertVerifier>,
) -> Result<ClientConfig, TlsError> {
    let mut client = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_no_client_auth();
    client.alpn_protocols = vec![ALPN_JOIN.to_vec()];
    client.resumption = rustls::client::Resumption::disabled();
    let client =
        QuicClientConfig::try_from(client).map_err(|e| TlsError::General(e.to_string()))?;
    let mut config = ClientConfig::new(Arc::new(client));
    config.transport_config(Arc::new(dialer(Purpose::Control)));
    Ok(config)
}
