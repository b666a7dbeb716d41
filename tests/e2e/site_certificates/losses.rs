//! Tests the refusal of changes that would fail clients although the backends stay healthy.

use super::*;

#[test]
fn change_that_fails_clients_of_healthy_backends_needs_force() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--proxies"])?;
    let cluster = Cluster::of(&lab);
    let director = &lab.directors[0];
    let refused = |line: &str, cause: &str| director.attempt(line)?.expect(6, cause).map(drop);
    let site = Files::create(&lab, "site", "www.site.test")?;
    let other = Files::create(&lab, "other", "other.test")?;
    cluster.holdfast(&format!("certificate add site {}", site.options()))?;
    cluster.holdfast(&format!("certificate add other {}", other.options()))?;
    let vip = add_listeners(&lab, &cluster)?;
    let server = lab.server(0, proxies::HTTP_PORT);
    lab.add_group("raw", "--health http", &[server])?;
    lab.add_listener("raw", lab.front(8081), "")?;
    cluster.wait_until_applied(&[])?;
    wait_until_presented(&lab, vip, &site.chain)?;

    let swap = "listener set site --certificates other";
    refused(swap, "listener site would have no issued certificate for www.site.test")?;
    refused("listener set site --allow 2001:db8::/32", "listener site would admit no client")?;
    let portless = format!("backend add site b2 {}", server.ip());
    refused(&portless, "would send plain HTTP to port 443")?;
    refused("group set site --backend-tls true", "with the group's TLS settings")?;
    refused("listener set raw --client-address proxy-v2", "with a PROXY header")?;
    let mut item = director.request("GET /v1/listeners/raw", None, Value::Null)?;
    item["spec"]["tunnel"] = "gue".into();
    let response = director.request("PUT /v1/listeners/raw", None, item)?;
    ensure_contains(&response["message"], &["`tunnel` of listener", "has no effect"])?;
    fetch(&lab, vip, &site.chain)?;

    cluster.holdfast("listener set site --certificates other,site")?;
    cluster.holdfast(&format!("{swap} --force retired"))?;
    drop(cluster);
    lab.down()
}
