//! Adds, changes and removes sites with the command line and the admin API.

use std::net::IpAddr;

use holdfast_tests::prelude::*;

/// Waits until a URL at the VIP responds with this status.
fn expect(lab: &Lab, vip: IpAddr, url: &str, status: &str) -> Result<()> {
    eventually(&format!("{url} responds with {status}"), TIMEOUT, || {
        let mut curl = proxies::curl(lab);
        curl.args(words("-s --insecure --connect-timeout 2 -o /dev/null -w %{http_code}"));
        ensure_contains(
            stdout_of(curl.args(["--connect-to", &format!("::{vip}:"), url]))?,
            &[status],
        )
    })
}

#[test]
fn sites_come_and_go_without_a_trace() -> Result<()> {
    let lab = Lab::serving(1, 2, 1, &["--proxies"])?;
    let director = &lab.directors[0];
    let vip = lab.spare_vips[0];
    let [one, two] = [0, 1].map(|at| format!("{}:{}", lab.backends[at].addr, proxies::HTTP_PORT));
    let configuration =
        || -> Result<Value> { Ok(director.holdfast("config show")?["spec"].take()) };
    let before = configuration()?;

    director.holdfast(&format!(
        "site add shop --protocol http --address {vip} --hosts shop.test --servers {one}"
    ))?;
    let rules = json!([{ "path_prefix": "/admin", "status": 403 }]);
    let blog = json!({ "name": "blog", "addresses": [format!("{vip}:80")], "hosts": ["*.test"], "servers": [two], "rules": rules });
    let put = || director.request("PUT /v1/sites/blog", None, json!({ "spec": blog }));
    let added = put()?;
    ensure!(added["revision"].is_u64(), "{added}");
    assert_eq!(put()?["unchanged"], true);
    expect(&lab, vip, "http://shop.test/", "200")?;
    expect(&lab, vip, "http://blog.test/admin", "403")?;
    expect(&lab, vip, "http://other.example/", "404")?;
    ensure_contains(director.text("site list")?, &["shop.test", "*.test", "1 of 1"])?;

    assert_ne!(director.attempt("listener remove shop --force test")?.code, 0);
    director.holdfast(&format!("site set blog --certificate {}", lab.certificate().name))?;
    expect(&lab, vip, "https://blog.test/", "200")?;
    expect(&lab, vip, "http://blog.test/", "301")?;

    director.holdfast(r#"site set shop --rule 'allow=["10.0.0.0/8"],group="shop"'"#)?;
    assert_eq!(director.attempt("site set shop --allow 192.0.2.0/24")?.code, 6);
    director.holdfast("site remove shop")?;
    expect(&lab, vip, "http://shop.test/", "301")?;
    let removed = director.request("DELETE /v1/sites/blog", None, json!({ "force": "test" }))?;
    ensure!(removed["revision"].is_u64(), "{removed}");
    assert_eq!(configuration()?, before);
    lab.down()
}
