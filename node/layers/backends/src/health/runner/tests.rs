//! Tests the scheduling of health checks against servers on the loopback interface.

use std::net::SocketAddr;
use std::sync::atomic::AtomicBool;

use holdfast_node_fixture::cluster;
use holdfast_schema::cluster::{Backend, Group, GroupId};
use holdfast_schema::config::{BackendSpec, ClientAddress, GroupSpec, HealthSpec, Value, limits};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use super::*;
use crate::health::proxy;

const WEB: BackendId = BackendId(1);

/// A group of `count` backends at one address, with an HTTP check every `interval_ms`.
fn group(first: BackendId, count: usize, address: SocketAddr, interval_ms: u32) -> Group {
    let check = holdfast_schema::config::HealthCheck::new(CheckType::Http);
    let health = HealthSpec {
        check,
        interval_ms,
        timeout_ms: interval_ms,
        rise: 2,
        fall: 2,
        ..Default::default()
    };
    let spec = GroupSpec {
        name: "any".to_owned(),
        health,
        backends: Default::default(),
        ..Default::default()
    };
    let backends = (0..count as u32).map(|n| {
        let spec = BackendSpec {
            name: format!("b{n}"),
            address,
            weight: 100,
            draining: false,
            ..Default::default()
        };
        (spec.name.clone(), Backend { id: BackendId(first.0 + n), spec: spec.into() })
    });
    Group { id: GroupId(first.0), spec, backends: backends.collect() }
}

async fn eventually(description: &str, condition: impl FnMut() -> bool) {
    holdfast_test_support::poll::until_async(Duration::from_secs(30), description, condition).await;
}

#[tokio::test]
async fn checks_send_proxy_header_after_listener_enables_proxy_v2() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = server.accept().await {
            let mut request = Vec::with_capacity(512);
            while !request.ends_with(b"\r\n\r\n")
                && stream.read_buf(&mut request).await.is_ok_and(|n| n > 0)
            {}
            if request.starts_with(proxy::LOCAL_HEADER) {
                let _ = stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await;
            }
        }
    });
    let mut cluster = cluster();
    cluster.groups = [("web".to_owned(), group(WEB, 1, address, 500))].into();
    cluster.listeners.values_mut().for_each(|l| l.spec.group = "web".to_owned());
    let runner = Runner::new(8);
    runner.configure(&cluster);
    eventually("the check without a header fails", || runner.local()[&WEB].healthy == Some(false))
        .await;
    for listener in cluster.listeners.values_mut() {
        listener.spec.options.client_address = ClientAddress::ProxyV2;
    }
    runner.configure(&cluster);
    eventually("the check passes", || runner.local()[&WEB].healthy == Some(true)).await;
}

/// Invariant: Unresponsive backends do not delay the health checks of other groups.
#[tokio::test]
async fn unresponsive_backends_do_not_delay_others() {
    let count = pace::MAX_UNHEALTHY_CHECKS + 100;
    holdfast_node_os::sys::raise_file_limit().unwrap();
    let healthy = Arc::new(AtomicBool::new(true));
    let web = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let web_address = web.local_addr().unwrap();
    let answers = healthy.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = web.accept().await {
            let _ = stream.read(&mut [0u8; 512]).await;
            let status = if answers.load(Ordering::Relaxed) { 200 } else { 503 };
            let _ = stream.write_all(format!("HTTP/1.1 {status} -\r\n\r\n").as_bytes()).await;
        }
    });
    let runner = Runner::new(limits::BACKENDS);
    let health_of = |id: BackendId| runner.local()[&id].healthy;
    let in_progress = || limits::BACKENDS - runner.permits.available_permits();

    // At first, the backends of the group `silent` refuse connections and become unhealthy.
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let mut cluster = cluster();
    cluster.groups = [
        ("web".to_owned(), group(WEB, 1, web_address, 50)),
        ("silent".to_owned(), group(BackendId(2), count, closed, 60_000)),
    ]
    .into();
    runner.configure(&cluster);
    eventually("all backends are checked", || runner.unchecked() == 0).await;
    assert_eq!(health_of(BackendId(2)), Some(false));
    // On a busy machine, the first check of this backend can exceed its 50 ms.
    eventually("the other group is healthy", || health_of(WEB) == Some(true)).await;

    // Now those backends stop answering. Each check takes a minute to fail, twice as long as any wait in this test.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = silent.local_addr().unwrap();
    cluster.groups.insert("silent".to_owned(), group(BackendId(2), count, address, 60_000));
    runner.configure(&cluster);
    eventually("all check slots of the group are in use", || {
        in_progress() >= pace::MAX_UNHEALTHY_CHECKS
    })
    .await;
    healthy.store(false, Ordering::Relaxed);
    eventually("a failure in another group is detected", || health_of(WEB) == Some(false)).await;
    healthy.store(true, Ordering::Relaxed);
    eventually("a recovery in another group is detected", || health_of(WEB) == Some(true)).await;
    assert!(
        in_progress() <= pace::MAX_UNHEALTHY_CHECKS + 1,
        "{} checks are in progress",
        in_progress()
    );

    // The limit on checks of unhealthy backends does not apply to new backends, which have no health state yet.
    let new = group(BackendId(10_000), 300, address, 60_000);
    cluster.groups.insert("new".to_owned(), new);
    runner.configure(&cluster);
    eventually("checks of the new backends start", || {
        in_progress() >= pace::MAX_UNHEALTHY_CHECKS + 300
    })
    .await;
    healthy.store(false, Ordering::Relaxed);
    eventually("a failure is detected during those checks", || health_of(WEB) == Some(false)).await;
    runner.configure(&{
        cluster.groups.clear();
        cluster
    });
    eventually("checks of removed backends end", || in_progress() == 0).await;
}

