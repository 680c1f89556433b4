"""Checks the dependencies: no simulator in production, and no real runtime in simulation."""

import os
import subprocess
import sys

PRODUCTION = ["verdict-server", "verdict-client", "verdict-participant", "verdict-raft-log", "verdict-protocol", "verdict-proto", "verdict-types"]


def tree(packages, simulated):
    flags = [part for package in packages for part in ("-p", package)]
    env = dict(os.environ, RUSTFLAGS="--cfg madsim" if simulated else "")
    command = ["cargo", "tree", "--locked", "-e", "normal", "--prefix", "none", "-f", "{p} {f}", *flags]
    lines = subprocess.run(command, env=env, check=True, capture_output=True, text=True).stdout.splitlines()
    return {line.split()[0]: line for line in lines if line.strip()}


def direct_dependents(name):
    """The packages in the simulated tree that depend on this one directly."""
    env = dict(os.environ, RUSTFLAGS="--cfg madsim")
    version = "tokio@1" if name == "tokio" else "tonic@0.14"
    command = ["cargo", "tree", "--locked", "-e", "normal", "--prefix", "depth", "-p", "verdict-sim-tests", "-i", version, "--depth", "1"]
    lines = subprocess.run(command, env=env, check=True, capture_output=True, text=True).stdout.splitlines()
    return [line[1:].split()[0] for line in lines if line.startswith("1")]


def features(*flags: str) -> set[str]:
    """Each dependency of the workspace, with its features."""
    command = ["cargo", "tree", "--locked", "--workspace", "--prefix", "none", "-f", "{p} [{f}]", *flags]
    lines = subprocess.run(command, check=True, capture_output=True, text=True).stdout.splitlines()
    return {line.removesuffix(" (*)") for line in lines if line and not line.startswith("verdict-")}


def main():
    failures = []
    production = tree(PRODUCTION, simulated=False)
    failures += [f"{name} is in the production tree" for name in production if name.startswith("madsim")]

    simulated = tree(["verdict-sim-tests"], simulated=True)
    # The simulator's own crates use the real ones for types, channels and locks. Verdict's and openraft's must not.
    for name in ("tokio", "tonic"):
        for package in direct_dependents(name):
            if package.startswith("verdict-") or package in ("openraft", "openraft-rt"):
                failures.append(f"{package} uses the real {name} in simulation: name the simulated one in its two target tables")
    failures += [f"{name} is in the simulated tree" for name in ("rusqlite", "mysql_async", "tokio-postgres", "sled", "tonic-health", "tonic-reflection") if name in simulated]

    brokers = tree(["verdict-demo"], simulated=False).keys() & {"verdict-outbox", "async-nats", "lapin", "redis"}
    failures += [f"{name} lengthens the build of the demo: use it only in verdict-relay or verdict-cli" for name in sorted(brokers)]
    rebuilt = features("-e", "normal,build") - features("-e", "normal,build,dev", "--all-features")
    failures += [f"{line} gets further features in tests, and is built twice: add them in server/features" for line in sorted(rebuilt)]

    for failure in failures:
        print(failure, file=sys.stderr)
    print(f"trees: {len(production)} packages in production, {len(simulated)} in simulation")
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
