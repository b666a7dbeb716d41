//! Tests that files which `holdfast import` translates from keepalived, haproxy and nginx serve real traffic.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, UdpSocket};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::proxies;
use holdfast_tests::reply_routes::route_replies_via_directors;
use holdfast_tests::{Lab, eventually, in_netns, run, web};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Imports a file, runs the commands in the notes that store certificates, and replaces the configuration of the
/// cluster with the result.
fn import(lab: &Lab, program: &str, text: &str, vip: &str) -> Result<()> {
    let director = &lab.directors()?[0];
    let (source, result) = (lab.dir().join(program), lab.dir().join(format!("{program}.toml")));
    fs::write(&source, text)?;
    let config = lab.query(director, &["config", "show"])?;
    let pool = config["spec"]["lip_pool"].as_array().context("the lab has no LIP pool")?;
    let source = source.to_string_lossy();
    let mut args = vec!["import", &source, "--vip", vip];
    args.extend(
        pool.iter().filter_map(|prefix| prefix.as_str()).flat_map(|prefix| ["--lip-pool", prefix]),
    );
    let imported = lab.query(director, &args)?;
    let file = imported["file"].as_str().context("no file was printed")?;
    ensure!(imported["from"] == program && !file.contains("PLACEHOLDER"), "{imported}");
    let mut commands = BTreeSet::new();
    for note in imported["notes"].as_array().into_iter().flatten() {
        if note["class"] == "certificate" && commands.insert(note["reason"].as_str()) {
            let command = note["reason"].as_str().and_then(|reason| reason.split('`').nth(1));
            let words: Vec<_> = command.context("the note has no command")?.split(' ').collect();
            lab.holdfast(director, &words[1..])?.ok()?;
        }
    }
    fs::write(&result, file)?;
    lab.holdfast(director, &["apply", "-f", &result.to_string_lossy(), "--force", "import test"])?
        .ok()?;
    Ok(())
}

/// Sends ten requests, each on its own connection, until the set of responses is `expected`.
fn expect_responses(lab: &Lab, vip: &str, expected: &[String]) -> Result<()> {
    let client = lab.text("/clients/0/netns")?;
    eventually(&format!("{vip} responds with {expected:?}"), TIMEOUT, || {
        let mut curl = lab.command_in(&client, "curl");
        curl.args(["-sS", "--fail-early", "--max-time", "2", "-H", "Connection: close"]);
        let text = run(curl.arg(format!("http://{vip}/?[1-10]")), TIMEOUT)?.ok()?;
        let responses: BTreeSet<&str> = text.lines().collect();
        ensure!(responses.iter().eq(expected), "the responses are {responses:?}");
        Ok(())
    })
}

/// The address from which the client reaches the VIPs.
fn client_address(lab: &Lab) -> Result<IpAddr> {
    let vip = lab.text("/spare_vips/0")?;
    in_netns(&lab.text("/clients/0/netns")?, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect((vip.as_str(), 80))?;
        Ok(socket.local_addr()?.ip())
    })
}

#[test]
fn imported_files_serve_traffic() -> Result<()> {
    let lab = Lab::up_with(1, 2, 1, &["--families", "both"])?;
    let client = client_address(&lab)?;
    let (one, two) = (lab.text("/backends/0/addr")?, lab.text("/backends/1/addr")?);
    // Each server responds with its number and the client's address. Port 8082 expects a PROXY header.
    // Port 8083 responds with the number alone.
    let mut servers = Vec::new();
    for (index, address) in [&one, &two].into_iter().enumerate() {
        let netns = lab.text(&format!("/backends/{index}/netns"))?;
        let directives = format!(
            "listen {address}:8082 proxy_protocol; set_real_ip_from 0.0.0.0/0; real_ip_header proxy_protocol; \
             listen {address}:8083; if ($server_port = 8083) {{ return 200 '{index}\\n'; }} \
             location = /first-only {{ return {}; }} location / {{ return 200 '{index} $remote_addr\\n'; }}",
            [200, 503][index]
        );
        servers.push(web::nginx(&lab, &netns, lab.dir(), &format!("{address}:8081"), &directives)?);
    }
    let both = [format!("0 {client}"), format!("1 {client}")];

    // The second server fails the imported check, so only the first responds.
    let vip = lab.text("/spare_vips/0")?;
    let real_server = |address: &str| {
        format!(
            "real_server {address} 8081 {{\n HTTP_GET {{\n url {{\n path /first-only\n }}\n }}\n }}\n"
        )
    };
    let keepalived = format!(
        "virtual_server {vip} 80 {{\n protocol TCP\n delay_loop 2\n lb_algo rr\n lb_kind NAT\n {}{}}}\n",
        real_server(&one),
        real_server(&two)
    );
    route_replies_via_directors(&lab, &[&one, &two], 8081)?;
    import(&lab, "keepalived", &keepalived, &vip)?;
    expect_responses(&lab, &vip, &both[..1])?;

    let vip = lab.text("/spare_vips/1")?;
    let haproxy = format!(
        "listen web\n bind *:80\n balance roundrobin\n option httpchk GET /\n default-server check send-proxy-v2\n \
         server one {one}:8082\n server two {two}:8082\n"
    );
    import(&lab, "haproxy", &haproxy, &vip)?;
    expect_responses(&lab, &vip, &both)?;

    let vip = lab.text("/spare_vips/2")?;
    let nginx = format!(
        "stream {{\n upstream web {{ server {one}:8083 down; server {two}:8083; }}\n \
         server {{ listen 80; proxy_pass web; }}\n}}\n"
    );
    import(&lab, "nginx", &nginx, &vip)?;
    expect_responses(&lab, &vip, &["1".to_owned()])?;
    drop(servers);
    lab.down()
}

/// Waits until each URL gets the expected body, status and redirect from the VIP.
fn expect_site(lab: &Lab, vip: &str, cases: &[(&str, &str)]) -> Result<()> {
    for (url, expected) in cases {
        eventually(&format!("{url} responds with {expected:?}"), TIMEOUT, || {
            let mut curl = proxies::curl(lab)?;
            curl.args(["-sS", "--connect-timeout", "2", "--connect-to", &format!("::{vip}:")]);
            let text =
                run(curl.args(["-w", "[%{http_code}%{redirect_url}]", url]), TIMEOUT)?.ok()?;
            ensure!(text.ends_with(expected), "the response is {text:?}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn imported_http_files_serve_sites() -> Result<()> {
    let lab = Lab::up_with(1, 1, 1, &["--proxies"])?;
    let (client, backend) = (client_address(&lab)?, lab.text("/backends/0/addr")?);
    let directives = format!(
        "listen {backend}:9083; return 200 '$server_port $http_x_site $http_x_forwarded_for';"
    );
    let netns = lab.text("/backends/0/netns")?;
    let server = web::nginx(&lab, &netns, lab.dir(), &format!("{backend}:9082"), &directives)?;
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
    let (chain, key) = (lab.text("/certificate/chain")?, lab.text("/certificate/key")?);
    let combined = lab.dir().join("combined.pem");
    fs::write(&combined, fs::read_to_string(&chain)? + &fs::read_to_string(&key)?)?;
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
    let vip = lab.text("/spare_vips/0")?;
    import(&lab, "haproxy", &haproxy, &vip)?;
    expect_site(&lab, &vip, &cases)?;

    let own = lab.dir().join("site.crt");
    fs::copy(&chain, &own)?;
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
    let vip = lab.text("/spare_vips/1")?;
    import(&lab, "nginx", &nginx, &vip)?;
    expect_site(&lab, &vip, &cases)?;
    drop(server);
    lab.down()
}
