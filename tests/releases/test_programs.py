"""The released Python and TypeScript programs run unchanged with today's SDKs and server. No SDK loses a name."""

import subprocess
import sys
import unittest

import go_names
import java_names
from cluster import Cluster
from machine import BINARY, FULL, HERE, ROOT, Machine
from release import LATER_RELEASES, RECENT_RELEASES, RELEASES_FROM_VERSION_6, TYPESCRIPT_MODULES, select_for_run

TYPESCRIPT = ROOT / "sdk/typescript"
JAVAP = """
public class a.Client<T> extends a.Hidden implements java.util.Map<T, T>, java.lang.AutoCloseable {
  public static final int LIMIT;
  public T get(int) throws java.io.IOException;
  protected void reset();
}
public interface a.Client$Step {
  public abstract void run();
  public default void undo();
}
class a.Hidden {
  public void internal();
}
public interface a.Hidden$Inner {
  public void internal();
}
"""
GO = """
const Limit int = 3
var (
    ErrClosed = errors.New("closed ) // {")
)
type Option func(*options)
type Call[In any] struct {
    io.Reader
    Key, Name string // A comment (
    Do func(ctx context.Context) error
    hidden int
}
type Hook interface {
    Run(n int) error
}
type Closed interface {
    open()
}
func (c Call[In]) Get(first, last int, more ...Option) (err error) { return nil }
func (c *Call[In]) Close() {}
func (Call[In]) open() {}
func (h helper) Read() {}
func New(
    name string,
) (*Call[int], error) {
    type Local int
}
"""


def lost_facts(released, today):
    """An argument, or a method that subclasses implement, may become optional. No other one may become required."""
    required = {fact for fact in released | today if " requires " in fact}
    newly_required = {fact for fact in required - released if fact.split()[0] in released}
    return sorted(released - today - required | newly_required)


def python_facts(machine, *modules, **options):
    names = HERE / "python_names.py"
    return set(machine.run(sys.executable, "-B", names, "--imported", *modules, **options).splitlines())


def typescript_facts(machine, *files):
    return set(machine.run("node", HERE / "typescript_names.mjs", *files).splitlines())


