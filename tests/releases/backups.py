"""Restores the backups of a release. The release itself gave the expected answers."""

import random
from base64 import b64decode
from datetime import UTC, datetime
from typing import Any

from cluster import LOWEST_SERVED_VERSION, RETIRED
from recorded_cluster import RecordedCluster
from release import OPENED_AT

NODE = max(RETIRED.values()) + 1


def restore(cluster: RecordedCluster, node: int, backup: str) -> Any:
    """Makes this the only node of the cluster, and runs `verdict restore` for it."""
    machine, address = cluster.machine, cluster.machine.address(f"node-{node}")
    cluster.configure_joiner(node)
    cluster.addresses = {node: address}
    stopped_at = datetime.fromtimestamp(OPENED_AT - 1800, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    command = ["restore", backup, f"--config=node-{node}.toml", f"--stopped-at={stopped_at}"]
    return machine.attempt(cluster.binary, *command, env=cluster.node_variables(node))


def list_frozen(cluster: RecordedCluster) -> list[Any]:
    page = cluster.answer("Backups/ListFrozen")
    frozen = list(page["transactions"])
    while page.get("more"):
        page = cluster.answer("Backups/ListFrozen", after_xid=b64decode(frozen[-1]["xid"]))
        frozen += page.get("transactions", [])
    return frozen


def without_restore_time(answers: dict[str, Any]) -> dict[str, Any]:
    """The incarnation and further log indexes follow from the time of the restore, and frozen transactions show it."""
    cluster_id, incarnation = answers["cluster"]
    kept = {"cluster": [cluster_id, incarnation >= OPENED_AT * 10**6]}
    for name, answer in answers.items():
        if isinstance(answer, dict) and "words" in answer:
            answer = {**answer, "words": ["frozen" if note["who"] == "restore" else note for note in answer["words"]]}
        if not name.startswith("audit ") or int(answer["index"]) < incarnation:
            kept.setdefault(name, answer)
    return kept


def restored_answers(cluster: RecordedCluster, *, following: bool = False) -> dict[str, Any]:
    """Restores the backup file, or the folder of the following backup, and reads all of it."""
    backup = "following" if following else "backup"
    if following:
        cluster.release.unpack(backup, cluster.machine.folder / backup)
    else:
        (cluster.machine.folder / backup).write_bytes(cluster.release.read_bytes(backup))
    answers: dict[str, Any] = {}
    for node in RETIRED.values():
        answers[f"number {node} is refused"] = "retired" in restore(cluster, node, backup).stderr
    restored = restore(cluster, NODE, backup)
    assert restored.returncode == 0, restored.stderr
    cluster.start(NODE)
    cluster.kill_during_conversion(random.Random(cluster.release.version))
    cluster.start(NODE)
    cluster.call("Backups/GetRestore")
    assert cluster.versions() == {max(cluster.release.cluster_version, LOWEST_SERVED_VERSION)}
    cluster.run("restore", "resume")
    answers |= cluster.ledger_answers()
    for frozen in list_frozen(cluster):
        answers[f"frozen {frozen['xid']}"] = frozen
    cluster.run("restore", "release", "--force")
    return without_restore_time(answers | cluster.key_answers())
