"""What the Python tests of all folders share. Each test is run as: python FILE PATH_OF_THE_VERDICT_BINARY [TEST ...]

The first import takes that path out of `sys.argv`. `source .ci/env` puts this package on PYTHONPATH.
"""

import os
import sys
from pathlib import Path

from .times import report_to

ROOT = Path(__file__).resolve().parents[3]
_has_binary = len(sys.argv) > 1 and Path(sys.argv[1]).exists()
BINARY = Path(sys.argv.pop(1)).resolve() if _has_binary else ROOT / "target/debug/verdict"

# No test may reach the developer's own cluster.
for _name in ("VERDICT_NODES", "VERDICT_TOKEN"):
    os.environ.pop(_name, None)

# The programs that a test starts must not write its report too.
if _report := os.environ.pop("VERDICT_TEST_REPORT", None):
    report_to(_report)
