"""What the tests of this folder share. Each is run as: python FILE PATH_OF_THE_VERDICT_BINARY"""

import functools
import subprocess

from rig import BINARY, waits

GIVEN = BINARY.resolve(strict=True)
wait_for = functools.partial(waits.wait_for, seconds=60)


def run(*command, fails=False, **options):
    """Returns the output, or the errors of a command that has to fail."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=600, **options)
    assert bool(done.returncode) == fails, f"{command} exited with {done.returncode}:\n{done.stdout}{done.stderr}"
    return done.stderr if fails else done.stdout
