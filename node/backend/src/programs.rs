//! Loads and attaches the BPF programs. Links and maps are pinned, so the programs keep running without this process,
//! and a new version of the programs replaces the old version without interruption.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail};
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttach, TcError, TcHandle};
use aya::programs::{Program, ProgramError, SchedClassifier, TcAttachType};
use aya::{Ebpf, EbpfLoader};

use crate::machine::{Direction, Link};
use crate::maps::{Change, Maps, folder};
use crate::{sys, tcx};

/// The compiled `bpf/backend.bpf.c`.
static OBJECT: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/backend.bpf.o"));

/// The priority of our tc filters. The priority and the handle together identify our filters on an interface.
pub const FILTER_PRIORITY: u16 = 7;
/// See [`FILTER_PRIORITY`].
pub const FILTER_HANDLE: u16 = 0x4846;

/// Programs that attach to a cgroup, each with its name and attach type (`enum bpf_attach_type`).
type Hooks = &'static [(&'static str, u32)];

/// The programs that return the client's address to an application that asks for a connection's peer.
pub const CLIENT_HOOKS: Hooks =
    &[("learn_client", 3), ("show_client4", 29), ("show_client6", 30), ("tell_client", 21)];

/// The programs that give UDP replies the VIP as their source.
pub const REPLY_HOOKS: Hooks = &[("answer4", 14), ("answer6", 15)];

const LINK_PREFIX: &str = "link_";

/// The loaded programs.
pub struct Programs {
    ebpf: Ebpf,
    folder: PathBuf,
}

fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.contains(&cause_text) {
            text = format!("{text}: {cause_text}");
        }
        source = cause.source();
    }
    text
}

/// Keeps the end of a verifier log. The log can have thousands of lines, and the last ones show the error.
fn log_tail(text: &str) -> &str {
    let from = text.len().saturating_sub(600);
    text.char_indices().find(|(at, _)| *at >= from).map_or("", |(at, _)| &text[at..])
}

impl Programs {
    /// Loads the BPF object. Maps that are already pinned are reused, and the other maps are created and pinned.
    pub fn load(pins: &Path) -> anyhow::Result<Programs> {
        let folder = folder(pins);
        std::fs::create_dir_all(&folder).with_context(|| {
            format!(
                "cannot create {}. `pins` must be in a BPF file system: `mount -t bpf bpf /sys/fs/bpf`",
                folder.display()
            )
        })?;
        let ebpf = EbpfLoader::new().default_map_pin_directory(&folder).load(OBJECT);
        let ebpf = ebpf.map_err(|error| {
            anyhow!(
                "the kernel rejected the BPF maps ({}). They need Linux 5.10 or newer, CAP_BPF and \
                 CAP_NET_ADMIN, and `pins` in a BPF file system",
                log_tail(&error_chain(&error))
            )
        })?;
        Ok(Programs { ebpf, folder })
    }

    /// Returns a program, and loads it on first use. The programs of disabled features are never loaded, so the kernel
    /// does not have to support them.
    fn program(&mut self, name: &str) -> anyhow::Result<&mut Program> {
        let program =
            self.ebpf.program_mut(name).with_context(|| format!("no BPF program `{name}`"))?;
        if program.fd().is_err() {
            let result = match program {
                Program::SockOps(program) => program.load(),
                Program::CgroupSockAddr(program) => program.load(),
                Program::CgroupSockopt(program) => program.load(),
                Program::SchedClassifier(program) => program.load(),
                _ => Err(ProgramError::UnexpectedProgramType),
            };
            result.map_err(|error| {
                anyhow!(
                    "the kernel rejected the BPF program `{name}` ({}). It needs Linux 5.10 or newer, CAP_BPF, \
                     CAP_NET_ADMIN and CAP_PERFMON",
                    log_tail(&error_chain(&error))
                )
            })?;
        }
        Ok(program)
    }

    /// Loads all programs, to test whether this kernel accepts them.
    pub fn load_all(&mut self) -> anyhow::Result<()> {
        let names: Vec<String> = self.ebpf.programs().map(|(name, _)| name.to_owned()).collect();
        names.iter().try_for_each(|name| self.program(name).map(drop))
    }

