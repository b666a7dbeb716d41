//! Tests the decisions of setup on machines that a network namespace cannot imitate.

use std::path::Path;

use holdfast_config::parse_node;
use holdfast_schema::join_token::TokenFields;

use super::args::SetupArgs;
use super::files::{self, DAEMON_DROP_IN, ENVIRONMENT};
use super::host::Host;
use super::peer_list::PeerList;
use super::plan::{Plan, Step, plan};
use super::settings::{Missing, Settings, next_name};
use crate::machine::bird::Peering;
use crate::machine::example::{address, facts, ip, link, route};
use crate::machine::{Facts, FirewallManager, NODE_FILE};

const BIRD: &str = "/etc/bird/bird.conf";

fn fresh() -> Host {
    Host {
        bird_path: BIRD.into(),
        has_bird_group: true,
        has_foreign_units: true,
        has_foreign_bird_drop_in: true,
        has_systemd: true,
        admin_socket: "/run/holdfast/admin.sock".into(),
        data_dir: "/var/lib/holdfast".into(),
        ..Host::default()
    }
}

fn lan() -> SetupArgs {
    SetupArgs { lan: true, ..SetupArgs::default() }
}

fn bgp(routers: &[&str]) -> SetupArgs {
    let routers = routers.iter().map(|router| ip(router)).collect();
    SetupArgs { routers, router_as: Some(65_000), local_as: Some(65_100), ..SetupArgs::default() }
}

fn token(director: &str) -> TokenFields {
    let addresses = vec![director.parse().unwrap()];
    TokenFields {
        cluster: [1; 16],
        authority: [2; 32],
        secret: [3; 32],
        name: "d2".into(),
        addresses,
    }
}

fn try_plan(args: &SetupArgs, facts: &Facts, host: &Host) -> Result<Plan, String> {
    let settings = Settings::derive(args, None, facts, host).map_err(Missing::into_failure);
    settings
        .and_then(|settings| plan(args, None, &settings, host))
        .map_err(|e| e.message().to_owned())
}

/// The machine after the plan's files were written, but before any service started.
fn interrupted(plan: &Plan, mut host: Host) -> Host {
    for step in &plan.steps {
        if let Step::Write { path, text, .. } = step {
            host.files.insert(path.clone(), text.clone());
        }
    }
    host.node = parse_node(host.file(NODE_FILE).unwrap(), NODE_FILE).ok();
    Host { journal: Some(plan.journal.clone()), ..host }
}

/// A running director that was set up with `args`.
fn director(args: &SetupArgs, facts: &Facts) -> Host {
    let host = interrupted(&try_plan(args, facts, &fresh()).unwrap(), fresh());
    let units = || ["bird", "holdfast-rules", "holdfastd"].map(str::to_owned).into();
    Host {
        journal: None,
        is_member: true,
        daemon_runs: true,
        active: units(),
        enabled: units(),
        ..host
    }
}

fn commands(plan: &Plan) -> Vec<String> {
    let command = |step: &Step| match step {
        Step::Systemctl(arguments) => Some(arguments.join(" ")),
        _ => None,
    };
    plan.steps.iter().filter_map(command).collect()
}

#[test]
fn card_keeps_its_queues_and_offloads() {
    let mut facts = facts();
    (facts.links[0].queues, facts.cpus) = (128, 8);
    let host = director(&lan(), &facts);
    assert_eq!((host.node.as_ref().unwrap().workers, host.file(DAEMON_DROP_IN)), (2, None));
    facts.links[0].queues = 1;
    assert_eq!(try_plan(&SetupArgs::default(), &facts, &host).unwrap().steps, []);
}

#[test]
fn each_router_gets_a_session_from_its_subnet() {
    let mut facts = facts();
    facts.links[0].name = "bond0.10".into();
    facts.links[0].addresses.push(address("2001:db8::11/64"));
    let host = director(&bgp(&["2001:db8::1", "192.0.2.1", "192.0.2.1"]), &facts);
    let text = host.file(BIRD).unwrap();
    assert!(!text.contains('@') && text.contains("interface \"bond0.10\""), "{text}");
    assert!(
        text.contains("router1 {\n  local 192.0.2.11 as 65100;\n  neighbor 192.0.2.1 as 65000;")
    );
    assert!(
        text.contains(
            "router2 {\n  local 2001:db8::11 as 65100;\n  neighbor 2001:db8::1 as 65000;"
        )
    );
    assert_eq!(Peering::parse(text).unwrap().peers.len(), 2);
}

