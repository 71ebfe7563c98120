//! [`Sorter`]: sorts more items than fit into memory, through temporary files.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Seek as _, Write as _};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The number of items that are sorted in memory.
const RUN_LEN_MAX: usize = if cfg!(test) { 4 } else { 1 << 17 };

#[derive(Debug)]
pub(super) struct Sorter<T> {
    items: Vec<T>,
    /// Each file has sorted items as lines of JSON.
    runs: Vec<File>,
    /// The first failure to write a run, which [`Self::sorted`] returns.
    error: Option<io::Error>,
}

impl<T> Default for Sorter<T> {
    fn default() -> Self {
        Self {
            items: Vec::new(),
            runs: Vec::new(),
            error: None,
        }
    }
}

impl<T: Copy + Ord + Send + Sync + Serialize + DeserializeOwned> Sorter<T> {
    pub(super) fn push(&mut self, item: T) {
        self.items.push(item);
        if self.items.len() == RUN_LEN_MAX {
            let written = self.write_run();
            self.error = self.error.take().or(written.err());
            self.items.clear();
        }
    }

    fn write_run(&mut self) -> io::Result<()> {
        self.items.sort_unstable();
        let mut file = BufWriter::new(tempfile::tempfile()?);
        for item in &self.items {
            serde_json::to_writer(&mut file, item)?;
            file.write_all(b"\n")?;
        }
        self.runs.push(file.into_inner()?);
        Ok(())
    }

    /// Returns all items in their order. It can be called again.
    pub(super) fn sorted(&mut self) -> io::Result<Merge<'_, T>> {
        if let Some(error) = self.error.take() {
            return Err(error);
        }
        self.items.sort_unstable();
        let mut runs: Vec<Run<'_, T>> = vec![Box::new(self.items.iter().copied().map(Ok))];
        for file in &mut self.runs {
            file.rewind()?;
            let lines = io::BufRead::lines(BufReader::new(file));
            runs.push(Box::new(lines.map(|it| Ok(serde_json::from_str(&it?)?))));
        }
        let mut heads = BinaryHeap::new();
        for (index, run) in runs.iter_mut().enumerate() {
            heads.extend(run.next().transpose()?.map(|it| Reverse((it, index))));
        }
        Ok(Merge { runs, heads })
    }
}

type Run<'a, T> = Box<dyn Iterator<Item = io::Result<T>> + Send + 'a>;

/// The items of several sorted runs, in their order.
pub(super) struct Merge<'a, T> {
    runs: Vec<Run<'a, T>>,
    /// The first remaining item of each run.
    heads: BinaryHeap<Reverse<(T, usize)>>,
}

impl<T: Ord> Iterator for Merge<'_, T> {
    type Item = io::Result<T>;

    fn next(&mut self) -> Option<io::Result<T>> {
        let Reverse((item, index)) = self.heads.pop()?;
        let next = self.runs.get_mut(index)?.next().transpose();
        Some(next.map(|next| {
            self.heads.extend(next.map(|it| Reverse((it, index))));
            item
        }))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn items_come_back_sorted_each_time(mut items in prop::collection::vec(any::<u128>(), 0..20)) {
            let mut sorter = Sorter::default();
            items.iter().for_each(|it| sorter.push(*it));
            items.sort_unstable();
            for _ in 0..2 {
                let sorted: Vec<_> = sorter.sorted().unwrap().map(Result::unwrap).collect();
                prop_assert_eq!(&sorted, &items);
            }
        }
    }
}
