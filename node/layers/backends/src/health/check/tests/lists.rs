//! Tests lists of checks.

use super::*;
use crate::health::check::CheckList;

#[tokio::test]
async fn list_passes_only_if_all_checks_pass() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move { while server.accept().await.is_ok() {} });
    let open = target(&HealthCheck::default(), address, TIMEOUT_MS);
    let expecting = HealthCheck { expect: Some("ready".to_owned()), ..Default::default() };
    let mute = target(&expecting, address, TIMEOUT_MS);
    let portless = target(&HealthCheck::default(), (address.ip(), 0).into(), TIMEOUT_MS);
    let result = async |first: &Target, also: &[&Target]| {
        let list = Target { also: also.iter().copied().cloned().collect(), ..first.clone() };
        CheckList::new(&list, &LocalSettings::default()).check().await.result
    };
    assert_eq!(result(&open, &[&open]).await, Ok(()));
    assert!(matches!(result(&mute, &[&open]).await, Err(Failure::Backend(_))));
    assert!(matches!(result(&open, &[&portless, &open]).await, Err(Failure::Setup(_))));
    let Err(Failure::Backend(reason)) = result(&portless, &[&open, &mute]).await else { panic!() };
    assert!(reason.starts_with("check 3: "), "{reason}");
}
