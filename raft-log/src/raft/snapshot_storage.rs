//! Asynchronous access to the snapshot store for Raft.
//!
//! Guarantee: all file access runs on blocking threads, and an older snapshot never replaces a newer one.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::erased::{Decoded, Decoder};
use super::loans::Loans;
use super::section_files::SectionFiles;
use super::state_machine::SectionInPieces;
use super::types::{LogId, SnapshotMeta};
use super::wire::SectionInfo;
use crate::files::{Damage, Manifest, SectionId, SnapshotStore, StorageError, StoredSection};
use crate::runtime;

/// A snapshot as it is passed between the store, the state machine and openraft.
pub(crate) struct SnapshotData {
    /// Its sections, in the order in which they are decoded. Their bodies are in the store.
    pub(crate) sections: Vec<SectionInfo>,
    /// The decoded state of a received snapshot that is to be installed; `None` for a stored one.
    pub(crate) decoded: Option<Decoded>,
}

impl std::fmt::Debug for SnapshotData {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotData").field("sections", &self.sections.len()).finish_non_exhaustive()
    }
}

pub(crate) type CurrentSnapshot = (SnapshotMeta, Vec<SectionInfo>);

/// The snapshots of this node. Clones share the same store.
#[derive(Clone)]
pub(crate) struct SnapshotStorage {
    /// Locked only on blocking threads, while a file is read or written. `None` after it was closed.
    store: Arc<Mutex<Option<SnapshotStore>>>,
    state: Arc<Mutex<State>>,
    decoder: Decoder,
    pub(crate) files: SectionFiles,
    pub(crate) loans: Loans,
}

#[derive(Default)]
struct State {
    current: Option<CurrentSnapshot>,
    /// Sections of a snapshot that a peer is sending: they must not be removed.
    incoming: Vec<StoredSection>,
    /// The last entry of that snapshot.
    incoming_until: Option<LogId>,
    last_written_bytes: u64,
}

impl SnapshotStorage {
    /// Wraps an opened store.
    ///
    /// # Errors
    /// When the snapshot's metadata cannot be decoded.
    pub(crate) fn new(store: SnapshotStore, decoder: Decoder, files: SectionFiles) -> io::Result<Self> {
        let current = store.current().map(read_manifest).transpose()?;
        let state = State { current, ..State::default() };
        Ok(Self {
            store: Arc::new(Mutex::new(Some(store))),
            state: Arc::new(Mutex::new(state)),
            decoder,
            files,
            loans: Loans::default(),
        })
    }

