//! Tests the grants of owners in a cluster file.

use holdfast_config::parse_cluster;

const FILE: &str = "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n\
    listener = [{ name = 'web', vip = '203.0.113.1', port = 80 }]\n\
    group = [{ name = 'default', backend = [{ name = 'b', address = '10.0.0.1:80' }] }]\n\
    [[owner]]\nname = 'a'\nvip-pool = ['203.0.113.16/28', '2001:db8::/64']\nbackend-subnets = ['10.1.0.0/16']\n";

#[test]
fn grant_survives_writing_and_reading() {
    let spec = parse_cluster(FILE, "c.toml").unwrap();
    assert_eq!((spec.owners[0].vip_pool.len(), spec.owners[0].max_listeners), (2, 100));
    assert_eq!(parse_cluster(&spec.to_toml(), "c.toml"), Ok(spec));
}

#[test]
fn pool_with_used_addresses_is_refused_at_its_line() {
    for (pool, cause) in [
        ("'203.0.113.24/29'", "overlaps 203.0.113.16/28 of owner \"a\""),
        ("'198.51.100.0/24'", "overlaps the LIP pool"),
        ("'203.0.113.0/30'", "contains the VIP of listener \"web\""),
        ("'10.0.0.0/24'", "contains the backend 10.0.0.1"),
        ("'0.0.0.0/0'", "is not a unicast prefix"),
        ("'203.0.113.10-203.0.113.16'", "203.0.113.16/32"),
        ("", "is empty"),
    ] {
        let text = format!("{FILE}[[owner]]\nname = 'b'\nvip-pool = [{pool}]\n");
        let error = parse_cluster(&text, "c.toml").unwrap_err().to_string();
        assert!(error.contains(cause) && error.contains("c.toml:11:"), "{error}");
    }
}
