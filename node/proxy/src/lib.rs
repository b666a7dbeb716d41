//! The proxy that serves HTTP, HTTPS and TLS listeners behind the directors.
