"""The two tiers. Each merge runs the first, and VERDICT_TEST_FULL=1 adds the long tests and the long forms."""

import os
import random
import sys
import unittest

IS_FULL = os.environ.get("VERDICT_TEST_FULL") == "1"
# CI takes it from the commit's hash, so that each commit tries new cases, and a second run repeats them.
COMMIT_SEED = int(os.environ.get("VERDICT_TEST_COMMIT_SEED") or 0)
_REASON = "only the full tier has it: set VERDICT_TEST_FULL=1"

only_in_full = unittest.skipUnless(IS_FULL, _REASON)
"""Marks a test, a class with its subclasses, or `setUpModule`."""


def exit_unless_full():
    """Marks a file that does not use unittest."""
    if not IS_FULL:
        print(f"skipped: {_REASON}")
        sys.exit()


def new_random():
    """A generator with the commit's seed. CI shows the printed line only if the file fails."""
    print(f"VERDICT_TEST_COMMIT_SEED={COMMIT_SEED} repeats the drawn cases", file=sys.stderr)
    return random.Random(COMMIT_SEED)
