//! Tests HTTP and HTTPS listeners with real clients, in labs that have a proxy on each director's machine.

mod browser;
mod clients;
mod machine_loss;
mod sites;

use holdfast_tests::prelude::*;

#[test]
fn real_clients_are_served_and_survive_loss_of_other_machine() -> Result<()> {
    let lab = Lab::serving(3, 2, 1, &["--proxies", "--families=both", "--sysctls=rhel"])?;
    let cluster = Cluster::of(&lab);
    let _etcd = clients::start_etcd(&lab)?;
    cluster.extend_configuration(&clients::configuration(&lab))?;
    cluster.wait_until_applied(&[])?;
    clients::ensure_proxies_are_unprivileged(&lab)?;
    clients::curl_is_named_in_forwarded_headers(&lab)?;
    clients::curl_uploads_and_downloads(&lab)?;
    clients::h2load_has_no_failed_request(&lab)?;
    clients::etcdctl_calls_etcd_over_grpc(&lab)?;
    machine_loss::connections_of_other_proxies_survive(&lab, &cluster)?;
    lab.down()
}
