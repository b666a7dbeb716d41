//! Renders the form for a new site, and the form that adds servers to a group.

use holdfast_admin::{CertificateList, Route};
use maud::html;

use crate::console::forms::plain::{self, ALWAYS, When};
use crate::console::html::editor;
use crate::console::html::layout::{Page, Refresh};
use crate::console::problem::Problem;
use crate::console::visit::{Visit, child, url};

const WEB: When<'static> = When(&[("protocol", &["https", "http"])]);
const HTTPS: When<'static> = When(&[("protocol", &["https"])]);

pub async fn page(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::PutConfig)?;
    let stored = visit
        .get::<CertificateList>("/v1/certificates")
        .await?
        .certificates
        .into_iter()
        .filter(|c| c.kind != "ca");
    let stored: Vec<_> = stored
        .map(|c| (format!("stored.{}", c.name), format!("Use the stored certificate {}", c.name)))
        .collect();
    let (mut sources, denial) = (
        vec![("uploaded", "Upload files"), ("acme", "Obtain one with ACME")],
        visit.denial(Route::AddCertificate),
    );
    sources.retain(|_| denial.is_none() || stored.is_empty());
    sources.extend(stored.iter().map(|(value, text)| (value.as_str(), text.as_str())));
    let protocols = [
        ("https", "HTTPS, with a redirect from HTTP"),
        ("http", "HTTP"),
        ("tcp", "TCP"),
        ("udp", "UDP"),
    ];
    let mut site = vec![
        ALWAYS.input(
            "text",
            ["name", "Name", "The listener, the group and a new certificate get this name."],
            "shop",
        ),
        ALWAYS.choice(["protocol", "Protocol", ""], &protocols, ""),
        ALWAYS.input(
            "text",
            ["address", "Address", "The VIP that clients connect to. HTTP and HTTPS need no port."],
            "192.0.2.10",
        ),
        WEB.input(
            "text",
            ["hosts", "Host names", "Needed for ACME, and to share the address of another site."],
            "shop.example.com, www.example.com",
        ),
    ];
    if visit.config().await?.spec.lip_pool.is_empty() {
        let help = "Unused addresses from which the directors reach the servers, two for each director. The network must route them to the directors; on a LAN, choose them in its subnet. All later sites use them too.";
        site.push(ALWAYS.input(
            "text",
            ["pool", "Local addresses (LIPs)", help],
            "198.51.100.0/28",
        ));
    }
    let check = WEB.input(
        "text",
        ["check", "Health check path", "Without a path, the check only opens a connection."],
        "/healthz",
    );
    let source = HTTPS.choice(
        ["type", "Certificate", denial.map_or("", |_| "A new certificate needs the role admin.")],
        &sources,
        "",
    );
    let fields = html! {
        section.card { @for field in site { (field) } }
        section.card { (plain::servers("80; for TCP and UDP, the port of the address")) (check) }
        section.card { (source) (HTTPS.certificate()) }
    };
    let page = Page::new(
        "/listeners",
        "New site",
        Refresh::Never,
        editor("/review/site", "/listeners", fields),
    );
    Ok(page.summary(html! { "Enter an address, the servers and, for HTTPS, a certificate. Nothing changes before your review." }))
}

pub fn servers(visit: &Visit) -> Result<Page, Problem> {
    visit.require(Route::PutGroup)?;
    let (group, fields) = (
        visit.text("group"),
        html! { section.card { (plain::servers("that of the group's last server")) } },
    );
    let body =
        editor(&url("/review/servers", &[("group", group)]), &child("/groups", group), fields);
    Ok(Page::new("/groups", format!("Add servers to {group}"), Refresh::Never, body))
}
