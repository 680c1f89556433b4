"""Whether traffic to an address stays on this machine. No name is resolved: its answer could change."""

from __future__ import annotations

import ipaddress


def is_local_host(host: str) -> bool:
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return host.lower() == "localhost"


def is_local_address(address: str) -> bool:
    """For an address as gRPC takes it."""
    if address.startswith(("unix:", "unix-abstract:")):
        return True
    listed = address.removeprefix("dns:///").removeprefix("ipv4:").removeprefix("ipv6:")
    return all(is_local_host(each.strip().rpartition(":")[0] or each) for each in listed.split(","))
