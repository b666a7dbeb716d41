//! Reconciles this machine's programs, maps, addresses and kernel settings with the cluster's facts.

use std::collections::BTreeSet;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::{Context, bail};
use holdfast_schema::facts::BackendFacts;
use nix::fcntl::{Flock, FlockArg};

use crate::config::{Config, Tunnel};
use crate::judge::{Finding, GUE_SUBJECTS, PROGRAM_ORDER, Survey, judge, tunnel_mtu};
use crate::machine::{Direction, Link, Machine, SETTINGS, set_setting, setting};
use crate::maps::{Change, DaemonMaps, IS_VIP, Maps, NO_TUNNEL_CLAMP, Settings, folder};
use crate::programs::{ANSWER_HOOKS, CLIENT_HOOKS, Programs, detach_from_interface};
use crate::retirement::Retirement;
use crate::survey::{cgroup, own_addresses, survey};
use crate::wanted::Wanted;
use crate::{sys, tcx};

/// Applies changes to this machine. Only one agent runs at a time.
pub struct Agent {
    config: Config,
    machine: Machine,
    maps: Maps,
    daemon_maps: DaemonMaps,
    retirement: Retirement,
    /// The warnings that were logged last.
    warnings: Vec<Finding>,
    programs: Programs,
    cgroup: Option<PathBuf>,
    /// The programs that this process has attached. Those attached by an earlier process are replaced.
    current: BTreeSet<(u32, bool)>,
    hooks: Option<(bool, bool)>,
    _alone: Flock<File>,
}

/// Takes the lock that stops other processes from changing this installation.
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

