"""Starts Seata with three Raft nodes, and prepares its clients."""

import json

import install
from accounts import Accounts
from processes import Command, Processes, fetch

MODES = ("Seata XA", "Seata AT")
NODES = (1, 2, 3)
# Seata replaces 127.0.0.1 with the address of another interface.
HOST = "127.0.0.2"
START_SECONDS = 240
UNDO_LOG = """CREATE TABLE undo_log (
    branch_id bigint, xid varchar(128), context varchar(128), rollback_info {bytes}, log_status int,
    log_created timestamp(6), log_modified timestamp(6), {id} PRIMARY KEY (xid, branch_id))"""


def start(processes: Processes, accounts: Accounts) -> Command:
    """Returns the command of the driver."""
    for node in NODES:
        start_node(processes, node)
    processes.wait_until("Seata has a leader", lambda: all(map(leader_port, NODES)), START_SECONDS)
    # Only the mode AT uses these tables.
    accounts.in_bank(UNDO_LOG.format(bytes="bytea", id="id serial,"))
    accounts.in_shop(UNDO_LOG.format(bytes="longblob", id=""))
    settings = processes.folder / "seata-client"
    settings.mkdir()
    (settings / "registry.conf").write_text(
        'registry.type = "file"\nconfig.type = "file"\nconfig.file.name = "file.conf"\n'
    )
    (settings / "file.conf").write_text(
        f'service.vgroupMapping.default_tx_group = "default"\nservice.default.grouplist = "{HOST}:{leader_port(1)}"\n'
    )
    class_path = f"{settings}:{install.JAVA_DRIVERS}/classes:{install.SEATA}/client/*"
    return ["java", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn", "-cp", class_path, "dev.verdict.peers.SeataRate"]


def start_node(processes: Processes, node: int) -> None:
    options = {
        "server.port": 7090 + node,
        "server.raftPort": 9090 + node,
        "seata.server.service-port": 8090 + node,
        "seata.server.raft.server-addr": ",".join(f"{HOST}:909{other}" for other in NODES),
        "seata.server.enable-parallel-handle-branch": "true",
        "seata.store.mode": "raft",
        "seata.store.file.dir": f"seata-{node}",
        "log.home": f"seata-logs-{node}",
        "logging.level.root": "warn",
        "user.home": processes.folder,
    }
    properties = [f"-D{name}={value}" for name, value in options.items()]
    program = ["-cp", f"{install.SEATA}/server/*", "io.seata.server.ServerApplication", "-h", HOST]
    processes.start(f"seata-{node}", ["java", "-Xmx1g", *properties, *program])


def leader_port(node: int) -> int | None:
    """The leader's port for clients, if this node knows it."""
    members = json.loads(fetch(f"http://{HOST}:709{node}/metadata/v1/cluster?group=default")).get("nodes") or []
    return next((int(each["transaction"]["port"]) for each in members if each["role"] == "LEADER"), None)
