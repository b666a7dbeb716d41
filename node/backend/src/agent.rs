//! Reconciles this machine's BPF programs, maps, addresses and kernel settings with the cluster's facts.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail};
use holdfast_schema::facts::BackendFacts;
use nix::fcntl::{Flock, FlockArg};

use crate::config::{Config, Tunnel};
use crate::desired::DesiredState;
use crate::machine::{ARP_SETTINGS, Direction, Link, Machine, set_setting, setting};
use crate::maps::{Change, DaemonMaps, IS_VIP, Maps, NO_TUNNEL_CLAMP, Settings, folder};
use crate::programs::{CLIENT_HOOKS, Programs, REPLY_HOOKS, detach_from_interface};
use crate::retirement::Retirement;
use crate::survey::{cgroup, own_addresses, survey};
use crate::validate::{Finding, GUE_SUBJECTS, PROGRAM_ORDER, Survey, tunnel_mtu, validate};
use crate::{sys, tcx};

/// Applies changes to this machine. Only one agent runs at a time.
pub struct Agent {
    config: Config,
    machine: Machine,
    maps: Maps,
    daemon_maps: DaemonMaps,
    retirement: Retirement,
    /// The most recently logged warnings, which are kept so that they are not logged again.
    warnings: Vec<Finding>,
    programs: Programs,
    cgroup: Option<PathBuf>,
    /// The interface index and direction (`true` for egress) of each program that this process has attached. Programs
    /// attached by an earlier process are replaced.
    attached: BTreeSet<(u32, bool)>,
    hooks: Option<(bool, bool)>,
    _lock: Flock<File>,
}

/// Takes the lock that stops other processes from changing the programs and maps that are pinned under `pins`.
pub fn lock(pins: &Path) -> anyhow::Result<Flock<File>> {
    let folder = folder(pins);
    let file = File::open(&folder).with_context(|| format!("cannot open {}", folder.display()))?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, error)| {
        anyhow::anyhow!(
            "another holdfast-backend uses {} ({error}). `systemctl stop holdfast-backend` stops the systemd service",
            folder.display()
        )
    })
}

/// Joins the problems that prevent the `run` command from starting into one message. Returns `None` if there are none.
pub fn refusals(findings: &[Finding]) -> Option<String> {
    let refused = findings.iter().filter(|finding| finding.refused);
    let lines: Vec<String> = refused
        .filter_map(|finding| {
            Some(format!("{}. Remedy: {}", finding.problem.as_ref()?, finding.remedy))
        })
        .collect();
    (!lines.is_empty()).then(|| lines.join("\n"))
}

impl Agent {
    /// Validates the machine, and starts the agent unless a check finds a fatal problem. If the facts are not available
    /// yet, `facts` is `None` and the state left by an earlier process is used.
    pub async fn start(config: Config, facts: Option<&BackendFacts>) -> anyhow::Result<Agent> {
        let machine = Machine::open()?;
        let own_ips = own_addresses(&config, &machine).await?;
        let desired =
            facts.map(|facts| DesiredState::new(facts, &own_ips)).transpose()?.unwrap_or_default();
        let survey_result = survey(&config, &desired, &machine).await?;
        if let Some(reasons) = refusals(&validate(&config, &desired, &survey_result)) {
            bail!("{reasons}");
        }
        let programs = Programs::load(&config.pins)?;
        let instance_lock = lock(&config.pins)?;
        let maps = Maps::open(&config.pins)?;
        let mut daemon_maps = DaemonMaps::open(&config.pins)?;
        daemon_maps
            .set_netns(sys::netns_cookie().context("cannot identify the network namespace")?)?;
        let previous = DesiredState {
            roles: maps.roles()?,
            lips: maps.lips()?,
            mss_limits: daemon_maps.mss_limits()?,
            mss_blocks: daemon_maps.mss_blocks()?,
            kept_interfaces: maps.interfaces()?,
            ..DesiredState::default()
        };
        let mut agent = Agent {
            cgroup: cgroup(&config),
            config,
            machine,
            maps,
            daemon_maps,
            retirement: Retirement::default(),
            warnings: Vec::new(),
            programs,
            attached: BTreeSet::new(),
            hooks: None,
            _lock: instance_lock,
        };
        match facts {
            Some(facts) => agent.update(facts).await?,
            None => agent.apply(&previous).await?,
        }
        Ok(agent)
    }

