//! Test cases for which Services the controller serves, and which addresses those Services get.

use anyhow::{Result, ensure};
use serde_json::{Value, json};

use super::testbed::{Policy, Testbed, annotation, merged, ports};

pub fn families_can_be_chosen_and_added(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("six", 1)?;
    // The name has the greatest length that Kubernetes permits.
    let patch = json!({"metadata": {"name": "s".repeat(63)}, "spec": {"ipFamilies": ["IPv6"]}});
    let service = bed.service_with("six", Policy::Cluster, patch)?;
    let six = service.wait_until_served()?;
    ensure!(six.is_ipv6() && service.addresses()? == [six], "{:?}", service.addresses());
    for (policy, count) in [("RequireDualStack", 2), ("SingleStack", 1)] {
        service.patch(json!({"spec": {"ipFamilyPolicy": policy}}))?;
        service.wait(&format!("the status follows {policy}"), || {
            let addresses = service.addresses()?;
            ensure!(addresses.len() == count && addresses.contains(&six), "{addresses:?}");
            Ok(())
        })?;
        service.wait_until_served()?;
    }
    Ok(())
}

pub fn requested_address_is_granted_when_free(bed: &Testbed) -> Result<()> {
    let _pods = [bed.pod("first", 1)?, bed.pod("second", 2)?];
    let (four, six, outside) = ("10.75.7.200", "fd00:4b:4::300", "10.75.0.100");
    let request = |address| json!({"spec": {"loadBalancerIP": address}});
    let dual_stack = json!({"spec": {"ipFamilyPolicy": "RequireDualStack"}});
    let patch = merged(dual_stack, annotation("vips", format!("{four}, {six}")));
    let first = bed.service_with("first", Policy::Cluster, patch)?;
    let address = first.wait_until_served()?;
    let granted = first.addresses()?;
    ensure!(granted.iter().map(|to| to.ip().to_string()).eq([four, six]), "{granted:?}");

    let second = bed.service_with("second", Policy::Cluster, request(outside))?;
    second.wait_for_warning(&[outside])?;
    second.patch(request(four))?;
    second.wait_for_warning(&[four])?;
    second.expect_unserved()?;
    first.wait_until_served()?;

    first.delete()?;
    ensure!(second.wait_until_served()? == address, "the Service got another address");
    Ok(())
}

pub fn services_with_one_key_share_address(bed: &Testbed) -> Result<()> {
    let _pods = [bed.pod("left", 1)?, bed.pod("right", 2)?];
    let create = |app, port| {
        let patch =
            merged(annotation("sharing-key", "pair"), json!({"spec": {"ports": ports(port)}}));
        bed.service_with(app, Policy::Local, patch)
    };
    let (left, right) = (create("left", 80)?, create("right", 8443)?);
    let addresses = [left.wait_until_served()?, right.wait_until_served()?];
    ensure!(addresses[0].ip() == addresses[1].ip(), "{addresses:?}");

    let conflict = create("left", 8443)?;
    conflict.wait_for_warning(&["8443"])?;
    conflict.expect_unserved()?;
    for service in [conflict, left] {
        service.delete()?;
        service.wait_until_gone()?;
    }
    ensure!(right.wait_until_served()? == addresses[1], "the address has changed");
    Ok(())
}

pub fn only_selected_classes_are_served(bed: &Testbed) -> Result<()> {
    let _pod = bed.pod("class", 1)?;
    let create = |class: Value| {
        bed.service_with("class", Policy::Cluster, json!({"spec": {"loadBalancerClass": class}}))
    };
    let (foreign, classless) = (create("example.com/other".into())?, create(Value::Null)?);
    let untouched = [foreign.object()?, classless.object()?];
    // The controller receives Services in order, so it has seen the first two once this third Service is served.
    bed.service("class", Policy::Cluster)?.wait_until_served()?;
    classless.expect_unserved()?;
    ensure!(classless.object()? == untouched[1], "the Service without a class was changed");

    bed.take_controller()?.stop()?;
    bed.start_controller("--default-class")?;
    classless.wait_until_served()?;
    ensure!(foreign.object()? == untouched[0], "the Service of another class was changed");
    foreign.expect_unserved()
}
