"""Waiting for a condition."""

import time

# In seconds. Only a failing test waits this long.
LIMIT = 90


def wait_for(what, condition, seconds=20, pause=0.05):
    """Returns the first true value of the condition."""
    by = time.monotonic() + seconds
    while not (value := condition()):
        assert time.monotonic() < by, f"not within {seconds} s: {what}"
        time.sleep(pause)
    return value
