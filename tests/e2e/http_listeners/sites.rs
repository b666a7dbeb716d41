//! Tests rules with real programs: an application under a prefix, a CDN, a rate limit, and Redis behind TLS.

use std::fs;
use std::net::IpAddr;
use std::time::Instant;

use holdfast_tests::http::field;
use holdfast_tests::prelude::*;

struct Site<'a> {
    lab: &'a Lab,
    cluster: Cluster<'a>,
    vip: IpAddr,
    backend: IpAddr,
    /// The second client's address.
    cdn: IpAddr,
}

#[test]
fn real_programs_work_behind_rules() -> Result<()> {
    let lab = Lab::serving(3, 1, 2, &["--proxies", "--sysctls=debian"])?;
    let (vip, backend, cdn) = (lab.spare_vips[0], lab.backends[0].addr, lab.client_address(1)?);
    let site = Site { lab: &lab, cluster: Cluster::of(&lab), vip, backend, cdn };
    let servers = site.start()?;
    site.prometheus_works_under_a_prefix()?;
    site.backend_sees_the_client_behind_the_cdn()?;
    site.redis_is_reached_over_tls()?;
    site.three_proxies_share_one_rate()?;
    site.missing_password_file_is_a_problem()?;
    site.only_the_cdn_can_connect()?;
    drop((servers, site));
    lab.down()
}

