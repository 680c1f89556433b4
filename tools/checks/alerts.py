"""Checks that docs/operations.md has a cause and an action for each alert."""

import re
import sys

from files import ROOT

alerts = re.findall(r"- alert: (\S+)", (ROOT / "deploy/prometheus-alerts.yaml").read_text("utf-8"))
rows = re.findall(r"^\| `(\w+)` \| \S.* \| \S.* \|$", (ROOT / "docs/operations.md").read_text("utf-8"), re.M)
if not alerts:
    sys.exit("found no alerts in deploy/prometheus-alerts.yaml")
if missing := [alert for alert in alerts if alert not in rows]:
    sys.exit(f"docs/operations.md: the table of alerts has no row for {', '.join(missing)}")
print(f"alerts: each of {len(alerts)} has an entry")
