//! Finds out from the owner files which histories a bucket holds.
//!
//! Epochs form a tree, because two copies of a bucket can be recovered independently, and
//! replication can merge them again. The *line* of an epoch is the path from epoch 0 to it, and a
//! *head* is an epoch from which a recovery can continue without `--epoch`.
//!
//! Each succession is recorded twice: in the file of the new epoch, and in that of its predecessor.
//! Either record is enough, because a recovery may be killed between its two writes, and replication
//! delivers files in any order and may overwrite that of the predecessor.
//!
//! A file counts if it is authentic, if its epoch has an authentic object, or if a file that counts
//! names its epoch. The last two cover damaged files, and keys that the key file lacks.

use std::collections::{BTreeMap, BTreeSet};

use pyramid_protocol::epoch::number;
use pyramid_storage::object_store::{self, Version};
use pyramid_storage::owner_file::{self, Error, OwnerFile, Successor};

use crate::objects::archive::log_listing::{self, Directory, LogObjects, UnauthenticObject};
use crate::objects::store::ChunkStore;
use crate::objects::store::retry::CONFIRMING_READS_MAX;

/// How many epoch numbers a successor may be ahead of every authentic epoch. It is named before its
/// own file exists, and in a member that is not authenticated, so it could otherwise use them all up.
const UNPROVEN_NUMBERS_MAX: u64 = 100;

/// The contents and version of an owner file, or `None` if the file does not exist.
pub(crate) type FileVersion = Option<(OwnerFile, Version)>;

/// The epochs of a bucket, and how they succeed each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Owners {
    files: BTreeMap<u64, OwnerFile>,
    /// The epochs that have a snapshot or an archive object.
    with_objects: BTreeSet<u64>,
    /// The epochs whose files [`Self::read_recent`] has skipped, each with a successor that lists it.
    skipped: BTreeMap<u64, u64>,
    /// The epochs whose files do not count.
    pub(crate) unauthentic_files: BTreeSet<u64>,
    /// The newest objects of the epochs that have no authentic one.
    pub(crate) unauthentic_objects: Vec<UnauthenticObject>,
}

impl Owners {
    /// Reads all owner files. A damaged one is ignored if another one shows that its epoch has ended.
    pub(crate) async fn read(chunks: &ChunkStore) -> Result<Self, Error> {
        Self::read_files(chunks, false).await
    }

    /// Works like [`Self::read`], but skips the file of an epoch without objects once a successor has
    /// run and stored its own. No recovery continues such an epoch unless the administrator names it.
    pub(crate) async fn read_recent(chunks: &ChunkStore) -> Result<Self, Error> {
        Self::read_files(chunks, true).await
    }

    async fn read_files(chunks: &ChunkStore, skips_old: bool) -> Result<Self, Error> {
        let mut owners = Self::default();
        // An epoch's file is written before its objects. If the files were listed first, an epoch
        // that starts in between would seem to have lost its file.
        for directory in [Directory::Archive, Directory::Snapshots] {
            Box::pin(owners.add_objects(chunks, directory))
                .await
                .map_err(Error::Store)?;
        }
        let listed = owner_file::list(&*chunks.store, &chunks.names).await;
        // A listing may be stale, unlike a read.
        let mut unread = owners.epochs();
        unread.extend(listed.map_err(Error::Store)?);
        let keys = chunks.name_keys();
        let mut unproven = BTreeMap::new();
        while let Some(epoch) = unread.pop_last() {
            if skips_old && let Some(successor) = owners.superseding(epoch) {
                owners.skipped.insert(epoch, successor);
                continue;
            }
            match read_confirmed(chunks, epoch).await {
                Ok(Some((file, _))) if file.is_authentic(&keys) => {
                    owners.files.insert(epoch, file);
                }
                Err(Error::Unsupported { key, content })
                    if owner_file::predecessors_in(&content, epoch, &keys).is_some() =>
                {
                    return Err(Error::Unsupported { key, content });
                }
                Err(error @ Error::Store(_)) => return Err(error),
                found => unproven.extend(
                    found
                        .transpose()
                        .map(|it| (epoch, it.map(|(file, _)| file))),
                ),
            }
        }
        let proven = owners
            .files
            .keys()
            .chain(&owners.with_objects)
            .copied()
            .max();
        owners.add_unproven(unproven)?;
        match owners.implausible_file(proven.unwrap_or(0)) {
            Some(epoch) => Err(Error::InvalidFile {
                key: chunks.names.owner_file(epoch).to_string(),
            }),
            None => Ok(owners),
        }
    }

    /// Returns a successor of `epoch` that has run and has objects, if `epoch` has none.
    fn superseding(&self, epoch: u64) -> Option<u64> {
        let found = self.files.values().find(|file| {
            file.predecessors.contains(&epoch)
                && self.has_run(file.epoch)
                && self.has_objects(file.epoch)
        });
        found
            .map(|it| it.epoch)
            .filter(|_| !self.has_objects(epoch))
    }

