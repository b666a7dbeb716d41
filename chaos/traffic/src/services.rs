//! Defines the ports and names at which clients reach a lab's services.

/// The port of the TCP echo service, both on the VIP and on the backends.
pub const ECHO_PORT: u16 = 7001;
/// The port of the TCP drip service, both on the VIP and on the backends.
pub const DRIP_PORT: u16 = 7002;
/// The port of the echo service that expects a PROXY protocol header. This port is used only on the backends.
pub const PROXIED_PORT: u16 = 7003;
/// The port of the UDP service, both on the VIP and on the backends.
pub const UDP_PORT: u16 = 7004;
/// Port of nginx on the VIP.
pub const BULK_PORT: u16 = 80;
/// The port of the HTTP and WebSocket service on the backends of a lab with proxies.
pub const HTTP_PORT: u16 = 8081;
/// The port of the gRPC service on the backends of a lab with proxies.
pub const GRPC_PORT: u16 = 8082;
/// Path of the download.
pub const BULK_PATH: &str = "/bulk.bin";
/// The host name of the lab's certificate. The certificate also covers the subdomains of this name, and the VIPs.
pub const HOST: &str = "lab.test";
