//! Generates the HTTPS listeners for the scenario's web traffic. Their configuration has numbered *generations*, which
//! differ in rules, weights and headers. Every response reports the generation that produced it.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::net::SocketAddr;

use anyhow::Result;

use super::backends::{GRPC_PORT, HTTP_PORT, group};
use super::plan::{Machine, Plan};
use super::{certificate, cluster};
use crate::command::run;
use crate::workload::web::{GENERATION_HEADER, GRPC_SERVICE};

/// The prefix of the names of the site's listeners and groups.
const PREFIX: &str = "site";
const PORT: u16 = 443;

/// The addresses that the web clients use in turn.
pub fn targets(plan: &Plan) -> Vec<SocketAddr> {
    plan.vip_rotation(0).into_iter().map(|vip| SocketAddr::new(vip, PORT)).collect()
}

/// Applies a generation through the director `at`, and keeps the rest of the cluster's configuration.
pub async fn apply(plan: &Plan, at: Machine, generation: u32) -> Result<()> {
    let (program, socket) = (plan.binary("holdfast"), plan.admin_socket(at));
    let (program, socket) = (program.display().to_string(), socket.display().to_string());
    let current = run(&[program.as_str(), "--socket", &socket, "config", "show"]).await?;
    let file = plan.dir().join("site.toml");
    std::fs::write(&file, without_site(&current) + &configuration(plan, generation))?;
    cluster::holdfast(plan, at, &["apply", &file.display().to_string()]).await.map(drop)
}

/// Removes the site's listeners and groups from the output of `holdfast config show`, which begins each of them with
/// its name.
fn without_site(file: &str) -> String {
    let (lines, name) = (Vec::from_iter(file.lines()), format!("name = \"{PREFIX}"));
    let items = lines.chunk_by(|_, line| !matches!(*line, "[[listener]]" | "[[group]]"));
    let others = items.filter(|item| !item.get(1).is_some_and(|line| line.starts_with(&name)));
    others.flatten().flat_map(|line| [*line, "\n"]).collect()
}

pub(super) fn configuration(plan: &Plan, generation: u32) -> String {
    let (mut text, is_odd) = (String::new(), generation % 2 == 1);
    for vip in BTreeSet::from_iter(plan.vip_rotation(0)) {
        let suffix = if vip.is_ipv4() { "" } else { "6" };
        write!(
            text,
            "\n[[listener]]\nname = \"{PREFIX}{suffix}\"\nvip = \"{vip}\"\nport = {PORT}\nprotocol = \"https\"\n\
             certificates = [\"{}\"]\ngroup = \"{PREFIX}\"\nreplicate-after = \"{}\"\ngzip = {is_odd}\n\
             set-response-headers = [\"{GENERATION_HEADER}: {generation}\"]\n\
             \n[[listener.rule]]\npath-prefix = \"{GRPC_SERVICE}\"\ngroup = \"{PREFIX}-grpc\"\n",
            certificate::NAME,
            plan.replicate_after
        )
        .ok();
        if is_odd {
            write!(
                text,
                "\n[[listener.rule]]\npath = \"/echo\"\nsplit = [{{ group = \"{PREFIX}\", weight = 1 }}, \
                 {{ group = \"{PREFIX}-canary\", weight = {generation} }}]\n"
            )
            .ok();
        }
    }
    let at = |port| move |machine| SocketAddr::new(plan.families.backend_address(machine), port);
    text += &group(plan, PREFIX, "tcp", at(HTTP_PORT));
    let grpc = group(plan, &format!("{PREFIX}-grpc"), "tcp", at(GRPC_PORT));
    text += &grpc.replacen("health =", "backend-protocol = \"http2\"\nhealth =", 1);
    if is_odd {
        text += &group(plan, &format!("{PREFIX}-canary"), "tcp", at(HTTP_PORT));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_sites_items_are_removed() {
        let other = "[[group]]\nname = \"echo\"\n[[group.backend]]\nname = \"b1\"\n";
        let site = "[[listener]]\nname = \"site6\"\n[[listener.rule]]\npath = \"/\"\n";
        let file = format!("kind = \"cluster\"\n{site}{other}[[group]]\nname = \"site-grpc\"\n");
        assert_eq!(without_site(&file), format!("kind = \"cluster\"\n{other}"));
    }
}
