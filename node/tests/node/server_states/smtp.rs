//! Tests the check of type `smtp` against aiosmtpd.

use super::*;

/// Serves STARTTLS on port 25, where it demands TLS and a login, and TLS from the start on port 465. It reports that it
/// is shutting down while the file `closing` exists.
const SERVER: &str = r#"
import asyncio, os, ssl
from aiosmtpd.smtp import SMTP

class Handler:
    async def handle_EHLO(self, server, session, envelope, hostname, responses):
        session.host_name = hostname
        return ["421 shutting down"] if os.path.exists("closing") else responses

async def main():
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain("cert.pem", "key.pem")
    strict = dict(tls_context=tls, require_starttls=True, auth_required=True)
    loop = asyncio.get_running_loop()
    await loop.create_server(lambda: SMTP(Handler(), hostname="a"), "0.0.0.0", 26)
    await loop.create_server(lambda: SMTP(Handler(), hostname="a"), "0.0.0.0", 465, ssl=tls)
    await loop.create_server(lambda: SMTP(Handler(), hostname="a", **strict), "0.0.0.0", 25)
    await asyncio.Event().wait()

asyncio.run(main())
"#;

#[test]
fn smtp_server_passes_only_while_it_serves() {
    with_site("smtp", 25, &["/usr/lib/python3/dist-packages/aiosmtpd"], async |site| {
        site.write("server.py", SERVER);
        let server = site.start("/usr/bin/python3 server.py");
        for keys in ["", "starttls = true", "tls = true, port = 465", "port = 26"] {
            site.expect(keys, "").await;
        }
        site.expect("starttls = true, port = 26", "the reply to STARTTLS is \"454").await;

        // Stop the server, so that new connections stay in its backlog as if it were starting or all its processes were
        // busy.
        server.signal(Signal::SIGSTOP);
        site.run(&format!("grep -q stopped /proc/{}/status", server.0.id()));
        let target = site.target(HASTY);
        let mut checker = Checker::new(&target, &site.settings);
        assert_reason(&repeat(&mut checker, 6).await, "no answer within 100 ms");
        server.signal(Signal::SIGCONT);
        checker.finish().await;

        site.write("closing", "");
        site.expect("", "the reply to EHLO is \"421").await;
    });
}
