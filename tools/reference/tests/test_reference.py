"""The generated pages are current, and the generator fails if the code has something that they would lack.

Usage: python test_reference.py PATH_OF_THE_VERDICT_BINARY
"""

import difflib
import shutil
import sys
import tempfile
import unittest
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from generator import commands, configuration, errors, grpc_api, limits, metrics, proto
from generator.pages import COMMAND, FOLDER, render_pages
from generator.source import ROOT, SourceError


def edited(path, old, new):
    """Makes a file of the repository appear to have `new` in the place of the first `old`."""
    read_text = Path.read_text

    def read(file, **options):
        text = read_text(file, **options)
        return text.replace(old, new, 1) if file == ROOT / path else text

    return mock.patch.object(Path, "read_text", read)


@contextmanager
def edited_for_protoc(old, new):
    """Gives protoc a verdict.proto with `new` in the place of the first `old`."""
    with tempfile.TemporaryDirectory() as folder:
        shutil.copytree(proto.IMPORT_ROOT, folder, dirs_exist_ok=True)
        file = Path(folder, "verdict/v1/verdict.proto")
        file.write_text(file.read_text("utf-8").replace(old, new, 1), "utf-8")
        with mock.patch.object(proto, "IMPORT_ROOT", Path(folder)):
            yield


class Pages(unittest.TestCase):
    def test_are_current(self):
        for name, text in render_pages(BINARY).items():
            with self.subTest(name):
                file = FOLDER / name
                old = file.read_text(encoding="utf-8") if file.exists() else ""
                if old != text:
                    lines = difflib.unified_diff(old.split("\n"), text.split("\n"), name, "generated", n=0, lineterm="")
                    self.fail("\n".join([f"{name} is not current. Run: {COMMAND} {BINARY}", *list(lines)[:20]]))


class NothingIsOmitted(unittest.TestCase):
    def test_new_limit(self):
        with edited("server/engine/src/api/call.rs", "const MAX_PAGE", "const MAX_NEW: u32 = 1;\nconst MAX_PAGE"):
            with self.assertRaisesRegex(SourceError, "limits.toml: add server/engine/src/api/call.rs MAX_NEW$"):
                limits.render(configuration.Files({}, {}, {}))

    def test_new_key_and_removed_key(self):
        with self.assertRaisesRegex(SourceError, "configuration.toml: add log.new; remove log.old$"):
            configuration.describe("node", {"log.new": []}, {"log.old": "Old."}, {})

    def test_key_that_shares_its_comment(self):
        example = configuration.parse_example("[log]\n# Both.\n#a = 1\n#b = 2\n# Own.\n#c = 3\n")
        with self.assertRaisesRegex(SourceError, ": add log.a; add log.b$"):
            configuration.describe("node", {name: [] for name in ("log.a", "log.b", "log.c")}, {}, example)

    def test_new_error_code(self):
        with edited(errors.PROTO, "NOT_LEADER = 1;", "NOT_LEADER = 1;\n    NEW = 99;"):
            with self.assertRaisesRegex(SourceError, "'NEW'"):
                errors.render()

    def test_http_error_whose_code_is_no_literal(self):
        with edited(f"{errors.WEB}/common/body.rs", '"TOO_SLOW"', "code"):
            with self.assertRaisesRegex(SourceError, "body.rs has a `Problem::new\\(` of an unknown form"):
                errors.render()

    def test_new_service(self):
        with edited_for_protoc("service Holds {", "service New {}\nservice Holds {"):
            with self.assertRaisesRegex(SourceError, "grpc_api.toml: add New$"):
                grpc_api.render()

    def test_new_call(self):
        with edited_for_protoc("service Holds {", "service Holds {\n// Text.\nrpc New(Gap) returns (stream Mark);"):
            self.assertIn("| `New` | [Gap](#gap) | stream [Mark](#mark) | Text. |", "\n".join(grpc_api.render()))

    def test_field_with_an_option(self):
        with edited_for_protoc("message Gap {", "message Gap {\n// Text.\nMark new = 99 [deprecated = true];"):
            self.assertIn("| `new` | [Mark](#mark) | 99 | Text. |", "\n".join(grpc_api.render()))

    def test_field_of_an_unknown_type(self):
        with edited_for_protoc("message Gap {", "message Gap {\nMissing new = 99;"):
            with self.assertRaisesRegex(SourceError, '"Missing" is not defined'):
                grpc_api.render()

    def test_unlisted_metric(self):
        with self.assertRaisesRegex(SourceError, "verdict_new"):
            metrics.check_listed("# TYPE verdict_new gauge\n", [["verdict_leads", "gauge", "", "1 if it leads"]])

    def test_flag_of_an_unknown_form(self):
        with self.assertRaisesRegex(SourceError, "unknown form"):
            commands.parse_help("verdict x", "About\n\nUsage: verdict x\n\nOptions:\n  -x  Only short\n")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    BINARY = Path(sys.argv.pop(1)).resolve()
    unittest.main()
