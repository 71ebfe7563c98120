//! [`SqlRevisions`]: the revisions of the SQL in the user's PostgreSQL with which a pusher works.

use std::num::ParseIntError;
use std::str::FromStr;

/// The revisions of `pyramid sql postgresql` that a pusher needs and knows. A newer revision always
/// works, because each revision serves all supported older pushers.
///
/// It is parsed from `NEEDED,LATEST`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SqlRevisions {
    /// The oldest revision that works. Raising it stops each database that has not been upgraded.
    pub needed: u32,
    /// The revision that the CLI of the same version prints.
    pub latest: u32,
}

impl SqlRevisions {
    /// The revisions of this build.
    pub const BUILT_IN: Self = Self {
        needed: 1,
        latest: 1,
    };

    /// Returns how to upgrade the `installed` revision, or `None` if it is not older than the latest.
    #[must_use]
    pub fn warning(self, installed: u32) -> Option<String> {
        (installed < self.latest).then(|| self.upgrade_advice(installed))
    }

    /// Returns what is wrong with an older revision, and the command that upgrades it.
    #[must_use]
    pub fn upgrade_advice(self, installed: u32) -> String {
        let Self { needed, latest } = self;
        let problem = if installed < needed {
            format!("but this pusher needs revision {needed}")
        } else {
            format!("which still works, but the latest is {latest}")
        };
        format!(
            "the database has revision {installed} of Pyramid's SQL, {problem}; with the CLI of \
             version {}, run `pyramid sql postgresql | psql --set ON_ERROR_STOP=1 \
             \"$DATABASE_URL\"`, or see docs/guides/upgrade.md#upgrade-the-sql",
            env!("CARGO_PKG_VERSION")
        )
    }
}

impl FromStr for SqlRevisions {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Self, ParseIntError> {
        let (needed, latest) = text.split_once(',').unwrap_or((text, ""));
        Ok(Self {
            needed: needed.parse()?,
            latest: latest.parse()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_older_revision_gets_a_warning() {
        let revisions: SqlRevisions = "2,3".parse().unwrap();
        let problem = |installed| {
            let warning = revisions.warning(installed)?;
            assert!(warning.contains("`pyramid sql postgresql | psql"));
            Some(warning.split_once(", ")?.1.split_once(';')?.0.to_owned())
        };
        assert_eq!(
            [1, 2, 3, 4].map(problem).each_ref().map(Option::as_deref),
            [
                Some("but this pusher needs revision 2"),
                Some("which still works, but the latest is 3"),
                None,
                None
            ]
        );
    }
}
