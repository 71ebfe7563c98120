//! Reads and writes the fields of Kafka's messages.
//!
//! The *flexible* versions of a call encode each length as a varint, and end each structure with
//! tagged fields. The port skips those in requests, and sends none.
//!
//! A request is never held as a whole, and no length in it causes an allocation before it is checked
//! and charged. An error of the kind [`io::ErrorKind::Other`] is the port's reason for disconnecting.

use std::io;
use std::mem::take;
use std::time::Duration;

use pyramid_runtime::Reservation;
use pyramid_runtime::net::AcceptedConnection;
use pyramid_runtime::text::truncate;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader, ReadHalf};
use tokio::time::Instant;

use crate::failure::Failure;
use crate::memory::{Memory, STALL_TIMEOUT};

/// The maximum size of a request, which is Kafka's default. The first four bytes of HTTP and TLS
/// read as a larger size, so a web page cannot send a request.
pub(crate) const REQUEST_BYTES_MAX: usize = 100 << 20;
/// The maximum number of elements in all arrays of a request: 1,024 topics with their partitions.
pub(crate) const REQUEST_ELEMENTS_MAX: usize = 2048;
/// The maximum length of a name in a request, and of an error message in a response.
pub(crate) const STRING_BYTES_MAX: usize = 400;
/// The memory for the response to one element, which has at most a name and a message.
const ELEMENT_BYTES: usize = 1 << 10;
/// A request has stalled if it neither ends nor sends this many bytes while the port waits for
/// [`STALL_TIMEOUT`] in total.
pub(crate) const PROGRESS_BYTES_MIN: usize = 256 << 10;
/// The most that one finished wait counts, because the pusher itself may have been short of CPU.
pub(crate) const COUNTED_WAIT_MAX: Duration = Duration::from_millis(250);

/// The receiving half of a connection.
pub(crate) type Input = BufReader<ReadHalf<AcceptedConnection>>;

/// The unread part of one request.
pub(crate) struct Request<'a> {
    input: &'a mut Input,
    memory: &'a Memory,
    remaining_bytes: usize,
    is_flexible: bool,
    element_count: usize,
    response_memory: Vec<Reservation>,
    /// The bytes that were received since `waited` was reset.
    progress_bytes: usize,
    /// The time spent waiting for the client, and not for memory or the Writer.
    waited: Duration,
}

