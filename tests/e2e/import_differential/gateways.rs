//! Generates configurations that serve several applications under one host, with rewrites, limits and header changes.
//!
//! A file limits either request rates or body sizes, but never both, because the compared programs apply these limits
//! in different orders. The rates are so low that no rate limit refills during a comparison.

use super::dice::Dice;
use super::site::Addresses;

/// The prefixes of the applications.
pub const PREFIXES: [&str; 3] = ["/auth", "/orders", "/files"];

/// Includes each line with a probability of one half.
fn some(dice: &mut Dice, lines: &[&str]) -> String {
    lines.iter().filter(|_| dice.chance(50)).flat_map(|line| ["  ", line, "\n"]).collect()
}

pub fn nginx(dice: &mut Dice, addresses: &Addresses, name: &str) -> String {
    let temp = holdfast_tests::web::temp_paths(&addresses.dir.display());
    let mut server = format!(
        "listen 80; server_name {name};\n  if ($host = old.test) {{ return 301 http://a.test$request_uri; }}\n  \
         location /up {{ return 200 up; }}\n  location /old {{ {} }}\n",
        dice.pick(&["return 302 /new$is_args$args;", "rewrite ^ https://$host/new permanent;"])
    );
    server += &some(dice, &["add_header X-Site 1;", "proxy_hide_header X-Private;"]);
    let common = some(
        dice,
        &[
            "proxy_set_header X-Client $remote_addr;",
            "proxy_set_header X-Role guest;",
            "add_header X-Proxied 1;",
        ],
    );
    let (has_rates, mut zones) = (dice.chance(70), String::new());
    for (pool, prefix) in PREFIXES.into_iter().enumerate() {
        let (backend, inner) = (addresses.server(pool, 0), dice.pick(&["/", "/inner/"]));
        let host = "proxy_set_header Host $host;";
        let cookies = format!("proxy_cookie_path {inner} {prefix}/;");
        let mut content = match dice.below(5) {
            0 => format!("{host} proxy_pass http://{backend};\n"),
            1 => {
                format!(
                    "{host} rewrite ^{prefix}/(.*) {inner}$1 break; proxy_pass http://{backend};\n"
                ) + &some(dice, &[&cookies])
            }
            _ => {
                let explicit = format!("proxy_redirect http://{backend}{inner} {prefix}/;");
                let redirects = dice.pick(&["", "", "proxy_redirect off;", &explicit]);
                format!("proxy_pass http://{backend}{inner}; {redirects}\n")
                    + &some(dice, &[host, &cookies])
            }
        };
        content += &some(
            dice,
            &["proxy_set_header X-Tag $host$request_uri;", "proxy_set_header Cookie '';"],
        );
        // Use either the rate-limit zone `shared` or a zone for this prefix alone. A second shared zone could not be
        // imported, because a listener supports only one zone that spans several rules.
        let zone = if dice.chance(60) { "shared" } else { &prefix[1..] };
        if zone == "shared" {
            server += &some(dice, &[&format!("location {prefix}/open/ {{ return 204; }}")]);
        }
        if !has_rates {
            content += "  client_max_body_size 10;\n";
        } else if dice.chance(85) {
            content += &format!("  limit_req zone={zone} burst=4 nodelay; limit_req_status 429;\n");
            if !zones.contains(zone) {
                let key = dice.pick(&["$binary_remote_addr", "$remote_addr", "$http_x_key"]);
                zones += &format!("limit_req_zone {key} zone={zone}:1m rate=1r/m;\n");
            }
        }
        let refusal = dice.pick(&["", "", "if ($http_x_role) { return 403; } "]);
        server += &format!("  location {prefix}/ {{ {refusal}{content}{common}  }}\n");
    }
    format!("events {{}}\nhttp {{ {temp}access_log off;\n{zones}server {{ {server}}} }}\n")
}

pub fn haproxy(dice: &mut Dice, addresses: &Addresses, name: &str) -> String {
    let limit = if dice.chance(70) {
        "stick-table type ip size 100 store http_req_rate(1h)\n  http-request track-sc0 src\n  \
             http-request deny deny_status 429 if { sc_http_req_rate(0) gt 6 }"
    } else {
        "http-request deny deny_status 413 if { req.hdr_val(content-length) gt 10 }"
    };
    let (front_limit, back_limit) = if dice.chance(40) { (limit, "") } else { ("", limit) };
    let mut text = format!(
        "global\n  maxconn 500\n  nbthread 1\ndefaults\n  mode http\n  timeout connect 5s\n  timeout client 30s\n  \
         timeout server 30s\nfrontend {name}\n  bind :80\n  \
         http-request redirect prefix http://a.test code 301 if {{ hdr(host) -i old.test }}\n  \
         http-request return status 200 if {{ path_beg /up/ }}\n  {front_limit}\n  \
         http-request redirect {} if {{ path_beg /old/ }}\n",
        dice.pick(&["location /new", "scheme https", "prefix /new drop-query code 308"])
    );
    text += &some(
        dice,
        &[
            "http-request deny if { path_beg /files/ } { hdr(x-role) staff }",
            "http-request set-header X-Role guest",
            "http-request set-header X-Client %[src]",
            "http-after-response set-header X-Site 1",
            "http-response set-header X-Proxied 1",
        ],
    );
    let mut backends = String::new();
    for (pool, prefix) in PREFIXES.into_iter().enumerate() {
        text += &format!("  use_backend pool{pool} if {{ path_beg {prefix}/ }}\n");
        backends += &format!(
            "backend pool{pool}\n  server a {}\n  {back_limit}\n",
            addresses.server(pool, 0)
        );
        let inner = dice.pick(&["/", "/inner/"]);
        backends += &some(
            dice,
            &[
                "http-request set-header X-Tag %[hdr(host)]%[pathq]",
                "http-request del-header Cookie",
                "http-request set-header Host inner.test",
                &format!("http-request replace-path ^{prefix}/(.*) {inner}\\1"),
                "http-after-response set-header X-Proxied 2",
                "http-response del-header X-Private",
            ],
        );
    }
    text + &backends
}