class Programs(unittest.TestCase):
    maxDiff = None

    def test_the_examples_of_the_sdks(self):
        for release in select_for_run(LATER_RELEASES):
            with self.subTest(release=release.version), Machine() as machine:
                release.unpack("programs", machine.folder)
                cluster, seats = Cluster(machine, release, BINARY), machine.address("seats")
                resources = f'[resources]\nrooms = "stream"\npurse = "stream"\nseats = "http://{seats}"\n'
                cluster.configure(resources + '[timeouts]\nvote = "60s"')
                cluster.restart()
                cluster.start_wallet("wallet")
                run = ["participant", "run", "--kind=seats", "--database=seats.db", "--listen", seats]
                machine.serve("seats", BINARY, *run, env=cluster.client_variables())
                booking = [sys.executable, "sdk/python/example/booking.py"]
                # The upgrade step for a program that reads the decision after the block.
                example, report = machine.folder / booking[1], '        print("booked"'
                example.write_text(example.read_text().replace(report, f"            booking.commit()\n{report}"))
                for service in ("rooms", "purse"):
                    machine.start(service, *booking, service, env=cluster.client_variables())
                self.run_typescript(machine, cluster.client_variables())
                for room, price, output in [(101, 30, "booked\n"), (102, 300, "not booked: .*alice has 70")]:
                    printed = machine.run(*booking, "book", room, "alice", price, env=cluster.client_variables())
                    self.assertRegex(printed, f"^{output}")

    def run_typescript(self, machine, variables):
        modules = machine.folder / "node_modules"
        modules.mkdir()
        (modules / "verdict-client").symlink_to(TYPESCRIPT)
        (modules / "@types").symlink_to(TYPESCRIPT / "node_modules/@types")
        (machine.folder / "package.json").write_text('{"type": "module"}')
        flags = "--strict --module nodenext --target es2022 --lib es2022 --types node --skipLibCheck".split()
        machine.run(TYPESCRIPT / "node_modules/.bin/tsc", *flags, "sdk/typescript/example/booking.ts")
        printed = machine.run("node", "sdk/typescript/example/booking.js", env=variables)
        self.assertRegex(printed, "^bus 9, seat 1: booked\nbus 9, seat 2: not booked: .*carol has 220.00")

    def test_the_examples_without_an_sdk(self):
        for release in select_for_run(LATER_RELEASES):
            with self.subTest(release=release.version), Machine() as machine:
                release.unpack("programs", machine.folder)
                # They load their own verdict.proto as the package `verdict`, which must hide the installed SDK.
                protos = machine.folder / "proto/proto"
                (protos / "verdict/__init__.py").touch()
                # The script, not an example, books one seat twice, and may then kill a participant before its rollback.
                (script,) = machine.folder.glob("**/*_examples.py")
                script.write_text(script.read_text().replace("'seats=bus 7, seat 1'", "f'seats=bus 7, {outcome}'"))
                printed = machine.run(sys.executable, script, BINARY, env={"PYTHONPATH": str(protos)})
                self.assertIn(": ok", printed)

    def test_the_names_of_python(self):
        today = {}
        for release in LATER_RELEASES:
            with self.subTest(release=release.version), Machine() as machine:
                released = release.read("python")
                modules = tuple(released["modules"])
                if modules not in today:
                    today[modules] = python_facts(machine, *modules)
                # The changelog has its upgrade step.
                facts = {fact for fact in released["facts"] if ".UncheckedAbortWarning" not in fact}
                self.assertEqual(lost_facts(facts, today[modules]), [])

    def test_the_names_of_typescript(self):
        with Machine() as machine:
            today = typescript_facts(machine, *(TYPESCRIPT / f"dist/{name}.d.ts" for name in TYPESCRIPT_MODULES))
        for release in LATER_RELEASES:
            self.assertEqual(sorted(set(release.read("typescript")) - today), [], release)
        self.assertIn("testing: value startNode", LATER_RELEASES[-1].read("typescript"))

    def test_the_names_of_java(self):
        with Machine() as machine:
            today = java_names.java_facts(machine, ROOT)
        for release in RECENT_RELEASES:
            released = set(release.read("java"))
            self.assertEqual(lost_facts(released, today), [], release)
            for name in ("dev.verdict.Verdict", "dev.verdict.jta.", "dev.verdict.spring.", "dev.verdict.testing."):
                self.assertTrue(lost_facts(released, {fact for fact in today if not fact.startswith(name)}), name)
            self.assertEqual(lost_facts(released, today - {"property verdict.nodes"}), ["property verdict.nodes"])

    def test_the_names_of_go(self):
        today = go_names.go_facts(ROOT)
        for release in RELEASES_FROM_VERSION_6:
            released = set(release.read("go")["facts"])
            self.assertEqual(sorted(released - today), [], release)
            self.assertLessEqual({"verdict.Client type struct", "verdict/verdicttest.Node.Kill func()"}, released)

    def test_the_example_of_go_compiles(self):
        # The tests of the SDK compile and run today's example.
        examples = {release.read("go")["example"] for release in RELEASES_FROM_VERSION_6}
        for example in examples - {go_names.read_example(ROOT)}:
            if not FULL:
                self.skipTest("builds the SDK's dependencies: set VERDICT_TEST_FULL=1")
            with Machine() as machine:
                (machine.folder / "main.go").write_text(example)
                build = ["go", "build", "-o", machine.folder / "example", machine.folder / "main.go"]
                subprocess.run(build, cwd=ROOT / "sdk/go", check=True)

    def test_a_change_of_go_is_noticed(self):
        def lost(old, new):
            self.assertIn(old, GO)
            return go_names.source_facts(GO) - go_names.source_facts(GO.replace(old, new))

        for old, new in [
            ("const Limit", "var Limit"),
            ("Limit int", "Limit int64"),
            ("ErrClosed", "errClosed"),
            ("In any", "In comparable"),
            ("io.Reader", ""),
            ("Key, Name", "Key"),
            ("Name string", "Name []byte"),
            ("Context) error", "Context)"),
            ("Run(n int) error", "Run(n int) error\nStop()"),
            ("Run(n int) error", "Run(n int) error\nstop()"),
            ("(c Call", "(c *Call"),
            (") open()", ") start()"),
            ("first, last", "last"),
            ("...Option", "[]Option"),
            ("Close()", "Close() error"),
            ("name string,", "name string, more ...int,"),
            ("*Call[int]", "Call[int]"),
        ]:
            self.assertTrue(lost(old, new), new or old)
        for old, new in [
            ("options", "settings"),
            ("hidden int", "More bool"),
            ("ctx context", "context"),
            ("open()", "start()"),
            ("open()\n", "open()\nName() string\n"),
            ("first, last int", "from int,\nto int"),
            ("(err error)", "error"),
            ("(c *Call", "(Call"),
            ("Read()", "Write()"),
            ("Local", "Other"),
        ]:
            self.assertEqual(lost(old, new), set(), new)

    def test_a_change_of_java_is_noticed(self):
        def lost(old, new):
            self.assertIn(old, JAVAP)
            return lost_facts(java_names.class_facts(JAVAP), java_names.class_facts(JAVAP.replace(old, new)))

        for old, new in [
            ("public class", "class"),
            ("public class", "public final class"),
            ("public class", "public abstract class"),
            (", java.lang.AutoCloseable", ""),
            ("get(int)", "find(int)"),
            ("get(int)", "get(long)"),
            (" throws java.io.IOException", ""),
            ("public T", "protected T"),
            ("public T", "public static T"),
            ("public T", "public final T"),
            ("  protected void reset();\n", ""),
            ("  public static final int LIMIT;\n", ""),
            ("public default", "public abstract"),
            ("run();", "run();\n  public abstract void more();"),
        ]:
            self.assertTrue(lost(old, new), new or old)
        for old, new in [
            ("protected void", "public synchronized void"),
            ("public abstract", "public default"),
            ("run();", "run();\n  public default void more();"),
            ("Hidden", "Renamed"),
            ("internal()", "other()"),
        ]:
            self.assertEqual(lost(old, new), [], new)

    def test_a_change_of_python_is_noticed(self):
        def facts(method):
            (machine.folder / "verdict.py").write_text(f"class Client:\n def {method}: ...")
            return python_facts(machine, "verdict", env={"PYTHONPATH": str(machine.folder)})

        with Machine() as machine:
            released = facts("get(a, b=0)")
            self.assertFalse(lost_facts(released, facts("get(a=0, b=0, c=0)")))
            for changed in ["find(a, b=0)", "get(a, c=0)", "get(a, b)", "get(a, *, b=0)", "get(a, b=0, *, c)"]:
                self.assertTrue(lost_facts(released, facts(changed)), changed)

    def test_a_change_of_typescript_is_noticed(self):
        def facts(members):
            (machine.folder / "index.ts").write_text(f"export interface C {{ {members} }}")
            return typescript_facts(machine, machine.folder / "index.ts")

        with Machine() as machine:
            released = facts("a: any; b(): void; c(x: string): void; d(x: string): void")
            changed = facts("b(x: string): void; c(x: number): void; d(x: string | number, y?: string): void")
        self.assertEqual(released - changed, {"type C.a", "type C.b takes 0 arguments", "type C.c(0): string"})


if __name__ == "__main__":
    unittest.main()
