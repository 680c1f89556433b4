"""Runs nodes with unchanged paths, names and ports: each has its own network, /etc and /var/lib."""

import itertools
import os
import subprocess
import sys

from common import GIVEN, run
from rig.tiers import IS_FULL

UNSHARE = ["unshare", "--map-root-user", "--net"]
BRIDGE = "ip link set lo up && ip link add hub up type bridge && ip address add 192.0.2.254/24 dev hub"
BOOT = """
ip link set lo up
ip link add eth0 type veth peer name $1 netns $PPID
nsenter --target $PPID --net ip link set $1 up master hub
ip address add $2/24 dev eth0
ip link set eth0 up
mount -n --bind var/lib /var/lib
mount -n --bind etc /etc
shift 2
exec "$@"
"""
hosts = itertools.count(1)


def enter_own_network():
    """Runs this program again in a network without a way out. Returns the reason if the system forbids that."""
    if os.environ.get("VERDICT_TEST_OWN_NETWORK"):
        run("sh", "-c", BRIDGE)
        return ""
    command = [*UNSHARE, "--mount", "sh", "-c", f"{BRIDGE} && ip link add type veth"]
    trial = subprocess.run(command, capture_output=True, text=True)
    if trial.returncode and not IS_FULL:
        return f"no network namespaces: {trial.stderr}"
    os.environ["VERDICT_TEST_OWN_NETWORK"] = "1"
    os.execvp("unshare", [*UNSHARE, sys.executable, *sys.orig_argv[1:]])


class Machine:
    def __init__(self, folder, name):
        self.name, self.root, self.process, self.ip = name, folder / name, None, None
        (self.root / "var/lib").mkdir(parents=True)
        (self.root / "bin").mkdir()
        (self.root / "bin/verdict").symlink_to(GIVEN)
        self.write("/etc/nsswitch.conf", "hosts: files\n")

    def path(self, name):
        return self.root / name.lstrip("/")

    def write(self, name, text):
        self.path(name).parent.mkdir(parents=True, exist_ok=True)
        new = self.root / "new"
        new.write_text(text)
        new.replace(self.path(name))

    def start(self, arguments, variables, entrypoint=None):
        """With a new address each time, as a pod."""
        host = next(hosts)
        self.ip = f"192.0.2.{host}"
        command = ["unshare", "--net", "--mount", "sh", "-ec", BOOT, "boot", f"link{host}", self.ip]
        command += [*(entrypoint or ["verdict"]), *arguments]
        with open(self.root / "log", "a") as log:
            variables = {"PATH": f"{self.root}/bin:{os.environ['PATH']}", **variables}
            self.process = subprocess.Popen(command, cwd=self.root, env=variables, stderr=log)

    def run(self, *arguments):
        return run("nsenter", f"--target={self.process.pid}", "--net", "--mount", GIVEN, *arguments)

    def get(self, port, path, host="localhost"):
        """The status of a request to the machine's own loopback address."""
        curl = ["curl", "-sS", "--noproxy", "*", "-o", os.devnull, "-w", "%{http_code}", "-H", f"Host: {host}:{port}"]
        return int(run("nsenter", f"--target={self.process.pid}", "--net", *curl, f"http://127.0.0.1:{port}{path}"))

    def stop(self):
        self.process.terminate()
        assert self.process.wait(timeout=60) == 0

    def remove(self):
        if self.process:
            self.process.kill()
            self.process.wait()
            print(f"--- {self.name}\n{(self.root / 'log').read_text()[-2000:]}")


def publish_names(machines):
    for machine in machines:
        machine.write("/etc/hosts", "".join(f"{other.ip} {other.name}\n" for other in machines if other.ip))
