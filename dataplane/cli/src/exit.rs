//! The errors that any command can return to get its own exit code.

/// The exit code for invalid usage, as in `clap`.
pub(crate) const EXIT_USAGE: u8 = 2;

/// The exit code of a check that has run and found problems.
pub(crate) const EXIT_PROBLEMS: u8 = 3;

/// The exit code of a command that has found no problem, but could not check or reach everything.
pub(crate) const EXIT_INCOMPLETE: u8 = 4;

/// The flags are valid one by one, but are probably a mistake.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UsageError(pub(crate) String);

/// A check has run, and has found problems.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct ProblemsError(pub(crate) String);

/// A command has done its own part, and another part needs a person.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct IncompleteError(pub(crate) String);

/// The independent failures of one command, which are printed on separate lines.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub(crate) struct ErrorList(pub(crate) Vec<String>);

impl ErrorList {
    pub(crate) fn check(errors: Vec<String>) -> anyhow::Result<()> {
        if errors.is_empty() {
            Ok(())
        } else {
            Err(Self(errors).into())
        }
    }
}

/// Kubernetes refuses the caller, who lacks a role.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MissingRoleError(pub(crate) String);
