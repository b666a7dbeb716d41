//! Tests the proxy with clients and backends on the loopback interface.

mod access_logs;
mod authentication;
mod backend_connections;
mod comparison;
mod cookies;
mod draining;
mod framing;
mod gzip;
mod headers;
mod http2;
mod https;
mod limits;
mod metrics;
mod program;
mod retries;
mod rules;
mod scheduling;
mod streaming;
mod support;
mod testssl;
mod usability;