    /// Applies the cluster's facts, and keeps the VIPs that earlier sessions may still use.
    pub async fn update(&mut self, facts: &BackendFacts) -> anyhow::Result<()> {
        let mut desired =
            DesiredState::new(facts, &own_addresses(&self.config, &self.machine).await?)?;
        let idle = self.daemon_maps.idle_roles()?;
        let retiring =
            self.retirement.retain(&mut desired, &self.maps.roles()?, &idle, Instant::now());
        self.daemon_maps.mark_idle(&retiring, &idle)?;
        if !retiring.is_empty() {
            desired.kept_interfaces = self.maps.interfaces()?;
        }
        self.apply(&desired).await
    }

    /// Applies the desired state. Anything that already matches is left alone.
    async fn apply(&mut self, desired: &DesiredState) -> anyhow::Result<()> {
        let survey_result = survey(&self.config, desired, &self.machine).await?;
        let findings = validate(&self.config, desired, &survey_result);
        let mut tunnels: u32 = self.config.tunnels.iter().map(|tunnel| tunnel.bit()).sum();
        // Turn GUE decapsulation off if a GUE check failed, because decapsulation would then silently lose packets that
        // the kernel has merged, or accept forged packets. The BPF program instead counts GUE packets and leaves them
        // to the kernel.
        if findings.iter().any(|finding| finding.refused && GUE_SUBJECTS.contains(&finding.subject))
        {
            tunnels &= !Tunnel::Gue.bit();
        }
        if !self.config.clamp_mss {
            tunnels |= NO_TUNNEL_CLAMP;
        }
        self.warn_about_order(&findings);
        self.daemon_maps.set_mss_limits(&desired.mss_limits)?;
        self.daemon_maps.set_mss_blocks(&desired.mss_blocks)?;
        self.maps.set_settings(Settings {
            tunnels,
            mtu: tunnel_mtu(&self.config, desired, &survey_result),
        })?;
        self.maps.set_roles(&desired.roles)?;
        self.maps.set_lips(&desired.lips)?;
        self.attach_hooks(desired)?;
        self.attach_filters(desired, &survey_result).await?;
        self.configure_vips(desired).await?;
        match refusals(&findings) {
            Some(reasons) => bail!("{reasons}"),
            None => Ok(()),
        }
    }

    fn attach_hooks(&mut self, desired: &DesiredState) -> anyhow::Result<()> {
        let hooks =
            (self.config.client_addresses, self.config.udp_answers && desired.has_role(IS_VIP));
        if self.hooks == Some(hooks) {
            return Ok(());
        }
        for (on, hooks) in [(hooks.0, CLIENT_HOOKS), (hooks.1, REPLY_HOOKS)] {
            match (&self.cgroup, on) {
                (Some(cgroup), true) => self.programs.attach_to_cgroup(hooks, cgroup)?,
                (None, true) => bail!("there is no cgroup v2 to attach programs to"),
                (_, false) => self.programs.detach_from_cgroup(hooks)?,
            }
        }
        self.hooks = Some(hooks);
        Ok(())
    }

    fn warn_about_order(&mut self, findings: &[Finding]) {
        // Do not warn until this process has attached its BPF programs. Until then, the findings describe the programs
        // that the previous process attached.
        if self.attached.is_empty() {
            return;
        }
        let order = findings.iter().filter(|finding| finding.subject == PROGRAM_ORDER);
        let warnings: Vec<Finding> = order.cloned().collect();
        for finding in warnings.iter().filter(|finding| !self.warnings.contains(finding)) {
            if let Some(problem) = &finding.problem {
                tracing::warn!("{problem}. Remedy: {}", finding.remedy);
            }
        }
        self.warnings = warnings;
    }

    async fn attach_filters(
        &mut self,
        desired: &DesiredState,
        survey_result: &Survey,
    ) -> anyhow::Result<()> {
        let mut used = BTreeSet::new();
        for link in survey_result
            .interfaces
            .iter()
            .filter(|interface| !interface.ingress_qdisc)
            .map(|interface| &interface.link)
        {
            for direction in [Direction::In, Direction::Out] {
                if desired.needs_program(&self.config, direction) {
                    self.attach_filter(link, direction, survey_result.tcx).await?;
                    used.insert(link.index);
                } else {
                    detach(&self.config.pins, &self.machine, link, direction).await?;
                }
            }
        }
        detach_from_interfaces(&self.config.pins, &self.machine, &mut self.maps, |index| {
            !used.contains(&index)
        })
        .await
    }

