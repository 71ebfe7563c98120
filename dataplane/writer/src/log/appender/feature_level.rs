//! Keeps a command out of the log until the cluster has reached its feature level.
//!
//! A replica stops at a command that it does not know. A command that is proposed too early would
//! therefore stop the followers that are not upgraded yet, and make a rollback impossible.

use pyramid_protocol::pb::stored::v1::command::Command;

use super::AppenderFailure;

/// Checks that `command` may be proposed while the cluster is at feature level `level`.
pub(super) fn check(command: &Command, level: u32) -> Result<(), AppenderFailure> {
    let required = required_level(command);
    if level < required {
        return Err(AppenderFailure::FeatureLevelTooLow { level, required });
    }
    Ok(())
}

/// Returns the lowest feature level at which `command` may be proposed.
///
/// Never add a command to a level that has been released. Give it an arm with the next level, and
/// raise [`pyramid_state::entry::FEATURE_LEVEL_MAX`] to that level. A command that sets a new field
/// needs such an arm too, with a guard.
fn required_level(command: &Command) -> u32 {
    match command {
        Command::AcceptLoss(_)
        | Command::Bootstrap(_)
        | Command::ChangeCursors(_)
        | Command::ChunkCommitted(_)
        | Command::ChunksReplaced(_)
        | Command::CreateStream(_)
        | Command::DeleteStream(_)
        | Command::DeleteSubscription(_)
        | Command::EndRecoveryWindow(_)
        | Command::DiscardEpoch(_)
        | Command::GarbageDeleted(_)
        | Command::InitProducer(_)
        | Command::KeyObjectDeleted(_)
        | Command::LossesChecked(_)
        | Command::PageTrimmed(_)
        | Command::PutStream(_)
        | Command::PutSubscription(_)
        | Command::RememberPositions(_)
        | Command::RemoveProducers(_)
        | Command::Retain(_)
        | Command::RotateStreamKey(_)
        | Command::Seal(_)
        | Command::SetClosed(_)
        | Command::SetDrained(_)
        | Command::SetFeatureLevel(_)
        | Command::SetIncarnation(_)
        | Command::SetTime(_)
        | Command::SetWalBudgets(_)
        | Command::SetWindowBase(_)
        | Command::SnapshotPublished(_)
        | Command::StartEpoch(_)
        | Command::StreamKeyStored(_)
        | Command::StreamObjectsDeleted(_)
        | Command::SweepAdvanced(_)
        | Command::Trim(_)
        | Command::UseKek(_) => 1,
    }
}

#[cfg(test)]
mod tests {
    use pyramid_protocol::pb::stored::v1::SetTime;

    use super::*;

    #[test]
    fn command_is_refused_only_below_its_level() {
        let command = Command::SetTime(SetTime {});
        let refused = Err(AppenderFailure::FeatureLevelTooLow {
            level: 0,
            required: 1,
        });
        assert_eq!(
            [0, 1, 2].map(|level| check(&command, level)),
            [refused, Ok(()), Ok(())]
        );
    }
}
