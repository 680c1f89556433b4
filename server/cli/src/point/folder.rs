//! The folder of a point. It has a hidden name until it is complete and on the disk.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use tempfile::TempDir;

use super::{
    error::{Context as _, Result, invalid},
    manifest::{MANIFEST, Manifest},
};

/// Dropping it removes its files.
#[derive(Debug)]
pub(super) struct NewFolder {
    partial: TempDir,
    path: PathBuf,
}

impl NewFolder {
    pub(super) fn create(path: &Path) -> Result<Self> {
        let unwritable = format!("cannot create {}", path.display());
        let path = std::path::absolute(path).context(&unwritable)?;
        let Some(parent) = path.parent().filter(|_| path.symlink_metadata().is_err()) else {
            return Err(invalid(format!("{} exists: name a new folder for each point", path.display())));
        };
        fs::create_dir_all(parent).context(&unwritable)?;
        let partial = tempfile::Builder::new()
            .prefix(".unfinished-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(parent);
        Ok(Self { partial: partial.context(&unwritable)?, path })
    }

    pub(super) fn partial(&self) -> &Path {
        self.partial.path()
    }

    pub(super) fn complete(mut self, manifest: &Manifest) -> Result<()> {
        let unwritable = format!("cannot write {}", self.path.display());
        let text = serde_json::to_string_pretty(manifest).context(&unwritable)? + "\n";
        let sync = &mut |path: &Path| File::open(path)?.sync_all();
        fs::write(self.partial().join(MANIFEST), text).context(&unwritable)?;
        visit(self.partial(), sync).context(&unwritable)?;
        fs::rename(self.partial(), &self.path).context(&unwritable)?;
        self.partial.disable_cleanup(true);
        sync(&self.path.join("..")).context(&unwritable)
    }
}

/// The bytes of a file, or of all files in a folder.
pub(super) fn size_of(path: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    visit(path, &mut |path| path.metadata().map(|it| bytes += if it.is_file() { it.len() } else { 0 }))?;
    Ok(bytes)
}

/// Removes a file or a folder.
pub(super) fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    removed.context(format!("cannot remove {}", path.display()))
}

fn visit(path: &Path, each: &mut dyn FnMut(&Path) -> io::Result<()>) -> io::Result<()> {
    if path.is_dir() {
        fs::read_dir(path)?.try_for_each(|entry| visit(&entry?.path(), each))?;
    }
    each(path)
}
