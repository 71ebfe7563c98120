//! The counters and histograms that components update directly, with one or two atomic operations.
//!
//! Gauges that can be derived from the state are computed at scrape time in [`ops`](crate::ops).
//! `docs/reference/metrics.md` is generated from the names and help texts.

use std::time::Duration;

use pyramid_protocol::pb::v1::{self as pb, Reason, Refusal};
use pyramid_telemetry::metrics::{
    Counter, Counters, Gauges, Histogram, Histograms, Label, Registry, Unit,
};

/// The prefix of all metric names.
pub const PREFIX: &str = "pyramid_writer";

/// Defines an enum whose variants are the values of a metric label.
macro_rules! label {
    ($(#[$doc:meta])* $label:ident = $name:literal {
        $($(#[$value_doc:meta])* $value:ident = $text:literal,)*
    }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $label {
            $($(#[$value_doc])* $value,)*
        }

        impl Label for $label {
            const NAME: &'static str = $name;
            const ALL: &'static [Self] = &[$(Self::$value),*];

            fn text(self) -> &'static str {
                match self {
                    $(Self::$value => $text,)*
                }
            }
        }
    };
}

label! {
    /// The gRPC method that a client called.
    Call = "method" {
        Append = "Append",
        Read = "Read",
        Watch = "Watch",
        Attach = "Attach",
        /// Covers the unary methods, and any call that was refused before it started.
        Other = "other",
    }
}

label! {
    /// The result of checking a condition on keys.
    ConditionResult = "result" {
        Passed = "passed",
        /// A record with one of the keys lies at or after the position.
        Changed = "changed",
        /// The leader does not remember the keys back to the position, so the refusal may be needless.
        Unknown = "unknown",
    }
}

label! {
    /// The source of the records that were sent to a reader.
    ReadSource = "source" {
        /// The records came from the log.
        Wal = "wal",
        /// The Writer read the records from a chunk on behalf of the reader.
        ObjectStore = "object_store",
    }
}

label! {
    /// The port on which a connection was accepted.
    Port = "port" {
        Writer = "writer",
        Admin = "admin",
    }
}

label! {
    /// A method of [`pyramid_storage::ObjectStore`].
    StoreCall = "operation" {
        Put = "put",
        Get = "get",
        List = "list",
        Delete = "delete",
        Locate = "locate",
    }
}

label! {
    /// The result of an object store call.
    StoreResult = "result" {
        Ok = "ok",
        NotFound = "not_found",
        ConditionFailed = "condition_failed",
        /// The failure is transient: a network error, a timeout or throttling.
        Unavailable = "unavailable",
        /// The failure persists until credentials, permissions or settings are fixed.
        Refused = "refused",
    }
}

label! {
    /// The reason why an attempt to ship a chunk failed.
    UploadFailure = "reason" {
        /// The records could not be read from the log.
        Read = "read",
        /// The stream key could not be unwrapped.
        Key = "key",
        /// The chunk could not be built, or failed verification.
        Chunk = "chunk",
        /// An object store call failed.
        Store = "store",
        /// The object store holds another cluster, or has lost this one.
        OtherStore = "other_store",
        Timeout = "timeout",
        /// The chunk could not be committed to the log.
        Log = "log",
    }
}

/// Defines [`Metrics`] and its registration from a table of field, type, name, unit and help text.
macro_rules! metrics {
    ($($field:ident: $type:ty = $name:literal $(in $unit:ident)?, $help:literal;)*) => {
        /// The metrics that components update directly. Clones share the same values.
        #[derive(Clone, Debug, Default)]
        pub struct Metrics {
            $(#[doc = $help] pub(crate) $field: $type,)*
        }

        impl Metrics {
            /// Registers all metrics.
            pub(crate) fn register(&self, registry: &mut Registry) {
                $(metrics!(@register registry, self.$field.clone(), $name, $help $(, $unit)?);)*
            }
        }
    };
    (@register $registry:ident, $metric:expr, $name:literal, $help:literal) => {
        $registry.register($name, $help, $metric)
    };
    (@register $registry:ident, $metric:expr, $name:literal, $help:literal, $unit:ident) => {
        $registry.register_with_unit($name, $help, Unit::$unit, $metric)
    };
}

metrics! {
    appends: Counter = "appends", "Number of appends written. Those that a pusher has merged count once. Stable";
    appended_records: Counter = "appended_records", "Number of records written. Stable";
    appended_bytes: Counter = "appended" in Bytes, "Encoded size of the records written. Stable";
    duplicates: Counter = "append_duplicates",
        "Number of producer retries that were acknowledged as duplicates";
    append_duration: Histogram = "append_duration" in Seconds,
        "Time from the arrival of an append to its response, for appends that reached the log. \
         Stable";
    refusals: Counters<(Call, Reason)> = "refusals",
        "Number of refused requests, by method and by the reason shown in the error. Stable";
    key_condition_checks: Counters<ConditionResult> = "key_condition_checks",
        "Number of conditions on keys that were checked, by result: passed, changed or unknown";
    open_calls: Gauges<Call> = "open_calls", "Number of open streaming calls, by method";
    connections: Gauges<Port> = "connections", "Number of open connections, by port";
    read: Counters<ReadSource> = "read" in Bytes,
        "Size of the batches as the Writer sent them to readers, possibly compressed, by source";
    chunk_locations: Counter = "chunk_locations",
        "Number of chunk locations returned to readers that fetch chunks directly";
    chunk_signing_failures: Counter = "chunk_signing_failures",
        "Number of times that the URL of a chunk could not be signed, so that the Writer read chunks itself";
    uploads: Counter = "uploads", "Number of chunk upload attempts";
    upload_failures: Counters<UploadFailure> = "upload_failures",
        "Number of chunk upload attempts that failed and will be retried, by reason";
    upload_duration: Histogram = "upload_duration" in Seconds, "Time to upload and commit a chunk";
    archive_objects: Counter = "archive_objects", "Number of archive objects uploaded";
    archive_bytes: Counter = "archive_stored" in Bytes, "Size of the archive objects as stored";
    archive_failures: Counter = "archive_failures",
        "Number of attempts to archive the log that failed and will be retried";
    key_objects_restored: Counter = "key_objects_restored",
        "Number of key objects uploaded again because they were missing or damaged";
    chunks: Counter = "chunks_shipped", "Number of chunks shipped";
    chunk_plain_bytes: Counter = "chunks_shipped_plain" in Bytes,
        "Size of the shipped chunks before compression. Stable";
    chunk_stored_bytes: Counter = "chunks_shipped_stored" in Bytes,
        "Size of the shipped chunks as stored. Stable";
    chunks_merged: Counter = "chunks_merged", "Number of small chunks that were merged into larger ones";
    pages_stored: Counter = "index_pages_stored", "Number of index pages stored";
    repairs: Counter = "object_repairs",
        "Number of times that a lost index page or chunk was replaced using other objects or the log";
    store_calls: Counters<(StoreCall, StoreResult)> = "store_calls",
        "Number of object store calls, by operation and result. Stable";
    store_call_duration: Histograms<StoreCall> = "store_call_duration" in Seconds,
        "Duration of object store calls, including failed ones, by operation";
    store_received: Counter = "store_received" in Bytes, "Bytes read from the object store";
    store_sent: Counter = "store_sent" in Bytes, "Bytes written to the object store";
    wal_sync: Histogram = "wal_sync_duration" in Seconds,
        "Time to sync a block of the write-ahead log to disk. Stable";
}

impl Metrics {
    /// Records the result of an append with `bytes` of records.
    pub(crate) fn record_append(
        &self,
        result: &Result<pb::Appended, Refusal>,
        bytes: usize,
        latency: Duration,
    ) {
        match result {
            Ok(appended) if appended.duplicate => {
                self.duplicates.inc();
            }
            Ok(appended) => {
                let next = appended.next_offset.unwrap_or(0);
                self.appends.inc();
                self.appended_records
                    .inc_by(next - appended.first_offset.unwrap_or(next).min(next));
                self.appended_bytes.inc_by(bytes as u64);
            }
            Err(refusal) => self.refused(Call::Append, refusal),
        }
        self.append_duration.observe(latency);
    }

    /// Counts a refused call or request.
    pub(crate) fn refused(&self, call: Call, refusal: &Refusal) {
        self.refusals.inc((call, refusal.reason()));
    }

    /// Counts a committed chunk.
    pub(crate) fn shipped(&self, plain_bytes: u64, stored_bytes: u64) {
        self.chunks.inc();
        self.chunk_plain_bytes.inc_by(plain_bytes);
        self.chunk_stored_bytes.inc_by(stored_bytes);
    }
}
