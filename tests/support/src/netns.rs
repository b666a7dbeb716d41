//! Creates network namespaces, and runs code and programs in them.

use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::process::Command;

use anyhow::{Context, Result};
use nix::sched::{CloneFlags, setns, unshare};

/// A network namespace.
pub struct Namespace {
    file: File,
    /// The namespace's name, if it has one. A named namespace is deleted when this value is dropped.
    name: Option<String>,
}

impl Namespace {
    /// Creates a namespace without a name. The kernel removes it once nothing uses it, even if the test is killed.
    pub fn unnamed() -> Namespace {
        let file = on_thread(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace needs root");
            File::open("/proc/thread-self/ns/net").expect("cannot open the network namespace")
        });
        Namespace { file, name: None }
    }

    /// Creates the namespace `hf-LABEL-PID`, for commands that need a name.
    pub fn named(label: &str) -> Namespace {
        let name = format!("hf-{label}-{}", std::process::id());
        ip(&format!("netns add {name}"));
        Namespace { file: File::open(format!("/run/netns/{name}")).unwrap(), name: Some(name) }
    }

    /// The name of a named namespace.
    pub fn name(&self) -> &str {
        self.name.as_deref().expect("the namespace has a name")
    }

    /// A path by which other programs can refer to the namespace.
    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.file.as_raw_fd())
    }

    /// Runs `work` on a thread inside the namespace. The sockets, threads and processes that it creates stay inside.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        on_thread(|| {
            setns(&self.file, CloneFlags::CLONE_NEWNET)
                .expect("cannot enter the network namespace");
            work()
        })
    }

    /// Runs [`ip`] inside the namespace.
    pub fn ip(&self, arguments: &str) -> String {
        self.run(|| ip(arguments))
    }

    /// Runs a program inside the namespace, and asserts that it succeeds.
    pub fn command(&self, program: &str, arguments: &str) {
        self.run(|| output(program, arguments));
    }

    /// Builds a command that runs in a named namespace, and sees that namespace's interfaces in `/sys`.
    pub fn exec(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", self.name()]).arg(program);
        command
    }
}

impl Drop for Namespace {
    fn drop(&mut self) {
        if let Some(name) = &self.name {
            let _ = Command::new("ip").args(["netns", "del", name]).status();
        }
    }
}

/// Runs `work` as [`Namespace::run`] does, in the existing namespace `name`.
pub fn in_netns<T: Send>(name: &str, work: impl FnOnce() -> Result<T> + Send) -> Result<T> {
    let path = format!("/run/netns/{name}");
    Namespace { file: File::open(&path).context(path)?, name: None }.run(work)
}

/// Runs `ip` in the calling thread's namespace, asserts that it succeeds, and returns its output.
pub fn ip(arguments: &str) -> String {
    output("ip", arguments)
}

fn output(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split_whitespace()).output().expect(program);
    let [out, err] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    assert!(output.status.success(), "{program} {arguments}: {out}{err}");
    out.into_owned()
}

fn on_thread<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    std::thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
