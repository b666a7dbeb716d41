//! Tests persistence by cookie.

use holdfast_schema::config::{CookieMode, Scheduler, SplitSpec};
use holdfast_schema::proxy::{ProxyConfig, Secret};

use crate::support::*;

/// Three backends in turn, so that only a cookie can keep a client on one of them.
async fn site(mode: CookieMode) -> ProxyConfig {
    let mut config = config([
        Echo::start("a").await.spec(),
        Echo::start("b").await.spec(),
        Echo::start("c").await.spec(),
    ]);
    config.web().options.scheduler = Scheduler::RoundRobin;
    config.http().cookie = Some(mode);
    config.http().cookie_name = (mode == CookieMode::Application).then(|| "sid".into());
    config
}

/// The `Cookie` field with which a browser follows a response.
fn cookie(response: &Message) -> String {
    format!("Cookie: {}", response.field("set-cookie").unwrap().split(';').next().unwrap())
}

async fn assert_kept(proxy: &Proxy, path: &str, cookie: &str, backend: &str) {
    for _ in 0..4 {
        let response = proxy.get(path, &[cookie]).await;
        assert_eq!((response.backend().as_str(), response.field("set-cookie")), (backend, None));
    }
}

#[tokio::test]
async fn inserted_cookie_holds_on_every_proxy() {
    let config = site(CookieMode::Insert).await;
    let (first, second) = (Proxy::start(config.clone()), Proxy::start(config));
    let response = first.get("/", &[]).await;
    assert!(response.field("set-cookie").unwrap().ends_with("; Path=/; HttpOnly"));
    let cookie = cookie(&response);
    assert_kept(&second, "/", &cookie, &response.backend()).await;
    let among_others = format!("{}; b=2", cookie.replace("Cookie: ", "Cookie: a=1; "));
    assert_eq!(first.get("/", &[&among_others]).await.echoed().field("cookie"), Some("a=1; b=2"));
    assert_eq!(first.get("/", &[&cookie]).await.echoed().field("cookie"), None);
}

#[tokio::test]
async fn altered_or_foreign_cookie_is_replaced() {
    let mut proxy = Proxy::start(site(CookieMode::Insert).await);
    let cookie = cookie(&proxy.get("/", &[]).await);
    for position in "Cookie: holdfast=".len()..cookie.len() {
        let mut altered = cookie.clone();
        altered.replace_range(
            position..=position,
            if cookie[position..].starts_with('A') { "B" } else { "A" },
        );
        assert!(proxy.get("/", &[&altered]).await.field("set-cookie").is_some(), "{altered}");
    }
    for value in ["", "\"", "=", "é", &"=".repeat(40), &"A".repeat(4000)] {
        assert!(
            proxy
                .get("/", &[&format!("Cookie: holdfast={value}")])
                .await
                .field("set-cookie")
                .is_some()
        );
    }
    proxy.change(|config| config.secret = Secret("another cluster".into()));
    assert!(proxy.get("/", &[&cookie]).await.field("set-cookie").is_some());
}

#[tokio::test]
async fn cookie_of_a_lost_backend_gets_another() {
    let unreachable = Unreachable::reserve();
    for case in ["removed", "unhealthy", "unreachable"] {
        let mut proxy = Proxy::start(site(CookieMode::Insert).await);
        let old = proxy.get("/", &[]).await;
        let index = proxy
            .config
            .app()
            .backends
            .iter()
            .position(|backend| backend.name == old.backend())
            .unwrap();
        proxy.change(|config| config.app().backends[index].weight = 0);
        assert_kept(&proxy, "/", &cookie(&old), &old.backend()).await;
        proxy.change(|config| match case {
            "removed" => drop(config.app().backends.remove(index)),
            "unhealthy" => config.app().backends[index].keeps_clients = false,
            _ => config.app().backends[index].address = unreachable.spec().address,
        });
        let new = proxy.get("/", &[&cookie(&old)]).await;
        assert_ne!(new.backend(), old.backend());
        assert_kept(&proxy, "/", &cookie(&new), &new.backend()).await;
    }
}

#[tokio::test]
async fn full_backend_keeps_its_clients() {
    let mut proxy = Proxy::start(site(CookieMode::Insert).await);
    let first = proxy.get("/", &[]).await;
    proxy.change(|config| {
        config.app().backends.iter_mut().for_each(|backend| backend.max_requests = Some(0))
    });
    assert_eq!(proxy.get("/", &[]).await.status(), 503);
    assert_kept(&proxy, "/", &cookie(&first), &first.backend()).await;
}

