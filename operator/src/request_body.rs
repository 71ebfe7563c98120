//! Reads the body of a request from an untrusted client.

use std::pin::pin;

use axum::BoxError;
use axum::body::HttpBody;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};

/// Reads a body of at most `len_max` bytes. Unlike `collect`, it copies each frame on arrival, because
/// a frame of one byte can keep a whole receive buffer alive.
pub(crate) async fn read<B>(body: B, len_max: usize) -> Result<Bytes, BoxError>
where
    B: HttpBody<Data = Bytes>,
    B::Error: std::error::Error + Send + Sync + 'static,
{
    let mut body = pin!(Limited::new(body, len_max));
    let mut bytes = Vec::new();
    while let Some(frame) = body.frame().await {
        bytes.extend_from_slice(&frame?.into_data().unwrap_or_default());
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use futures::stream;

    use super::*;

    #[tokio::test]
    async fn frames_are_released_on_arrival() {
        let buffer = Bytes::from(b"abc".to_vec());
        let frames = (0..3).map(move |at| {
            assert!(buffer.is_unique());
            Ok::<_, BoxError>(buffer.slice(at..=at))
        });
        let body = Body::from_stream(stream::iter(frames));
        assert_eq!(read(body, 3).await.unwrap(), "abc");
        assert!(read(Body::from("abcd"), 3).await.is_err());
    }
}