#[tokio::test]
async fn backends_without_check_are_healthy_without_tasks() {
    let mut cluster = cluster();
    let template = cluster.listeners["web"].clone();
    let address = "127.0.0.1:0".parse().unwrap();
    for number in 0..limits::LISTENERS {
        let mut group = group(BackendId(number as u32 * 10), 10, address, 2_000);
        group.spec.health.check.kind = CheckType::None;
        cluster.groups.insert(number.to_string(), group);
        let mut listener = template.clone();
        listener.spec.group = number.to_string();
        cluster.listeners.insert(number.to_string(), listener);
    }
    let runner = Runner::new(8);
    runner.configure(&cluster);
    assert_eq!(tokio::runtime::Handle::current().metrics().num_alive_tasks(), 0);
    assert_eq!(runner.unchecked(), 0);
    assert_eq!(runner.report().healthy.values().filter(|up| **up).count(), limits::BACKENDS);
}

#[tokio::test]
async fn failure_is_explained_while_backend_counts_as_healthy() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut web = group(WEB, 1, server.local_addr().unwrap(), 200);
    (web.spec.health.check.kind, web.spec.health.fall) = (CheckType::Tcp, 100);
    let mut cluster = cluster();
    cluster.groups = [("web".to_owned(), web)].into();
    let runner = Runner::new(8);
    runner.configure(&cluster);
    eventually("the check passes", || runner.local()[&WEB].healthy == Some(true)).await;
    drop(server);
    let shown = || runner.local()[&WEB].explanation(Some(true)).unwrap_or_default();
    eventually("the check fails", || shown().starts_with("the last check failed: connect to"))
        .await;
    assert_eq!(runner.local()[&WEB].healthy, Some(true));
    assert!(runner.counters.failed.load(Ordering::Relaxed) > 0);
}

#[tokio::test]
async fn missing_program_withdraws_report_but_not_readiness() {
    let mut cluster = cluster();
    let mut web = group(WEB, 1, "127.0.0.1:0".parse().unwrap(), 50);
    web.spec.health.check.kind = CheckType::None;
    cluster.groups = [("web".to_owned(), web)].into();
    let runner = Runner::new(8);
    runner.configure(&cluster);
    let unchecked = cluster.clone();
    let backend = cluster.groups.get_mut("web").unwrap().backends.get_mut("b0").unwrap();
    let keys = [("type", "program"), ("program", "absent")];
    backend.spec.health = keys.map(|(key, text)| (key.to_owned(), Value::text(text))).into();
    runner.configure(&cluster);
    eventually("the check is prevented", || runner.uncheckable() == 1).await;
    assert_eq!((runner.unchecked(), runner.report().healthy.len()), (0, 0));
    assert!(runner.local()[&WEB].explanation(None).unwrap().contains("no `check-programs`"));

    runner.configure(&unchecked);
    assert_eq!(runner.local()[&WEB], LocalHealth { healthy: Some(true), ..Default::default() });
    let metrics = tokio::runtime::Handle::current().metrics();
    eventually("the task ends", || metrics.num_alive_tasks() == 0).await;
}

