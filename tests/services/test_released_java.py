"""Each language calls the Java SDK of 0.1.5, and is called by it. It needs Git's history.

Usage: python test_released_java.py PATH_OF_THE_VERDICT_BINARY
"""

import itertools
import subprocess
import sys
import unittest

from cases import Case, shop
from shop import LANGUAGES, PROGRAMS, ROOT, call, new_tag, write

sys.path.append(str(ROOT / "tests/releases"))
from build import check_out

RELEASED = "java 0.1.5"


def setUpModule():
    sdk = check_out("143aa88") / "sdk/java"
    subprocess.run(["mvn", "--batch-mode", "--quiet", "package", "-DskipTests"], cwd=sdk, check=True)
    today = ROOT / "sdk/java/tests/service-program/target"
    libraries = [jar for jar in today.glob("dependency/*.jar") if not jar.name.startswith("verdict-")]
    released = [jar for jar in sdk.glob("*/target/verdict-*-0.1.5.jar") if "testing" not in jar.name]
    # Not today's jar, whose manifest names today's SDK.
    class_path = ":".join(map(str, [today / "classes", *released, *libraries]))
    PROGRAMS[RELEASED] = ["java", "-Xmx128m", "-cp", class_path, "dev.verdict.program.Program"]


class ReleasedJava(Case):
    def test_it_calls_and_is_called(self):
        pairs = [pair for language in LANGUAGES for pair in itertools.permutations((language, RELEASED))]
        for (first, second), stock, transport in itertools.product(pairs, shop.stocks[:2], ("http", "grpc")):
            with self.subTest(caller=first, service=second, database=stock.resource, transport=transport):
                caller, service, tag = shop.program(first, shop.orders), shop.program(second, stock), new_tag()
                work = write(tag), call(getattr(service, transport), write(tag))
                self.assert_aborted(caller.begin(*work, {"fail": "changed its mind"}), tag, "changed its mind")
                self.assert_committed(caller.begin(*work), tag, {caller: 1, service: 1})


if __name__ == "__main__":
    unittest.main(verbosity=2)
