"""Builds `verdict` with Kafka and traces, and packs it for this machine's platform. See docs/install.md."""

import argparse
import base64
import hashlib
import json
import os
import platform
import re
import shutil
import stat
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from dataclasses import dataclass
from pathlib import Path

DEPLOY = Path(__file__).resolve().parent
ROOT = DEPLOY.parent
SUMMARY = "Transaction manager for two-phase commit, sagas and outboxes"
COMPLETIONS = {
    "bash": "share/bash-completion/completions/verdict",
    "fish": "share/fish/vendor_completions.d/verdict.fish",
    "zsh": "share/zsh/vendor-completions/_verdict",
}
FILES = {
    "lib/systemd/system/verdict.service": DEPLOY / "verdict.service",
    "lib/systemd/system/verdict-backup.service": DEPLOY / "verdict-backup.service",
    "lib/sysusers.d/verdict.conf": DEPLOY / "sysusers.conf",
    "share/doc/verdict/copyright": ROOT / "LICENSE",
    "share/verdict/node.toml": ROOT / "examples/node.toml",
}


@dataclass(frozen=True)
class Contents:
    prefix: Path
    """The files, as they are installed below /usr."""
    version: str
    compression: int


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    return subprocess.check_output(command, cwd=cwd, encoding="utf-8")


def write(path: Path, text: str, mode: int = 0o644) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text, "utf-8")
    path.chmod(mode)


def build() -> Path:
    flags = "--locked --profile dist -p verdict-server --bin verdict --features kafka,traces".split()
    flags.append("--message-format=json-render-diagnostics")
    libc, version = platform.libc_ver()
    if libc == "glibc" and tuple(map(int, version.split("."))) >= (2, 36):
        # Saves 1 MB. An older glibc cannot load it.
        flags += ["--", "-Clink-arg=-Wl,-z,pack-relative-relocs"]
    messages = map(json.loads, run("cargo", "rustc", *flags).splitlines())
    (binary,) = [message["executable"] for message in messages if message.get("executable")]
    return Path(binary)


def read_version(binary: Path) -> str:
    """Commits share a version number. The time of the build lets apt and pip see an upgrade."""
    found = re.fullmatch(r"verdict ([\d.]+) \(commit ([0-9a-z]+)\)\n", run(binary, "--version"))
    if not found:
        sys.exit(f"error: `{binary} --version` does not print a version and commit of Verdict")
    return f"{found[1]}+{time.strftime('%Y%m%d%H%M%S', time.gmtime(binary.stat().st_mtime))}.g{found[2]}"


def collect_files(binary: Path, prefix: Path, max_mb: int) -> None:
    program = prefix / "bin/verdict"
    program.parent.mkdir(parents=True)
    run("strip", "-o", program, binary)
    program.chmod(0o755)
    size = program.stat().st_size / 1e6
    if size > max_mb:
        sys.exit(f"error: the stripped binary has {size:.1f} MB, and the limit is {max_mb} MB (--max-mb)")
    print(f"{size:5.1f} MB  the stripped binary")
    for shell, name in COMPLETIONS.items():
        write(prefix / name, run(program, "completion", shell))
    for name, source in FILES.items():
        write(prefix / name, source.read_text("utf-8"))


