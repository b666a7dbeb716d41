//! Tests the checks of TCP, UDP, Redis, PostgreSQL and SMTP servers.

use tokio::net::UdpSocket;

use super::*;

fn exchange(kind: CheckType) -> HealthCheck {
    let (send_hex, expect) = (Some("00ff".to_owned()), Some("ready".to_owned()));
    HealthCheck { send_hex, expect, ..HealthCheck::new(kind) }
}

#[tokio::test]
async fn tcp_check_requires_a_connection() {
    let tcp = HealthCheck::default();
    assert_eq!(converse(&tcp, b"220 unread greeting\r\n", &[]).await, (Ok(()), Some(vec![])));
    let closed = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    assert_result(&result(&tcp, closed).await, "refused");
}

#[tokio::test]
async fn tcp_reply_must_contain_expected_bytes() {
    let check = exchange(CheckType::Tcp);
    assert_eq!(converse(&check, b"I am rea", &[b"dy."]).await, (Ok(()), Some(vec![0, 0xff])));
    assert_result(&converse(&check, b"", &[b"busy\x1b"]).await.0, r#"closed after "busy\x1b""#);
    assert_result(&result(&check, endless_server(b"", b"read").await).await, "within 16 KiB");
    let (address, _server) = serve_once(async |mut stream| {
        stream.write_all(b"busy").await.unwrap();
        stream.read_to_end(&mut Vec::new()).await
    })
    .await;
    assert_result(&result_within(&check, address, 1_000).await, "1000 ms; received \"busy\"");
}

#[tokio::test]
async fn udp_check_fails_on_error_or_wrong_reply() {
    let (plain, expecting) = (HealthCheck::new(CheckType::Udp), exchange(CheckType::Udp));
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    for (reply, expected) in [("I am ready", ""), ("busy", "unexpected reply \"busy\"")] {
        let server = async {
            let mut request = [1; 8];
            let (length, client) = socket.recv_from(&mut request).await.unwrap();
            assert_eq!(request[..length], [0, 0xff]);
            socket.send_to(reply.as_bytes(), client).await.unwrap();
        };
        assert_result(&tokio::join!(result(&expecting, address), server).0, expected);
    }
    assert_result(&result_within(&plain, address, 50).await, "");
    assert_result(&result_within(&expecting, address, 50).await, "no answer within 50 ms");
    // A connected socket keeps its port reserved, and the kernel refuses datagrams from other senders.
    socket.connect(address).await.unwrap();
    assert_result(&result(&plain, address).await, "refused");
}

#[tokio::test]
async fn redis_passes_unless_it_cannot_serve() {
    for (reply, expected) in [
        ("+PONG\r\n", ""),
        ("-NOAUTH Authentication required.\r\n", ""),
        ("-LOADING the dataset\r\n", "\"-LOADING the dataset\""),
        ("+PO", "closed after"),
    ] {
        let check = HealthCheck::new(CheckType::Redis);
        assert_result(&converse(&check, b"", &[reply.as_bytes()]).await.0, expected);
    }
}

#[tokio::test]
async fn smtp_reads_multiline_replies_and_quits() {
    let check = HealthCheck::new(CheckType::Smtp);
    let (result, sent) = converse(&check, b"220-a\r\n220 b\r\n", &[b"250-a\r\n250\r\n"]).await;
    assert_eq!((result, sent.unwrap()), (Ok(()), b"EHLO localhost\r\nQUIT\r\n".to_vec()));
    let (result, sent) = converse(&check, b"220-a\r\n554 closed\r\n", &[]).await;
    assert_result(&result, "greeting is \"554 closed\"");
    assert_eq!(sent.unwrap(), b"QUIT\r\n");
    assert_result(&converse(&check, b"220 a\r\n", &[b"421 busy\r\n"]).await.0, "EHLO is \"421");
    let (result, sent) = converse(&check, b"220 a\r\n", &[b"502-a\r\n502 b\r\n", b"250\r\n"]).await;
    assert!(result.is_ok() && sent.unwrap().ends_with(b"HELO localhost\r\nQUIT\r\n"));
    assert_result(&converse(&check, &b"220-a\r\n".repeat(200), &[]).await.0, "100 lines");
}

#[tokio::test]
async fn postgresql_fails_only_on_server_faults() {
    let error = |code: &str| {
        let fields = format!("SFATAL\0C{code}\0Mthe cause\0\0");
        [&b"E"[..], &(fields.len() as u32 + 4).to_be_bytes(), fields.as_bytes()].concat()
    };
    let check = HealthCheck { user: Some("me".into()), ..HealthCheck::new(CheckType::Postgresql) };
    for (reply, expected) in [
        (b"R\0\0\0\x0c\0\0\0\x05salt".to_vec(), ""),
        (error("28000"), ""),
        (error("57P03"), "PostgreSQL error 57P03: \"the cause\""),
        (error("53300"), "53300"),
        (b"Ecould not fork\0".to_vec(), "could not fork"),
        (b"R\0\0\0\0".to_vec(), "not a PostgreSQL reply"),
        (b"RFB 003.008\n".to_vec(), "not a PostgreSQL reply"),
    ] {
        assert_result(&converse(&check, b"", &[&reply]).await.0, expected);
    }
    let (result, sent) = converse(&check, b"", &[b"R\0\0\0\x08\0\0\0\0Z\0\0\0\x05I"]).await;
    assert_eq!(result, Ok(()));
    assert_eq!(sent.unwrap(), b"\0\0\0\x23\0\x03\0\0user\0me\0database\0postgres\0\0X\0\0\0\x04");
}

#[tokio::test]
async fn unanswered_connections_do_not_delay_next_check() {
    for kind in [CheckType::Smtp, CheckType::Mysql, CheckType::Postgresql] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = target(&HealthCheck::new(kind), listener.local_addr().unwrap(), 100);
        let settings = LocalSettings::default();
        let (mut checker, mut unanswered) = (Checker::new(&target, &settings), Vec::new());
        for _ in 0..4 {
            assert!(checker.check().await.result.is_err());
            let accepted = tokio::time::timeout(Duration::from_secs(10), listener.accept()).await;
            unanswered.push(accepted.expect("each check connects"));
        }
    }
}
