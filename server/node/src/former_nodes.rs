//! The file `former-nodes` in the data folder of a restored node: the addresses of the lost cluster, one in a line.

use std::{
    convert::Infallible,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{task::spawn_blocking, time::sleep};
use verdict_engine::{
    Services,
    internal::{has_restore_finish_run, supersede},
};
use verdict_support::private_file;

const FILE: &str = "former-nodes";
/// Its name until `restore finish`. A drill without `--drill` must not stop the real cluster before that.
pub const PENDING: &str = "former-nodes-pending";
const TELL_EVERY: Duration = Duration::from_millis(500);

pub fn write<'a>(data: &Path, addresses: impl Iterator<Item = &'a str>) -> io::Result<()> {
    private_file::write(&data.join(PENDING), &addresses.flat_map(|address| [address, "\n"]).collect::<String>())
}

/// Ends when the file is missing.
pub(super) async fn keep_stopped(services: Services, data: PathBuf) {
    let Err(error) = tell(&services, data).await;
    if error.kind() != io::ErrorKind::NotFound {
        tracing::warn!(%error, "cannot use {FILE}, so old nodes are not told to stop");
    }
}

async fn tell(services: &Services, data: PathBuf) -> io::Result<Infallible> {
    let pending = data.join(PENDING);
    let file = data.join(FILE);
    if pending.try_exists()? {
        while !has_restore_finish_run(services) {
            sleep(TELL_EVERY).await;
        }
        spawn_blocking(move || fs::rename(pending, data.join(FILE)).and_then(|()| fs::File::open(data)?.sync_all()))
            .await??;
    }
    loop {
        let file = file.clone();
        let text = spawn_blocking(|| fs::read_to_string(file)).await??;
        join_all(text.split_whitespace().map(|address| supersede(services, address))).await;
        sleep(TELL_EVERY).await;
    }
}
