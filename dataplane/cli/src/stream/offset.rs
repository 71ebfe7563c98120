//! [`OffsetArg`]: an offset on the command line, which may be written as a whole position.

use std::str::FromStr;

use anyhow::ensure;
use pyramid_protocol::pb::v1 as pb;
use pyramid_protocol::{Position, PositionToken};

/// An offset, or a position as commands print it. A position never names a record of another stream
/// or epoch by accident.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OffsetArg {
    Offset(u64),
    Position(Position),
}

impl FromStr for OffsetArg {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let expected = "expected a non-negative integer, or a position such as 4711:1:20; use \
                        `pyramid stream read --last N` for the last N records";
        match text.parse::<PositionToken>() {
            Ok(token) => Ok(Self::Position(token.0)),
            Err(_) => text.parse().map(Self::Offset).map_err(|_| expected),
        }
    }
}

impl OffsetArg {
    /// Returns the offset, whatever stream it belongs to.
    pub(crate) fn get(self) -> u64 {
        match self {
            Self::Offset(offset) => offset,
            Self::Position(position) => position.offset.get(),
        }
    }

    pub(crate) fn matches(self, at: pb::Position) -> bool {
        match self {
            Self::Offset(offset) => offset == at.offset,
            Self::Position(position) => pb::Position::from(position) == at,
        }
    }

    /// Returns the offset in a stream that now has this id and epoch.
    pub(crate) fn resolve(self, stream_id: u64, epoch: u32) -> anyhow::Result<u64> {
        let offset = self.get();
        ensure!(
            self.matches(pb::Position { stream_id, epoch, offset }),
            "the position is not in the current stream and epoch, where this offset may be another \
             record; check the record at {stream_id}:{epoch}:{offset}, and pass that position"
        );
        Ok(offset)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn position_needs_its_stream_and_epoch() {
        let resolve = |text: &str| text.parse::<OffsetArg>().unwrap().resolve(7, 2).ok();
        assert_eq!(["5", "7:2:5", "7:1:5", "8:2:5"].map(resolve), [Some(5), Some(5), None, None]);
        for text in ["", "-1", "7:5", "0:2:5"] {
            assert!(text.parse::<OffsetArg>().is_err(), "{text}");
        }
    }
}