#[test]
fn token_selects_the_management_address_and_its_port() {
    let mut facts = facts();
    facts.links.push(link("eth0", "2001:db8:9::12/64"));
    facts.routes.push(route("::/0", "fe80::1", "eth0"));
    let token = token("[2001:db8:9::11]:7500");
    let args = SetupArgs { interface: Some("eth1".into()), ..lan() };
    let settings = Settings::derive(&args, Some(&token), &facts, &fresh()).unwrap();
    assert_eq!(
        (settings.name.as_str(), settings.peer_address.to_string().as_str()),
        ("d2", "[2001:db8:9::12]:7500")
    );
    assert_eq!(settings.shared_options(), "--lan --interface eth1");
    assert!(matches!(Settings::derive(&lan(), None, &facts, &fresh()), Err(Missing::Interface(_))));
}

#[test]
fn edited_files_are_kept_while_they_agree() {
    let mut host = director(&bgp(&["192.0.2.1"]), &facts());
    *host.files.get_mut(Path::new(BIRD)).unwrap() += "# password\r\n";
    let node = format!("\u{feff}{}", host.file(NODE_FILE).unwrap()).replace('\n', "\r\n");
    host.node = parse_node(&node, NODE_FILE).ok();
    host.files.insert(NODE_FILE.into(), node);
    assert_eq!(try_plan(&bgp(&["192.0.2.1"]), &facts(), &host).unwrap().steps, []);

    let plan = try_plan(&bgp(&["192.0.2.2"]), &facts(), &host).unwrap();
    assert_eq!(plan.edited_files().collect::<Vec<_>>(), [Path::new(BIRD)]);
    assert_eq!(commands(&plan), ["daemon-reload", "reload bird"]);
}

#[test]
fn admin_address_is_added_and_then_kept() {
    let args = SetupArgs { admin_address: "127.0.0.1:7402".parse().ok(), ..SetupArgs::default() };
    let host = director(&lan(), &facts());
    let host = interrupted(&try_plan(&args, &facts(), &host).unwrap(), host);
    assert_eq!(host.node.as_ref().unwrap().admin_address, args.admin_address);
    let settings = Settings::derive(&SetupArgs::default(), None, &facts(), &host).ok().unwrap();
    assert_eq!(settings.admin_address, args.admin_address);
}

#[test]
fn interrupted_change_still_restarts_its_services() {
    let host = director(&lan(), &facts());
    let args = SetupArgs { metrics_address: "127.0.0.1:9600".parse().ok(), ..SetupArgs::default() };
    let host = interrupted(&try_plan(&args, &facts(), &host).unwrap(), host);
    let resumed = try_plan(&SetupArgs::default(), &facts(), &host).unwrap();
    assert_eq!(
        commands(&resumed),
        ["daemon-reload", "restart holdfast-rules", "restart holdfastd"]
    );
    assert_eq!(resumed.steps.len(), 3);
}

#[test]
fn cluster_is_created_only_without_signs_of_another() {
    let creates = |args: &SetupArgs, host: &Host| {
        try_plan(args, &facts(), host).is_ok_and(|plan| plan.steps.contains(&Step::CreateCluster))
    };
    let first = try_plan(&lan(), &facts(), &fresh()).unwrap();
    assert!(creates(&lan(), &fresh()) && creates(&lan(), &interrupted(&first, fresh())));

    let token = token("192.0.2.12:7400");
    let settings = Settings::derive(&lan(), Some(&token), &facts(), &fresh()).unwrap();
    let failed_join =
        interrupted(&plan(&lan(), Some(&token), &settings, &fresh()).unwrap(), fresh());
    let wiped = Host { is_member: false, ..director(&lan(), &facts()) };
    let beside_director = Host { lan_director: Some("02:00:00:00:00:01".into()), ..fresh() };
    for host in [failed_join, wiped, beside_director] {
        assert!(try_plan(&lan(), &facts(), &host).unwrap_err().contains("no new cluster"));
        assert!(creates(&SetupArgs { new_cluster: true, ..lan() }, &host));
    }
    assert!(!creates(&SetupArgs { new_cluster: true, ..lan() }, &director(&lan(), &facts())));
}

#[test]
fn member_keeps_its_name_and_network() {
    let host = director(&lan(), &facts());
    let renamed = SetupArgs { name: Some("other".into()), overwrite: true, ..lan() };
    assert!(try_plan(&renamed, &facts(), &host).unwrap_err().contains("cannot become other"));
    assert!(
        try_plan(&bgp(&["192.0.2.1"]), &facts(), &host).unwrap_err().contains("change the mode")
    );
    assert!(
        try_plan(&SetupArgs { overwrite: true, ..bgp(&["192.0.2.1"]) }, &facts(), &host).is_ok()
    );
}

#[test]
fn socket_path_stays_a_string_in_the_node_file() {
    let host = Host { admin_socket: "/run/a\"b\\c # d".into(), ..fresh() };
    let written = interrupted(&try_plan(&lan(), &facts(), &host).unwrap(), host.clone());
    assert_eq!(written.node.unwrap().admin_socket, host.admin_socket);
}

