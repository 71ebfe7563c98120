//! [`Trouble`]: what is in the way of shipping, for people.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;

use crate::metrics::UploadFailure;

/// How often the same kind of failure is logged, all streams together.
pub(super) const TELL_AGAIN_AFTER: Duration = Duration::from_secs(60);

/// The errors that currently block shipping.
#[derive(Clone, Default)]
pub(super) struct Trouble(Arc<Mutex<Told>>);

#[derive(Default)]
struct Told {
    /// The error of the last upload attempt, or empty if it succeeded.
    text: String,
    /// The error of the last object store check, or empty if it succeeded.
    away: String,
    logged: Option<(UploadFailure, Instant)>,
}

impl Trouble {
    /// A chunk was shipped. A store without `cluster.json` also takes chunks, so its trouble stays until
    /// the next check.
    pub(super) fn is_over(&self) {
        self.told().text.clear();
    }

    pub(super) fn is(&self, text: String) {
        self.told().text = text;
    }

    /// What the object store was seen to be; whether it was not so the last time.
    pub(super) fn is_away(&self, away: Option<String>) -> bool {
        let away = away.unwrap_or_default();
        let mut told = self.told();
        let is_news = told.away.is_empty() != away.is_empty();
        told.away = away;
        is_news
    }

    /// A failed attempt says more than a question.
    pub(super) fn text(&self) -> String {
        let told = self.told();
        if told.text.is_empty() { told.away.clone() } else { told.text.clone() }
    }

    /// Whether a failure of this kind is to be logged: it is new, or was not logged for a while. With
    /// the object store away, every stream fails every few seconds.
    pub(super) fn is_news(&self, failure: UploadFailure, now: Instant) -> bool {
        let mut told = self.told();
        let is_news = told.logged.is_none_or(|(last, at)| {
            last != failure || now.saturating_duration_since(at) >= TELL_AGAIN_AFTER
        });
        if is_news {
            told.logged = Some((failure, now));
        }
        is_news
    }

    fn told(&self) -> MutexGuard<'_, Told> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_that_goes_and_comes_is_news_once_each_and_a_failed_attempt_is_told_first() {
        let trouble = Trouble::default();
        let away = |text: &str| trouble.is_away(Some(text.to_owned()));
        assert!(!trouble.is_away(None));
        assert!(away("refused"));
        assert!(!away("timed out"));
        assert_eq!(trouble.text(), "timed out");
        trouble.is("denied".to_owned());
        assert_eq!(trouble.text(), "denied");
        assert!(trouble.is_away(None));
        assert_eq!(trouble.text(), "denied", "a store that answers may still refuse chunks");
        assert!(away("no cluster.json"));
        trouble.is_over();
        assert_eq!(trouble.text(), "no cluster.json", "chunks are shipped all the same");
        assert!(trouble.is_away(None));
        assert_eq!(trouble.text(), "");
    }

    #[test]
    fn a_failure_of_one_kind_is_told_once_a_minute() {
        let trouble = Trouble::default();
        let begin = Instant::now();
        let told = |failure, after| trouble.is_news(failure, begin + after);
        let second = Duration::from_secs(1);
        assert!(told(UploadFailure::Store, Duration::ZERO));
        assert!(!told(UploadFailure::Store, TELL_AGAIN_AFTER - second));
        assert!(told(UploadFailure::Store, TELL_AGAIN_AFTER));
        assert!(told(UploadFailure::Timeout, TELL_AGAIN_AFTER));
        assert!(told(UploadFailure::Store, TELL_AGAIN_AFTER + second));
    }
}
