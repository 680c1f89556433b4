"""Follows each tutorial as a reader does: in an empty folder, with the files and commands of its page.

Usage: test_tutorials.py PATH_OF_THE_VERDICT_BINARY [Tutorials.test_saga ...]

Needs what the pages ask for. pip and Maven download the packages that they have not cached.
"""

import html
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
import unittest
import urllib.request
from pathlib import Path
from urllib.parse import urljoin

from rig import BINARY, ROOT
from rig.ports import free_ports, is_listening
from rig.tiers import only_in_full
from tutorial import Commands, File, Visit, is_shown, read_steps

PAGES = ROOT / "docs/start"
# Those of `verdict dev` stay in a row.
PORTS = [*range(7401, 7410), 7481, 7482, 7483, 5440, 8080, 8101]
# What the builds of the SDKs read.
SDK_SOURCES = ["sdk/python", "sdk/java", "proto/proto", "client/participant/src"]
SECONDS_FOR_A_PAGE = 500
# PostgreSQL refuses to run as root.
AS_POSTGRES = """
initdb() { setpriv --reuid=postgres --regid=postgres --clear-groups initdb "$@"; }
pg_ctl() { setpriv --reuid=postgres --regid=postgres --clear-groups pg_ctl "$@"; }
"""
# The README's reader has the default ports, works in the checkout, and names the program's file.
IN_README = {
    "verdict dev": "verdict dev --port 7401",
    "./sdk/python": "~/verdict/sdk/python",
    "```python": "`transfer.py`:\n\n```python",
}
AFTER_README = """
```sh
curl -fs --retry 30 --retry-delay 1 --retry-all-errors 127.0.0.1:7407/readyz >/dev/null
VERDICT_NODES=127.0.0.1:7401,127.0.0.1:7402,127.0.0.1:7403 python transfer.py
for db in bank shop; do psql $db -Atc 'SELECT balance FROM account'; done
```

```text
70
130
```

<http://127.0.0.1:7407/history> shows **COMMITTED**.

```sh
kill $! && wait $!
pg_ctl -D pg stop
```
"""


def copy_sdks(checkout):
    """pip and Maven write into the sources that they build."""
    built = shutil.ignore_patterns("target", "build", "*.egg-info", "__pycache__")
    for name in SDK_SOURCES:
        shutil.copytree(ROOT / name, checkout / name, ignore=built)


def link_maven_downloads(repository):
    """Makes a repository that shares the user's downloads, but not their jars of Verdict."""
    own = Path.home() / ".m2/repository"
    (repository / "dev").mkdir(parents=True)
    for group in [*own.glob("*"), *own.glob("dev/*")]:
        if group not in (own / "dev", own / "dev/verdict"):
            (repository / group.relative_to(own)).symlink_to(group)


def environment(scratch):
    (scratch / "bin").mkdir()
    (scratch / "bin/verdict").symlink_to(BINARY)
    link_maven_downloads(scratch / "maven")
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("VERDICT_", "PG"))}
    return inherited | {
        "PATH": f"{scratch / 'bin'}:{os.environ['PATH']}",
        "TMPDIR": str(scratch),
        "CARGO_TARGET_DIR": str(ROOT / "target/tutorial"),
        "CARGO_PROFILE_DEV_DEBUG": "false",
        "PSQLRC": os.devnull,
        "no_proxy": f"127.0.0.1,{os.environ.get('no_proxy', '')}",
        "MAVEN_OPTS": f"{os.environ.get('MAVEN_OPTS', '')} -Dmaven.repo.local={scratch / 'maven'}",
        # Java starts sooner without its optimizing compiler.
        "JDK_JAVA_OPTIONS": "-XX:TieredStopAtLevel=1 -XX:+UseSerialGC",
    }


class Terminal:
    """One Bash for all commands of a page. limit.py kills whatever they leave running."""

    def __init__(self, folder, scratch, seconds=SECONDS_FOR_A_PAGE):
        self.script, self.output = scratch / "commands", scratch / "output"
        command = [sys.executable, ROOT / "tests/support/limit.py", str(seconds), "bash"]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
        self.bash = subprocess.Popen(command, cwd=folder, env=environment(scratch), **pipes)
        # Status 137 is that of a program which the page kills.
        self.run("trap '[ $? = 137 ] || exit' ERR")
        if os.getuid() == 0:
            scratch.chmod(0o711)
            shutil.chown(folder, "postgres")
            self.run(AS_POSTGRES)

    def run(self, commands):
        """Returns whether all commands succeeded, and their output."""
        self.script.write_text(commands)
        # Background jobs of earlier commands keep the old file.
        self.output.unlink(missing_ok=True)
        print(f"source '{self.script}' </dev/null &>'{self.output}'; echo done", file=self.bash.stdin, flush=True)
        return self.bash.stdout.readline() == "done\n", self.output.read_text()

    def close(self):
        self.bash.terminate()
        self.bash.communicate()


