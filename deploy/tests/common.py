"""What the tests of this folder share. Each is run as: python FILE PATH_OF_THE_VERDICT_BINARY"""

import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "tests/support"))
import testkit
from testkit import ROOT as ROOT
from testkit import free_ports as free_ports

GIVEN = testkit.BINARY.resolve(strict=True)


def run(*command, fails=False, **options):
    """Returns the output, or the errors of a command that has to fail."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert bool(done.returncode) == fails, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stderr if fails else done.stdout


def wait_for(what, condition):
    testkit.wait_for(what, condition, 60)
