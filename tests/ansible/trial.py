"""Runs the playbook against containers, while a PostgreSQL transaction and idle connections stay open.

Only Ansible changes the machines. Usage: trial.py IMAGE PACKAGES
"""

import json
import os
import re
import secrets
import signal
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import postgres
from machines import Lan, accepts, run, wait_until

PLAYBOOK = Path(__file__).resolve().parents[2] / "deploy/ansible/holdfast.yml"
VIP = "192.0.2.100"
DATABASE = "192.0.2.50"
IDLE_CONNECTIONS = 200
FIRST = ["lb1", "lb2", "lb3", "lb4", "lb5"]
# The inventory has only the names of these machines, so the list of peers has host names.
SECOND = ["new1", "new2", "new3"]
ADDRESSES = {host: f"192.0.2.{11 + index}" for index, host in enumerate(FIRST + SECOND)}
CLUSTER = f"""kind = "cluster"
lip-pool = ["192.0.2.128/27"]
lips-per-director = 2

[[listener]]
name = "db"
vip = "{VIP}"
port = {postgres.PORT}
group = "db"
idle-timeout = "2h"

[[group]]
name = "db"
single-active = true
backend = [{{ name = "db1", address = "{DATABASE}:{postgres.PORT}" }}]
"""


def require(condition: bool, failure: str) -> None:
    if not condition:
        raise AssertionError(failure)


