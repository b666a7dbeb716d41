//! Tests a daemon whose cluster has a format that is too old to serve.

use super::*;

/// A machine with the data directory `d1` of an archive in `state-store/tests/data`.
fn machine_with(test: &str, archive: &str) -> Machine {
    let machine = Machine::new(test);
    let released = holdfast_node_fixture::released_data(archive);
    std::fs::rename(released.path().join("d1"), machine.path("data")).unwrap();
    machine
}

impl Daemon<'_> {
    fn wait_at_gate(&self, cause: &str) {
        self.wait_until(cause, |d| {
            d.try_get("/v1/status").is_some_and(|s| s["not_ready"].to_string().contains(cause))
        });
        let (code, refusal) = self.request("POST", "/v1/nodes", &json!({"name": "d9"}));
        assert!(code >= 400 && refusal.to_string().contains(cause), "{refusal}");
        assert_eq!(self.try_get("/v1/status").unwrap()["tables"], Value::Null);
    }

    fn wait_beyond_gate(&self) {
        self.wait_until("the forwarder", |d| {
            d.try_get("/v1/status").is_some_and(|s| !s["tables"].is_null())
        });
        let status = self.try_get("/v1/status").unwrap();
        assert_eq!(status["cluster"]["format"]["in_use"], 11, "a downgrade stays possible");
    }
}

#[test]
fn hold_keeps_a_director_from_serving_until_it_is_released() {
    if !privileged() {
        return;
    }
    let machine = machine_with("held", "d0382b31");
    let daemon = machine.start();
    daemon.wait_at_gate("d1 has a hold on the format");
    assert_eq!(daemon.stop(), Some(0));

    let daemon = machine.start();
    daemon.wait_at_gate("d1 has a hold on the format");
    let before = daemon.try_get("/v1/config").unwrap();
    let (code, done) = daemon.request("PUT", "/v1/cluster/format", &json!({"hold": false}));
    assert_eq!(code, 200, "{done}");
    daemon.wait_beyond_gate();
    assert_eq!(daemon.try_get("/v1/config").unwrap(), before);
}

#[test]
fn recovery_lets_the_survivor_of_an_old_cluster_serve() {
    if !privileged() {
        return;
    }
    let machine = machine_with("lost", "1");
    let daemon = machine.start();
    daemon.wait_at_gate("`holdfast node remove d2 --force REASON`");
    let before = daemon.try_get("/v1/config").unwrap();
    let recovery = json!({"lost": ["d2", "d3"], "force": "their machines are gone"});
    daemon.wait_until("the recovery", |d| {
        d.request("POST", "/v1/cluster/recover", &recovery).0 == 200
    });
    daemon.wait_beyond_gate();
    assert_eq!(daemon.try_get("/v1/config").unwrap(), before);
}