    async fn with_store<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut SnapshotStore) -> Result<T, StorageError> + Send + 'static,
    ) -> io::Result<T> {
        let store = Arc::clone(&self.store);
        Ok(runtime::spawn_blocking(move || work(store.lock().as_mut().ok_or(StorageError::Closed)?)).await??)
    }

    /// Closes the store once pending operations are done.
    pub(crate) async fn close(&self) {
        self.files.close();
        let store = Arc::clone(&self.store);
        // This fails only when the runtime shuts down, and the process with it.
        runtime::spawn_blocking(move || drop(store.lock().take())).await.ok();
    }

    /// The metadata and sections of the current snapshot.
    pub(crate) fn current(&self) -> Option<CurrentSnapshot> {
        self.state.lock().current.clone()
    }

    /// Returns the ids of the sections that are not stored here. All of `sections` are protected from removal until the
    /// next call, or until this node has that snapshot or a later one.
    pub(crate) async fn missing(&self, meta: &SnapshotMeta, sections: &[SectionInfo]) -> io::Result<Vec<String>> {
        let sections = stored_sections(sections)?;
        {
            let mut state = self.state.lock();
            (state.incoming, state.incoming_until) = (sections.clone(), meta.last_log_id);
        }
        let missing =
            self.with_store(move |store| Ok(store.missing(&Manifest { meta: Bytes::new(), sections }))).await?;
        Ok(missing.into_iter().map(|section| section.id.as_str().to_owned()).collect())
    }

    /// Whether this section is stored.
    pub(crate) async fn has_section(&self, section: &SectionInfo) -> io::Result<bool> {
        let section = stored_section(section)?;
        self.with_store(move |store| Ok(store.stored(&section.id) == Some(&section))).await
    }

    /// Stores a section that a peer sent.
    pub(crate) async fn store_section(&self, section: &SectionInfo, body: Bytes) -> io::Result<()> {
        let section = stored_section(section)?;
        let files = self.files.clone();
        self.with_store(move |store| {
            let is_new = store.stored(&section.id).is_none();
            store.put_offered(&section, &body)?;
            if is_new {
                files.record_repair(&section);
            }
            Ok(())
        })
        .await
    }

    /// Reads a section.
    pub(crate) async fn read_section(&self, section: &SectionInfo) -> io::Result<Bytes> {
        let section = stored_section(section)?;
        match self.files.get(section.id.as_str()).filter(|file| file.is(&section)) {
            Some(file) => file.read_whole().await,
            None => self.with_store(move |store| store.read(&section)).await,
        }
    }

    /// This node's own snapshot, if it is not current only because sections are damaged or missing.
    pub(crate) async fn incomplete(&self) -> io::Result<Option<CurrentSnapshot>> {
        let manifest = self.with_store(|store| Ok(store.manifest().cloned())).await?;
        manifest.as_ref().filter(|_| self.current().is_none()).map(read_manifest).transpose()
    }

    /// Replaces a damaged file.
    pub(crate) async fn rewrite(&self, section: StoredSection, body: Vec<u8>) -> io::Result<()> {
        self.with_store(move |store| store.write(&section, &body)).await
    }

    /// Removes a damaged file, and closes the store, unless it is closed. The next start finds the snapshot incomplete.
    pub(crate) async fn remove(&self, section: StoredSection) -> io::Result<()> {
        let store = Arc::clone(&self.store);
        Ok(runtime::spawn_blocking(move || store.lock().take().map_or(Ok(()), |mut it| it.remove(&section))).await??)
    }

    /// Reads all that a start needs of the current snapshot. If something is damaged, returns the damage; there is then no
    /// current snapshot any more.
    pub(crate) async fn verify(&self) -> io::Result<Option<Damage>> {
        let sections = stored_sections(&self.current().map(|(_, sections)| sections).unwrap_or_default())?;
        let Decoder { stays_on_disk, check_file, .. } = self.decoder;
        let files = self.files.clone();
        let state = Arc::clone(&self.state);
        self.with_store(move |store| {
            let mut found = None;
            for section in &sections {
                if stays_on_disk(section.id.as_str()) && check_file(files.keep(section)).is_ok() {
                    continue;
                }
                match store.read_pieces(section) {
                    Err(StorageError::Damage(damage)) => (found, state.lock().current) = (Some(damage), None),
                    read => drop(read?),
                }
            }
            Ok(found)
        })
        .await
    }

    /// Reads and decodes a snapshot whose sections are all stored.
    pub(crate) async fn load(&self, sections: &[SectionInfo]) -> io::Result<Decoded> {
        let Decoder { stays_on_disk, decode, .. } = self.decoder;
        let mut bodies = Vec::new();
        let mut files = Vec::new();
        for section in sections.iter().filter(|section| !super::retired::is_section(&section.id)) {
            if stays_on_disk(&section.id) {
                files.push(self.files.keep(&stored_section(section)?));
            } else {
                let stored = stored_section(section)?;
                let pieces = self.with_store(move |store| store.read_pieces(&stored)).await?;
                bodies.push(SectionInPieces { id: section.id.clone(), pieces });
            }
        }
        runtime::spawn_blocking(move || decode(bodies, files)).await?
    }

    /// Encodes and stores the sections that are not stored yet, then makes the snapshot the current one unless a newer
    /// one is.
    pub(crate) async fn write(&self, meta: SnapshotMeta, sections: Vec<SectionInPieces>) -> io::Result<()> {
        let before = self.current().map(|(_, sections)| sections).unwrap_or_default();
        let before: BTreeMap<&str, &SectionInfo> = before.iter().map(|section| (&*section.id, section)).collect();
        let mut made = Vec::with_capacity(sections.len());
        for SectionInPieces { id, pieces } in sections {
            if let Some(known) = before.get(&*id).filter(|_| self.files.stays_on_disk(&id)) {
                made.push(SectionInfo::clone(known));
                continue;
            }
            // One call for each section, so that other operations can use the store in between.
            let section = self.with_store(move |store| store.put_pieces(SectionId::new(id)?, pieces)).await?;
            made.push(section_info(&section));
        }
        let new = made.iter().filter(|section| !before.contains_key(&*section.id));
        self.state.lock().last_written_bytes = new.map(|section| section.length).sum();
        self.set_current(meta, made).await
    }

    /// The size of the sections that were new in the last snapshot that this process took.
    pub(crate) fn last_written_bytes(&self) -> u64 {
        self.state.lock().last_written_bytes
    }

    /// Makes a snapshot whose sections are all stored the current one, unless a newer one is.
    pub(crate) async fn set_current(&self, meta: SnapshotMeta, sections: Vec<SectionInfo>) -> io::Result<()> {
        let encoded: Bytes = postcard::to_vec(&meta).map_err(io::Error::other)?.into();
        let manifest = Manifest { meta: encoded, sections: stored_sections(&sections)? };
        let state = Arc::clone(&self.state);
        let files = self.files.clone();
        let loans = self.loans.clone();
        self.with_store(move |store| {
            // Checked under the store's lock, so that no other call replaces the snapshot between the check and the
            // commit.
            let newer =
                state.lock().current.as_ref().is_some_and(|(current, _)| current.last_log_id > meta.last_log_id);
            if newer {
                return Ok(());
            }
            store.commit(manifest)?;
            let mut keep = files.follow(store.current().map_or(&[], |current| &current.sections));
            {
                let mut state = state.lock();
                if state.incoming_until <= meta.last_log_id {
                    state.incoming = Vec::new();
                }
                state.current = Some((meta, sections));
                keep.extend_from_slice(&state.incoming);
            }
            keep.extend(loans.sections().iter().flat_map(stored_section));
            // The new snapshot is already in effect. The next call tries again to remove what is left.
            if let Err(error) = store.remove_unreferenced(&keep) {
                tracing::warn!(%error, "could not remove old snapshot sections, will retry after the next snapshot");
            }
            Ok(())
        })
        .await
    }
}

fn read_manifest(manifest: &Manifest) -> io::Result<CurrentSnapshot> {
    let meta = postcard::from_bytes(&manifest.meta).map_err(io::Error::other)?;
    Ok((meta, manifest.sections.iter().map(section_info).collect()))
}

pub(super) fn section_info(section: &StoredSection) -> SectionInfo {
    SectionInfo { id: section.id.as_str().to_owned(), length: section.len, checksum: section.crc }
}

fn stored_section(section: &SectionInfo) -> io::Result<StoredSection> {
    Ok(StoredSection { id: SectionId::new(section.id.as_str())?, crc: section.checksum, len: section.length })
}

fn stored_sections(sections: &[SectionInfo]) -> io::Result<Vec<StoredSection>> {
    sections.iter().map(stored_section).collect()
}
