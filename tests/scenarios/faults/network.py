"""A network without a way out. Each node and each application has a namespace, and a bridge joins them."""

import contextlib
import ipaddress
import os
import subprocess
import sys
import time

from rig.processes import start

OUTER_NAMESPACE = "VERDICT_TEST_OUTER_NETWORK"
# No interface has this address, so frames for it vanish. A blackhole route would give the sender an error.
NOBODY = "02:00:00:00:00:00"
_addresses = map(str, ipaddress.ip_network("198.18.0.0/16").hosts())


class Host:
    def __init__(self, prefix):
        self.address, self.prefix = next(_addresses), prefix

    def ip(self, *commands):
        subprocess.run([*self.prefix, "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)

    def tc(self, command):
        subprocess.run([*self.prefix, "tc", *command.split()], check=True)

    @property
    def link(self):
        """The other end of its wire, in the hub."""
        return "to" + self.address.removeprefix("198.18")

    def bring_up(self):
        self.ip("link set lo up", f"address add {self.address}/16 dev wire", "link set wire up")


HUB = Host([])
"""Where this program and the databases run."""


def enter_own_network(*flags):
    """Runs this program again in a new namespace. Returns the reason if the system forbids that."""
    current = os.readlink("/proc/self/ns/net")
    if os.environ.get(OUTER_NAMESPACE, current) != current:
        # Without an address of its own, a bridge changes it when hosts come and go.
        HUB.ip("link add wire address 02:00:00:00:00:01 type bridge")
        HUB.bring_up()
        return ""
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    variables |= {OUTER_NAMESPACE: current, "PATH": os.environ["PATH"] + ":/usr/sbin:/sbin"}
    # Not --map-root-user: PostgreSQL refuses to run as root.
    unshare = ["unshare", "--net", *flags, *([] if os.geteuid() == 0 else ["--map-current-user", "--keep-caps"])]
    command = [*unshare, "sh", "-c", "ip link add type bridge && ip link add type veth"]
    trial = subprocess.run(command, env=variables, capture_output=True, text=True)
    if trial.returncode:
        return f"no network namespaces: {trial.stderr}"
    os.execvpe("unshare", [*unshare, sys.executable, *sys.orig_argv[1:]], variables)


def add_host(stack):
    keeper = start(stack, ["unshare", "--net", "sh", "-c", "echo && exec cat"], stdout=subprocess.PIPE)
    assert keeper.stdout.readline(), "could not make a network namespace"
    host = Host(["nsenter", f"--target={keeper.pid}", "--net"])
    link = host.link
    HUB.ip(f"link add {link} type veth peer name wire netns {keeper.pid}", f"link set {link} up master wire")
    host.bring_up()
    return host


@contextlib.contextmanager
def cut(host, others):
    """Drops all packets between the host and the others, in both directions. Yields when the host fell silent."""
    drop, restore = f"neighbour replace {{}} dev wire lladdr {NOBODY} nud permanent", "neighbour delete {} dev wire"
    host.ip(*[drop.format(other.address) for other in others])
    since = time.monotonic()
    for other in others:
        other.ip(drop.format(host.address))
    try:
        yield since
    finally:
        host.ip(*[restore.format(other.address) for other in others])
        for other in others:
            other.ip(restore.format(host.address))


@contextlib.contextmanager
def narrow(*hosts, rate):
    """Limits the bandwidth of each host in both directions. As in many routers, the queue can outlast an election."""
    ends = [end for host in hosts for end in [(host, "wire"), (HUB, host.link)]]
    for host, device in ends:
        host.tc(f"qdisc add dev {device} root tbf rate {rate} burst 16k latency 1s")
    try:
        yield
    finally:
        for host, device in ends:
            host.tc(f"qdisc delete dev {device} root")


@contextlib.contextmanager
def closed_port(host, port, others):
    """The others cannot reach this port of the host. Its own connections to them still work."""
    rule = f"to {host.address} ipproto tcp dport {port} blackhole"
    for other in others:
        other.ip(f"rule add {rule}")
    try:
        yield
    finally:
        for other in others:
            other.ip(f"rule delete {rule}")
