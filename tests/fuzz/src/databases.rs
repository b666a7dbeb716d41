//! Implements the `databases` target, which runs a health check against a server on the loopback interface. The first
//! byte selects the database, the second holds the check's options, and the rest is what the server sends.

use holdfast_node_backends::health::check::{Checker, LocalSettings};
use holdfast_node_backends::health::failure::Failure;
use holdfast_node_backends::health::target::Target;
use holdfast_schema::config::CheckType::{Mysql, Postgresql, Redis};
use holdfast_schema::config::{HealthCheck, HealthSpec};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

const USER: &str = "monitor";
const PASSWORD: &str = "hunter2";

/// The option bits in the input's second byte.
const LOGIN: u8 = 1;
const WRITABLE: u8 = 2;
const STARTTLS: u8 = 4;

/// The replies of healthy servers to a check with `LOGIN` and `WRITABLE`.
const HEALTHY: [(u8, &[u8]); 4] = [
    (0, b"+OK\r\n+PONG\r\n:0\r\n"),
    (1, b"\x05\0\0\0\x0a8.4\0\x19\0\0\x02\xfecaching_sha2_password\0ab\x02\0\0\x04\x01\x03\x01\0\0\x05\0\x01\0\0\x01\0\
          \x01\0\0\x01\xfe\x04\0\0\x02\x010\x010\x01\0\0\x03\xfe\x01\0\0\x01\xfe\x01\0\0\x02\xfe"),
    (2, b"NR\0\0\0\x0c\0\0\0\x05saltR\0\0\0\x08\0\0\0\0Z\0\0\0\x05IT\0\0\0\x04D\0\0\0\x07off"),
    (2, b"NR\0\0\0\x08\0\0\0\x0aR\0\0\0\x16\0\0\0\x0br=a,s=AAAA,i=1Z\0\0\0\x05ID\0\0\0\x07off"),
];

/// The replies of servers that request the password in clear text, and then echo it.
const HOSTILE: [(u8, &[u8]); 4] = [
    (0, b"-ERR hunter2\r\n"),
    (1, b"\x05\0\0\0\x0a8.4\0\x08\0\0\x02\xfedialog\0\x0a\0\0\x04\xff\x15\x04hunter2"),
    (1, b"\x14\0\0\0\x0a8.4\0idid12345678\0\0\x08hunter2"),
    (2, b"NR\0\0\0\x08\0\0\0\x03E\0\0\0\x15C28P01\0Mhunter2\0\0"),
];

pub fn seeds() -> Vec<Vec<u8>> {
    let with_options =
        |(kind, replies)| (0..8).map(move |options| [&[kind, options][..], replies].concat());
    HEALTHY.into_iter().chain(HOSTILE).flat_map(with_options).collect()
}

pub fn check(data: &[u8]) {
    if let [kind, options, replies @ ..] = data {
        passes(*kind, *options, replies);
    }
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

/// Runs a database check against a fake server that sends `replies`, and asserts the check's invariants. Returns
/// whether the server passed.
fn passes(kind: u8, options: u8, replies: &[u8]) -> bool {
    let (kind, has) = ([Redis, Mysql, Postgresql][usize::from(kind % 3)], |bit| options & bit != 0);
    let check = HealthCheck {
        user: has(LOGIN).then(|| USER.into()),
        password_file: has(LOGIN).then(|| "password".into()),
        writable: has(WRITABLE),
        starttls: has(STARTTLS) && kind != Redis,
        ..HealthCheck::new(kind)
    };
    let (result, sent) = converse(check.clone(), replies);
    let (sent_user, sent_password) = (contains(&sent, USER), contains(&sent, PASSWORD));
    // The fake server cannot complete a TLS handshake, so a check with `starttls` must fail without sending
    // credentials.
    assert!(!check.starttls || result.is_err() && !sent_user && !sent_password, "TLS was omitted");
    assert!(kind == Redis || !sent_password, "an unverified server received the password");
    match &result {
        Ok(()) => {
            let evidence = match kind {
                Redis => "\n:",
                Mysql => "\x010",
                _ => "off",
            };
            assert!(!replies.is_empty(), "a silent server passed");
            assert!(!check.writable || contains(replies, evidence), "a read-only server passed");
        }
        Err(Failure::Standby) => assert!(check.writable, "a standby failed without `writable`"),
        Err(Failure::Backend(reason) | Failure::Refused(reason)) => {
            let knows_password = sent_password || kind == Mysql && sent_user;
            assert!(!knows_password || !reason.contains(PASSWORD), "{reason}");
            assert!(reason.len() < 1_000 && !reason.contains(char::is_control), "{reason:?}");
            assert!(!reason.starts_with("no answer"), "the end of the connection was ignored");
        }
        Err(other) => panic!("the server's fault was attributed to the director: {other:?}"),
    }
    result.is_ok()
}

/// Returns the check's result, and the bytes that it sent.
#[tokio::main(flavor = "current_thread")]
async fn converse(check: HealthCheck, mut replies: &[u8]) -> (Result<(), Failure>, Vec<u8>) {
    let (listener, folder) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), tempfile::tempdir().unwrap());
    std::fs::write(folder.path().join("password"), PASSWORD).unwrap();
    let settings = LocalSettings { passwords: folder.path().into(), ..Default::default() };
    let requests_tls =
        check.kind == Postgresql && (check.starttls || check.password_file.is_some());
    let health = HealthSpec { check, timeout_ms: 100_000, ..Default::default() };
    let (target, mut sent) = (Target::new(listener.local_addr().unwrap(), health), Vec::new());
    let server = async {
        let (mut stream, _) = listener.accept().await?;
        // Send PostgreSQL's one-byte answer to a TLS request separately, because the check requires that byte to arrive
        // without further data.
        if requests_tls && let [answer @ (b'S' | b'N'), rest @ ..] = replies {
            stream.read_u64().await?;
            stream.write_u8(*answer).await?;
            stream.read_buf(&mut sent).await?;
            replies = rest;
        }
        stream.write_all(replies).await?;
        stream.shutdown().await?;
        stream.read_to_end(&mut sent).await
    };
    let client = async { Checker::new(&target, &settings).check().await.result };
    let (_, result) = tokio::join!(server, client);
    (result, sent)
}

#[test]
fn healthy_seeds_pass_only_if_complete() {
    for (kind, replies) in HEALTHY {
        for end in 0..=replies.len() {
            assert_eq!(passes(kind, LOGIN | WRITABLE, &replies[..end]), end == replies.len());
        }
    }
}
