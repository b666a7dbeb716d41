//! Runs one container of a pod under runc, in the network namespace of its node.

use std::path::{Path, PathBuf};
use std::process::{Child, ExitStatus, Stdio};

use holdfast_tests::prelude::*;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;

use super::process::command;

/// The items of a JSON array, or none.
pub fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// A running container, which is killed when this value is dropped.
pub struct Container {
    runc: Child,
    pid_file: PathBuf,
}

impl Container {
    /// `folder` has a link to each of the pod's volumes. `variables` are the environment that every container gets.
    pub fn start(
        lab: &Lab,
        netns: &str,
        folder: &Path,
        (pod, spec): (&Value, &Value),
        mut variables: Vec<String>,
    ) -> Result<Container> {
        let node = text(&pod["nodeName"]);
        let expand = |value: &Value| text(value).replace("$(NODE_NAME)", node);
        variables.extend(
            items(&spec["env"])
                .map(|entry| format!("{}={}", text(&entry["name"]), expand(&entry["value"]))),
        );
        let mount = |at: &str, kind, source: &Path, options: &[&str]| json!({ "destination": at, "type": kind, "source": source, "options": options });
        let mut mounts = vec![
            mount("/proc", "proc", "proc".as_ref(), &[]),
            mount("/dev", "tmpfs", "tmpfs".as_ref(), &[]),
            mount("/sys", "sysfs", "sysfs".as_ref(), &["ro"]),
        ];
        mounts.extend(items(&spec["volumeMounts"]).map(|volume| {
            let access = if volume["readOnly"] == true { "ro" } else { "rw" };
            mount(
                text(&volume["mountPath"]),
                "bind",
                &folder.join(text(&volume["name"])),
                &["bind", access],
            )
        }));
        let context = &spec["securityContext"];
        ensure!(
            context["privileged"] != true && context["capabilities"]["drop"] == json!(["ALL"]),
            "{context}"
        );
        let capabilities = Vec::from_iter(
            items(&context["capabilities"]["add"]).map(|name| format!("CAP_{}", text(name))),
        );
        let config = json!({
            "ociVersion": "1.0.2",
            "root": { "path": lab.dir().join("files"), "readonly": true },
            "mounts": mounts,
            "process": {
                "args": Vec::from_iter(items(&spec["command"]).chain(items(&spec["args"])).map(expand)),
                "cwd": "/",
                "user": { "uid": pod["securityContext"]["runAsUser"].as_u64().unwrap_or(0), "gid": 0 },
                "noNewPrivileges": true,
                "env": variables,
                "capabilities": { "bounding": capabilities, "effective": capabilities, "permitted": capabilities },
            },
            "linux": { "namespaces": [{ "type": "pid" }, { "type": "mount" }], "readonlyPaths": ["/proc/sys"] },
        });
        let name = text(&spec["name"]);
        let bundle = folder.join(format!("{name}.bundle"));
        std::fs::create_dir_all(&bundle)?;
        std::fs::write(bundle.join("config.json"), config.to_string())?;
        let log = std::fs::File::options()
            .create(true)
            .append(true)
            .open(lab.dir().join(format!("{node}-{name}.log")))?;
        // `ip netns exec` hides the control groups.
        let script = r#"mount -t cgroup2 none /sys/fs/cgroup; rm -f pid; exec runc --root state run --pid-file pid "$0""#;
        let mut runc = command(lab, netns, "sh", "-c");
        runc.arg(script).arg(format!("{netns}-{:x}", rand::random::<u32>())).current_dir(&bundle);
        let runc = runc.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log).spawn()?;
        let mut container = Container { runc, pid_file: bundle.join("pid") };
        until("runc starts the container", TIMEOUT, || {
            Ok(container.pid().is_some() || container.exit_status().is_some())
        })?;
        Ok(container)
    }

    /// The container's first process, which is a child of runc.
    fn pid(&self) -> Option<Pid> {
        let pid = std::fs::read_to_string(&self.pid_file).ok()?.parse().ok()?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
        status.contains(&format!("PPid:\t{}\n", self.runc.id())).then_some(Pid::from_raw(pid))
    }

    pub fn signal(&self, signal: Signal) {
        self.pid().map(|pid| kill(pid, signal));
    }

    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.runc.try_wait().ok().flatten()
    }
}

impl Drop for Container {
    fn drop(&mut self) {
        self.signal(Signal::SIGKILL);
        self.runc.wait().ok();
    }
}
