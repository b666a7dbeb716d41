//! Tests what a group does if no key says otherwise: which check it gets, and when a drain ends.

use holdfast_tests::numbered::{Clients, Server, Target, serve_udp};
use holdfast_tests::prelude::*;

use super::{VIP, apply, backends, front, service};

#[test]
fn check_follows_listener_in_commands_and_api() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &[])?;
    let (cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let server = lab.server(0, 9000);
    serve_udp(&lab, 1, server)?;
    let vip = front(9000).ip();
    cluster.holdfast("group add g")?;
    cluster.holdfast(&format!("backend add g b1 {server}"))?;
    cluster
        .holdfast(&format!("listener add g --vip {vip} --port 9000 --protocol udp --group g"))?;
    cluster.wait_until_applied(&[])?;
    cluster.wait_until_routed(VIP.into())?;
    ensure!(clients.backend_of(clients.new_address(), Target::Udp(front(9000)))? == 1);

    let group = json!({ "name": "g", "backends": [{ "name": "b1", "address": server }] });
    let put = lab.directors[0].request("PUT /v1/groups/g", None, json!({ "spec": group }))?;
    ensure!(put["unchanged"] == true, "{put}");
    drop(cluster);
    lab.down()
}

#[test]
fn drain_outlasts_other_changes_and_ends_after_new_checks() -> Result<()> {
    let lab = Lab::serving(1, 3, 1, &[])?;
    let (cluster, clients) = (Cluster::of(&lab), Clients::new(&lab)?);
    let mut servers = Server::on_all(&lab, 9000)?;
    // A stopped server stays healthy for the whole test.
    let check = "health = { type = 'tcp', interval = '1h' }";
    apply(&cluster, &(service("g", 9000, "", check) + &backends(&lab, 9000, "")), &[])?;
    let director = &lab.directors[0];
    let before = director.request("GET /v1/groups/g", None, Value::Null)?["spec"].take();
    cluster.holdfast("backend set g b2 --weight 50")?;
    cluster.holdfast("backend drain g b1")?;
    cluster.holdfast("config rollback --yes")?;
    director.request("PUT /v1/groups/g", None, json!({ "spec": before }))?;
    cluster.wait_until_applied(&[])?;
    let target = Target::Tcp(front(9000));
    ensure!(!clients.sample(target, 30)?.contains_key(&1), "the drain has ended");

    drop(servers.remove(0));
    director.attempt("backend undrain g b1 --timeout 1s")?.expect(7, "g/b1 is not ready")?;
    servers.push(Server::start(&lab, 1, 9000)?);
    cluster.holdfast("backend undrain g b1")?;
    cluster.wait_until_applied(&[])?;
    ensure!(clients.sample(target, 60)?.contains_key(&1), "the drain has not ended");
    drop(cluster);
    lab.down()
}
