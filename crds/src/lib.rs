//! The custom resources of `pyramid.dev/v1`: [`Writer`], [`Stream`] and [`Subscription`].
//!
//! The CRDs are generated from the Rust types. Doc comments on schema types and fields become the
//! output of `kubectl explain`, so they are written for cluster users. Validation rules are CEL
//! expressions next to the fields. No rule is attached to the root of a kind, because tightening
//! such a rule would also block the removal of finalizers.
//!
//! * [`writer`], [`stream`] and [`subscription`] define one kind each.
//! * [`condition`] defines the condition types and reasons.
//! * [`annotation`], [`label`] and [`finalizer`] define the metadata that the operator uses.
//! * [`sanitize`] keeps one object's metadata from failing the list of all others.
//! * [`quantity`] parses sizes and other resource quantities.
//! * [`dry_run`] builds a Pod for testing pusher injection.
//! * [`definition`] and [`generated`] build the `CustomResourceDefinition`s and their files.

pub mod annotation;
pub mod condition;
pub mod definition;
pub mod dry_run;
pub mod finalizer;
pub mod generated;
pub mod label;
pub mod quantity;
pub mod sanitize;
pub mod stream;
pub mod subscription;
pub mod writer;

pub use stream::Stream;
pub use subscription::Subscription;
pub use writer::Writer;

/// The API group of all three kinds.
pub const GROUP: &str = "pyramid.dev";
/// The only API version.
pub const VERSION: &str = "v1";