    async fn add_objects(
        &mut self,
        chunks: &ChunkStore,
        directory: Directory,
    ) -> Result<(), object_store::Error> {
        for (epoch, oldest) in log_listing::first_pages(chunks, directory).await? {
            if self.has_objects(epoch) {
                continue;
            }
            let mut objects = LogObjects::authenticate(chunks, oldest);
            // The key of the oldest objects may be retired.
            if !objects.has_authentic() {
                let newest = log_listing::last_page(chunks, directory, (epoch, 0)).await?;
                objects = LogObjects::authenticate(chunks, newest);
            }
            if objects.has_authentic() {
                self.with_objects.insert(epoch);
            } else {
                self.unauthentic_objects.extend(objects.unauthentic);
            }
        }
        Ok(())
    }

    /// Adds those of the files without a valid tag whose epochs are known from elsewhere.
    fn add_unproven(
        &mut self,
        mut files: BTreeMap<u64, Result<OwnerFile, Error>>,
    ) -> Result<(), Error> {
        while let Some((epoch, file)) = self
            .epochs()
            .iter()
            .rev()
            .find_map(|it| files.remove_entry(it))
        {
            match file {
                Err(Error::InvalidFile { .. }) if self.is_listed_as_predecessor(epoch) => {}
                file => {
                    self.files.insert(epoch, file?);
                }
            }
        }
        for (epoch, file) in files.into_iter().rev() {
            // An abandoned history may outlast its key. Its file then shows only that it has ended.
            if let Ok(mut file) = file
                && let Some(successor) = &mut file.successor
                && self.files.contains_key(&successor.epoch)
            {
                successor.continues = false;
                file.predecessors.clear();
                self.files.insert(epoch, file);
            } else {
                self.unauthentic_files.insert(epoch);
            }
        }
        Ok(())
    }

    /// Returns the epoch of a file whose successor is too far beyond the highest `proven` epoch.
    fn implausible_file(&self, proven: u64) -> Option<u64> {
        let is_too_far = |it: Successor| number(it.epoch) > number(proven) + UNPROVEN_NUMBERS_MAX;
        let file = self
            .files
            .values()
            .find(|file| file.successor.is_some_and(is_too_far));
        file.map(|file| file.epoch)
    }

    pub(crate) fn file(&self, epoch: u64) -> Option<&OwnerFile> {
        self.files.get(&epoch)
    }

    /// Returns whether an epoch has a snapshot or an archive object.
    pub(crate) fn has_objects(&self, epoch: u64) -> bool {
        self.with_objects.contains(&epoch)
    }

    /// Returns whether the file of an epoch is missing, and not because its recovery was interrupted.
    pub(crate) fn is_file_lost(&self, epoch: u64) -> bool {
        self.file(epoch).is_none() && (self.has_objects(epoch) || self.parent(epoch).is_none())
    }

    /// Returns epoch 0, and every epoch of which the bucket has a trace.
    pub(crate) fn epochs(&self) -> BTreeSet<u64> {
        let mut epochs = BTreeSet::from([0]);
        epochs.extend(&self.with_objects);
        for file in self.files.values() {
            epochs.insert(file.epoch);
            epochs.extend(&file.predecessors);
            epochs.extend(file.successor.filter(|it| it.continues).map(|it| it.epoch));
        }
        epochs
    }

    /// Returns an epoch and all that it succeeds. If no file records those, they may be any epochs
    /// with a lower number.
    pub(crate) fn line(&self, epoch: u64) -> BTreeSet<u64> {
        let mut line = self.recorded_predecessors(epoch).unwrap_or_else(|| {
            let epochs = self.epochs().into_iter();
            epochs.filter(|it| may_succeed(epoch, *it)).collect()
        });
        line.extend([0, epoch]);
        line
    }

    /// Returns the newest epoch in the line of `epoch` in which a Writer has claimed the objects.
    pub(crate) fn last_run(&self, epoch: u64) -> Option<u64> {
        self.line(epoch).into_iter().rfind(|it| self.has_run(*it))
    }

    /// Returns the epochs that no recovery has ended, so that they may still have a Writer.
    pub(crate) fn open_epochs(&self) -> Vec<u64> {
        let mut leaves = self.leaves();
        leaves.retain(|it| self.file(*it).is_none_or(|file| file.successor.is_none()));
        leaves
    }

