//! The content of one line of the audit log.

use std::fmt::{Debug, Write as _};

use pyramid_protocol::SpiffeId;
use pyramid_protocol::limits::STREAM_NAME_BYTES_MAX;

use crate::net::Peer;
use crate::text::truncate;

/// The log target of all audit lines.
pub const TARGET: &str = "pyramid_audit";

/// A text in the details is cut to this length.
const TEXT_BYTES_MAX: usize = 1024;

/// How an action ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Outcome {
    /// The change was made, or the access was granted.
    Ok,
    /// The client was not authenticated, or had no permission.
    Denied,
    /// The change was refused for another reason, and had no effect.
    Failed,
    /// The change may have been made.
    Unknown,
}

impl Outcome {
    /// Returns the value of the field `result`.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Ok => "ok",
            Self::Denied => "denied",
            Self::Failed => "failed",
            Self::Unknown => "unknown",
        }
    }
}

/// An action and its outcome. It must never contain a record, a key or a credential.
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Event {
    /// The action, such as `Writer/Trim`. It is static, so that a client cannot invent new limits.
    pub action: &'static str,
    /// How the action ended.
    pub outcome: Outcome,
    /// The code of the refusal.
    pub refusal: Option<&'static str>,
    /// The stream that the action names.
    pub stream: Option<String>,
    /// The subscription that the action names.
    pub subscription: Option<String>,
    /// The arguments, as `name=value` pairs.
    pub details: String,
    /// The number of events without a line of their own that this one stands for.
    pub suppressed: Option<u64>,
}

impl Event {
    /// Creates the event of a successful action.
    pub fn new(action: &'static str) -> Self {
        Self {
            action,
            outcome: Outcome::Ok,
            refusal: None,
            stream: None,
            subscription: None,
            details: String::new(),
            suppressed: None,
        }
    }

    /// Marks the action as denied, with the code of the refusal.
    pub fn denied(mut self, refusal: &'static str) -> Self {
        self.outcome = Outcome::Denied;
        self.refusal = Some(refusal);
        self
    }

    /// Names the stream. The name need not be valid.
    pub fn stream(mut self, name: &str) -> Self {
        self.stream = Some(truncate_escaped(name, STREAM_NAME_BYTES_MAX).to_owned());
        self
    }

    /// Names the subscription. The name need not be valid.
    pub fn subscription(mut self, name: &str) -> Self {
        self.subscription = Some(truncate_escaped(name, STREAM_NAME_BYTES_MAX).to_owned());
        self
    }

    /// Adds an argument in full. Use [`Event::text`] for one whose length a tenant chooses.
    pub fn detail(mut self, name: &str, value: impl Debug) -> Self {
        let space = if self.details.is_empty() { "" } else { " " };
        // Writing to a `String` cannot fail.
        write!(self.details, "{space}{name}={value:?}").unwrap_or_default();
        self
    }

    /// Adds an argument if it is set.
    pub fn optional(self, name: &str, value: Option<impl Debug>) -> Self {
        match value {
            Some(value) => self.detail(name, value),
            None => self,
        }
    }

    /// Adds a client's text, quoted and cut.
    pub fn text(self, name: &str, value: &str) -> Self {
        self.detail(name, truncate_escaped(value, TEXT_BYTES_MAX))
    }

    /// Writes the line without any limit. An event that a client causes goes to an `AuditLog` instead.
    pub fn write(&self, peer: &Peer) {
        tracing::info!(
            target: TARGET,
            action = self.action,
            result = self.outcome.as_str(),
            refusal = self.refusal,
            identity = peer.identity.as_ref().map(SpiffeId::as_str),
            address = non_empty(&peer.address),
            serial = peer.serial.as_deref(),
            stream = self.stream.as_deref(),
            subscription = self.subscription.as_deref(),
            details = non_empty(&self.details),
            suppressed = self.suppressed,
        );
    }
}

/// Cuts a text by its length with escapes, which control characters would otherwise multiply.
fn truncate_escaped(text: &str, bytes_max: usize) -> &str {
    let mut escaped_bytes = 0;
    for (index, character) in text.char_indices() {
        escaped_bytes += character.escape_debug().len().max(character.len_utf8());
        if escaped_bytes > bytes_max {
            return truncate(text, index);
        }
    }
    text
}

fn non_empty(text: &str) -> Option<&str> {
    (!text.is_empty()).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escapes_count_towards_the_limits() {
        let text = "\u{1}".repeat(TEXT_BYTES_MAX);
        let event = Event::new("a").stream(&text).text("b", &text);
        let escape = r"\u{1}";
        let kept = escape.repeat(TEXT_BYTES_MAX / escape.len());
        assert_eq!(event.details, format!("b=\"{kept}\""));
        assert_eq!(
            event.stream.unwrap().len(),
            STREAM_NAME_BYTES_MAX / escape.len()
        );
    }

    #[test]
    fn client_text_is_quoted_and_cut() {
        let event = Event::new("a").text("b", "\" c=1").detail("c", 2);
        assert_eq!(event.details, r#"b="\" c=1" c=2"#);
        for excess in ["", "y"] {
            let name = "x".repeat(STREAM_NAME_BYTES_MAX);
            let text = "x".repeat(TEXT_BYTES_MAX);
            let event = Event::new("a")
                .stream(&format!("{name}{excess}"))
                .subscription(&format!("{name}{excess}"))
                .text("b", &format!("{text}{excess}"));
            assert_eq!(event.details, format!("b=\"{text}\""));
            assert_eq!(event.subscription, event.stream);
            assert_eq!(event.stream, Some(name));
        }
    }
}
