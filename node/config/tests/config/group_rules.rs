//! Tests the errors about priorities, `single-active`, drain deadlines, `udp-replies` and QUIC-LB.

use holdfast_config::check_cluster;

const QUIC: &str = "protocol = 'udp'\nscheduler = 'quic-lb'";
const KEY: &str = "quic-key = '000102030405060708090a0b0c0d0e0f'";
const ID: &str = "server-id = '0002'";
const SOURCE: &str = "[[group.discovery]]\nhost = 'app.test'\nport = 80\nname = 'app'";

#[test]
fn invalid_keys_get_line_cause_and_remedy() {
    // The columns are: listener keys, group keys, keys of the second backend, and the expected cause. `#!` marks
    // the line of the error.
    let cases: &[(&str, &str, &str, &str)] = &[
        ("", "", "priority = 65536 #!", "65535"),
        ("", "", "drain-deadline = '1s' #!", "without `drain`"),
        ("", "", &format!("{SOURCE}\ndrained = ['10.0.0.9:80 soon'] #!"), "optional deadline"),
        ("", "single-active = true\nmin-healthy = 2 #!", "", "cannot be combined"),
        ("protocol = 'http'", "single-active = true #!", "", "proxies serve"),
        ("protocol = 'http'", "", "drain = true\ndrain-deadline = '1s' #!", "proxies serve"),
        ("scheduler = 'quic-lb' #!", "", ID, "only with protocol"),
        ("udp-replies = 1 #!", "", "", "has no effect with protocol"),
        ("protocol = 'udp'\nmode = 'dsr-l2'\nudp-replies = 1 #!", "", "", "can only be 0"),
        ("quic-config-id = 1 #!", "", "", "has no effect with scheduler"),
        (&format!("{QUIC}\npersistence = '1m' #!"), "", ID, "cannot be combined"),
        (&format!("{QUIC}\nquic-key = 'abcd' #!"), "", ID, "32 hexadecimal digits"),
        (&format!("{QUIC}\n{KEY} #!"), "", ID, "needs `quic-nonce-length`"),
        (&format!("{QUIC}\n{KEY}\nquic-nonce-length = 18 #!"), "", ID, "have 20 bytes"),
        (QUIC, "", "server-id = '00g2' #!", "hexadecimal digits"),
        (QUIC, "", "server-id = '02' #!", "another length"),
        (QUIC, "", "server-id = '000A' #!", "the same `server-id`"),
        (
            QUIC,
            "",
            &format!("{ID}\n[[group.backend]]\nname = 'b3' #!\naddress = '10.0.0.3'"),
            "no `server-id`",
        ),
        (QUIC, "", &format!("{ID}\n{SOURCE} #!"), "discovered backends"),
    ];
    for (listener, group, backend, cause) in cases {
        let text = format!(
            "kind = 'cluster'\nlip-pool = ['198.51.100.0/28']\n\
             [[listener]]\nname = 'web'\nvip = '203.0.113.10'\nport = 80\n{listener}\n\
             [[group]]\nname = 'default'\n{group}\n\
             [[group.backend]]\nname = 'b1'\naddress = '10.0.0.1:80'\nserver-id = '000a'\n\
             [[group.backend]]\nname = 'b2'\naddress = '10.0.0.2:80'\n{backend}\n"
        );
        let line = 1 + text.lines().position(|line| line.ends_with("#!")).unwrap();
        let errors = check_cluster(&text, "c.toml").expect_err(&text).0;
        let [error] = &errors[..] else { panic!("{errors:?}") };
        let shown = error.to_string();
        assert!(shown.contains(&format!("c.toml:{line}:")) && shown.contains(cause), "{shown}");
        // The error about a number out of range needs no hint, because its message names the valid range.
        assert!(!error.hint.is_empty() || *cause == "65535", "{shown}");
    }
}