impl<'a> Request<'a> {
    /// Reads the size of the next request.
    pub(crate) async fn start(input: &'a mut Input, memory: &'a Memory) -> io::Result<Self> {
        let mut request = Self {
            input,
            memory,
            remaining_bytes: size_of::<u32>(),
            is_flexible: false,
            element_count: 0,
            response_memory: Vec::new(),
            progress_bytes: 0,
            waited: Duration::ZERO,
        };
        request.remaining_bytes = u32::from_be_bytes(request.fixed().await?) as usize;
        if request.remaining_bytes > REQUEST_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the client sent HTTP, TLS or a request above {REQUEST_BYTES_MAX} bytes; use a \
                 Kafka producer with security.protocol=PLAINTEXT"
            )));
        }
        Ok(request)
    }

    /// Switches to the flexible encoding, which starts with the tagged fields of the header.
    pub(crate) async fn start_flexible(&mut self) -> io::Result<()> {
        self.is_flexible = true;
        self.skip_tags().await
    }

    /// Skips the remaining fields, and returns the memory that is reserved for the response.
    pub(crate) async fn finish(mut self) -> io::Result<Vec<Reservation>> {
        self.skip(self.remaining_bytes).await?;
        Ok(self.response_memory)
    }

    pub(crate) fn remaining_bytes(&self) -> usize {
        self.remaining_bytes
    }

    pub(crate) async fn fill(&mut self, buffer: &mut [u8]) -> io::Result<()> {
        self.advance(buffer.len())?;
        let mut filled = 0;
        while let Some(rest) = buffer.get_mut(filled..).filter(|it| !it.is_empty()) {
            self.wait_for_data().await?;
            filled += self.input.read(rest).await?;
        }
        Ok(())
    }

    pub(crate) async fn skip(&mut self, mut len: usize) -> io::Result<()> {
        self.advance(len)?;
        while len > 0 {
            let skipped = self.wait_for_data().await?.min(len);
            self.input.consume(skipped);
            len -= skipped;
        }
        Ok(())
    }

    fn advance(&mut self, len: usize) -> io::Result<()> {
        self.remaining_bytes = self
            .remaining_bytes
            .checked_sub(len)
            .ok_or_else(malformed)?;
        Ok(())
    }

    /// Returns the number of buffered bytes, which is at least one.
    async fn wait_for_data(&mut self) -> io::Result<usize> {
        if !self.input.buffer().is_empty() {
            return Ok(self.input.buffer().len());
        }
        let memory = self.memory;
        let stalls_in = STALL_TIMEOUT.saturating_sub(self.waited);
        let started_at = Instant::now();
        let len = tokio::select! {
            biased;
            buffered = self.input.fill_buf() => match buffered?.len() {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                len => len,
            },
            () = memory.contended_after(stalls_in) => {
                let reason = "the client stalled in a request while others needed its memory";
                return Err(io::Error::other(reason));
            }
        };
        self.waited += started_at.elapsed().min(COUNTED_WAIT_MAX);
        self.progress_bytes += len;
        if self.progress_bytes >= PROGRESS_BYTES_MIN {
            self.waited = Duration::ZERO;
            self.progress_bytes = 0;
        }
        Ok(len)
    }

    pub(crate) async fn fixed<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.fill(&mut bytes).await?;
        Ok(bytes)
    }

    pub(crate) async fn i8(&mut self) -> io::Result<i8> {
        self.fixed().await.map(i8::from_be_bytes)
    }

    pub(crate) async fn i16(&mut self) -> io::Result<i16> {
        self.fixed().await.map(i16::from_be_bytes)
    }

    pub(crate) async fn i32(&mut self) -> io::Result<i32> {
        self.fixed().await.map(i32::from_be_bytes)
    }

    /// Reads an unsigned number of up to five bytes, with seven bits in each.
    async fn varint(&mut self) -> io::Result<usize> {
        let mut value = 0;
        for shift in [0, 7, 14, 21, 28] {
            let [byte] = self.fixed().await?;
            value |= usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err(malformed())
    }

    /// Reads the length of an array or of bytes, or `None` for null.
    pub(crate) async fn nullable_length(&mut self) -> io::Result<Option<usize>> {
        let len = if self.is_flexible {
            self.varint().await?.checked_sub(1)
        } else {
            usize::try_from(self.i32().await?).ok()
        };
        if len.is_some_and(|len| len > self.remaining_bytes) {
            return Err(malformed());
        }
        Ok(len)
    }

    /// Reads the length of an array or of bytes. Null counts as empty.
    pub(crate) async fn length(&mut self) -> io::Result<usize> {
        Ok(self.nullable_length().await?.unwrap_or(0))
    }

    async fn string_length(&mut self) -> io::Result<usize> {
        if self.is_flexible {
            return self.length().await;
        }
        Ok(usize::try_from(self.i16().await?).unwrap_or(0))
    }

    /// Reads the length of an array, and reserves memory for the responses to its elements.
    pub(crate) async fn array(&mut self) -> io::Result<usize> {
        let len = self.length().await?;
        self.reserve_elements(len).await?;
        Ok(len)
    }

    /// Reserves memory for `len` elements of the response.
    pub(crate) async fn reserve_elements(&mut self, len: usize) -> io::Result<()> {
        self.element_count += len;
        if self.element_count > REQUEST_ELEMENTS_MAX {
            return Err(io::Error::other(format!(
                "a request has more than {REQUEST_ELEMENTS_MAX} topics and partitions together; \
                 divide the topics among several producers"
            )));
        }
        let reservation = self.memory.reserve(len * ELEMENT_BYTES).await?;
        self.response_memory.push(reservation);
        Ok(())
    }

    /// Works like [`Self::array`], and starts an array of the same length in the response.
    pub(crate) async fn echo_array(&mut self, response: &mut Response) -> io::Result<usize> {
        let len = self.array().await?;
        response.put_length(len);
        Ok(len)
    }

    /// Ends an element of an echoed array, in the request and in the response.
    pub(crate) async fn end_element(&mut self, response: &mut Response) -> io::Result<()> {
        response.put_tags();
        self.skip_tags().await
    }

    pub(crate) async fn name(&mut self) -> io::Result<String> {
        let len = self.string_length().await?;
        if len > STRING_BYTES_MAX {
            let reason = format!("a name exceeds {STRING_BYTES_MAX} bytes; use a shorter one");
            return Err(io::Error::other(reason));
        }
        let mut bytes = vec![0; len];
        self.fill(&mut bytes).await?;
        String::from_utf8(bytes).map_err(|_| malformed())
    }

    /// Skips a string, and returns its length. Null counts as empty.
    pub(crate) async fn skip_string(&mut self) -> io::Result<usize> {
        let len = self.string_length().await?;
        self.skip(len).await?;
        Ok(len)
    }

    /// Skips the tagged fields at the end of a structure, if this version has them.
    pub(crate) async fn skip_tags(&mut self) -> io::Result<()> {
        if self.is_flexible {
            for _ in 0..self.varint().await? {
                let _tag = self.varint().await?;
                let len = self.varint().await?;
                self.skip(len).await?;
            }
        }
        Ok(())
    }
}

