//! Defines the label values of the proxy's metrics. They are public and must never change.

use holdfast_schema::labels;

labels! {
    /// The reasons for which a proxy refuses a connection or a request.
    pub enum Refusal {
        NotFromLip "not_from_lip" "The connection did not come from a LIP.";
        ProxyHeader "proxy_header" "The PROXY header was missing, malformed or late.";
        ProxyHeaderMac "proxy_header_mac" "The PROXY header lacked the directors' MAC, so a client may have forged it.";
        UnknownListener "unknown_listener" "No listener has the destination in the PROXY header.";
        ConnectionLimit "connection_limit" "The proxy had reached its limit of connections.";
        HeaderTimeout "header_timeout" "The handshake or the request's header took longer than `header-timeout`.";
        HeaderTooLarge "header_too_large" "The request's header exceeded the size limit.";
        BadRequest "bad_request" "The request was malformed or ambiguous.";
        Misdirected "misdirected" "The request needs another TLS connection, and received status 421.";
        ResetRate "reset_rate" "An HTTP/2 client reset too many streams.";
        NoBackend "no_backend" "The group had no usable backend.";
        BackendsBusy "backends_busy" "Every usable backend had reached its `max-connections`.";
        NoCertificate "no_certificate" "The listener had no usable certificate, or no usable `client-ca`.";
        ClientHello "client_hello" "The client of a `tls` listener did not begin with a valid ClientHello.";
        RequestLimit "request_limit" "The proxy had reached its limit of requests in flight.";
        Stalled "stalled" "A request or a response made no progress for `idle-timeout`.";
        Denied "denied" "An `allow` or `deny` list, or `require-certificate`, refused the client.";
        RateLimited "rate_limited" "The client exceeded its rate of requests.";
        BodyTooLarge "body_too_large" "The request's body exceeded `max-body`.";
        Unauthenticated "unauthenticated" "The password was missing or wrong, or the authentication server refused the request.";
        AuthUnavailable "auth_unavailable" "The password file or the authentication server could not be used.";
        QueueFull "queue_full" "The group had `max-queued` waiting requests.";
        QueueTimeout "queue_timeout" "The request waited for `queue-timeout`.";
    }
}

labels! {
    /// The results of a TLS handshake with a client.
    pub enum Handshake {
        Full "full" "The handshake created a new session.";
        Resumed "resumed" "The client resumed a session with a ticket.";
        Failed "failed" "The handshake failed, or the client closed the connection during it.";
    }
}

labels! {
    /// The ways in which an exchange with a backend fails.
    pub enum BackendFailure {
        Connect "connect" "The connection was refused, or was not open within `connect-timeout`.";
        Tls "tls" "The TLS handshake failed.";
        Timeout "timeout" "The response did not begin within `response-timeout`.";
        Response "response" "The response was malformed, or the connection ended before it was complete.";
    }
}
