"""A LAN of containers with systemd and sshd. The calling process joins that LAN, which has no route to other networks."""

import ctypes
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

CLONE_NEWNET = 0x40000000
CLIENT_ADDRESS = "192.0.2.2"
# The kernel has version 2 of the control groups at one of the first two paths. The third is systemd's own hierarchy.
CGROUP_ROOTS = ["/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd"]


def run(*command: str | Path) -> str:
    return subprocess.run(command, check=True, text=True, stdout=subprocess.PIPE).stdout


def wait_until(subject: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {subject}")
        time.sleep(0.2)


def accepts(address: str, port: int) -> bool:
    try:
        socket.create_connection((address, port), timeout=1).close()
    except OSError:
        return False
    return True


def stop(process: subprocess.Popen[bytes], how: signal.Signals) -> None:
    process.send_signal(how)
    process.wait(120)


def remove_cgroup(path: Path) -> None:
    for folder, _, _ in os.walk(path, topdown=False):
        os.rmdir(folder)


class Lan:
    def __init__(self, cleanup: ExitStack, work: Path) -> None:
        self.name = f"hf-ansible{os.getpid()}"
        self.work = work
        run("ip", "netns", "add", self.name)
        cleanup.callback(run, "ip", "netns", "delete", self.name)
        with open(f"/run/netns/{self.name}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET) != 0:
                raise OSError(ctypes.get_errno(), "cannot enter the network namespace")
        run("ip", "link", "add", "lan", "address", "02:00:00:00:00:02", "up", "type", "bridge")
        run("ip", "address", "add", f"{CLIENT_ADDRESS}/24", "dev", "lan")
        run("ip", "link", "set", "lo", "up")

    def attach(self, cleanup: ExitStack, host: str, address: str) -> str:
        """Creates a network namespace on this LAN, and returns its name."""
        namespace = f"{self.name}-{host}"
        run("ip", "netns", "add", namespace)
        cleanup.callback(run, "ip", "netns", "delete", namespace)
        run("ip", "link", "add", host, "type", "veth", "peer", "eth0", "netns", namespace)
        run("ip", "link", "set", host, "master", "lan", "up")
        run("ip", "-n", namespace, "address", "add", f"{address}/24", "dev", "eth0")
        for link in "lo", "eth0":
            run("ip", "-n", namespace, "link", "set", link, "up")
        run("ip", "-n", namespace, "route", "add", "default", "via", CLIENT_ADDRESS)
        return namespace

    def boot(self, cleanup: ExitStack, host: str, address: str, image: Path, files: dict[str, str]) -> None:
        """Starts a container from a copy of `image` with further files. `cleanup` shuts it down and deletes it."""
        root = self.work / host
        cleanup.callback(run, "rm", "-rf", "--one-file-system", root)
        run("cp", "-a", image, root)
        for path, text in files.items():
            (root / path).parent.mkdir(parents=True, exist_ok=True)
            (root / path).write_text(text)
        namespace = self.attach(cleanup, host, address)
        # Without systemd on this machine, systemd-nspawn cannot create the container's control group itself.
        cgroups = [Path(folder, namespace) for folder in CGROUP_ROOTS if Path(folder, "cgroup.procs").exists()]
        for cgroup in cgroups:
            cgroup.mkdir()
            cleanup.callback(remove_cgroup, cgroup)
        enter = "".join(f"echo $$ >{cgroup}/cgroup.procs && " for cgroup in cgroups)
        command = [
            *("sh", "-c", enter + 'exec "$@"', "-"),
            # With --network-namespace-path instead, the container's /sys would show the interfaces of this process.
            *("nsenter", f"--net=/run/netns/{namespace}", "env", "SYSTEMD_NSPAWN_API_VFS_WRITABLE=network"),
            *("systemd-nspawn", "--boot", "--quiet", "--register=no", "--keep-unit", "--console=passive"),
            *("--resolv-conf=off", "--link-journal=no", f"--directory={root}", f"--machine={namespace}"),
            f"--hostname={host}",
            *("--capability=CAP_NET_ADMIN,CAP_BPF,CAP_PERFMON,CAP_IPC_LOCK", "--system-call-filter=bpf @memlock"),
        ]
        container = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, start_new_session=True)
        cleanup.callback(stop, container, signal.SIGTERM)
        wait_until(f"sshd runs on {host}", lambda: accepts(address, 22))
