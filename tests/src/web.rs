//! Provides an HTTP client (curl) and a web server (nginx) for tests. The server runs in a lab.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::prelude::*;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a `GET` request and returns the response body. `curl` is the command that starts curl, for example in a
/// namespace. Each of `parameters` is a `NAME=VALUE` pair for the query string. Fails on an HTTP error status.
pub fn get(mut curl: Command, url: &str, parameters: &[&str]) -> Result<String> {
    curl.args(["-sS", "--fail-with-body", "--get", url]);
    for parameter in parameters {
        curl.args(["--data-urlencode", parameter]);
    }
    run(&mut curl, REQUEST_TIMEOUT)?.ok()
}

/// Starts nginx with `listen` as the arguments of its `listen` directive. The server serves the directory `www` and
/// writes only inside the lab's directory. `extra_directives` holds further directives for the server block. There are
/// two log formats: `direct` logs the peer's address, and `proxied` logs the address from the PROXY header.
pub fn nginx(
    lab: &Lab,
    netns: &str,
    www: &Path,
    listen: &str,
    extra_directives: &str,
) -> Result<Background> {
    nginx_with_command(lab, command_in(netns, "nginx"), www, listen, extra_directives)
}

/// Like [`nginx`], but starts nginx with the given command.
pub fn nginx_with_command(
    lab: &Lab,
    mut command: Command,
    www: &Path,
    listen: &str,
    extra_directives: &str,
) -> Result<Background> {
    let work_dir = tempfile::Builder::new().prefix("nginx-").tempdir_in(lab.dir())?.keep();
    let config = work_dir.join("nginx.conf");
    fs::write(&config, configuration(&work_dir, www, listen, extra_directives))?;
    // Without -e, nginx writes its first errors to /var/log.
    command.arg("-e").arg(work_dir.join("error.log")).arg("-c").arg(&config);
    Background::start(&mut command)
}

/// The directives that move nginx's temporary directories from /var/lib into `dir`.
pub fn temp_paths(dir: &impl Display) -> String {
    let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    kinds.map(|kind| format!("{kind}_temp_path {dir}/{kind}; ")).concat()
}

fn configuration(work_dir: &Path, www: &Path, listen: &str, extra_directives: &str) -> String {
    let (www, work_dir) = (www.display(), work_dir.display());
    let temp = temp_paths(&work_dir);
    format!(
        "daemon off; user root; worker_processes 1; pid {work_dir}/pid; lock_file {work_dir}/lock;\n\
         error_log {work_dir}/error.log; events {{ worker_connections 256; }}\n\
         http {{ access_log off; {temp}\n\
         log_format direct '$remote_addr $remote_port $uri';\n\
         log_format proxied '$proxy_protocol_addr $proxy_protocol_port $uri';\n\
         server {{ listen {listen}; root {www}; {extra_directives} }} }}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nginx_writes_only_to_its_work_directory() {
        let text = configuration(Path::new("/tmp/here"), Path::new("/tmp/www"), "10.0.0.1:80", "");
        for word in ["pid", "lock_file", "error_log"] {
            assert!(text.contains(&format!("{word} /tmp/here/")), "{word}: {text}");
        }
        assert_eq!(text.matches("_temp_path /tmp/here/").count(), 5, "{text}");
        assert!(text.contains("access_log off"), "{text}");
    }
}
