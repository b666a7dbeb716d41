//! Tests that a failure message never shows the password, and that only a verified server receives the password.

use holdfast_test_support::certificates::server_params;

use super::*;
use crate::health::check::Authority;

#[tokio::test]
async fn repeated_password_is_not_shown() {
    let mysql: &[u8] = b"\x05\0\0\0\x0a8.4\0";
    let request: &[u8] = b"R\0\0\0\x08\0\0\0\x03";
    type Bytes = &'static [u8];
    let cases: [(CheckType, Bytes, &[Bytes]); 9] = [
        (CheckType::Redis, b"", &[b"-ERR hunter2\r\n"]),
        (CheckType::Redis, b"", &[b"hunter2"]),
        (CheckType::Redis, b"", &[b"+OK\r\n", b"-LOADING hunter2\r\n"]),
        (CheckType::Mysql, mysql, &[b"\x0a\0\0\x02\xff\x15\x04hunter2"]),
        (CheckType::Mysql, mysql, &[b"hunter2"]),
        (CheckType::Mysql, mysql, &[b"\x09\0\0\x02hunter2"]),
        (CheckType::Postgresql, b"", &[b"N", request, b"E\0\0\0\x15C28P01\0Mhunter2\0\0"]),
        (CheckType::Postgresql, b"", &[b"N", request, b"E\0\0\0\x11Chunter2\0Ma\0\0"]),
        (CheckType::Postgresql, b"", &[b"N", request, b"p\0\0\0\x0chunter2\0"]),
    ];
    for (kind, greeting, replies) in cases {
        let check = HealthCheck { unverified_password: true, ca: None, ..verifying(kind) };
        let reason = converse(&check, greeting, replies).await.0.unwrap_err();
        assert!(!reason.contains("hunter"), "{reason}");
    }
}

#[tokio::test]
async fn unverified_postgresql_gets_no_plain_password() {
    let replies: &[&[u8]] = &[b"N", b"R\0\0\0\x08\0\0\0\x03"];
    for unverified_password in [false, true] {
        let check =
            HealthCheck { unverified_password, ca: None, ..verifying(CheckType::Postgresql) };
        let (result, sent) = converse(&check, b"", replies).await;
        assert_eq!(sent.unwrap().ends_with(b"hunter2\0"), unverified_password);
        assert_eq!(
            result.unwrap_err().starts_with("refused: the server needs the password"),
            !unverified_password
        );
    }
}

#[tokio::test]
async fn unverified_mysql_gets_no_plain_password() {
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join(PASSWORD_FILE), "hunter2").unwrap();
    let settings = LocalSettings { passwords: folder.path().into(), ..Default::default() };
    for unverified_password in [false, true] {
        let (address, server) = serve_once(async |mut stream| {
            stream.write_all(b"\x14\0\0\0\x0a8.4\0idid12345678\0\0\x08").await.unwrap();
            stream.read_exact(&mut [0; 36]).await.unwrap();
            let mut stream = acceptor(&[]).accept(stream).await.unwrap();
            let mut received = Vec::with_capacity(8192);
            for reply in [&b"\x02\0\0\x03\x01\x04"[..], b"\x0b\0\0\x05\xff\x15\x04#28000no"] {
                stream.read_buf(&mut received).await.unwrap();
                stream.write_all(reply).await.unwrap();
            }
            received
        })
        .await;
        let check = HealthCheck { unverified_password, ca: None, ..verifying(CheckType::Mysql) };
        let target = target(&check, address, TIMEOUT_MS);
        let result = result_with(&target, &mut ProxyHeader::new(target.header), &settings).await;
        assert_eq!(server.await.unwrap().ends_with(b"hunter2\0"), unverified_password);
        assert_eq!(result.unwrap_err().contains("set health `ca`"), !unverified_password);
    }
}

#[tokio::test]
async fn only_a_verified_server_receives_the_password() {
    let ca = Certified::ca("ca");
    let mut params = server_params(&["db.test"]);
    params.serial_number = Some(7.into());
    let server = Certified::new(params, Some(&ca));
    let revoking = |serial| ca.pem.clone() + &ca.revocation_list(1, &[serial], 2120);
    let folder = tempfile::tempdir().unwrap();
    std::fs::write(folder.path().join(PASSWORD_FILE), "hunter2").unwrap();
    let settings = LocalSettings { passwords: folder.path().into(), ..Default::default() };
    for (trusted, name, expected) in [
        (ca.pem.clone(), Some("db.test"), ""),
        (ca.pem.clone(), Some("*"), ""),
        (revoking(8), Some("*"), ""),
        (revoking(7), Some("db.test"), "is revoked"),
        (revoking(7), Some("*"), "is revoked"),
        (server.pem.clone(), None, ""),
        (ca.pem.clone(), None, "not valid for 127.0.0.1"),
        (ca.pem.clone(), Some("other.test"), "not valid for other.test"),
        (Certified::ca("ca").pem, Some("*"), "not signed by health `ca`"),
    ] {
        let acceptor = acceptor_with(&server, &[]);
        let (address, server) = serve_once(async move |stream| {
            let (mut stream, mut received) = (acceptor.accept(stream).await.ok()?, Vec::new());
            for reply in ["+OK\r\n", "+PONG\r\n"] {
                stream.read_buf(&mut received).await.ok()?;
                stream.write_all(reply.as_bytes()).await.ok()?;
            }
            String::from_utf8(received).ok()
        })
        .await;
        let check =
            HealthCheck { server_name: name.map(Into::into), ..verifying(CheckType::Redis) };
        let authority = Some(Arc::new(Authority::new(&trusted)));
        let target = Target { authority, ..target(&check, address, TIMEOUT_MS) };
        let result = result_with(&target, &mut ProxyHeader::new(target.header), &settings).await;
        assert_result(&result, expected);
        assert_eq!(
            server.await.unwrap().is_some_and(|text| text.contains("hunter2")),
            result.is_ok()
        );
    }
}

#[tokio::test]
async fn ca_forbids_a_login_without_tls() {
    let (postgresql, mysql) = (verifying(CheckType::Postgresql), verifying(CheckType::Mysql));
    assert_result(&converse(&postgresql, b"", &[b"N"]).await.0, "does not offer TLS");
    let accepted: &[u8] = b"\x07\0\0\x02\0\0\0\x02\0\0\0";
    assert_result(
        &converse(&mysql, b"\x05\0\0\0\x0a8.4\0", &[accepted]).await.0,
        "does not offer TLS",
    );
}

fn verifying(kind: CheckType) -> HealthCheck {
    let (password_file, ca) = (Some(PASSWORD_FILE.into()), Some("db".into()));
    HealthCheck { password_file, ca, ..HealthCheck::new(kind) }
}
