//! [`Signer`]: lets an open page and the console authenticate each other without sending the token.
//!
//! A page keeps polling while the console is down, and any user of the machine can then listen on the
//! port. That user must learn nothing that opens the next console, and must not be able to put a
//! command on the page. So `api.js` signs each request, and checks the signature of each response.
//!
//! ```text
//! request   HMAC-SHA256(token, "request\n" RUN "\n" PATH "?" QUERY)
//! response  HMAC-SHA256(token, "response\n" SIGNATURE_OF_REQUEST "\n" BODY)
//! ```
//!
//! `RUN` is random in each process, so a request that was captured earlier is worthless. The page
//! learns it from the refusal of its first request.

use std::sync::Arc;

use axum::body::to_bytes;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

const SIGNATURE_HEADER: &str = "console-signature";
const RUN_HEADER: &str = "console-run";

pub(super) struct Signer {
    keyed: Hmac<Sha256>,
    run: String,
}

impl Signer {
    pub(super) fn new(token: &str, run: String) -> anyhow::Result<Self> {
        let keyed = Hmac::new_from_slice(token.as_bytes())?;
        Ok(Self { keyed, run })
    }

    /// Returns the signature of the request, if it is valid.
    fn verify(&self, request: &Request) -> Option<String> {
        let signature = request.headers().get(SIGNATURE_HEADER)?.to_str().ok()?;
        let path = request.uri().path();
        let query = request.uri().query().unwrap_or_default();
        let message = format!("request\n{}\n{path}?{query}", self.run);
        let expected = self.keyed.clone().chain_update(message);
        expected.verify_slice(&hex::decode(signature).ok()?).ok()?;
        Some(signature.to_owned())
    }

    fn sign(&self, request_signature: &str, body: &[u8]) -> String {
        let head = format!("response\n{request_signature}\n");
        let signed = self.keyed.clone().chain_update(head).chain_update(body);
        hex::encode(signed.finalize().into_bytes())
    }
}

/// Refuses a request that is not signed for this process, and signs the response to any other.
pub(super) async fn authenticate(
    State(signer): State<Arc<Signer>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(signature) = signer.verify(&request) else {
        return (StatusCode::UNAUTHORIZED, [(RUN_HEADER, &signer.run)]).into_response();
    };
    let (head, body) = next.run(request).await.into_parts();
    let Ok(body) = to_bytes(body, usize::MAX).await else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };
    let signature = signer.sign(&signature, &body);
    (head, [(SIGNATURE_HEADER, signature)], body).into_response()
}