/// MySQL's connection control plugin delays the reply to a failed login. The connection slot stays occupied meanwhile,
/// even if the client disconnects.
#[tokio::test]
async fn delayed_mysql_logins_do_not_fill_the_server() {
    for (user, healthy) in [(None, true), (Some("probe".to_owned()), false)] {
        // Other tests keep checking ports of 127.0.0.1 that they have closed, and would add to the count.
        let server = TcpListener::bind("127.0.7.1:0").await.unwrap();
        let mut database = group(WEB, 1, server.local_addr().unwrap(), 200);
        (database.spec.health.check.kind, database.spec.health.check.user) =
            (CheckType::Mysql, user);
        let slots = Arc::new(Mutex::new(Vec::new()));
        let held = slots.clone();
        let accepting = tokio::spawn(async move {
            while let Ok((mut stream, _)) = server.accept().await {
                let _ = stream.write_all(b"\x05\0\0\0\x0a8.4\0").await;
                held.lock().push(stream);
            }
        });
        let mut cluster = cluster();
        cluster.groups = [("web".to_owned(), database)].into();
        let runner = Runner::new(8);
        runner.configure(&cluster);
        let counter = if healthy { &runner.counters.passed } else { &runner.counters.failed };
        eventually("eight checks have a result", || counter.load(Ordering::Relaxed) >= 8).await;
        assert_eq!(slots.lock().len(), 2);
        let local = &runner.local()[&WEB];
        assert_eq!(local.healthy, Some(healthy));
        let expected =
            if healthy { "delays failed logins" } else { "200 ms; the next check waits" };
        assert!(local.explanation(local.healthy).unwrap().contains(expected), "{local:?}");

        accepting.abort();
        slots.lock().clear();
        let reason = || runner.local()[&WEB].reason.clone().unwrap_or_default();
        eventually("the end of the server is detected", || reason().contains("refused")).await;
    }
}

#[tokio::test]
async fn missing_password_file_withdraws_report_unless_backend_is_dead() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cache = group(WEB, 1, server.local_addr().unwrap(), 50);
    cache.spec.health.timeout_ms = 20_000;
    let accepting = tokio::spawn(async move {
        let mut streams = Vec::new();
        while let Ok((mut stream, _)) = server.accept().await {
            let _ = stream.write_all(b"-NOAUTH\r\n").await;
            let _ = stream.shutdown().await;
            streams.push(stream);
        }
    });
    cache.spec.health.check.writable = true;
    cache.spec.health.check.kind = CheckType::Redis;
    cache.spec.health.check.password_file = Some("absent".to_owned());
    let mut cluster = cluster();
    cluster.groups = [("web".to_owned(), cache)].into();
    let (runner, folder) = (Runner::new(8), tempfile::tempdir().unwrap());
    runner.set_settings(LocalSettings { passwords: folder.path().into(), ..Default::default() });
    runner.configure(&cluster);
    eventually("the check is prevented", || runner.uncheckable() == 1).await;
    assert!(runner.local()[&WEB].explanation(None).unwrap().contains("absent: No such file"));
    eventually("checks repeat", || runner.counters.prevented.load(Ordering::Relaxed) > 4).await;
    assert_eq!(runner.local()[&WEB].healthy, None);

    accepting.abort();
    eventually("the backend fails", || runner.local()[&WEB].healthy == Some(false)).await;
    assert!(runner.local()[&WEB].explanation(Some(false)).unwrap().contains("No such file"));
    assert_eq!((runner.uncheckable(), runner.unchecked()), (1, 0));
    std::fs::write(folder.path().join("absent"), "a").unwrap();
    eventually("the whole check runs", || runner.uncheckable() == 0).await;
}

