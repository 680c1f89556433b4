"""The recorded files of a release."""

import io
import json
import lzma
import re
import tarfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from machine import HERE, ROOT
from rig.tiers import IS_FULL

VERSIONS = ROOT / "docs/upgrading.md"
# No retention may exceed a year. So the nodes of a fixture always run on 1 January 2024, and it does not age.
RECORDED_AT = 1_704_067_200
OPENED_AT = RECORDED_AT + 2 * 3600
# A program that follows the manual of this release, or of a later one, keeps working.
OLDEST_RELEASE_FOR_PROGRAMS = "0.2.0"


def version_numbers(version: str) -> list[int]:
    return [int(part) for part in version.split(".")]


@dataclass(frozen=True)
class Release:
    version: str

    @property
    def commit(self) -> str:
        row = re.search(rf"^\| {re.escape(self.version)} \| ([0-9a-f]{{7}}) \|", VERSIONS.read_text(), re.M)
        if not row:
            raise LookupError(f"the table of versions in {VERSIONS} has no commit for {self.version}")
        return row[1]

    @property
    def folder(self) -> Path:
        return HERE / "fixtures" / self.version

    @property
    def is_first(self) -> bool:
        """It has no sagas, settings, history, HTTP, outbox or SDKs, and its times are keys that end in `_ms`."""
        return self.version == "0.1.0"

    @property
    def is_early(self) -> bool:
        """It precedes cluster version 5, and has no long sagas, web steps, changes of members, backups or Java SDK."""
        return self.version in ("0.1.0", "0.1.1")

    @property
    def has_version_6(self) -> bool:
        """It has sealed tables, holds, parked steps, following backups and the Go SDK."""
        return not self.is_early and self.version != "0.1.2"

    @property
    def has_version_7(self) -> bool:
        """It remembers the identities of databases, names the step in a refusal, and compares sagas as JSON."""
        return self.has_version_6 and self.version != "0.1.3"

    @property
    def has_version_8(self) -> bool:
        """It records the servers of databases, and the commits that they have lost."""
        return self.has_version_7 and self.version != "0.1.4"

    @property
    def has_version_9(self) -> bool:
        """Its keys remember their work. It keeps facts, and records markers, repairs and the state of services."""
        return self.has_version_8 and self.version != "0.1.5"

    @property
    def has_supported_programs(self) -> bool:
        return version_numbers(self.version) >= version_numbers(OLDEST_RELEASE_FOR_PROGRAMS)

    @property
    def cluster_version(self) -> int:
        return {"0.1.0": 1, "0.1.1": 4}.get(self.version) or int(self.read("work")["cluster_version"])

    def read_bytes(self, name: str) -> bytes:
        return lzma.decompress((self.folder / f"{name}.xz").read_bytes())

    def write_bytes(self, name: str, content: bytes) -> None:
        (self.folder / f"{name}.xz").write_bytes(lzma.compress(content))

    def read(self, name: str) -> Any:
        return json.loads(self.read_bytes(f"{name}.json"))

    def write(self, name: str, value: object) -> None:
        self.write_bytes(f"{name}.json", json.dumps(value, indent=1, default=sorted).encode())

    def pack(self, name: str, folder: Path, patterns: Iterable[str]) -> None:
        content = io.BytesIO()
        with tarfile.open(fileobj=content, mode="w") as archive:
            for pattern in patterns:
                files = sorted(path for path in folder.glob(pattern) if path.is_file())
                assert files, f"no file matches {pattern}"
                for path in files:
                    entry, data = tarfile.TarInfo(str(path.relative_to(folder))), path.read_bytes()
                    assert bytes(folder) not in data, f"{path} contains its own path"
                    entry.size = len(data)
                    archive.addfile(entry, io.BytesIO(data))
        self.write_bytes(f"{name}.tar", content.getvalue())

    def unpack(self, name: str, folder: Path) -> None:
        with tarfile.open(self.folder / f"{name}.tar.xz") as archive:
            archive.extractall(folder)


def select_for_run(releases: list[Release]) -> list[Release]:
    """The oldest and the newest, so that a test takes no longer with each release. A full run takes all."""
    return releases if IS_FULL or len(releases) < 2 else [releases[0], releases[-1]]


NAMED = [Release(version) for version in ("0.1.0", "0.1.1", "0.1.2", "0.1.3", "0.1.4", "0.1.5", "0.2.0")]
FIRST, SECOND, THIRD, FOURTH, FIFTH, SIXTH, SEVENTH = NAMED
# From the oldest to the newest.
RELEASES = sorted(
    {*NAMED, *(Release(folder.name) for folder in HERE.glob("fixtures/*"))},
    key=lambda release: version_numbers(release.version),
)
LATER_RELEASES = [release for release in RELEASES if not release.is_first]
RECENT_RELEASES = [release for release in RELEASES if not release.is_early]
RELEASES_FROM_VERSION_6 = [release for release in RELEASES if release.has_version_6]
RELEASES_WITH_PROGRAMS = [release for release in RELEASES if release.has_supported_programs]
