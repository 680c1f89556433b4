"""Checks that the built Spring Boot starter has each released property. An unknown one stops an application's start."""

import json
import subprocess
import sys
from pathlib import Path

from machine import ROOT
from release import RELEASES_WITH_PROGRAMS, Release

FIXTURE = "spring-properties"
STARTER = "verdict-spring-boot-starter"


def read_properties(sources: Path) -> set[str]:
    """Spring does not list the names below a map, such as verdict.datasources.NAME.url."""
    metadata = sources / "sdk/java" / STARTER / "target/classes/META-INF/spring-configuration-metadata.json"
    return {each["name"] for each in json.loads(metadata.read_text("utf-8"))["properties"]}


def record(release: Release, sources: Path) -> None:
    maven = ["mvn", "--batch-mode", "--quiet", "--strict-checksums", "--file", "sdk/java"]
    subprocess.run([*maven, "package", "-DskipTests", "-pl", STARTER, "-am"], cwd=sources, check=True)
    release.write(FIXTURE, read_properties(sources))


def main() -> None:
    today = read_properties(ROOT)
    for release in RELEASES_WITH_PROGRAMS:
        if lost := set(release.read(FIXTURE)) - today:
            sys.exit(f"the starter has lost Spring properties of {release.version}: {', '.join(sorted(lost))}")
        print(f"the starter has all Spring properties of {release.version}")


if __name__ == "__main__":
    main()
