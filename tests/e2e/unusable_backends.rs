//! Tests that Holdfast reports when the proxies cannot use a backend that passes its health check.

use holdfast_tests::prelude::*;

#[test]
fn unusable_backend_fails_the_service_check_until_repaired() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--proxies"])?;
    let cluster = Cluster::of(&lab);
    let (vip, backend) = (lab.spare_vips[0], lab.backends[0].addr);
    cluster.extend_configuration(&proxies::https_listener("site", vip, &[backend]))?;
    cluster.wait_until_applied(&[])?;

    // The backend speaks only plain HTTP, so enabling `backend-tls` makes it unusable for the proxies.
    cluster.holdfast("group set site --backend-tls true --force test")?;
    let problem = "cannot use any backend of group site; backend site/b1: ";
    eventually("the check fails", TIMEOUT, || {
        let mut curl = proxies::curl(&lab);
        curl.arg("--insecure");
        drop(web::get(curl, &format!("https://{vip}/"), &[]));
        let check = lab.directors[0].attempt("status --check-services")?;
        ensure!(check.code == 5 && check.stderr.contains(problem), "{}", check.stdout);
        Ok(())
    })?;
    let listed = &cluster.holdfast("backend list site")?["backends"][0];
    ensure!(listed["healthy"] == true && listed["unusable_by"][0] == "d1", "{listed}");
    ensure!(listed["reason"].to_string().contains("the TLS handshake failed"), "{listed}");
    let director = &cluster.live()[0];
    let mut doctor = command_in(&director.netns, binary("holdfast"));
    doctor.arg("--socket").arg(&director.admin_socket).arg("doctor");
    let doctor = run(&mut doctor, TIMEOUT)?.stdout;
    ensure!(doctor.contains(problem) && !doctor.contains("every listener and site"), "{doctor}");
    cluster.wait_for_value("holdfast_backend_unusable", &["\"site\""], 1.0)?;
    cluster.wait_for_value("holdfast_listener_backends", &["\"site\""], 0.0)?;

    cluster.holdfast("group set site --unset backend-tls")?;
    cluster.wait_for_value("holdfast_backend_unusable", &["\"site\""], 0.0)?;
    eventually("the check passes", TIMEOUT, || lab.holdfast("status --check-services"))?;
    drop(cluster);
    lab.down()
}