fn malformed() -> io::Error {
    io::Error::other("the client sent a malformed request")
}

/// Consecutive fields of a response.
#[derive(Default)]
pub(crate) struct Response {
    pub(crate) bytes: Vec<u8>,
    pub(crate) is_flexible: bool,
}

impl Response {
    /// Removes and returns the fields so far. Both parts keep the encoding.
    pub(crate) fn split(&mut self) -> Self {
        Self {
            bytes: take(&mut self.bytes),
            is_flexible: self.is_flexible,
        }
    }

    pub(crate) fn put_slice(&mut self, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
    }

    pub(crate) fn put_i8(&mut self, value: i8) {
        self.put_slice(&value.to_be_bytes());
    }

    pub(crate) fn put_i16(&mut self, value: i16) {
        self.put_slice(&value.to_be_bytes());
    }

    pub(crate) fn put_i32(&mut self, value: i32) {
        self.put_slice(&value.to_be_bytes());
    }

    pub(crate) fn put_i64(&mut self, value: i64) {
        self.put_slice(&value.to_be_bytes());
    }

    /// Writes the length of an array or of bytes.
    pub(crate) fn put_length(&mut self, len: usize) {
        if self.is_flexible {
            prost::encoding::encode_varint(len as u64 + 1, &mut self.bytes);
        } else {
            self.put_i32(i32::try_from(len).expect("the limits of a request bound its response"));
        }
    }

    pub(crate) fn put_string(&mut self, text: &str) {
        let text = truncate(text, STRING_BYTES_MAX);
        if self.is_flexible {
            self.put_length(text.len());
        } else {
            self.put_i16(i16::try_from(text.len()).expect("the text was truncated"));
        }
        self.put_slice(text.as_bytes());
    }

    pub(crate) fn put_null_string(&mut self) {
        if self.is_flexible {
            self.put_i8(0);
        } else {
            self.put_i16(-1);
        }
    }

    /// Ends a structure with no tagged fields, if this version has them.
    pub(crate) fn put_tags(&mut self) {
        if self.is_flexible {
            self.put_i8(0);
        }
    }

    /// The port slows clients down by responding later, and never asks them to wait.
    pub(crate) fn put_throttle_time(&mut self) {
        self.put_i32(0);
    }

    pub(crate) fn put_error_code(&mut self, failure: Option<&Failure>) {
        self.put_i16(failure.map_or(0, |it| it.code as i16));
    }

    pub(crate) fn put_error_message(&mut self, failure: Option<&Failure>) {
        match failure {
            Some(failure) => self.put_string(&failure.reason),
            None => self.put_null_string(),
        }
    }
}
