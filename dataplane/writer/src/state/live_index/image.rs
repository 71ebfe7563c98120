//! Images of the live index, for checkpoints.
//!
//! Only the blocks are written. Where the live and the unsealed batches begin follows from State, which
//! lies beside them.

use std::collections::VecDeque;
use std::sync::Arc;

use pyramid_protocol::StreamId;
use pyramid_protocol::pb::stored::v1 as stored;

use super::block::Block;
use super::{LiveIndex, Stream};
use crate::state::{ImageError, State};

impl LiveIndex {
    /// The image as messages.
    #[must_use]
    pub fn to_image(&self) -> Vec<stored::LiveStream> {
        let streams = self.streams.iter();
        let images = streams.map(|(id, stream)| stored::LiveStream {
            stream_id: id.get(),
            blocks: stream.blocks.iter().map(Block::to_image).collect(),
        });
        images.collect()
    }

    /// The index of an image that was taken together with `state`.
    ///
    /// # Errors
    ///
    /// If it is none, or one of another state.
    pub fn from_image(images: Vec<stored::LiveStream>, state: &State) -> Result<Self, ImageError> {
        let mut index = Self::default();
        for image in images {
            let number = image.stream_id;
            let wrong = || ImageError { what: format!("live batches of stream {number}") };
            let id = StreamId::new(number).ok_or_else(wrong)?;
            let held = state.stream(id).ok_or_else(wrong)?;
            let mut stream = Stream::from_blocks(&image.blocks).ok_or_else(wrong)?;
            stream.live = stream.border_at(held.shipped).ok_or_else(wrong)?;
            stream.unsealed = stream.border_at(held.sealed());
            if stream.last.next() != held.next {
                return Err(wrong());
            }
            index.len_bytes += stream.live_bytes();
            index.memory_bytes += stream.memory_bytes();
            index.streams.insert(id, Arc::new(stream));
        }
        Ok(index)
    }
}

impl Stream {
    /// All batches count as live and unsealed.
    fn from_blocks(images: &[stored::LiveBlock]) -> Option<Self> {
        let blocks: VecDeque<Block> =
            images.iter().map(Block::from_image).collect::<Option<_>>()?;
        let live = *blocks.front()?.first_border();
        let last = blocks.back()?.borders().last()?;
        Some(Self {
            blocks,
            last: last.batch,
            end_bytes: last.bytes_before + u64::from(last.batch.len_bytes),
            live,
            unsealed: Some(live),
        })
    }
}
