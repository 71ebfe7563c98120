//! The gRPC codec of all generated services: prost's, after a check of the request's bounds.

use std::marker::PhantomData;

use bytes::Buf as _;
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

/// A request or a response of a generated service.
pub(crate) trait Bounded: Message + Default + 'static {
    /// Checks the encoded message. Responses and pushes are limited only by their size.
    fn check(_bytes: &[u8]) -> Result<(), Status> {
        Ok(())
    }
}

/// Encodes `T` and decodes `U`.
#[derive(Default)]
pub(crate) struct BoundedCodec<T, U>(PhantomData<(T, U)>);

impl<T: Bounded, U: Bounded> Codec for BoundedCodec<T, U> {
    type Encode = T;
    type Decode = U;
    type Encoder = ProstEncoder<T>;
    type Decoder = BoundedDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::default()
    }

    fn decoder(&mut self) -> Self::Decoder {
        BoundedDecoder(ProstDecoder::default())
    }
}

pub(crate) struct BoundedDecoder<U>(ProstDecoder<U>);

impl<U: Bounded> Decoder for BoundedDecoder<U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        // tonic keeps a message in one piece.
        debug_assert_eq!(buffer.chunk().len(), buffer.remaining());
        U::check(buffer.chunk())?;
        self.0.decode(buffer)
    }
}