#[test]
fn token_does_not_disturb_other_variables() {
    let stored = files::with_token("HOLDFAST_LOG=debug\r\nHOLDFAST_JOIN_TOKEN=old", Some("new"));
    assert_eq!(files::stored_token(&stored), Some("new"));
    assert_eq!(files::with_token(&stored, None), "HOLDFAST_LOG=debug\n");

    let mut host = fresh();
    host.files.insert(ENVIRONMENT.into(), stored);
    let plan = try_plan(&SetupArgs { new_cluster: true, ..lan() }, &facts(), &host).unwrap();
    assert!(plan.steps.contains(&Step::StoreToken(None)));
}

#[test]
fn next_name_continues_the_numbering() {
    let next = |own: &str, others: &[&str]| {
        next_name(
            own,
            &others.iter().chain([&own]).map(|name| (*name).to_owned()).collect::<Vec<_>>(),
        )
    };
    assert_eq!(next("d1", &["d2", "d4"]), "d3");
    assert_eq!(next("lb-09", &[]), "lb-10");
    assert_eq!(next("lb-01", &[]), "lb-02");
    assert_eq!(next("alpha", &["d3"]), "d4");
}

#[test]
fn proxy_is_enrolled_once_under_the_host_name() {
    let args = SetupArgs { proxy: true, name_from_host: true, ..lan() };
    assert!(try_plan(&args, &facts(), &fresh()).unwrap_err().contains("not installed"));
    let enrolment = Step::EnrolProxy { name: "lb1".to_owned(), address: ip("192.0.2.11") };
    let steps =
        |host: Host| try_plan(&args, &facts(), &Host { has_proxy: true, ..host }).unwrap().steps;
    assert!(steps(fresh()).contains(&enrolment));
    let member = || director(&SetupArgs { name_from_host: true, ..lan() }, &facts());
    assert!(steps(member()).contains(&enrolment));
    assert!(!steps(Host { is_proxy_enrolled: true, ..member() }).contains(&enrolment));
    let unnamed = Facts { host_name: "localhost.localdomain".to_owned(), ..facts() };
    assert!(try_plan(&args, &unnamed, &fresh()).unwrap_err().contains("localhost"));
}

#[test]
fn firewall_commands_open_every_port() {
    let commands = |firewall_manager| {
        let (args, facts) =
            (SetupArgs { proxy: true, ..lan() }, Facts { firewall_manager, ..facts() });
        let settings =
            Settings::derive(&args, None, &facts, &fresh()).map_err(Missing::into_failure);
        super::show::firewall_commands(&settings.unwrap(), &facts).join("; ")
    };
    assert_eq!(commands(None), "");
    assert_eq!(
        commands(Some(FirewallManager::Ufw)),
        "ufw allow 7400/udp; ufw allow 7400/tcp; ufw allow 7401/udp; ufw allow 7080/tcp; ufw allow 7081/tcp"
    );
    assert!(
        commands(Some(FirewallManager::Firewalld))
            .ends_with("--add-port=7081/tcp; firewall-cmd --reload")
    );
}

fn listed(list: &str) -> SetupArgs {
    let peer_list = Some(PeerList::parse(list).unwrap());
    SetupArgs { peer_list, secret_file: Some("/etc/holdfast/secret".into()), ..lan() }
}

#[test]
fn listed_machine_restarts_only_at_its_first_run() {
    let args = listed("192.0.2.11,lb2");
    let first = try_plan(&args, &facts(), &fresh()).unwrap();
    assert!(commands(&first).contains(&"restart holdfastd".to_owned()));
    assert!(first.journal.goal.is_none() && !first.steps.contains(&Step::CreateCluster));

    let mut host = director(&args, &facts());
    let environment = files::with_list("", Path::new("/etc/holdfast/secret")).unwrap();
    host.files.insert(ENVIRONMENT.into(), environment);
    host.files.insert(files::PEERS.into(), "192.0.2.11\nlb2\n".into());
    for is_member in [false, true] {
        host.is_member = is_member;
        let steps = |args: &SetupArgs| try_plan(args, &facts(), &host).unwrap().steps;
        assert_eq!(steps(&listed("lb2,192.0.2.11")), []);
        assert_eq!(steps(&lan()), []);
        assert_eq!(steps(&listed("192.0.2.11")), [Step::StoreList("192.0.2.11\n".into())]);
    }
}

#[test]
fn list_replaces_only_conflicting_variables() {
    let old = "HOLDFAST_PEERS=a\r\nHOLDFAST_RESTORE_FILE=/b\r\nHOLDFAST_JOIN_TOKEN=c\r\nHOLDFAST_SECRET=d";
    let new = files::with_list(old, Path::new("/s")).unwrap();
    assert_eq!(
        new,
        "HOLDFAST_RESTORE_FILE=/b\nHOLDFAST_PEERS_FILE=/etc/holdfast/peers\nHOLDFAST_SECRET_FILE=/s\n"
    );
    assert_eq!(files::with_list(&format!("{new}OTHER=1\r\n"), Path::new("/s")), None);
}
