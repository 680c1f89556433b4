"""What the tests of this folder share. Each is run as: python FILE PATH_OF_THE_VERDICT_BINARY"""

import subprocess
import sys
import time
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.append(str(ROOT / ".ci"))
from ports import first_free_port as first_free_port  # noqa: E402

GIVEN = Path(sys.argv.pop(1) if len(sys.argv) > 1 else ROOT / "target/debug/verdict").resolve(strict=True)


def run(*command, fails=False, **options):
    """Returns the output, or the errors of a command that has to fail."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert bool(done.returncode) == fails, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stderr if fails else done.stdout


def wait_for(what, condition):
    by = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < by, f"not within a minute: {what}"
        time.sleep(0.1)
