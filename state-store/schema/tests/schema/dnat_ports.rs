//! Tests the limit on the port ranges of `dnat` listeners.

use holdfast_schema::config::parse_cluster;

/// A cluster file with two backends that have no port. The key `ports` is on line 6.
fn file(ports: &str, keys: &str) -> String {
    format!(
        "kind = \"cluster\"\nlip-pool = [\"198.51.100.0/28\"]\n[[listener]]\nname = \"web\"\n\
         vip = \"203.0.113.1\"\nports = \"{ports}\"\n{keys}\n[[group]]\nname = \"default\"\n\
         [group.health]\ntype = \"none\"\n\
         [[group.backend]]\nname = \"a\"\naddress = \"10.1.0.1\"\n\
         [[group.backend]]\nname = \"b\"\naddress = \"10.1.0.2\"\n"
    )
}

#[test]
fn too_many_dnat_ports_are_refused() {
    let dnat = "mode = \"dnat\"";
    for (ports, keys) in
        [("1-8192", dnat), ("1-65535", ""), ("1-65535", &format!("{dnat}\nbackend-port = 80"))]
    {
        parse_cluster(&file(ports, keys), "c.toml").unwrap();
    }
    let error = parse_cluster(&file("1-8193", dnat), "c.toml").unwrap_err().to_string();
    for part in ["c.toml:6", "16386 pairs", "set `backend-port`"] {
        assert!(error.contains(part), "{error}");
    }
}
