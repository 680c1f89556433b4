"""The list of generated pages."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from . import commands, configuration, errors, grpc_api, limits, metrics
from .program import running_node
from .source import ROOT

FOLDER = ROOT / "docs/reference"
COMMAND = "target/python/bin/python tools/reference/generate.py"
NOTICE = f"<!-- Generated from the code and tools/reference/generator. To update: {COMMAND} target/debug/verdict -->"


def render_pages(binary: Path) -> dict[str, str]:
    """The text of each page, by the name of its file."""
    with running_node(binary) as node, ThreadPoolExecutor() as pool:
        # Both start the binary about a hundred times.
        command_blocks = pool.submit(commands.render, node.program)
        files = configuration.read_files(node)
        pages = {
            "commands.md": command_blocks.result(),
            "configuration.md": configuration.render(files),
            "errors.md": errors.render(),
            "grpc.md": grpc_api.render(),
            "limits.md": limits.render(files),
            "metrics.md": metrics.render(node),
        }
    return {name: "\n\n".join([NOTICE, *filter(None, blocks)]) + "\n" for name, blocks in pages.items()}