impl Site<'_> {
    fn start(&self) -> Result<Vec<Background>> {
        let Site { lab, cluster, vip, backend, cdn } = self;
        let dir = lab.dir().display();
        fs::write(lab.dir().join("prometheus.yml"), "")?;
        fs::write(
            lab.dir().join("cdn.conf"),
            format!(
                "daemon off; master_process off; user root; pid {dir}/cdn.pid; events {{}}
                http {{ access_log off; proxy_cache_path {dir}/cache keys_zone=cdn:1m; {}
                server {{ listen 8080; location / {{
                    proxy_pass http://{vip}; proxy_bind {cdn}; proxy_cache cdn; add_header X-Cache $upstream_cache_status;
                    proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
                }} }} }}",
                web::temp_paths(&dir)
            ),
        )?;
        let options =
            format!("--config.file={dir}/prometheus.yml --storage.tsdb.path={dir}/series");
        let servers = vec![
            start_in(lab.backend(), &format!("prometheus {options}"))?,
            start_in(lab.backend(), &format!("redis-server --protected-mode no --dir {dir}"))?,
            start_in(&lab.clients[1].netns, &format!("nginx -e stderr -c {dir}/cdn.conf"))?,
        ];
        let groups = [("pages", proxies::HTTP_PORT), ("prometheus", 9090), ("redis", 6379)].map(|(name, port)| {
            format!("[[group]]\nname = '{name}'\nbackend = [{{ name = 'b1', address = '{backend}:{port}' }}]\n")
        });
        cluster.extend_configuration(&format!(
            "\n[[listener]]\nname = 'rules'\nvip = '{vip}'\nport = 80\nprotocol = 'http'\ngroup = 'pages'
            trusted-proxies = ['{cdn}']
            rule = [
                {{ name = 'graphs', path-prefix = '/graphs', rewrite = '/', group = 'prometheus' }},
                {{ path = '/cached', rewrite = '/', set-response-headers = ['Cache-Control: max-age=600'] }},
                {{ path = '/limited', status = 200, requests-per-second = 100, request-burst = 20 }},
            ]
            [[listener]]\nname = 'redis'\nvip = '{vip}'\nport = 6379\nprotocol = 'tls'\ncertificates = 'lab'\ngroup = 'redis'
            {}",
            groups.concat()
        ))?;
        cluster.wait_until_served()?;
        Ok(servers)
    }

    fn curl(&self, url: &str, options: &[&str]) -> Result<String> {
        let mut curl = proxies::curl(self.lab);
        curl.args(["--include", "--location"]).args(options);
        web::get(curl, url, &[])
    }

    fn prometheus_works_under_a_prefix(&self) -> Result<()> {
        let url = format!("http://{}/graphs/", self.vip);
        let query = format!("{url}api/v1/query?query=40%2B2");
        let result = proxies::wait_until_served(self.lab, &query)?;
        ensure!(result.contains("\"42\""), "{result}");
        let page = self.curl(&url, &[])?;
        ensure!(
            field(&page, "location")?.starts_with("/graphs/") && page.contains("<title>Prometheus"),
            "{page}"
        );
        let text = self.lab.directors[0].text(&format!("explain {query}"))?;
        let expected = [
            "rule      graphs\n",
            "request   GET /api/v1/query?query=40%2B2\n",
            "backend   prometheus/b1",
        ];
        ensure!(expected.iter().all(|line| text.contains(line)), "{text}");
        Ok(())
    }

    fn backend_sees_the_client_behind_the_cdn(&self) -> Result<()> {
        let client = self.lab.client_address(0)?.to_string();
        let options = ["--interface", &client, "--header", "X-Forwarded-For: 192.0.2.66"];
        for (host, cache) in [
            (format!("{}:8080", self.cdn), Some("MISS")),
            (format!("{}:8080", self.cdn), Some("HIT")),
            (self.vip.to_string(), None),
        ] {
            let page = self.curl(&format!("http://{host}/cached"), &options)?;
            ensure!(
                field(&page, "x-forwarded-for")? == client && field(&page, "x-cache").ok() == cache,
                "{page}"
            );
        }
        Ok(())
    }

    fn redis_is_reached_over_tls(&self) -> Result<()> {
        let (ca, vip) = (self.lab.certificate().ca.display(), self.vip);
        let reply =
            run_in(self.lab.client(), &format!("redis-cli --tls --cacert {ca} -h {vip} ping"))?;
        ensure!(reply.trim() == "PONG", "{reply}");
        Ok(())
    }

    fn three_proxies_share_one_rate(&self) -> Result<()> {
        let (url, start) = (format!("http://{}/limited", self.vip), Instant::now());
        let report = run_in(
            self.lab.client(),
            &format!("h2load --clients=48 --rps=15 --duration=10 {url}"),
        )?;
        let admitted: f64 =
            field(&report, "status codes")?.split(' ').next().context("no count")?.parse()?;
        println!("a limit of 100 requests a second admitted {admitted} in 10 s");
        ensure!((900.0..=120.0 * start.elapsed().as_secs_f64()).contains(&admitted), "{report}");
        let refusals =
            proxies::values(self.lab, "holdfast_proxy_refusals_total", &["rate_limited"])?;
        ensure!(!refusals.contains(&0.0), "{refusals:?}");
        Ok(())
    }

    fn missing_password_file_is_a_problem(&self) -> Result<()> {
        self.cluster.holdfast("listener set rules --basic-auth absent-file")?;
        eventually("the check fails", TIMEOUT, || {
            self.lab.directors[0].attempt("status --check-services")?.expect(5, "absent-file")
        })?;
        self.cluster.holdfast("listener set rules --unset basic-auth").map(drop)
    }

    fn only_the_cdn_can_connect(&self) -> Result<()> {
        let client = self.lab.client_address(0)?.to_string();
        self.cluster
            .holdfast(&format!("listener set rules --trusted-only true --allow {client}"))?;
        self.cluster.wait_until_applied(&[])?;
        let url = format!("http://{}:8080/", self.cdn);
        eventually("the CDN is served", TIMEOUT, || self.curl(&url, &["--interface", &client]))?;
        let direct = self.curl(
            &format!("http://{}/", self.vip),
            &["--interface", &client, "--connect-timeout", "1"],
        );
        ensure!(direct.is_err());
        let explain = |from: &str| {
            self.cluster.holdfast(&format!(
                "explain http://{}/ --from {from} --header X-Forwarded-For:192.0.2.66",
                self.vip
            ))
        };
        ensure!(explain(&self.cdn.to_string())?["status"] == 403);
        ensure!(explain(&client)?["error"] == "Directors drop the packets of this source.");
        Ok(())
    }
}