    /// Returns the last epoch of each history that was not abandoned, in ascending order. There is at
    /// least one.
    pub(crate) fn heads(&self) -> Vec<u64> {
        let mut heads = self.open_epochs();
        // A recovery was interrupted before it recorded which history it continues.
        if heads.is_empty() {
            heads = self.leaves();
        }
        // An interrupted recovery leaves an epoch without objects, in which no Writer has run. It
        // is no head if the line of another head contains all epochs of its own line that were
        // used.
        for head in heads.clone() {
            let mut used = self.line(head);
            used.retain(|it| self.has_objects(*it) || self.has_run(*it));
            let includes = |other: &u64| *other != head && used.is_subset(&self.line(*other));
            if !used.contains(&head) && heads.iter().any(includes) {
                heads.retain(|it| *it != head);
            }
        }
        heads
    }

    /// Returns the epochs that no other one succeeds.
    fn leaves(&self) -> Vec<u64> {
        let mut leaves = self.epochs();
        for epoch in self.epochs().into_iter().filter(|it| *it > 0) {
            leaves.remove(&0);
            if let Some(predecessors) = self.recorded_predecessors(epoch) {
                leaves.retain(|it| !predecessors.contains(it));
            } else {
                // No file records the predecessors of `epoch`, so they are guessed from the
                // numbers. An epoch that has a file stays, because that file would name a
                // successor.
                leaves.retain(|it| self.files.contains_key(it) || !may_succeed(epoch, *it));
            }
        }
        leaves.into_iter().collect()
    }

    /// Returns the epochs that `epoch` succeeds, if a file records them.
    pub(crate) fn recorded_predecessors(&self, epoch: u64) -> Option<BTreeSet<u64>> {
        if let Some(successor) = self.skipped.get(&epoch) {
            let listed = &self.file(*successor)?.predecessors;
            return Some(listed.range(..epoch).copied().collect());
        }
        let parent = self.parent(epoch);
        let mut predecessors = self.file(epoch).or(parent)?.predecessors.clone();
        // A file that was lost and written again lists only the epochs that its Writer's log
        // descends from. The parent is added, because it need not be one of them.
        predecessors.extend(parent.map(|file| file.epoch));
        Some(predecessors)
    }

    /// Returns the file that names `epoch` as its continuation.
    fn parent(&self, epoch: u64) -> Option<&OwnerFile> {
        let successor = Some(Successor {
            epoch,
            continues: true,
        });
        self.files.values().find(|file| file.successor == successor)
    }

    fn is_listed_as_predecessor(&self, epoch: u64) -> bool {
        self.files
            .values()
            .any(|file| file.predecessors.contains(&epoch))
    }

    /// Only a Writer records its term.
    fn has_run(&self, epoch: u64) -> bool {
        self.file(epoch)
            .is_some_and(|file| file.holder.term.is_some())
    }
}

/// Returns whether the numbers of two epochs allow that the first one succeeds the second.
pub(crate) fn may_succeed(epoch: u64, other: u64) -> bool {
    number(epoch) > number(other)
}