class Fleet:
    def __init__(self, cleanup: ExitStack, lan: Lan, image: Path, packages: Path) -> None:
        self.cleanup = cleanup
        self.lan = lan
        self.image = image
        self.packages = packages
        self.machines: dict[str, ExitStack] = {}
        self.secret = secrets.token_hex(32)
        work = lan.work
        run("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", work / "key")
        hosts = "".join(f"Host {host}\nHostName {address}\n" for host, address in ADDRESSES.items())
        common = f"User root\nIdentityFile {work}/key\nStrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n"
        (work / "ssh").write_text(common + "LogLevel error\n" + hosts)
        (work / "cluster.toml").write_text(CLUSTER)

    def create(self, hosts: list[str]) -> None:
        files = {
            "root/.ssh/authorized_keys": (self.lan.work / "key.pub").read_text(),
            "etc/hosts": "127.0.0.1 localhost\n" + "".join(f"{ADDRESSES[host]} {host}\n" for host in SECOND),
        }
        for host in hosts:
            self.machines[host] = self.cleanup.enter_context(ExitStack())
            self.lan.boot(self.machines[host], host, ADDRESSES[host], self.image, files)

    def destroy(self, hosts: list[str]) -> None:
        for host in hosts:
            self.machines.pop(host).close()

    def read(self, host: str, command: str) -> str:
        return run("ssh", "-F", self.lan.work / "ssh", host, command)

    def print_logs(self) -> None:
        for host in self.machines:
            print(f"--- {host}\n" + self.read(host, "holdfast status 2>&1; journalctl -u holdfastd -n 40 -o cat"))

    def play(self, hosts: list[str], leaving: list[str]) -> int:
        """Runs the playbook, and returns the number of changes."""
        work = self.lan.work

        def entries(group: list[str]) -> dict[str, dict[str, str]]:
            return {host: {"ansible_host": ADDRESSES[host]} if host in FIRST else {} for host in group}

        variables = {
            "ansible_user": "root",
            "ansible_python_interpreter": "/usr/bin/python3",
            "holdfast_packages": str(self.packages),
            "holdfast_secret": self.secret,
            "holdfast_options": "--lan --workers 1 --max-sessions 10000",
            "holdfast_cluster_file": str(work / "cluster.toml"),
        }
        groups = {"holdfast": {"hosts": entries(hosts)}, "holdfast_leaving": {"hosts": entries(leaving)}}
        (work / "inventory.json").write_text(json.dumps({"all": {"vars": variables, "children": groups}}))
        environment = {"ANSIBLE_SSH_ARGS": f"-F {work}/ssh", "ANSIBLE_PIPELINING": "1", "ANSIBLE_NOCOLOR": "1"}
        result = subprocess.run(
            ["ansible-playbook", "-i", work / "inventory.json", PLAYBOOK],
            env=os.environ | environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
        require(result.returncode == 0, result.stdout + result.stderr)
        return sum(int(count) for count in re.findall(r" changed=(\d+)", result.stdout))

    def converge(self, step: str, hosts: list[str], leaving: list[str]) -> None:
        start = time.monotonic()
        require(self.play(hosts, leaving) > 0, f"{step}: the playbook changed nothing")
        seconds = time.monotonic() - start
        nodes = json.loads(self.read(hosts[0], "holdfast node list -o json"))["nodes"]
        members = sorted(node["name"] for node in nodes)
        require(members == hosts, f"{step}: the members are {members}")
        starts = self.starts(hosts)
        require(self.play(hosts, leaving) == 0, f"{step}: the second run changed something")
        require(self.starts(hosts) == starts, f"{step}: the second run restarted a daemon")
        print(f"{step}: {' '.join(members)} after {seconds:.0f} s; the second run changed nothing", flush=True)

    def starts(self, hosts: list[str]) -> list[str]:
        """For each machine, the ID of its daemon's current start."""
        return [self.read(host, "systemctl show --property=InvocationID holdfastd") for host in hosts]


def repack_as_upgrade(packages: Path, folder: Path) -> None:
    """Gives the same packages a higher version."""
    folder.mkdir()
    for name in "holdfast", "holdfast-director":
        package = max(packages.glob(f"{name}_*.deb"))
        version = run("dpkg-deb", "--field", package, "Version").strip()
        run("dpkg-deb", "--raw-extract", package, folder / name)
        control = folder / name / "DEBIAN/control"
        control.write_text(control.read_text().replace(version, f"{version}+1"))
        run("dpkg-deb", "-Znone", "--build", folder / name, folder)


def write_until(done: threading.Event) -> str:
    """Inserts rows in one transaction, commits it, and describes the result."""
    connection = postgres.Connection(VIP)
    connection.query("BEGIN; CREATE TABLE trial (n int)")
    rows = 0
    longest = 0.0
    while not done.wait(0.1):
        start = time.monotonic()
        connection.query("INSERT INTO trial VALUES (1)")
        longest = max(longest, time.monotonic() - start)
        rows += 1
    connection.query("COMMIT")
    stored = postgres.Connection(VIP).query("SELECT count(*) FROM trial")
    require(stored == str(rows), f"{stored} of {rows} rows were stored")
    return f"the transaction committed {rows} rows, and paused for at most {longest:.1f} s"


def change_the_fleet(fleet: Fleet) -> None:
    starts = fleet.starts(FIRST[:3])
    fleet.create(FIRST[3:])
    fleet.converge("scale", FIRST, [])
    require(fleet.starts(FIRST[:3]) == starts, "a longer list restarted a daemon")

    fleet.create(SECOND)
    fleet.converge("replace", SECOND, FIRST)
    fleet.destroy(FIRST)

    starts = fleet.starts(SECOND)
    upgrade = fleet.lan.work / "upgrade"
    repack_as_upgrade(fleet.packages, upgrade)
    fleet.packages = upgrade
    fleet.converge("upgrade", SECOND, [])
    require(set(starts).isdisjoint(fleet.starts(SECOND)), "a daemon was not upgraded")


def trial(fleet: Fleet) -> None:
    fleet.create(FIRST[:3])
    fleet.converge("install", FIRST[:3], [])
    wait_until("the VIP serves", lambda: accepts(VIP, postgres.PORT))
    idle = [postgres.Connection(VIP) for _ in range(IDLE_CONNECTIONS)]
    done = threading.Event()
    with ThreadPoolExecutor() as threads:
        transaction = threads.submit(write_until, done)
        try:
            change_the_fleet(fleet)
        finally:
            done.set()
    print(transaction.result())
    for connection in idle:
        require(connection.query("SELECT 1") == "1", "an idle connection gave a wrong result")
    print(f"all {len(idle)} idle connections answered")


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as cleanup:
        work = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="hf-ansible")))
        # PostgreSQL does not run as root.
        work.chmod(0o711)
        lan = Lan(cleanup, work)
        postgres.serve(cleanup, lan, DATABASE)
        fleet = Fleet(cleanup, lan, image=Path(sys.argv[1]), packages=Path(sys.argv[2]))
        try:
            trial(fleet)
        except Exception:
            fleet.print_logs()
            raise


if __name__ == "__main__":
    main()