def console_text(visit):
    fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
    with fetch(visit.url, timeout=10) as reply:
        page = reply.read().decode()
    if visit.opens_first_transaction:
        if not (link := re.search(r'href="(/transactions/[0-9a-f-]{36})"', page)):
            return ""
        with fetch(urljoin(visit.url, link[1]), timeout=10) as reply:
            page = reply.read().decode()
    # A list to choose from has all outcomes.
    return " ".join(html.unescape(re.sub(r"<select.*?</select>|<[^>]*>", " ", page, flags=re.S)).split())


class Tutorials(unittest.TestCase):
    def test_python(self):
        self.follow("python.md")

    @only_in_full
    def test_rust(self):
        # It compiles for minutes.
        self.follow("rust.md", seconds=1200)

    @only_in_full
    def test_saga(self):
        self.follow("saga.md")

    @only_in_full
    def test_spring_boot(self):
        self.follow("spring-boot.md")

    @only_in_full
    def test_the_readme_with_the_server_of_the_python_tutorial(self):
        def section(page, title):
            return page.read_text().split(f"## {title}\n")[1].split("\n## ")[0]

        server = section(PAGES / "python.md", "Start two databases").split("Create the databases")[0]
        transfer = section(ROOT / "README.md", "Move money between two databases")
        for printed, here in IN_README.items():
            self.assertIn(printed, transfer)
            transfer = transfer.replace(printed, here)
        self.follow("README.md", server + transfer + AFTER_README)

    def follow(self, name, text=None, seconds=SECONDS_FOR_A_PAGE):
        scratch = Path(self.enterContext(tempfile.TemporaryDirectory(prefix="verdict-tutorial-")))
        folder = scratch / "reader"
        folder.mkdir()
        copy_sdks(scratch / "checkout")
        ports = dict(zip(map(str, PORTS), free_ports(len(PORTS)), strict=True))
        page = text or (PAGES / name).read_text()
        page = re.sub(r"\b\d{4}\b", lambda found: str(ports.get(found[0], found[0])), page)
        page = page.replace("/path/to/verdict", str(ROOT))
        steps = read_steps(page.replace("~/verdict", str(scratch / "checkout")))
        self.assertEqual({type(step) for step in steps}, {File, Commands, Visit})
        terminal = Terminal(folder, scratch, seconds)
        self.addCleanup(terminal.close)
        for step in steps:
            try:
                self.take(step, terminal, folder)
            except Exception as error:
                error.add_note(f"at {name}:{step.line}")
                for log in sorted(folder.glob("*.log")):
                    error.add_note(f"--- {log.name}\n{log.read_text()[-2000:]}")
                raise
        running = [port for port in ports if is_listening(f"127.0.0.1:{ports[port]}")]
        self.assertEqual(running, [], "the page leaves servers running")

    def take(self, step, terminal, folder):
        match step:
            case File():
                (folder / step.name).write_text(step.text)
            case Commands():
                succeeded, output = terminal.run(step.text)
                if not succeeded:
                    self.fail(f"a command failed:\n{step.text}--- output\n{output[-3000:]}")
                if step.output is not None and not is_shown(output, step.output):
                    self.fail(f"the page shows:\n{step.output}--- but the output is:\n{output}")
            case Visit():
                self.check_console(step)

    def check_console(self, visit):
        """Tries for a while: a node may be starting, and its history follows the log with a delay."""
        by = time.monotonic() + 20
        while True:
            try:
                text = console_text(visit)
            except OSError as error:
                text = str(error)
            if not (missing := [phrase for phrase in visit.phrases if phrase not in text]):
                return
            if time.monotonic() > by:
                self.fail(f"the console does not show {missing}: {text}")
            time.sleep(0.2)


if __name__ == "__main__":
    unittest.main()
