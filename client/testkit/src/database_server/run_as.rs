//! Runs the programs of a database server as the right user, and ends them with this one. A program that creates a
//! server's files needs no more than seconds, so if this program is killed meanwhile it ends by itself.

use std::{
    ffi::OsStr,
    fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _, chown},
    path::{Path, PathBuf},
    process::Stdio,
};

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tokio::process::Command;

use super::{Dbms, ServerError};

/// The user that runs a server and owns its files. None for the user of this program.
#[derive(Clone, Debug)]
pub(super) struct RunAs(Option<User>);

#[derive(Clone, Debug)]
struct User {
    name: &'static str,
    user: u32,
    group: u32,
}

/// From util-linux. It changes the user, and has the kernel kill the server when this program is killed. Without it
/// the server outlives this program.
pub(crate) const SETPRIV: &str = "/usr/bin/setpriv";

impl RunAs {
    /// Neither server runs as root, so a program that root has started runs it as the user that its package has
    /// created.
    pub(super) fn for_server(dbms: Dbms) -> Result<Self, ServerError> {
        if !geteuid().is_root() {
            return Ok(Self(None));
        }
        let name = match dbms {
            Dbms::Postgres => "postgres",
            Dbms::Mariadb => "mysql",
        };
        let ids = numeric_id("-u", name).zip(numeric_id("-g", name)).filter(|_| Path::new(SETPRIV).exists());
        let (user, group) = ids.ok_or(ServerError::NoUser { dbms, user: name })?;
        Ok(Self(Some(User { name, user, group })))
    }

    /// Creates a folder that belongs to the user. The user may pass through the folder above it, but not list it.
    pub(super) fn create_folder(&self, folder: &Path) -> Result<(), ServerError> {
        let create = || {
            fs::DirBuilder::new().mode(0o700).create(folder)?;
            let (Self(Some(User { user, group, .. })), Some(parent)) = (self, folder.parent()) else { return Ok(()) };
            let mode = fs::metadata(parent)?.permissions().mode();
            fs::set_permissions(parent, fs::Permissions::from_mode(mode | 0o011))?;
            chown(folder, Some(*user), Some(*group))
        };
        create().map_err(|source| ServerError::Write { path: folder.to_owned(), source })
    }

    /// Writes a file that only the user can read.
    pub(super) fn write_file(&self, path: &Path, text: &str) -> Result<(), ServerError> {
        write_private_file(path, text)?;
        let Self(Some(User { user, group, .. })) = self else { return Ok(()) };
        chown(path, Some(*user), Some(*group)).map_err(|source| ServerError::Write { path: path.to_owned(), source })
    }

    /// The program and arguments that run `program` as the user.
    pub(super) fn command(&self, program: &Path, arguments: Vec<String>) -> (PathBuf, Vec<String>) {
        if !Path::new(SETPRIV).exists() {
            return (program.to_owned(), arguments);
        }
        let mut all = Vec::new();
        if let Self(Some(User { user, group, .. })) = self {
            all.extend([format!("--reuid={user}"), format!("--regid={group}"), "--clear-groups".to_owned()]);
        }
        // Must follow the change of the user, which resets it.
        all.extend(["--pdeathsig".to_owned(), "KILL".to_owned(), program.display().to_string()]);
        all.extend(arguments);
        (SETPRIV.into(), all)
    }

    /// Runs a program and waits until it has succeeded.
    pub(super) async fn run(&self, program: &Path, arguments: Vec<String>) -> Result<(), ServerError> {
        let (command, arguments) = self.command(program, arguments);
        let run_error = |source| ServerError::Run { program: program.to_owned(), source };
        let mut command = Command::new(command);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = command.current_dir("/").process_group(0).kill_on_drop(true).spawn().map_err(run_error)?;
        let mut group = ProcessGroup(child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?)));
        let output = child.wait_with_output().await.map_err(run_error)?;
        group.0 = None;
        if output.status.success() {
            return Ok(());
        }
        let hint = match self {
            Self(None) => String::new(),
            Self(Some(User { name, .. })) => {
                format!(" It ran as the user {name}, who must have access to this folder and those above it.")
            }
        };
        let output_text = [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).trim().to_owned());
        let output_text = output_text.join("\n");
        Err(ServerError::Failed { program: program.to_owned(), status: output.status, hint, output: output_text })
    }
}

/// Writes a file that only its owner can read.
pub fn write_private_file(path: &Path, text: &str) -> Result<(), ServerError> {
    let file = fs::File::options().create(true).truncate(true).write(true).mode(0o600).open(path);
    let written: io::Result<()> = file.and_then(|mut file| file.write_all(text.as_bytes()));
    written.map_err(|source| ServerError::Write { path: path.to_owned(), source })
}

/// Kills a program and its children when dropped, unless it has ended.
struct ProcessGroup(Option<Pid>);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // Fails if it has ended meanwhile.
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}

/// The number of a user (`-u`) or of its group (`-g`).
fn numeric_id(option: &str, name: &str) -> Option<u32> {
    let output = std::process::Command::new("id").args([OsStr::new(option), OsStr::new(name)]).output().ok()?;
    String::from_utf8(output.stdout).ok()?.trim().parse().ok()
}