/// Reads the owner file of an epoch once.
pub(crate) async fn read_file(chunks: &ChunkStore, epoch: u64) -> Result<FileVersion, Error> {
    match owner_file::read(&*chunks.store, &chunks.names, epoch).await {
        Err(Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
        found => found.map(Some),
    }
}

/// Reads the owner file of an epoch until two reads agree, because a bit may be flipped in transit.
pub(crate) async fn read_confirmed(chunks: &ChunkStore, epoch: u64) -> Result<FileVersion, Error> {
    let mut before = read_file(chunks, epoch).await;
    for _ in 1..CONFIRMING_READS_MAX {
        let found = read_file(chunks, epoch).await;
        // Two reads that were damaged in different ways return the same error, so equal errors of
        // this kind confirm nothing.
        let is_invalid = matches!(found, Err(Error::InvalidFile { .. }));
        if found == before && !is_invalid {
            break;
        }
        before = found;
    }
    before
}

/// Replaces the version of an owner file that was read, or creates the file if there was none.
/// Returns the new version, or `None` if the file has changed since the read.
pub(crate) async fn write_file(
    chunks: &ChunkStore,
    file: &OwnerFile,
    read: Option<&Version>,
) -> Result<Option<Version>, Error> {
    let ChunkStore { store, names, .. } = chunks;
    let written = match read {
        Some(version) => owner_file::replace(&**store, names, file, version).await,
        None => owner_file::create(&**store, names, file).await,
    };
    match written {
        Err(Error::Store(object_store::Error::ConditionFailed { .. })) => Ok(None),
        written => written.map(Some),
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::epoch::EPOCHS_PER_NUMBER;
    use pyramid_storage::ClusterId;
    use pyramid_storage::owner_file::Holder;

    use super::*;

    const WEST: u64 = EPOCHS_PER_NUMBER + 5;
    const EAST: u64 = EPOCHS_PER_NUMBER + 7;
    const LATER: u64 = 2 * EPOCHS_PER_NUMBER + 1;

    /// Returns a bucket in which the last epoch of each line has a file and objects.
    fn bucket(lines: &[&[u64]]) -> Owners {
        let mut owners = Owners::default();
        for line in lines {
            let (&epoch, predecessors) = line.split_last().unwrap();
            let file = OwnerFile {
                cluster_id: ClusterId::new([1; 16]),
                epoch,
                predecessors: predecessors.iter().copied().collect(),
                tags: Vec::new(),
                incarnation: [1; 16],
                holder: Holder {
                    place: [1; 32],
                    running: false,
                    term: None,
                },
                challenger: None,
                successor: None,
            };
            owners.files.insert(epoch, file);
            owners.with_objects.insert(epoch);
        }
        owners
    }

    fn end(owners: &mut Owners, ended: u64, epoch: u64, continues: bool) {
        owners.files.get_mut(&ended).unwrap().successor = Some(Successor { epoch, continues });
    }

    #[test]
    fn only_descent_ends_a_history() {
        assert_eq!(bucket(&[]).heads(), [0]);
        assert_eq!(bucket(&[&[0], &[0, WEST]]).heads(), [WEST]);
        assert_eq!(bucket(&[&[0], &[0, WEST, LATER]]).heads(), [LATER]);
        assert_eq!(bucket(&[&[0, WEST], &[0, EAST]]).heads(), [WEST, EAST]);
        assert_eq!(
            bucket(&[&[0, WEST], &[0, EAST, LATER]]).heads(),
            [WEST, LATER]
        );
    }

    #[test]
    fn predecessor_stands_in_for_a_missing_file() {
        let mut owners = bucket(&[&[0, WEST], &[0, EAST]]);
        end(&mut owners, EAST, LATER, false);
        assert_eq!(owners.heads(), [WEST]);
        end(&mut owners, WEST, LATER, true);
        assert_eq!(owners.heads(), [LATER]);
        assert_eq!(owners.line(LATER), BTreeSet::from([0, WEST, LATER]));
        assert!(!owners.is_file_lost(LATER));
        owners.with_objects.insert(LATER);
        assert!(owners.is_file_lost(LATER));
    }

    #[test]
    fn successor_cannot_use_up_the_epoch_numbers() {
        let found = [0, 1].map(|excess| {
            let mut owners = bucket(&[&[0, WEST]]);
            let successor = WEST + (UNPROVEN_NUMBERS_MAX + excess) * EPOCHS_PER_NUMBER;
            end(&mut owners, WEST, successor, true);
            owners.implausible_file(WEST)
        });
        assert_eq!(found, [None, Some(WEST)]);
    }

    #[test]
    fn file_without_a_valid_tag_needs_another_trace() {
        for (is_named, head) in [(false, WEST), (true, LATER)] {
            let mut owners = bucket(&[&[0, WEST]]);
            if is_named {
                end(&mut owners, WEST, LATER, true);
            }
            let mut others = bucket(&[&[0, WEST, EAST], &[0, WEST, LATER]]);
            end(&mut others, EAST, LATER, false);
            let files = others.files.into_iter().map(|(epoch, it)| (epoch, Ok(it)));
            owners.add_unproven(files.collect()).unwrap();
            assert_eq!(owners.heads(), [head]);
            assert_eq!(owners.unauthentic_files.is_empty(), is_named);
        }
    }

    #[test]
    fn abandoned_history_remains_if_there_is_no_other() {
        let mut owners = bucket(&[&[0], &[0, WEST]]);
        end(&mut owners, WEST, LATER, false);
        assert_eq!(owners.heads(), [WEST]);
    }

    #[test]
    fn interrupted_recovery_counts_only_for_its_predecessors() {
        let mut owners = bucket(&[&[0], &[0, WEST], &[0, EAST], &[0, EAST, LATER]]);
        owners.with_objects.remove(&LATER);
        assert_eq!(owners.heads(), [WEST, LATER]);
        owners.with_objects.remove(&EAST);
        assert_eq!(owners.heads(), [WEST]);
        assert_eq!(owners.open_epochs(), [WEST, LATER]);
        owners.files.get_mut(&EAST).unwrap().holder.term = Some(1);
        assert_eq!(owners.heads(), [WEST, LATER]);
        assert_eq!(owners.last_run(LATER), Some(EAST));
    }

    #[test]
    fn objects_without_a_file_end_no_epoch_that_has_one() {
        let mut owners = bucket(&[&[0], &[0, WEST]]);
        owners.with_objects.insert(LATER);
        assert_eq!(owners.heads(), [WEST, LATER]);
        owners.files.clear();
        assert_eq!(owners.heads(), [LATER]);
        assert_eq!(owners.line(LATER), BTreeSet::from([0, WEST, LATER]));
    }
}
