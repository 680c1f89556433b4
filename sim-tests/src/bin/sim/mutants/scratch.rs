//! Builds a copy of the workspace that contains all seeded bugs. Each is switched on at run time.
//!
//! Only files that have changed are written again, so that later builds are fast. The copy shares the build of its
//! dependencies with `sim`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use serde::Deserialize;
use verdict_sim_tests::seeded_bugs::{
    How, LIST, SeededBug,
    edits::{self, Edit},
    source::Source,
};

/// The crate that is never edited, because it finds the bugs.
const UNEDITED: &str = "sim-tests";
/// The program of the copy. Its name differs from `sim`, because both are built in the same folder.
const PROGRAM: &str = "sim-seeded";

/// Added to every edited crate.
const SWITCH: &str = "
/// Whether the seeded bug of this number is switched on.
pub(crate) fn seeded_bug(number: u16) -> bool {
    static CHOSEN: std::sync::OnceLock<Option<u16>> = std::sync::OnceLock::new();
    let chosen = CHOSEN.get_or_init(|| std::env::var(\"VERDICT_SEEDED_BUG\").ok()?.parse().ok());
    *chosen == Some(number)
}
";

/// The workspace.
struct Tree<'a> {
    root: &'a Path,
    /// The folders and names of its packages.
    packages: Vec<(PathBuf, String)>,
    /// All files of the packages and of the workspace, relative to the root.
    files: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Manifest {
    workspace: Option<Workspace>,
    package: Option<Package>,
}

#[derive(Default, Deserialize)]
struct Workspace {
    members: Vec<PathBuf>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
}

/// Checks that every edit fits the code. Returns the number of edits.
pub(super) fn check(root: &Path, bugs: &[SeededBug]) -> Result<usize, String> {
    Tree::read(root)?.edited(bugs)?;
    Ok(all_edits(bugs).count())
}

/// Creates and builds the copy. Returns the path of its program.
pub(super) fn build(root: &Path, bugs: &[SeededBug]) -> Result<PathBuf, String> {
    let copy = root.join("target/mutants/tree");
    let tree = Tree::read(root)?;
    let changed = tree.edited(bugs)?;
    tree.write(&copy, &changed).map_err(|error| format!("{} cannot be written: {error}", copy.display()))?;
    let target = root.join("target/sim");
    let mut cargo = Command::new("cargo");
    cargo.args(["build", "--locked", "--quiet", "--profile", "sim", "-p", "verdict-sim-tests", "--bin", PROGRAM]);
    cargo.arg("--target-dir").arg(&target).current_dir(&copy).env("RUSTFLAGS", "--cfg madsim");
    cargo.env_remove("CARGO_ENCODED_RUSTFLAGS");
    // Cargo names its output by a package's profile and its path within the workspace. With the same profile, a copied
    // package and its original would take each other's place.
    for (_, package) in tree.packages.iter().filter(|(folder, _)| changed.keys().any(|file| top(file) == top(folder))) {
        cargo.args(["--config", &format!("profile.sim.package.{package}.codegen-units=8")]);
    }
    let status = cargo.status().map_err(|error| format!("cannot run cargo: {error}"))?;
    if !status.success() {
        return Err(format!(
            "the edited copy in {} does not build: correct the edits in {LIST} that the errors are about",
            copy.display()
        ));
    }
    Ok(target.join("sim").join(PROGRAM))
}

/// The first part of a path.
fn top(path: impl AsRef<Path>) -> PathBuf {
    path.as_ref().iter().next().map(PathBuf::from).unwrap_or_default()
}

fn all_edits(bugs: &[SeededBug]) -> impl Iterator<Item = (u16, &Edit)> {
    bugs.iter().flat_map(|bug| match &bug.how {
        How::Edits(edits) => edits.iter().map(|edit| (bug.number, edit)).collect(),
        How::Wrapper(_) | How::Missing(_) => Vec::new(),
    })
}

impl<'a> Tree<'a> {
    fn read(root: &'a Path) -> Result<Self, String> {
        let mut tree = Self { root, packages: Vec::new(), files: Vec::new() };
        let mut files = BTreeSet::from(["Cargo.toml".into(), "Cargo.lock".into()]);
        for member in tree.manifest(Path::new(""))?.workspace.unwrap_or_default().members {
            tree.packages.extend(tree.manifest(&member)?.package.map(|package| (member.clone(), package.name)));
            list(root, &member, &mut files).map_err(|error| format!("{}: {error}", member.display()))?;
        }
        tree.files = files.into_iter().collect();
        Ok(tree)
    }

    fn manifest(&self, folder: &Path) -> Result<Manifest, String> {
        let file = folder.join("Cargo.toml");
        toml::from_str(&self.text(&file)?).map_err(|error| format!("{}: {error}", file.display()))
    }

    fn text(&self, file: &Path) -> Result<String, String> {
        fs::read_to_string(self.root.join(file)).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// The files that differ in the copy, with their text.
    fn edited(&self, bugs: &[SeededBug]) -> Result<BTreeMap<PathBuf, String>, String> {
        let is_source = |file: &&PathBuf| {
            file.extension().is_some_and(|extension| extension == "rs")
                && file.iter().any(|part| part == "src")
                && !file.starts_with(UNEDITED)
        };
        let sources = self.files.iter().filter(is_source).map(|file| Source::parse(file.clone(), self.text(file)?));
        let sources: Vec<Source> = sources.collect::<Result<_, String>>()?;
        let mut changed = edits::apply(&sources, all_edits(bugs)).map_err(|misfits| {
            format!("{}\nedits in {LIST} that do not fit the code any more: {}", misfits.join("\n"), misfits.len())
        })?;

        let library =
            |file: &PathBuf| file.ancestors().find(|folder| folder.ends_with("src")).map(|src| src.join("lib.rs"));
        let libraries: BTreeSet<PathBuf> = changed.keys().filter_map(library).collect();
        for library in libraries {
            let text = changed.remove(&library).map_or_else(|| self.text(&library), Ok)?;
            changed.insert(library, text + SWITCH);
        }
        let manifest = Path::new(UNEDITED).join("Cargo.toml");
        let text = self.text(&manifest)?.replace("name = \"sim\"", &format!("name = \"{PROGRAM}\""));
        changed.insert(manifest, text);
        Ok(changed)
    }

    /// Updates the copy, without writing files that are the same. A folder without changes becomes a link, so cargo
    /// builds its crates only once.
    fn write(&self, copy: &Path, changed: &BTreeMap<PathBuf, String>) -> io::Result<()> {
        fs::create_dir_all(copy)?;
        let copied: BTreeSet<PathBuf> = changed.keys().map(top).collect();
        for part in self.files.iter().map(top).collect::<BTreeSet<_>>() {
            let (from, to) = (self.root.join(&part), copy.join(&part));
            if to.is_symlink() {
                fs::remove_file(&to)?;
            }
            if !copied.contains(&part) {
                if to.is_dir() {
                    fs::remove_dir_all(&to)?;
                }
                if from.is_dir() { symlink(from, to)? } else { fs::copy(from, to).map(drop)? }
            }
        }
        for file in self.files.iter().filter(|file| copied.contains(&top(file))) {
            let content = match changed.get(file) {
                Some(text) => text.clone().into_bytes(),
                None => fs::read(self.root.join(file))?,
            };
            let to = copy.join(file);
            if !fs::read(&to).is_ok_and(|there| there == content) {
                fs::create_dir_all(to.parent().unwrap_or(copy))?;
                fs::write(&to, content)?;
            }
        }
        for part in copied {
            let mut there = BTreeSet::new();
            list(copy, &part, &mut there)?;
            for file in there.iter().filter(|file| self.files.binary_search(file).is_err()) {
                fs::remove_file(copy.join(file))?;
            }
        }
        Ok(())
    }
}

/// Lists the files in a folder relative to `root`, except build output and installed packages.
fn list(root: &Path, folder: &Path, files: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(root.join(folder))? {
        let entry = entry?;
        let path = folder.join(entry.file_name());
        if !entry.file_type()?.is_dir() {
            files.insert(path);
        } else if entry.file_name() != "target" && entry.file_name() != "node_modules" {
            list(root, &path, files)?;
        }
    }
    Ok(())
}