def pack_tar(contents: Contents, out: Path) -> None:
    def give_to_root(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "root", "root"
        return entry

    name = f"verdict-{contents.version}-linux-{platform.machine()}"
    with tarfile.open(out / f"{name}.tar.gz", "w:gz", compresslevel=contents.compression) as archive:
        archive.add(contents.prefix, name, filter=give_to_root)


def pack_deb(contents: Contents, out: Path) -> None:
    # dpkg-shlibdeps expects the layout of a source package.
    source = contents.prefix.parent
    write(source / "debian/control", "")
    root = source / "debian/verdict"
    shutil.copytree(contents.prefix, root / "usr")
    for script in ("postinst", "prerm", "postrm"):
        write(root / "DEBIAN" / script, (DEPLOY / "debian" / script).read_text("utf-8"), 0o755)
    # Another compiler than Debian's brings a libgcc that belongs to no package, so the system's libraries come first.
    system = Path("/usr/lib", run("dpkg-architecture", "--query=DEB_HOST_MULTIARCH").strip())
    found = run("dpkg-shlibdeps", f"-l{system}", "-O", root / "usr/bin/verdict", cwd=source)
    libraries = found.strip().partition("=")[2]
    fields = {
        "Package": "verdict",
        "Version": contents.version,
        "Architecture": run("dpkg", "--print-architecture").strip(),
        "Maintainer": "The Verdict maintainers",
        "Section": "database",
        "Priority": "optional",
        "Installed-Size": sum(file.stat().st_size for file in root.rglob("*")) // 1024,
        "Depends": f"{libraries}, systemd | systemd-sysusers",
        "Recommends": "ca-certificates",
        "Description": SUMMARY,
    }
    write(root / "DEBIAN/control", "".join(f"{key}: {value}\n" for key, value in fields.items()))
    run("dpkg-deb", "--root-owner-group", "-Zgzip", f"-z{contents.compression}", "--build", root, out)


def pack_wheel(contents: Contents, out: Path) -> None:
    program, name = contents.prefix / "bin/verdict", f"verdict_server-{contents.version}"
    # Not manylinux, which forbids linking the system's OpenSSL.
    tag = f"py3-none-linux_{platform.machine()}"
    libraries = re.findall(r"NEEDED\s+(\S+)", run("objdump", "-p", program))
    metadata = f"Metadata-Version: 2.1\nName: verdict-server\nVersion: {contents.version}\nSummary: {SUMMARY}\n"
    metadata += "License: Apache-2.0\n" + "".join(f"Requires-External: {library}\n" for library in libraries)
    wheel = f"Wheel-Version: 1.0\nGenerator: verdict\nRoot-Is-Purelib: false\nTag: {tag}\n"
    script, info = f"{name}.data/scripts/verdict", f"{name}.dist-info"
    files = {
        script: program.read_bytes(),
        f"{info}/LICENSE": (ROOT / "LICENSE").read_bytes(),
        f"{info}/METADATA": metadata.encode(),
        f"{info}/WHEEL": wheel.encode(),
    }
    record = ""
    for path, data in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
        record += f"{path},sha256={digest},{len(data)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()
    with zipfile.ZipFile(out / f"{name}-{tag}.whl", "w") as archive:
        for path, data in files.items():
            entry = zipfile.ZipInfo(path)
            entry.external_attr = (stat.S_IFREG | (0o755 if path == script else 0o644)) << 16
            archive.writestr(entry, data, zipfile.ZIP_DEFLATED, contents.compression)


FORMATS = {"tar": pack_tar, "deb": pack_deb, "wheel": pack_wheel}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    add = parser.add_argument
    add("--binary", type=Path, metavar="FILE", help="pack this binary, and build nothing")
    add("--out", type=Path, metavar="DIR", help="default: target/packages, whose earlier packages are deleted")
    add("--only", nargs="+", choices=FORMATS, default=list(FORMATS), help="default: all formats")
    add("--max-mb", type=int, default=60, metavar="N", help="fail if the stripped binary is larger (default: 60)")
    add("--compression", type=int, choices=range(10), default=9, metavar="0-9", help="level of gzip (default: 9)")
    arguments = parser.parse_args()
    if sys.platform != "linux":
        parser.error("the packages are for Linux. Elsewhere: cargo install --locked --path server")
    if not (shutil.which("strip") and shutil.which("objdump")):
        parser.error("strip or objdump is missing: install binutils")
    if "deb" in arguments.only and not shutil.which("dpkg-shlibdeps"):
        parser.error("dpkg-shlibdeps is missing: install dpkg-dev, or pass --only tar wheel")
    os.umask(0o022)
    out = arguments.out or ROOT / "target/packages"
    out.mkdir(parents=True, exist_ok=True)
    binary = arguments.binary.resolve() if arguments.binary else build()
    with tempfile.TemporaryDirectory() as work, tempfile.TemporaryDirectory(dir=out.resolve()) as packed:
        contents = Contents(Path(work, "usr"), read_version(binary), arguments.compression)
        collect_files(binary, contents.prefix, arguments.max_mb)
        for name in set(arguments.only):
            FORMATS[name](contents, Path(packed))
        if not arguments.out:
            for earlier in out.glob("verdict*"):
                if earlier.is_file():
                    earlier.unlink()
        for file in sorted(Path(packed).iterdir()):
            package = file.replace(out / file.name)
            print(f"{package.stat().st_size / 1e6:5.1f} MB  {package}")


if __name__ == "__main__":
    try:
        main()
    except OSError as error:
        sys.exit(f"error: {error}")
    except subprocess.CalledProcessError as error:
        sys.exit(f"error: {error.cmd[0]} failed with exit code {error.returncode}")
