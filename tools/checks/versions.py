"""Checks that packages have one version and licence, and that only the table of versions names commits of releases."""

import re
import sys
from collections.abc import Iterator

from files import ROOT, listed

TABLE = "docs/upgrading.md"
ROW = re.compile(r"\| (\d+\.\d+\.\d+) \| (?:([0-9a-f]{7})|[^|]+) \|")
NUMBER = r"(\d+\.\d+\.\d+)"
MAVEN = rf"<groupId>dev\.verdict</groupId>\s*<artifactId>verdict-[\w-]+</artifactId>\s*<version>{NUMBER}<"
# Git's patterns for files, and where the version stands in them. The fuzzer is no package for users.
PLACES = [
    (["*Cargo.toml", ":!client/fuzz"], rf'^version = "{NUMBER}"'),
    (["*Cargo.lock"], rf'^name = "verdict-(?!fuzz)[\w-]+"\nversion = "{NUMBER}"'),
    (["sdk/python/pyproject.toml"], rf'^version = "{NUMBER}"'),
    (["sdk/typescript/package*.json"], rf'"name": "verdict-client",\s*"version": "{NUMBER}"'),
    (["*pom.xml"], MAVEN),
    (["deploy/helm/Chart.yaml"], rf'^appVersion: "{NUMBER}"'),
    (["docs/openapi.json"], rf'"version": "{NUMBER}"'),
    (["*.md"], MAVEN),
    (["*.md"], rf"dev\.verdict:[\w-]+:{NUMBER}"),
    (["*.md"], rf"verdict-client-{NUMBER}\.tgz"),
]
# These packages are built from their own folders, so each needs a copy. Maven reads the top file.
LICENCE_COPIES = ["sdk/go/LICENSE", "sdk/python/LICENSE", "sdk/typescript/LICENSE"]


def read(name: str) -> str:
    return (ROOT / name).read_text(encoding="utf-8")


def find_other_versions(current: str) -> Iterator[str]:
    for paths, pattern in PLACES:
        found = [(name, version) for name in listed(*paths) for version in re.findall(pattern, read(name), re.M)]
        if not found:
            yield f"{paths[0]}: no version matches {pattern}"
        for name, version in sorted(set(found)):
            if version != current:
                yield f"{name}: has version {version}, but Cargo.toml has {current}"


def find_missing_entries(current: str) -> Iterator[str]:
    if current not in dict(ROW.findall(read(TABLE))):
        yield f"{TABLE}: the table of versions has no row for {current}"
    if not re.search(rf"^## {re.escape(current)}\b", read("CHANGELOG.md"), re.M):
        yield f"CHANGELOG.md: has no section for {current}"


def find_other_licences() -> Iterator[str]:
    for name in LICENCE_COPIES:
        if not (ROOT / name).is_file() or read(name) != read("LICENSE"):
            yield f"{name}: must be a copy of LICENSE"


def find_commits() -> Iterator[str]:
    versions = {commit: version for version, commit in ROW.findall(read(TABLE)) if commit}
    for name in listed("*.md"):
        for number, line in enumerate(read(name).splitlines(), 1):
            if name == TABLE and ROW.match(line):
                continue
            for commit, version in versions.items():
                if commit in line.lower():
                    yield f"{name}:{number}: write {version} in the place of the commit {commit}"


def main() -> int:
    current = re.findall(rf'^version = "{NUMBER}"', read("Cargo.toml"), re.M)[0]
    problems = [*find_other_versions(current), *find_missing_entries(current), *find_other_licences(), *find_commits()]
    print(*problems, f"versions: {len(problems)} problems with version {current}", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
