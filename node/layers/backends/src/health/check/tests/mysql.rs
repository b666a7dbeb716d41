//! Tests the MySQL check with scripted replies, which cover cases that a real MariaDB server does not produce.

use super::*;
use crate::health::check::drive;

const GREETING: &[u8] = b"\x05\0\0\0\x0a8.4\0";
const OK: &[u8] = b"\x01\0\0\x04\0";
const DENIED: &[u8] = b"\x0b\0\0\x04\xff\x15\x04#28000no";
const QUIT: &[u8] = b"\x01\0\0\0\x01";

fn named() -> HealthCheck {
    HealthCheck { user: Some("me".into()), ..HealthCheck::new(CheckType::Mysql) }
}

#[tokio::test]
async fn handshake_is_always_completed() {
    let (anonymous, switch) = (HealthCheck::new(CheckType::Mysql), b"\x03\0\0\x02\xfex\0");
    let (result, sent) = converse(&named(), GREETING, &[switch, OK, OK]).await;
    assert_eq!(result, Ok(()));
    let expected = [b"me\0\0mysql_native_password\0\0\0\0\x03\x05\0\0\0\x03DO 1", QUIT].concat();
    assert!(sent.unwrap().ends_with(&expected));
    let (result, sent) = converse(&anonymous, GREETING, &[switch, DENIED]).await;
    assert_eq!(result, Ok(()));
    assert!(sent.unwrap().ends_with(b"holdfast\0\0mysql_native_password\0\0\0\0\x03"));
    assert_result(&converse(&named(), GREETING, &[DENIED]).await.0, "MySQL error 1045: \"no\"");
    assert_result(&converse(&named(), GREETING, &[&switch[..]; 5]).await.0, "did not end");
    assert_result(&converse(&anonymous, b"SSH-2.0\r\n", &[]).await.0, "not a MySQL reply");
}

#[tokio::test]
async fn galera_node_without_majority_fails() {
    let not_ready = b"\x0e\0\0\x01\xff\x17\x04#08S01WSREP";
    assert_result(&converse(&named(), GREETING, &[OK, not_ready]).await.0, "MySQL error 1047");
}

#[tokio::test]
async fn password_is_not_sent_without_tls() {
    let check = HealthCheck { password_file: Some(PASSWORD_FILE.into()), ..named() };
    let (full_login, cleartext) =
        (b"\x02\0\0\x02\x01\x04", b"\x16\0\0\x02\xfemysql_clear_password\0");
    for request in [&full_login[..], cleartext] {
        let (result, sent) = converse(&check, GREETING, &[request, DENIED]).await;
        assert_result(&result, "needs TLS");
        assert!(sent.unwrap().ends_with(b"\0\0\0\x03"));
    }
    let (result, sent) =
        converse(&HealthCheck { starttls: true, ..check }, GREETING, &[DENIED]).await;
    assert_result(&result, "does not offer TLS");
    assert!(sent.unwrap().ends_with(b"holdfast\0\0mysql_native_password\0"));
}

#[tokio::test]
async fn cached_sha2_password_needs_no_further_packet() {
    let check = HealthCheck { password_file: Some(PASSWORD_FILE.into()), ..named() };
    let switch = b"\x2c\0\0\x02\xfecaching_sha2_password\0abcdefghijklmnopqrst\0";
    let cached = [b"\x02\0\0\x04\x01\x03", OK].concat();
    let (result, sent) = converse(&check, GREETING, &[switch, &cached, OK]).await;
    assert_eq!(result, Ok(()));
    let proof = b"\x20\0\0\x03\x38\xc3\x2b\x38\x72\x3a\xff\xcd\xa5\x7b\x36\x8b\x56\x5b\xac\x62\
                  \x8d\x5a\x85\x24\x28\xb4\x02\xc2\x5c\x4a\xe0\x36\xa4\xfd\x90\x4f";
    assert!(sent.unwrap().ends_with(&[&proof[..], b"\x05\0\0\0\x03DO 1", QUIT].concat()));
}

#[tokio::test]
async fn late_greeting_decides_while_login_is_delayed() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = target(&HealthCheck::new(CheckType::Mysql), listener.local_addr().unwrap(), 50);
    let settings = LocalSettings::default();
    let mut checker = Checker::new(&target, &settings);
    let mut connections = Vec::new();
    for _ in 0..2 {
        assert!(checker.check().await.result.is_err());
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(GREETING).await.unwrap();
        drive(checker.finish(), stream.read_u8()).await.unwrap();
        connections.push(stream);
    }
    assert_eq!(checker.check().await.result, Ok(()));
}

#[tokio::test]
async fn unanswered_checks_are_bounded_and_complete_their_handshakes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let target = target(&HealthCheck::new(CheckType::Mysql), listener.local_addr().unwrap(), 100);
    let settings = LocalSettings::default();
    let mut checker = Checker::new(&target, &settings);
    for index in 0..6 {
        let reason = format!("{:?}", checker.check().await.result);
        assert_eq!(reason.contains("the next check waits up to"), index == 5, "{reason}");
    }
    for _ in 0..5 {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(GREETING).await.unwrap();
        drive(checker.finish(), stream.read_u8()).await.expect("the login is sent");
    }
}

#[tokio::test]
async fn logins_pause_only_after_repeated_tls_failures() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let check = HealthCheck { starttls: true, ..named() };
    let target = target(&check, listener.local_addr().unwrap(), TIMEOUT_MS);
    let _server = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.write_all(b"\x14\0\0\0\x0a8.4\0idid12345678\0\0\x08").await;
            let _ = stream.read_exact(&mut [0; 37]).await;
        }
    });
    let settings = LocalSettings::default();
    let mut checker = Checker::new(&target, &settings);
    for index in 0..4 {
        let reason = format!("{:?}", checker.check().await.result);
        assert!(reason.contains("TLS handshake"), "{reason}");
        assert_eq!(reason.contains("the next login is in"), index == 3, "{reason}");
        checker.finish().await;
    }
}
