//! Tests that a reason never shows a password that the server has repeated.

use super::*;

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
        let check =
            HealthCheck { password_file: Some(PASSWORD_FILE.into()), ..HealthCheck::new(kind) };
        let reason = converse(&check, greeting, replies).await.0.unwrap_err();
        assert!(!reason.contains("hunter"), "{reason}");
    }
}
