//! Tests that files which `holdfast import` translates from keepalived, haproxy and nginx serve real traffic.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use holdfast_tests::prelude::*;

/// Imports a file, runs the commands in the notes that store certificates, and replaces the configuration of the
/// cluster with the result.
fn import(lab: &Lab, program: &str, text: &str, vip: IpAddr) -> Result<()> {
    let (source, pools) = (lab.write(program, text)?, lab.lip_pools.join(" --lip-pool "));
    let imported = lab.holdfast(&format!("import {source} --vip {vip} --lip-pool {pools}"))?;
    let file = imported["file"].as_str().context("no file was printed")?;
    ensure!(imported["from"] == program && !file.contains("PLACEHOLDER"), "{imported}");
    let mut commands = BTreeSet::new();
    for note in imported["notes"].as_array().into_iter().flatten() {
        if note["class"] == "certificate" && commands.insert(note["reason"].as_str()) {
            let command = note["reason"].as_str().and_then(|reason| reason.split('`').nth(1));
            lab.holdfast(
                command.context("the note has no command")?.trim_start_matches("holdfast "),
            )?;
        }
    }
    lab.holdfast(&format!("apply -f {} --force test", lab.write("imported.toml", file)?)).map(drop)
}

/// Sends ten requests, each on its own connection, until the set of responses is `expected`.
fn expect_responses(lab: &Lab, vip: IpAddr, expected: &[String]) -> Result<()> {
    let client = lab.client();
    eventually(&format!("{vip} responds with {expected:?}"), TIMEOUT, || {
        let mut curl = command_in(client, "curl");
        curl.args(["-sS", "--fail-early", "--max-time", "2", "-H", "Connection: close"]);
        let text = stdout_of(curl.arg(format!("http://{vip}/?[1-10]")))?;
        let responses: BTreeSet<&str> = text.lines().collect();
        ensure!(responses.iter().eq(expected), "the responses are {responses:?}");
        Ok(())
    })
}

#[test]
fn imported_files_serve_traffic() -> Result<()> {
    let lab = Lab::serving(1, 2, 1, &["--families=both"])?;
    let client = lab.client_address(0)?;
    let (one, two) = (lab.backends[0].addr, lab.backends[1].addr);
    // Each server responds with its number and the client's address. Port 8082 expects a PROXY header.
    // Port 8083 responds with the number alone.
    let mut servers = Vec::new();
    for (index, address) in [&one, &two].into_iter().enumerate() {
        let netns = &lab.backends[index].netns;
        let directives = format!(
            "listen {address}:8082 proxy_protocol; set_real_ip_from 0.0.0.0/0; real_ip_header proxy_protocol; \
             listen {address}:8083; if ($server_port = 8083) {{ return 200 '{index}\\n'; }} \
             location = /first-only {{ return {}; }} location / {{ return 200 '{index} $remote_addr\\n'; }}",
            [200, 503][index]
        );
        servers.push(web::nginx(&lab, netns, lab.dir(), &format!("{address}:8081"), &directives)?);
    }
    let both = [format!("0 {client}"), format!("1 {client}")];

    // The second server fails the imported check, so only the first responds.
    let vip = lab.spare_vips[0];
    let real_server = |address: IpAddr| {
        format!(
            "real_server {address} 8081 {{\n HTTP_GET {{\n url {{\n path /first-only\n }}\n }}\n }}\n"
        )
    };
    let keepalived = format!(
        "virtual_server {vip} 80 {{\n protocol TCP\n delay_loop 2\n lb_algo rr\n lb_kind NAT\n {}{}}}\n",
        real_server(one),
        real_server(two)
    );
    route_replies_via_directors(&lab, 8081)?;
    import(&lab, "keepalived", &keepalived, vip)?;
    expect_responses(&lab, vip, &both[..1])?;

    let vip = lab.spare_vips[1];
    let haproxy = format!(
        "listen web\n bind *:80\n balance roundrobin\n option httpchk GET /\n default-server check send-proxy-v2\n \
         server one {one}:8082\n server two {two}:8082\n"
    );
    import(&lab, "haproxy", &haproxy, vip)?;
    expect_responses(&lab, vip, &both)?;

    let vip = lab.spare_vips[2];
    let nginx = format!(
        "stream {{\n upstream web {{ server {one}:8083 down; server {two}:8083; }}\n \
         server {{ listen 80; proxy_pass web; }}\n}}\n"
    );
    import(&lab, "nginx", &nginx, vip)?;
    expect_responses(&lab, vip, &["1".to_owned()])?;
    drop(servers);
    lab.down()
}