/// Joins the findings that prevent `run` from starting into one message.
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
    /// Validates the machine, and starts unless a finding forbids it. If `facts` is `None`, they are not available
    /// yet, and the state left by an earlier process is used.
    pub async fn start(config: Config, facts: Option<&BackendFacts>) -> anyhow::Result<Agent> {
        let machine = Machine::open()?;
        let own = own_addresses(&config, &machine).await?;
        let first = facts.map(|facts| Wanted::new(facts, &own)).transpose()?.unwrap_or_default();
        let found = survey(&config, &first, &machine).await?;
        if let Some(reasons) = refusals(&judge(&config, &first, &found)) {
            bail!("{reasons}");
        }
        let programs = Programs::load(&config.pins)?;
        let alone = lock(&config.pins)?;
        let maps = Maps::open(&config.pins)?;
        let mut daemon_maps = DaemonMaps::open(&config.pins)?;
        daemon_maps
            .set_netns(sys::netns_cookie().context("cannot identify the network namespace")?)?;
        let remembered = Wanted {
            roles: maps.roles()?,
            lips: maps.lips()?,
            mss_limits: daemon_maps.mss_limits()?,
            kept_interfaces: maps.interfaces()?,
            ..Wanted::default()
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
            current: BTreeSet::new(),
            hooks: None,
            _alone: alone,
        };
        match facts {
            Some(facts) => agent.update(facts).await?,
            None => agent.apply(&remembered).await?,
        }
        Ok(agent)
    }

    /// Applies the cluster's facts, and keeps the VIPs that earlier sessions may still use.
    pub async fn update(&mut self, facts: &BackendFacts) -> anyhow::Result<()> {
        let mut wanted = Wanted::new(facts, &own_addresses(&self.config, &self.machine).await?)?;
        let idle = self.daemon_maps.idle_roles()?;
        let retiring =
            self.retirement.retain(&mut wanted, &self.maps.roles()?, &idle, Instant::now());
        self.daemon_maps.watch_roles(&retiring, &idle)?;
        if !retiring.is_empty() {
            wanted.kept_interfaces = self.maps.interfaces()?;
        }
        self.apply(&wanted).await
    }

    /// Applies the desired state. Anything that already matches is left alone.
    async fn apply(&mut self, wanted: &Wanted) -> anyhow::Result<()> {
        let found = survey(&self.config, wanted, &self.machine).await?;
        let findings = judge(&self.config, wanted, &found);
        let mut tunnels: u32 = self.config.tunnels.iter().map(|tunnel| tunnel.bit()).sum();
        // Turn GUE off: merged packets would be lost silently, or forged ones accepted. GUE packets that are left
        // to the kernel are at least counted.
        if findings.iter().any(|finding| finding.refused && GUE_SUBJECTS.contains(&finding.subject))
        {
            tunnels &= !Tunnel::Gue.bit();
        }
        if !self.config.clamp_mss {
            tunnels |= NO_TUNNEL_CLAMP;
        }
        self.warn_of_order(&findings);
        self.daemon_maps.set_mss_limits(&wanted.mss_limits)?;
        self.maps
            .set_settings(Settings { tunnels, mtu: tunnel_mtu(&self.config, wanted, &found) })?;
        self.maps.set_roles(&wanted.roles)?;
        self.maps.set_lips(&wanted.lips)?;
        self.attach_hooks(wanted)?;
        self.attach_filters(wanted, &found).await?;
        self.hold_vips(wanted).await?;
        match refusals(&findings) {
            Some(reasons) => bail!("{reasons}"),
            None => Ok(()),
        }
    }

    fn attach_hooks(&mut self, wanted: &Wanted) -> anyhow::Result<()> {
        let hooks = (self.config.client_addresses, self.config.udp_answers && wanted.has(IS_VIP));
        if self.hooks == Some(hooks) {
            return Ok(());
        }
        for (on, hooks) in [(hooks.0, CLIENT_HOOKS), (hooks.1, ANSWER_HOOKS)] {
            match (&self.cgroup, on) {
                (Some(cgroup), true) => self.programs.attach_to_cgroup(hooks, cgroup)?,
                (None, true) => bail!("there is no cgroup v2 to attach programs to"),
                (_, false) => self.programs.detach_from_cgroup(hooks)?,
            }
        }
        self.hooks = Some(hooks);
        Ok(())
    }

    fn warn_of_order(&mut self, findings: &[Finding]) {
        // Until this process has attached, the order is that of its predecessor.
        if self.current.is_empty() {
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

    async fn attach_filters(&mut self, wanted: &Wanted, found: &Survey) -> anyhow::Result<()> {
        let mut used = BTreeSet::new();
        for link in found.ways.iter().filter(|way| !way.ingress_qdisc).map(|way| &way.link) {
            for direction in [Direction::In, Direction::Out] {
                if wanted.needs_program(&self.config, direction) {
                    self.attach_filter(link, direction, found.tcx).await?;
                    used.insert(link.index);
                } else {
                    detach(&self.config.pins, &self.machine, link, direction).await?;
                }
            }
        }
        leave_interfaces(&self.config.pins, &self.machine, &mut self.maps, |index| {
            !used.contains(&index)
        })
        .await
    }

    /// Attaches with one mechanism, and only then removes what an earlier process attached with the other.
    async fn attach_filter(
        &mut self,
        link: &Link,
        direction: Direction,
        use_tcx: bool,
    ) -> anyhow::Result<()> {
        let (pins, key) = (&self.config.pins, (link.index, direction == Direction::Out));
        let is_current = self.current.contains(&key);
        let has_filter = self.machine.filters(link.index, direction).await?.ours;
        if use_tcx {
            if !(is_current && tcx::is_attached(pins, link.index, direction)?) {
                self.programs.attach_with_tcx(pins, link, direction, &mut self.maps)?;
            }
            if has_filter {
                detach_from_interface(&link.name, direction);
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
        self.current.insert(key);
        Ok(())
    }

    async fn hold_vips(&mut self, wanted: &Wanted) -> anyhow::Result<()> {
        let vips: BTreeSet<_> = match self.config.hold_vips {
            true => wanted.that_are(IS_VIP).collect(),
            false => BTreeSet::new(),
        };
        if !vips.is_empty() {
            // Change the settings before adding the addresses, so that ARP never reveals the VIPs.
            for (at, (name, least)) in SETTINGS.into_iter().enumerate() {
                let old = setting("all", name)?;
                if old < least {
                    self.maps.remember(Change::Setting(at as u32), old)?;
                    set_setting("all", name, least)?;
                }
            }
        }
        let held = self.machine.held().await?;
        for vip in vips.difference(&held) {
            self.maps.remember(Change::Address(*vip), 1)?;
            self.machine.hold(*vip).await?;
        }
        release_vips(&self.machine, &mut self.maps, |vip| !vips.contains(&vip)).await?;
        if vips.is_empty() {
            restore_settings(&mut self.maps)?;
        }
        Ok(())
    }
}

/// Detaches our program of a direction, however it was attached.
async fn detach(
    pins: &Path,
    machine: &Machine,
    link: &Link,
    direction: Direction,
) -> anyhow::Result<()> {
    tcx::detach(pins, link.index, direction)?;
    if machine.filters(link.index, direction).await?.ours {
        detach_from_interface(&link.name, direction);
        if machine.filters(link.index, direction).await?.ours {
            bail!("cannot detach the program from `{}`; see `tc filter show dev {0}`", link.name);
        }
    }
    Ok(())
}

/// Detaches our programs from the interfaces that `which` selects.
pub async fn leave_interfaces(
    pins: &Path,
    machine: &Machine,
    maps: &mut Maps,
    which: impl Fn(u32) -> bool,
) -> anyhow::Result<()> {
    let changes = maps.changes()?;
    let links = machine.links().await?;
    for change in changes.keys() {
        let Change::Interface(index) = *change else { continue };
        if !which(index) {
            continue;
        }
        let link = links.iter().find(|link| link.index == index);
        for direction in [Direction::In, Direction::Out] {
            match link {
                Some(link) => detach(pins, machine, link, direction).await?,
                // The pin outlives its interface.
                None => tcx::detach(pins, index, direction)?,
            }
        }
        if changes.contains_key(&Change::Qdisc(index)) {
            if link.is_some() {
                machine.remove_qdisc(index).await?;
            }
            maps.forget(Change::Qdisc(index))?;
        }
        maps.forget(*change)?;
    }
    Ok(())
}

/// Removes the VIPs that `which` selects from `lo`, if we added them.
pub async fn release_vips(
    machine: &Machine,
    maps: &mut Maps,
    which: impl Fn(std::net::IpAddr) -> bool,
) -> anyhow::Result<()> {
    for change in maps.changes()?.into_keys() {
        if let Change::Address(vip) = change
            && which(vip)
        {
            machine.release(vip).await?;
            maps.forget(change)?;
        }
    }
    Ok(())
}

/// Restores the old kernel settings, except those that have been changed externally since.
pub fn restore_settings(maps: &mut Maps) -> anyhow::Result<()> {
    for (change, old) in maps.changes()? {
        let Change::Setting(at) = change else { continue };
        if let Some((name, ours)) = SETTINGS.get(at as usize)
            && setting("all", name)? == *ours
        {
            set_setting("all", name, old)?;
        }
        maps.forget(change)?;
    }
    Ok(())
}
