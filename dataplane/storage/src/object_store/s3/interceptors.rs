//! Hooks into the SDK's handling of an upload.

use aws_runtime::auth::PayloadSigningOverride;
use aws_sdk_s3::{
    config::{
        ConfigBag, Intercept, RuntimeComponents, interceptors::BeforeTransmitInterceptorContextMut,
    },
    error::BoxError,
    primitives::SdkBody,
};
use bytes::Bytes;
use sha2::{Digest, Sha256};
use tokio::task::spawn_blocking;

use crate::object_store::transfer::Upload;

/// Replaces the signed body with one that tracks progress.
impl Intercept for Upload {
    fn name(&self) -> &'static str {
        "Upload"
    }

    fn modify_before_transmit(
        &self,
        context: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        _: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        *context.request_mut().body_mut() = SdkBody::from_body_1_x(self.body());
        Ok(())
    }
}

/// Selects whether the request signature covers the body.
#[derive(Debug)]
pub(super) struct BodySignature(PayloadSigningOverride);

impl BodySignature {
    /// Signs the SHA-256 of the body only over plain HTTP. TLS already protects the body, and
    /// hashing a chunk takes 15 ms without SHA instructions.
    pub(super) async fn of(body: Bytes, has_tls: bool) -> Self {
        if has_tls {
            return Self(PayloadSigningOverride::UnsignedPayload);
        }
        // The SDK would hash on a runtime thread and block other tasks.
        let hash = spawn_blocking(move || hex::encode(Sha256::digest(&body)));
        Self(PayloadSigningOverride::Precomputed(
            hash.await.expect("hashing does not panic"),
        ))
    }
}

impl Intercept for BodySignature {
    fn name(&self) -> &'static str {
        "BodySignature"
    }

    fn modify_before_signing(
        &self,
        _: &mut BeforeTransmitInterceptorContextMut<'_>,
        _: &RuntimeComponents,
        config: &mut ConfigBag,
    ) -> Result<(), BoxError> {
        config.interceptor_state().store_put(self.0.clone());
        Ok(())
    }
}