/// Waits until each URL gets the expected body, status and redirect from the VIP.
fn expect_site(lab: &Lab, vip: IpAddr, cases: &[(&str, &str)]) -> Result<()> {
    for (url, expected) in cases {
        eventually(&format!("{url} responds with {expected:?}"), TIMEOUT, || {
            let mut curl = proxies::curl(lab);
            curl.args(["-sS", "--connect-timeout", "2", "--connect-to", &format!("::{vip}:")]);
            let text = stdout_of(curl.args(["-w", "[%{http_code}%{redirect_url}]", url]))?;
            ensure!(text.ends_with(expected), "the response is {text:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn imported_http_files_serve_sites() -> Result<()> {
    let lab = Lab::serving(1, 1, 1, &["--proxies"])?;
    let (client, backend) = (lab.client_address(0)?, lab.backends[0].addr);
    let directives = format!(
        "listen {backend}:9083; return 200 '$server_port $http_x_site $http_x_forwarded_for';"
    );
    let netns = lab.backend();
    let server = web::nginx(&lab, netns, lab.dir(), &format!("{backend}:9082"), &directives)?;
    let (pages, api) = (format!("9082  {client}[200]"), format!("9083 api {client}[200]"));
    let cases = [
        ("https://lab.test/", pages.as_str()),
        ("https://lab.test/api/users", &api),
        ("https://api.lab.test/", &api),
        ("https://lab.test/private/file", "[403]"),
        ("http://lab.test/a?b", "[301https://lab.test/a?b]"),
        // This port only terminates TLS, so the server receives no X-Forwarded-For.
        ("https://lab.test:8443/", "9083  [200]"),
    ];

    // haproxy keeps the chain and the key in one file.
    let (chain, key) = (&lab.certificate().chain, lab.certificate().key.display().to_string());
    let combined = lab.dir().join("combined.pem");
    fs::write(&combined, fs::read_to_string(chain)? + &fs::read_to_string(&key)?)?;
    let haproxy = format!(
        "defaults\n mode http\nfrontend site\n bind *:80\n bind *:443 ssl crt {0}\n \
         http-request redirect scheme https code 301 unless {{ ssl_fc }}\n \
         http-request deny if {{ path_beg /private/ }}\n \
         use_backend api if {{ path_beg /api }} || {{ hdr(host) -i api.lab.test }}\n default_backend pages\n\
         backend pages\n server one {backend}:9082\n\
         backend api\n http-request set-header X-Site api\n server one {backend}:9083\n\
         listen raw\n mode tcp\n bind *:8443 ssl crt {0}\n server one {backend}:9083\n",
        combined.display()
    );
    let vip = lab.spare_vips[0];
    import(&lab, "haproxy", &haproxy, vip)?;
    expect_site(&lab, vip, &cases)?;

    let own = lab.dir().join("site.crt");
    fs::copy(chain, &own)?;
    let to_api = format!("proxy_pass http://{backend}:9083; proxy_set_header X-Site api;");
    let nginx = format!(
        "http {{\n ssl_certificate {0}; ssl_certificate_key {key};\n \
         server {{ listen 80; return 301 https://$host$request_uri; }}\n \
         server {{ listen 443 ssl; location / {{ proxy_pass http://{backend}:9082; }}\n \
         location /api {{ {to_api} }} location /private/ {{ deny all; }} }}\n \
         server {{ listen 443 ssl; server_name api.lab.test; location / {{ {to_api} }} }}\n}}\n\
         stream {{ ssl_certificate {0}; ssl_certificate_key {key};\n \
         server {{ listen 8443 ssl; proxy_pass {backend}:9083; }} }}\n",
        own.display()
    );
    let vip = lab.spare_vips[1];
    import(&lab, "nginx", &nginx, vip)?;
    expect_site(&lab, vip, &cases)?;
    drop(server);
    lab.down()
}
