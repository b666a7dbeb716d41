//! Gives each key a topic and a label. An unlisted key appears under "Other", with a label derived from its name.

/// Each topic, with the name prefixes of its keys. A key belongs to the topic with the longest matching prefix.
pub const TOPICS: [(&str, &str); 15] = [
    ("Matching", "path- method header query client"),
    ("Actions", "split redirect rewrite body content-type"),
    (
        "Request and reply",
        "send expect reject digest status steps also service program arguments user password database writable",
    ),
    (
        "Scheduling",
        "kind min-healthy failback slow-start single-active multi-writer backup priority retr no-backend drain quic server-id",
    ),
    ("Cookies and persistence", "cookie persistence"),
    (
        "Access and logins",
        "allow deny public basic-auth forward-auth client-ca client-certificate require- trusted",
    ),
    ("Limits", "max- request rate- client-prefix syn- queue-"),
    ("Headers and responses", "set- remove- keep-header strict-header gzip error-page"),
    ("Timing", "idle- header-timeout connect- response- reset-dead timeout rise fall remove-after"),
    ("TLS", "tls starttls ca server-name alpn certificate key- no-http-redirect"),
    ("Connections to backends", "backend- client-address proxy-header"),
    ("Logs", "access-log"),
    ("Addresses", "port address via preferred- return- outside- family resolvers"),
    ("Forwarding and failover", "mode tunnel mss fast-lane replicate unknown new-udp"),
    ("Other", ""),
];

pub fn topic(key: &str) -> &'static str {
    let starts = TOPICS
        .iter()
        .flat_map(|(topic, starts)| starts.split(' ').map(move |start| (*topic, start)));
    starts
        .filter(|(_, start)| key.starts_with(start))
        .max_by_key(|(_, start)| start.len())
        .unwrap_or_default()
        .0
}

pub fn label(key: &str) -> String {
    let phrase = match key {
        "vip" => "address (VIP)",
        "mode" => "forwarding mode",
        "mss" => "maximum segment size",
        "allow" => "allowed clients",
        "deny" => "denied clients",
        "gzip" => "compress responses",
        "rise" => "successes until healthy",
        "fall" => "failures until unhealthy",
        "basic-auth" => "password file",
        "forward-auth" => "authentication servers",
        "no-http-redirect" => "no redirect from HTTP",
        "backend-unverified" => "do not verify backends",
        "no-backend" => "without a backend",
        "new-udp" => "new UDP flows",
        "ports" => "several ports",
        "reset-dead-after" => "reset connections to a dead backend after",
        "also" => "further checks",
        "track" => "follow another backend",
        "client-address" => "pass the client's address",
        other => other,
    };
    let word = |word: &str| match word {
        "tls" | "ca" | "sni" | "alpn" | "quic" | "id" | "syn" | "vip" | "starttls" => {
            word.to_uppercase()
        }
        "max" | "min" => format!("{word}imum"),
        "prefix6" => "prefix (IPv6)".to_owned(),
        _ => word.to_owned(),
    };
    crate::console::html::sentence(&Vec::from_iter(phrase.split('-').map(word)).join(" "))
}