#[tokio::test]
async fn one_cookie_serves_several_groups() {
    let mut config = site(CookieMode::Insert).await;
    config.groups.insert(
        "api".into(),
        group([Echo::start("x").await.spec(), Echo::start("y").await.spec()]),
    );
    config.rule(|rule| (rule.path, rule.group) = (Some("/api".into()), Some("api".into())));
    let proxy = Proxy::start(config);
    let page = proxy.get("/", &[]).await;
    let api = proxy.get("/api", &[&cookie(&page)]).await;
    assert!(["x", "y"].contains(&api.backend().as_str()));
    assert_kept(&proxy, "/", &cookie(&api), &page.backend()).await;
    assert_kept(&proxy, "/api", &cookie(&api), &api.backend()).await;
}

#[tokio::test]
async fn cookie_keeps_the_group_of_a_split() {
    let mut config = site(CookieMode::Insert).await;
    config.groups.insert("new".into(), group([Echo::start("x").await.spec()]));
    let share = |(group, weight): (&str, u16)| SplitSpec {
        group: group.into(),
        weight,
        ..SplitSpec::default()
    };
    config.rule(|rule| rule.split = [("app", 0), ("new", 1)].map(share).into());
    let mut proxy = Proxy::start(config);
    let cookie = cookie(&proxy.get("/", &[]).await);
    proxy.change(|config| config.http().rules[0].split[0].weight = 1000);
    assert_kept(&proxy, "/", &cookie, "x").await;
    let replacement = group([Echo::start("y").await.spec()]);
    proxy.change(|config| drop(config.groups.insert("new".into(), replacement)));
    assert_eq!(proxy.get("/", &[&cookie]).await.backend(), "y");
}

#[tokio::test]
async fn proxy_enforces_the_lifetime() {
    let mut config = site(CookieMode::Insert).await;
    config.http().cookie_lifetime_ms = Some(1000);
    let proxy = Proxy::start(config);
    let start = std::time::Instant::now();
    let response = proxy.get("/", &[]).await;
    assert!(response.field("set-cookie").unwrap().ends_with("; Max-Age=1"));
    soon(async {
        while proxy.get("/", &[&cookie(&response)]).await.field("set-cookie").is_none() {
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    })
    .await;
    assert!(start.elapsed().as_secs() >= 1);
}

#[tokio::test]
async fn application_cookie_is_prefixed_and_restored() {
    let mut proxy = Proxy::start(site(CookieMode::Application).await);
    assert_eq!(proxy.get("/", &[]).await.field("set-cookie"), None);
    for untouched in ["other=1", "sidecar=1", "sid=; Max-Age=0"] {
        let response = proxy.get("/", &[&format!("Reply-Set-Cookie: {untouched}")]).await;
        assert_eq!(response.field("set-cookie"), Some(untouched));
    }
    assert_eq!(
        proxy.get("/", &["Cookie: sid=a~b"]).await.echoed().field("cookie"),
        Some("sid=a~b")
    );
    for value in ["s~1", "\"quoted\""] {
        let login = proxy.get("/", &[&format!("Reply-Set-Cookie: sid={value}; Secure")]).await;
        assert!(login.field("set-cookie").unwrap().ends_with("; Secure"));
        assert_kept(&proxy, "/", &cookie(&login), &login.backend()).await;
        let seen = proxy.get("/", &[&format!("{}; b=2", cookie(&login))]).await.echoed();
        assert_eq!(seen.field("cookie"), Some(&*format!("sid={value}; b=2")));
    }
    let login = proxy.get("/", &["Reply-Set-Cookie: sid=1"]).await;
    proxy.change(|config| config.app().backends.retain(|backend| backend.name != login.backend()));
    let substitute = proxy.get("/", &[&cookie(&login)]).await.backend();
    assert_kept(&proxy, "/", &cookie(&login), &substitute).await;
}

#[tokio::test]
async fn same_site_none_implies_secure() {
    for (value, end) in [("lax", "HttpOnly; SameSite=Lax"), ("none", "; Secure; SameSite=None")] {
        let keys = format!("cookie = 'insert'\ncookie-same-site = '{value}'");
        let proxy = Proxy::start(crate::support::site([Echo::start("a").await.spec()], &keys));
        assert!(proxy.get("/", &[]).await.field("set-cookie").unwrap().ends_with(end));
    }
}
