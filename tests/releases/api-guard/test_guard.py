"""The guard of the Rust API reports breaking changes, and accepts compatible ones."""

import random
import re
import tempfile
import unittest
from pathlib import Path

import guard
from rust_api import Api

SOURCE = """
mod inner {
    #[derive(Clone, Debug)] pub struct Open { pub a: Map<u8, u8>, }
    pub struct Closed { pub b: u8, hidden: u8, }
    pub enum Choice { One, Two { c: u8, }, Three(u8), }
    #[non_exhaustive] pub enum Growing { First, }
    pub trait Hook { fn required(&self); fn provided(&self) {} }
    impl<T: Into<u8>> Closed { pub const fn get(&self, index: u8) -> char { '}' } }
}
macro_rules! cases { ($($case:ident => $run:path,)*) => { pub enum Case { $($case),* } }; }
cases! { Early => a::b, }
pub use inner::{Choice, Closed, Growing, Hook, Open};
"""


def lines(source):
    with tempfile.TemporaryDirectory() as folder:
        lib = Path(folder, "lib.rs")
        lib.write_text(source)
        return Api({"sample": lib}).lines()


class Guard(unittest.TestCase):
    def lost(self, old, new):
        self.assertIn(old, SOURCE)
        return {line.split()[0].removeprefix("sample::") for line in lines(SOURCE) - lines(SOURCE.replace(old, new))}

    def test_breaking_changes_are_reported(self):
        for old, new, name in [
            ("Hook, Open", "Hook", "Open"),
            ("pub a:", "pub z: u8, pub a:", "Open"),
            ("pub a:", "z: u8, pub a:", "Open"),
            ("Clone, ", "", "Open"),
            ("pub b: u8", "pub b: u16", "Closed.b"),
            ("One,", "One, Four,", "Choice"),
            ("pub enum Choice", "#[non_exhaustive] pub enum Choice", "Choice"),
            ("c: u8,", "c: u8, d: u8,", "Choice::Two"),
            ("Three(u8)", "Three(u8, u8)", "Choice::Three"),
            ("First,", "", "Growing::First"),
            ("First,", "#[doc(hidden)] First,", "Growing::First"),
            ("One,", "One, #[doc(hidden)] Four,", "Choice"),
            ("fn provided", "fn more(&self); fn provided", "Hook"),
            ("provided(&self) {}", "provided(&self);", "Hook"),
            ("pub const fn", "pub(crate) const fn", "Closed::get"),
            ("pub const fn", "#[cfg(test)] pub const fn", "Closed::get"),
            ("index: u8", "index: u8, more: u8", "Closed::get"),
            ("a::b,", "a::b, Late => c,", "Case"),
        ]:
            with self.subTest(old=old, new=new):
                self.assertIn(name, self.lost(old, new))

    def test_compatible_changes_pass(self):
        for old, new in [
            ("inner", "moved"),
            ("index: u8", "mut position: u8,"),
            ("hidden: u8,", "hidden: u8, pub more: u8,"),
            ("First,", "First, Second,"),
            ("fn provided", "fn more(&self) {} fn provided"),
            ("Hook, Open};", "Hook}; pub type Open = inner::Open;"),
            ("{Choice, Closed, Growing, Hook, Open}", "*"),
        ]:
            with self.subTest(old=old, new=new):
                self.assertEqual(self.lost(old, new), set())

    def test_comments_and_line_breaks_change_nothing(self):
        for seed in range(20):
            choose = random.Random(seed).choice
            source = "".join(word + choose([" ", "\n", ' // " }\n', " /* ( ' */ "]) for word in SOURCE.split())
            self.assertEqual(lines(source), lines(SOURCE), seed)

    def test_only_the_internal_modules_of_the_core_and_the_server_are_not_recorded(self):
        source = "pub mod internal { pub enum Live { One, } } pub mod internals { pub struct Kept; }"
        with tempfile.TemporaryDirectory() as temporary:
            crates = {"server/protocol": "verdict-protocol", "server": "verdict-server", "client": "verdict-client"}
            for folder, name in crates.items():
                Path(temporary, folder, "src").mkdir(parents=True)
                Path(temporary, folder, "Cargo.toml").write_text(f'name = "{name}"')
                Path(temporary, folder, "src/lib.rs").write_text(source)
            names = {line.split()[0] for line in guard.public_api(Path(temporary))}
        self.assertEqual(
            {name for name in names if not name.startswith("verdict_client")},
            {"verdict_protocol::internals::Kept", "verdict_server::internals::Kept"},
        )
        self.assertIn("verdict_client::internal::Live", names)

    def test_no_new_line_names_an_internal_type_or_its_released_twin(self):
        core = Api({"verdict_protocol": guard.ROOT / "server/protocol/src/lib.rs"})
        internal = core.exports(core.lookup(core.crates["verdict_protocol"], "internal"))
        self.assertIn("ResourceKind", internal)
        pattern = re.compile(rf" .*\b({'|'.join(internal)})\b")
        released = guard.read(guard.FIXTURES / "0.1.2/rust/recorded.json.xz")["api"]
        new = [line for line in guard.public_api(guard.ROOT) - set(released) if line.startswith("verdict_protocol::")]
        self.assertEqual([line for line in new if pattern.search(line)], [])

    def test_identical_examples_are_compiled_once(self):
        old = {"examples/a/Cargo.toml": "", "examples/ab/Cargo.toml": "", "examples/ab/src/main.rs": "old"}
        examples = {guard.FIRST: old, "second": old, "third": {**old, "examples/ab/src/main.rs": "new"}}
        expected = [f"{version}/examples/{name}" for version in (guard.FIRST, "second") for name in ("a", "ab")]
        self.assertEqual(guard.select_packages(examples), [*expected, "third/examples/ab"])

    def test_settings_of_tests_make_no_other_example(self):
        manifests = {"old": "[[bin]]\n", "new": "[lib]\ndoctest = false\n\n[[bin]]\ntest = false\n", "other": ""}
        examples = {version: {"examples/a/Cargo.toml": text} for version, text in manifests.items()}
        self.assertEqual(guard.select_packages(examples), ["old/examples/a", "other/examples/a"])

    def test_the_packages_of_a_release_get_names_that_cargo_accepts(self):
        manifest = 'name = "shop"\nverdict-example-cluster = { path = "../cluster" }'
        dependency = 'verdict-example-cluster = { package = "verdict-example-cluster-0-1-2", path = "../cluster" }'
        self.assertEqual(guard.adapt("Cargo.toml", manifest, "0.1.2"), f'name = "shop-0-1-2"\n{dependency}')

    def test_the_crate_with_a_workspace_of_its_own_is_guarded(self):
        self.assertIn("0.1.4: no longer true: verdict_sqlx::PgResource struct", guard.find_lost(set()))

    def test_the_modules_that_drivers_share_are_not_guarded(self):
        self.assertEqual([line for line in guard.find_lost(set()) if re.search("::(driver|statements)::", line)], [])

    def test_a_lost_name_is_reported(self):
        self.assertIn("0.1.1: no longer true: verdict_client::Verdict struct", guard.find_lost(set()))


if __name__ == "__main__":
    unittest.main()
