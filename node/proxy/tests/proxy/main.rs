//! Tests the proxy with clients and backends on the loopback interface.
