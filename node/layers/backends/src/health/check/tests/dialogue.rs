//! Tests steps, negation and regular expressions.

use holdfast_config::parse_cluster;

use super::*;

fn check(keys: &str) -> HealthCheck {
    let text = format!("kind = 'cluster'\n[[group]]\nname = 'g'\nhealth = {{ {keys} }}");
    parse_cluster(&text, "test").unwrap().groups.remove(0).health.check
}

#[tokio::test]
async fn each_request_gets_its_own_reply() {
    let check = check(
        r"type = 'tcp', expect = 'hello', steps = [
            { send = 'a', expect = 'two' }, { expect = 'one', reject = 'bad' },
            { send-hex = '62', expect-regex = '^\xff\d+' }, { send = 'c', reject-regex = '(?i)^err' }, { send = 'd' }]",
    );
    let (result, sent) = converse(&check, b"hello bad", &[b"one two", b"\xff12", b"no err"]).await;
    assert_eq!((result, sent), (Ok(()), Some(b"abcd".to_vec())));
    let long = format!("one two {} bad", "x".repeat(8_000));
    for (replies, expected) in [
        (&[&b"two"[..]][..], "step 1: the connection was closed after \"two\""),
        (&[long.as_bytes()], "step 1: the reply contains \"bad\""),
        (&[b"one two", b" \xff1"], "step 3: the connection was closed"),
        (&[b"one two", b"\xff1", b"ERR"], "step 4: the reply contains a match for '(?i)^err'"),
        (&[b"one two", b"\xff1", b""], "step 4: the connection was closed before"),
    ] {
        assert_result(&converse(&check, b"hello", replies).await.0, expected);
    }
}

#[tokio::test]
async fn silence_does_not_satisfy_a_negation() {
    let tcp = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let udp = tokio::net::UdpSocket::bind("127.0.0.1:0").await.unwrap();
    for (kind, address) in [("tcp", tcp.local_addr()), ("udp", udp.local_addr())] {
        let check = check(&format!("type = '{kind}', send = 'a', reject = 'bad'"));
        assert_result(&result_within(&check, address.unwrap(), 50).await, "no answer");
    }
}

#[tokio::test]
async fn conditions_apply_to_the_whole_body_only() {
    let response: &[u8] =
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nup, d\r\n3\r\nown\r\n0\r\n\r\n";
    for (keys, expected) in [
        (r"expect-regex = '^up, \w+n$', reject = 'chunked'", ""),
        ("expect-regex = 'd$'", "the body does not contain a match for 'd$'"),
        ("expect = 'up', reject = 'down'", "the body contains \"down\""),
        ("reject-regex = 'do?wn'", "the body contains a match"),
        ("steps = [{ expect = 'down' }, { expect = 'up' }]", ""),
        ("steps = [{ expect = 'down' }, { expect = 'left' }]", "does not contain \"left\""),
    ] {
        let check = check(&format!("type = 'http', {keys}"));
        assert_result(&converse(&check, b"", &[response]).await.0, expected);
    }
    let check = check("type = 'http', reject = 'down'");
    assert_result(&converse(&check, b"", &[b"HTTP/1.1 204 -\r\n\r\n"]).await.0, "");
    let endless = endless_server(b"HTTP/1.1 200 OK\r\n\r\n", b"0123456789").await;
    assert_result(&result(&check, endless).await, "longer than 1 MiB");
}