#[tokio::test]
async fn tracking_backends_share_one_result_from_the_start() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = server.local_addr().unwrap();
    let mut others = group(BackendId(2), 2, address, 60_000);
    others.spec.health.check.track = Some("web/b0".into());
    let chained = &mut others.backends.get_mut("b1").unwrap().spec;
    chained.health.insert("track".into(), Value::text("others/b0"));
    let mut cluster = cluster();
    cluster.groups =
        [("web".into(), group(WEB, 1, address, 60_000)), ("others".into(), others)].into();
    let runner = Runner::new(8);
    let reported = || Vec::from_iter(runner.report().healthy.values().copied());
    runner.configure(&cluster);
    assert_eq!((reported(), runner.unchecked()), (vec![], 1));

    let (mut stream, _) = server.accept().await.unwrap();
    stream.write_all(b"HTTP/1.1 503 -\r\n\r\n").await.unwrap();
    eventually("all backends fail", || reported() == [false; 3]).await;
    runner.configure(&cluster);
    let reason = runner.local()[&BackendId(3)].reason.clone();
    assert_eq!(reason.as_deref(), Some("tracks web/b0: HTTP status 503"));

    // Replace the tracked backend, which gives it a new ID. The tracking backends must follow the replacement.
    let mut replaced = group(BackendId(9), 1, address, 60_000);
    replaced.spec.health.check.kind = CheckType::None;
    cluster.groups.insert("web".into(), replaced);
    runner.configure(&cluster);
    assert_eq!(reported(), [true; 3]);
}

#[tokio::test]
async fn failed_first_check_of_owned_backend_is_repeated_soon() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut cluster = cluster();
    cluster.groups =
        [("a:b:c".to_owned(), group(WEB, 1, server.local_addr().unwrap(), 60_000))].into();
    let runner = Runner::new(8);
    runner.configure(&cluster);
    tokio::spawn(async move {
        for status in [503, 200] {
            let (mut stream, _) = server.accept().await.unwrap();
            stream.read_buf(&mut Vec::with_capacity(512)).await.unwrap();
            stream.write_all(format!("HTTP/1.1 {status} X\r\n\r\n").as_bytes()).await.unwrap();
        }
    });
    eventually("the check passes", || runner.local()[&WEB].healthy == Some(true)).await;
}

#[tokio::test]
async fn identical_checks_of_services_run_once_and_keep_their_result() {
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let runner = Runner::new(8);
    let configure = |services: &[u32]| {
        let mut cluster = cluster();
        let service = |n: &u32| {
            let mut group = group(BackendId(*n), 1, server.local_addr().unwrap(), 60_000);
            group.spec.health.check.kind = CheckType::Tcp;
            (format!("a:{n}:g"), group)
        };
        cluster.groups = services.iter().map(service).collect();
        runner.configure(&cluster);
    };
    configure(&[2]);
    eventually("the check passes", || runner.unchecked() == 0).await;
    for services in [&[1, 2, 3][..], &[2, 3], &[3]] {
        configure(services);
        assert_eq!(runner.backends.lock().len(), 1);
        assert_eq!(
            runner.report().healthy,
            services.iter().map(|n| (BackendId(*n), true)).collect()
        );
    }
}

#[tokio::test]
async fn report_separates_standby_refusal_and_failure() {
    use crate::health::aggregate::Finding;
    // Each letter is a result: writer, promoted writer, standby, refused login or failure.
    for (results, passes, finding) in [
        ("ws", Some(false), Some(Finding::Standby)),
        ("sp", Some(true), Some(Finding::Promoted)),
        ("sfw", Some(true), Some(Finding::Restarted)),
        ("sf", Some(false), Some(Finding::Standby)),
        ("sff", Some(false), None),
        ("wrrr", None, Some(Finding::LoginRefused)),
        ("wrrrw", Some(true), None),
    ] {
        let mut cluster = cluster();
        let runner = Runner::new(8);
        cluster.groups = [("db".to_owned(), group(WEB, 1, ([127, 0, 0, 1], 0).into(), 500))].into();
        // The task never runs, because this test does not yield.
        runner.configure(&cluster);
        let target = runner.backends.lock()[&WEB].shared_target().unwrap();
        for letter in results.chars() {
            let result = match letter {
                'w' | 'p' => Ok(()),
                's' => Err(Failure::Standby),
                'r' => Err(Failure::Refused("denied".to_owned())),
                _ => Err(Failure::backend("timeout")),
            };
            runner.record(
                WEB,
                &target,
                CheckOutcome { result, warning: None, is_promoted: letter == 'p' },
            );
        }
        let report = runner.report();
        assert_eq!(report.healthy.get(&WEB).copied(), passes, "{results}");
        assert_eq!(report.findings.get(&WEB).copied(), finding, "{results}");
    }
}