    /// Attaches programs to a cgroup, and so to all its descendants.
    pub fn attach_to_cgroup(&mut self, hooks: Hooks, cgroup: &Path) -> anyhow::Result<()> {
        let root =
            File::open(cgroup).with_context(|| format!("cannot open {}", cgroup.display()))?;
        let cgroup_id = root.metadata()?.ino();
        for (name, attach_type) in hooks {
            let program: OwnedFd = self.program(name)?.fd()?.as_fd().try_clone_to_owned()?;
            let pin = self.folder.join(format!("{LINK_PREFIX}{name}"));
            if let Ok(link) = sys::open_pinned(&pin) {
                if sys::cgroup_of(link.as_fd()).is_ok_and(|id| id == cgroup_id)
                    && sys::update_link(link.as_fd(), program.as_fd()).is_ok()
                {
                    continue;
                }
                // The link belongs to another cgroup, or to a cgroup that no longer exists.
                std::fs::remove_file(&pin)
                    .with_context(|| format!("cannot remove {}", pin.display()))?;
            }
            let link =
                sys::link(program.as_fd(), root.as_fd(), *attach_type).with_context(|| {
                    format!(
                        "cannot attach the BPF program `{name}` to {}. The path must be a cgroup v2",
                        cgroup.display()
                    )
                })?;
            sys::pin(link.as_fd(), &pin)
                .with_context(|| format!("cannot pin {}", pin.display()))?;
        }
        Ok(())
    }

    /// Detaches programs from their cgroup.
    pub fn detach_from_cgroup(&self, hooks: Hooks) -> anyhow::Result<()> {
        for (name, _) in hooks {
            let pin = self.folder.join(format!("{LINK_PREFIX}{name}"));
            match std::fs::remove_file(&pin) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => {
                    return Err(e).with_context(|| format!("cannot remove {}", pin.display()));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Attaches the program for a direction with tcx, ahead of all other programs, and replaces any older version.
    pub fn attach_with_tcx(
        &mut self,
        pins: &Path,
        link: &Link,
        direction: Direction,
        maps: &mut Maps,
    ) -> anyhow::Result<()> {
        let name = filter(direction).0;
        let program = self.program(name)?.fd()?.as_fd();
        maps.record_change(Change::Interface(link.index), 1)?;
        tcx::attach(pins, program, link.index, direction).with_context(|| {
            format!("cannot attach the BPF program `{name}` to `{}` with tcx", link.name)
        })
    }

    /// Attaches the program for a direction as a tc filter. Any older version of our program is replaced.
    pub fn attach_to_interface(
        &mut self,
        interface: &str,
        index: u32,
        direction: Direction,
        maps: &mut Maps,
    ) -> anyhow::Result<()> {
        let (name, attach_type) = filter(direction);
        let program = self.program(name)?;
        let program: &mut SchedClassifier = program.try_into()?;
        maps.record_change(Change::Interface(index), 1)?;
        match tc::qdisc_add_clsact(index) {
            Ok(()) => maps.record_change(Change::Qdisc(index), 1)?,
            Err(TcError::NetlinkError(e)) if e.raw_os_error() == Some(libc::EEXIST) => {}
            Err(error) => bail!("cannot add clsact to `{interface}`: {}", error_chain(&error)),
        }
        if let Ok(link) = program.attach_to_link(our_filter(index, attach_type)?) {
            leak_link(program, link)?;
            return Ok(());
        }
        let options = NlOptions {
            priority: FILTER_PRIORITY,
            handle: TcHandle::new(0, FILTER_HANDLE),
            classid: None,
        };
        let link = program
            .attach(index, TcAttach::Netlink { parent: attach_type.into(), options })
            .map_err(|error| {
                anyhow!(
                    "cannot attach the BPF program `{name}` to `{interface}` ({}). `tc filter show dev {interface}` \
                     shows whether another program has priority {FILTER_PRIORITY}",
                    error_chain(&error)
                )
            })?;
        leak_link(program, link)
    }
}

fn filter(direction: Direction) -> (&'static str, TcAttachType) {
    match direction {
        Direction::In => ("receive", TcAttachType::Ingress),
        Direction::Out => ("clamp_mss", TcAttachType::Egress),
    }
}

fn our_filter(index: u32, attach_type: TcAttachType) -> io::Result<SchedClassifierLink> {
    let handle = TcHandle::new(0, FILTER_HANDLE);
    SchedClassifierLink::attached(index, attach_type.into(), FILTER_PRIORITY, handle, None)
}

/// Leaks the link so that the filter outlives this process. Aya removes a filter when its link is dropped.
fn leak_link(program: &mut SchedClassifier, link: tc::SchedClassifierLinkId) -> anyhow::Result<()> {
    std::mem::forget(program.take_link(link)?);
    Ok(())
}

/// Removes our tc filter for a direction from an interface, if it is attached.
pub fn detach_from_interface(index: u32, direction: Direction) {
    // Dropping the link removes its filter but reports no errors. To verify the removal, the caller must list the
    // filters afterwards.
    drop(our_filter(index, filter(direction).1));
}

/// The names of the programs that are attached to cgroups.
pub fn attached(pins: &Path) -> Vec<String> {
    let entries = std::fs::read_dir(folder(pins)).into_iter().flatten().flatten();
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut names: Vec<String> =
        names.filter_map(|name| Some(name.strip_prefix(LINK_PREFIX)?.to_owned())).collect();
    names.sort();
    names
}