    /// Attaches a program either with tcx or as a tc filter. If an earlier process attached a program with the other
    /// mechanism, that program is removed after the new program is in place.
    async fn attach_filter(
        &mut self,
        link: &Link,
        direction: Direction,
        use_tcx: bool,
    ) -> anyhow::Result<()> {
        let (pins, key) = (&self.config.pins, (link.index, direction == Direction::Out));
        let is_current = self.attached.contains(&key);
        let has_filter = self.machine.filters(link.index, direction).await?.has_our_filter;
        if use_tcx {
            if !(is_current && tcx::is_attached(pins, link.index, direction)?) {
                self.programs.attach_with_tcx(pins, link, direction, &mut self.maps)?;
            }
            if has_filter {
                detach_from_interface(link.index, direction);
            }
        } else {
            if !(is_current && has_filter) {
                self.programs.attach_to_interface(
                    &link.name,
                    link.index,
                    direction,
                    &mut self.maps,
                )?;
            }
            tcx::detach(pins, link.index, direction)?;
        }
        self.attached.insert(key);
        Ok(())
    }

    async fn configure_vips(&mut self, desired: &DesiredState) -> anyhow::Result<()> {
        let vips: BTreeSet<_> = if self.config.hold_vips {
            desired.with_role(IS_VIP).collect()
        } else {
            BTreeSet::new()
        };
        if !vips.is_empty() {
            // Change the settings before adding the addresses, so that ARP never reveals the VIPs.
            for (index, (name, minimum)) in ARP_SETTINGS.into_iter().enumerate() {
                let old = setting("all", name)?;
                if old < minimum {
                    self.maps.record_change(Change::Setting(index as u32), old)?;
                    set_setting("all", name, minimum)?;
                }
            }
        }
        let on_loopback = self.machine.loopback_addresses().await?;
        for vip in vips.difference(&on_loopback) {
            self.maps.record_change(Change::Address(*vip), 1)?;
            self.machine.add_to_loopback(*vip).await?;
        }
        remove_vips(&self.machine, &mut self.maps, |vip| !vips.contains(&vip)).await?;
        if vips.is_empty() {
            restore_settings(&mut self.maps)?;
        }
        Ok(())
    }
}

/// Detaches our program for one direction, whether it was attached with tcx or as a tc filter.
async fn detach(
    pins: &Path,
    machine: &Machine,
    link: &Link,
    direction: Direction,
) -> anyhow::Result<()> {
    tcx::detach(pins, link.index, direction)?;
    if machine.filters(link.index, direction).await?.has_our_filter {
        detach_from_interface(link.index, direction);
        if machine.filters(link.index, direction).await?.has_our_filter {
            bail!("cannot detach the program from `{}`; see `tc filter show dev {0}`", link.name);
        }
    }
    Ok(())
}

/// Detaches our programs from the interfaces that `is_selected` selects.
pub async fn detach_from_interfaces(
    pins: &Path,
    machine: &Machine,
    maps: &mut Maps,
    is_selected: impl Fn(u32) -> bool,
) -> anyhow::Result<()> {
    let changes = maps.changes()?;
    let links = machine.links().await?;
    for change in changes.keys() {
        let Change::Interface(index) = *change else { continue };
        if !is_selected(index) {
            continue;
        }
        let link = links.iter().find(|link| link.index == index);
        for direction in [Direction::In, Direction::Out] {
            match link {
                Some(link) => detach(pins, machine, link, direction).await?,
                // The interface no longer exists, but its pinned link still has to be removed.
                None => tcx::detach(pins, index, direction)?,
            }
        }
        if changes.contains_key(&Change::Qdisc(index)) {
            if link.is_some() {
                machine.remove_qdisc(index).await?;
            }
            maps.remove_change(Change::Qdisc(index))?;
        }
        maps.remove_change(*change)?;
    }
    Ok(())
}

/// Removes the VIPs that `is_selected` selects from `lo`, if we added them.
pub async fn remove_vips(
    machine: &Machine,
    maps: &mut Maps,
    is_selected: impl Fn(std::net::IpAddr) -> bool,
) -> anyhow::Result<()> {
    for change in maps.changes()?.into_keys() {
        if let Change::Address(vip) = change
            && is_selected(vip)
        {
            machine.remove_from_loopback(vip).await?;
            maps.remove_change(change)?;
        }
    }
    Ok(())
}

/// Restores the old values of the kernel settings. A setting that other software has changed since then is left alone.
pub fn restore_settings(maps: &mut Maps) -> anyhow::Result<()> {
    for (change, old) in maps.changes()? {
        let Change::Setting(index) = change else { continue };
        if let Some((name, our_value)) = ARP_SETTINGS.get(index as usize)
            && setting("all", name)? == *our_value
        {
            set_setting("all", name, old)?;
        }
        maps.remove_change(change)?;
    }
    Ok(())
}
